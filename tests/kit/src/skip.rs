//! How a test says that this machine lacks what it needs. The test runners know no result but passed and failed.

use std::fmt::Display;
use std::io::Write as _;

/// Reports that the running test leaves something out, and why. The caller then returns.
///
/// `cargo xtask test` names a file in `EGGS_SKIPPED_FILE`, and lists its lines at the end.
///
/// # Panics
/// With `EGGS_CI=1`, where a skip is a failure.
#[track_caller]
pub fn skip(why: impl Display) {
    assert!(std::env::var_os("EGGS_CI").is_none_or(|ci| ci != "1"), "no test may skip in CI: {why}");
    println!("skipped: {why}");
    let Some(path) = std::env::var_os("EGGS_SKIPPED_FILE") else { return };
    let thread = std::thread::current();
    let test = std::env::var("NEXTEST_TEST_NAME");
    let test = test.as_deref().ok().or(thread.name()).unwrap_or("a test");
    // One write, since other tests append at the same time.
    let line = format!("{test}\t{}\n", why.to_string().trim().replace('\n', " "));
    let file = std::fs::File::options().create(true).append(true).open(&path);
    file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the list of skipped tests");
}
