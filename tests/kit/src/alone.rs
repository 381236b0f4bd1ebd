//! Isolation for tests that change or depend on process-wide state.

use std::process::Command;

/// Runs the calling test again in a process of its own, and returns true when it has passed there. In that
/// process it returns false.
///
/// # Panics
/// When the test fails there.
pub fn passed_alone() -> bool {
    const ALONE: &str = "EGGS_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        return false;
    }
    let thread = std::thread::current();
    let test = thread.name().expect("a test's thread has the name of the test");
    let mut process = Command::new(std::env::current_exe().expect("path of this program"));
    let output = process.args([test, "--exact"]).env(ALONE, "").output().expect("a process for the test");
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    true
}
