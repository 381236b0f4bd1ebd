//! Runs tests on Debian 12's own kernel, in QEMU, because our package is for that system.
//!
//! Nothing is built in the guest. It sees this machine's files, and nextest runs the test programs from the
//! metadata of this build. `kernel/boot.sh` starts the guest, and `kernel/init.sh` is its first process.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::programs::binary;
use crate::steps::root;
use crate::test::listing;
use crate::test::report::TestResult;
use crate::test::{LongTests, Suite, needs};

/// Run two tests at a time. The guest has one processor, but tests spend much of their time waiting.
const TEST_THREADS: &str = "--test-threads=2";

/// Returns the filter for the drive tests and the mount's regular tests, without those that need a newer
/// kernel.
pub fn filter(suite: &Suite, long: &LongTests) -> String {
    let mounts = format!("test(/^root::mount::/) - {} - test(/{}/)", long.filter(), needs::OF_NEW_KERNEL);
    format!("package(eggs-system-tests) & (test(/(^|::)file_systems::/) | ({mounts})) - {}", suite.ignored())
}

/// Runs the tests of `filter` in the guest. It is an error if there is none, or if one of them fails or has
/// no result.
pub fn run(suite: &Suite, filter: &str, mut record: impl FnMut(&TestResult) -> Result<()>) -> Result<()> {
    let kernel = unpacked_kernel()?;
    let tests = suite.list(&suite.runnable(filter))?;
    ensure!(!tests.is_empty(), "this machine can run none of the tests");
    let filter = listing::exactly(tests.iter().map(|test| &test.id));
    // The disk image grows to gigabytes, and the temporary directory may be in memory.
    let work = tempfile::Builder::new().prefix("run-").tempdir_in(&kernel)?;
    let mut nextest = suite.nextest_without_cargo(work.path(), &filter)?;
    nextest.args(["--show-progress=none", TEST_THREADS]).env("TMPDIR", "/scratch");
    fs::write(work.path().join("run"), script(&nextest))?;

    let mut boot = Command::new(root().join("xtask/src/soak/kernel/boot.sh"));
    boot.arg(kernel).arg(work.path());
    let mut passed = 0;
    suite.run_and_record(boot, &filter, |result| {
        passed += usize::from(result.has_passed);
        record(result)
    })?;
    // QEMU exits with 0 whatever has happened in the guest.
    ensure!(passed == tests.len(), "{passed} of {} tests have passed", tests.len());
    Ok(())
}

fn unpacked_kernel() -> Result<PathBuf> {
    let kernel = binary("prebuilt", "debian-kernel")?;
    ensure!(kernel.is_dir(), "{} is missing: `.ci/tools --soak` fetches it", kernel.display());
    Ok(kernel)
}

/// Returns a shell script that runs `command`, with those variables of this process that the tests need.
fn script(command: &Command) -> String {
    let is_needed = |name: &str| ["PATH", "HOME"].contains(&name) || name.starts_with("EGGS_");
    let inherited = std::env::vars_os().filter(|(name, _)| is_needed(&name.to_string_lossy()));
    let own = command.get_envs().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())));
    let variables =
        inherited.chain(own).map(|(name, value)| format!("{}={}", name.display(), value.display()));
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words = variables.chain(words.map(|word| word.display().to_string()));
    let words = words.map(|word| quoted(&word)).collect::<Vec<_>>();
    format!("cd {} && exec /usr/bin/env {}\n", quoted(&root().display().to_string()), words.join(" "))
}

fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_shell_script_passes_arguments_and_variables_unchanged() {
        let mut command = Command::new("sh");
        command.args(["-c", r#"printf '%s|%s' "$0" "$WORD""#, "test(=a) & $b"]).env("WORD", "it's `x`");
        let output = Command::new("sh").args(["-c", &script(&command)]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "test(=a) & $b|it's `x`");
    }
}
