//! Runs the manual's examples that need a mount.

use eggs_tests::manual::Reader;

#[test]
fn commands_in_the_mount_guide_work() {
    Reader::default().follow("docs/use/mount.md");
}

#[test]
fn commands_in_the_mount_semantics_reference_work() {
    Reader::default().follow("docs/reference/mount-semantics.md");
}

#[test]
fn commands_in_the_chaos_guide_work() {
    Reader::default().follow("docs/use/chaos.md");
}
