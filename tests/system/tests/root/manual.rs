//! Runs the manual's examples that need a mount.

use eggs_tests::manual::Reader;

#[test]
fn mount() {
    Reader::default().follow("docs/use/mount.md");
}

#[test]
fn mount_semantics() {
    Reader::default().follow("docs/reference/mount-semantics.md");
}

#[test]
fn chaos() {
    Reader::default().follow("docs/use/chaos.md");
}
