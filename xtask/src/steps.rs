//! Running other programs as named, timed steps.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

const COMPILER_WRAPPER: &str = "RUSTC_WORKSPACE_WRAPPER";

/// Returns the root of the checkout. Prefers the location that `cargo run` passes at run time, because a
/// target folder shared by several checkouts may contain a binary that another checkout built.
pub fn root() -> PathBuf {
    let manifest =
        std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&manifest).parent().unwrap_or(Path::new(".")).to_owned()
}

/// Returns a command that runs, in the root of the checkout, the same `cargo` that started this program.
pub fn cargo(arguments: &[&str]) -> Command {
    let program = std::env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    let mut command = Command::new(program);
    command.args(arguments).current_dir(root()).stdin(Stdio::null());
    forget_own_package(&mut command);
    command
}

/// Like [`cargo`], but the build does not run clippy, even in CI.
pub fn cargo_without_lints(arguments: &[&str]) -> Command {
    let mut command = cargo(arguments);
    command.env_remove(COMPILER_WRAPPER);
    command
}

/// Whether builds run clippy on our crates while they compile them. `.ci/run` sets this up, and so saves a
/// separate pass of clippy.
pub fn builds_have_lints() -> bool {
    std::env::var_os(COMPILER_WRAPPER).is_some_and(|wrapper| Path::new(&wrapper).ends_with("clippy-driver"))
}

/// Removes the variables that cargo has set for this program. When they change, cargo rebuilds `ring` and
/// everything that depends on it.
pub fn forget_own_package(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("CARGO_PKG_")
            || name.to_string_lossy().starts_with("CARGO_MANIFEST_")
        {
            command.env_remove(name);
        }
    }
}

/// Runs git and returns its output, without the trailing newline.
pub fn git(arguments: &[&str]) -> Result<String> {
    output(Command::new("git").args(arguments).current_dir(root()))
}

/// Runs a program and returns its output, without the trailing newline. If the program fails, the error
/// includes its standard error.
pub fn output(command: &mut Command) -> Result<String> {
    let shown = shown(command);
    let output = command.output().with_context(|| format!("cannot run {shown}"))?;
    if !output.status.success() {
        bail!("{shown}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Whether `cargo NAME` exists.
pub fn cargo_has(name: &str) -> bool {
    let mut command = cargo(&[name, "--version"]);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Runs a program to completion. If the program fails, the error includes the command line.
pub fn run(mut command: Command) -> Result<()> {
    let shown = shown(&command);
    let status = command.status().with_context(|| format!("cannot run {shown}"))?;
    if !status.success() {
        bail!("{shown}: {status}");
    }
    Ok(())
}

fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or(command.get_program());
    let words = std::iter::once(program).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// Runs a sequence of steps and continues after failures, so that one run reports every problem.
#[derive(Debug, Default)]
pub struct StepRunner {
    done: Vec<FinishedStep>,
}

#[derive(Debug)]
struct FinishedStep {
    name: &'static str,
    took: Duration,
    error: Option<anyhow::Error>,
}

impl StepRunner {
    pub fn step(&mut self, name: &'static str, work: impl FnOnce() -> Result<()>) {
        eprintln!("==> {name}");
        let began = Instant::now();
        let error = work().err();
        let took = began.elapsed();
        match &error {
            None => eprintln!("<== {name}: ok, {:.1} s\n", took.as_secs_f64()),
            Some(error) => eprintln!("<== {name}: FAILED, {:.1} s: {error:#}\n", took.as_secs_f64()),
        }
        self.done.push(FinishedStep { name, took, error });
    }

    /// Prints the result of each step. Returns an error if any step failed.
    pub fn finish(self) -> Result<()> {
        for done in &self.done {
            let word = if done.error.is_some() { "FAILED" } else { "ok" };
            eprintln!("{:<20} {word:<7} {:>7.1} s", done.name, done.took.as_secs_f64());
        }
        let failed: Vec<&str> = self.done.iter().filter(|d| d.error.is_some()).map(|d| d.name).collect();
        if !failed.is_empty() {
            bail!("failed: {}", failed.join(", "));
        }
        Ok(())
    }
}
