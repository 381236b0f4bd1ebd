//! Running other programs as named, timed steps.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

const COMPILER_WRAPPER: &str = "RUSTC_WORKSPACE_WRAPPER";

/// The top of the checkout. `cargo run` says where it is: a target folder used by several checkouts may hold
/// a program another one built.
pub fn root() -> PathBuf {
    let manifest =
        std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&manifest).parent().unwrap_or(Path::new(".")).to_owned()
}

/// `cargo`, the one that runs us, at the top of the checkout.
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

/// Removes the variables that cargo sets for the program it runs, which is this one. `ring` is built again
/// when they change, and so is everything above it.
pub fn forget_own_package(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("CARGO_PKG_")
            || name.to_string_lossy().starts_with("CARGO_MANIFEST_")
        {
            command.env_remove(name);
        }
    }
}

/// What git says, without the line's end.
pub fn git(arguments: &[&str]) -> Result<String> {
    output(Command::new("git").args(arguments).current_dir(root()))
}

/// What a program prints, without the line's end. A failure is an error with its complaint.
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

/// Runs a program to its end; a failure is an error that says what was run.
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

/// Steps that are all tried, whatever becomes of the ones before: one run shows everything that is wrong.
#[derive(Debug, Default)]
pub struct Steps {
    done: Vec<Done>,
}

#[derive(Debug)]
struct Done {
    name: &'static str,
    took: Duration,
    error: Option<anyhow::Error>,
}

impl Steps {
    pub fn step(&mut self, name: &'static str, work: impl FnOnce() -> Result<()>) {
        eprintln!("==> {name}");
        let began = Instant::now();
        let error = work().err();
        let took = began.elapsed();
        match &error {
            None => eprintln!("<== {name}: ok, {:.1} s\n", took.as_secs_f64()),
            Some(error) => eprintln!("<== {name}: FAILED, {:.1} s: {error:#}\n", took.as_secs_f64()),
        }
        self.done.push(Done { name, took, error });
    }

    /// Prints what became of each step; an error when one failed.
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
