//! The examples of the manual that mount.

use eggs_tests::manual::Reader;

#[test]
fn mount() {
    Reader::default().follow("docs/use/mount.md");
}

#[test]
fn chaos() {
    Reader::default().follow("docs/use/chaos.md");
}
