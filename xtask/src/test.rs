//! `cargo xtask test`: builds the programs, runs the tests, and says which were slow and which were skipped.
//!
//! `.config/nextest.toml` says which tests run beside each other.

mod changed;
mod report;

use std::process::Command;

use anyhow::{Result, ensure};
use clap::Args;

use crate::old::{self, Release};
use crate::programs;
use crate::steps::{Steps, cargo, cargo_has, root, run};

/// The tests that need the programs of the releases.
const UPGRADES: &str = "package(eggs-tests) & test(/^upgrade::|_with_0_[0-9]+_[0-9]+$/)";
/// Where `tests/` finds the programs.
const BIN_DIR: &str = "EGGS_BIN_DIR";
/// As `DISK_BYTES` of tests/harness/src/command.rs, for block services that run inside a test's process.
const DISK_BYTES: (&str, &str) = ("EGGS_TEST_DISK_BYTES", "8589934592");

#[derive(Debug, Default, Args)]
pub struct Test {
    /// Only the tests of what has changed since COMMIT [default: what is not in the upstream branch]
    #[arg(long, value_name = "COMMIT")]
    changed: Option<Option<String>>,
    /// Only the rolling upgrades from the releases, whose programs are built once
    #[arg(long, conflicts_with = "changed")]
    upgrade: bool,
}

impl Test {
    pub fn run(&self) -> Result<()> {
        if self.upgrade {
            old::releases()?.iter().try_for_each(Release::build)?;
            return upgrades(&[]);
        }
        match &self.changed {
            Some(since) => changes(since.as_deref()),
            None => everything(),
        }
    }
}

/// One build for the programs, the tests and the simulation: built apart they would build their dependencies apart.
pub fn build() -> Result<()> {
    run(cargo(&["build", "--workspace", "--bins", "--tests", "--locked"]))
}

fn everything() -> Result<()> {
    let (mut steps, mut summary) = (Steps::default(), String::new());
    steps.step("build", build);
    if !steps.has_failed() {
        // nextest runs no doc tests.
        if cargo_has("nextest") {
            steps.step("doc tests", || run(cargo(&["test", "--doc", "--workspace", "--locked", "--quiet"])));
            steps.step("tests", || execute(nextest(&format!("not ({UPGRADES})"))?, &mut summary));
            summary.push_str("not run: the rolling upgrades, which `cargo xtask test --upgrade` runs\n");
        } else {
            eprintln!("cargo-nextest is not installed: going on with cargo test, which is much slower");
            let tests = cargo(&["test", "--workspace", "--locked", "--no-fail-fast"]);
            steps.step("tests", || execute(tests, &mut summary));
        }
    }
    let outcome = steps.finish();
    eprint!("{summary}");
    outcome
}

fn changes(since: Option<&str>) -> Result<()> {
    let Some(filter) = changed::filter(since, &slow()?)? else {
        eprintln!("no test depends on what has changed");
        return Ok(());
    };
    let mut tests = nextest(&format!("({filter}) and not ({UPGRADES})"))?;
    tests.arg("--no-tests=warn");
    build()?;
    let mut summary = String::new();
    let outcome = execute(tests, &mut summary);
    eprintln!(
        "{summary}not run: the slow tests of other crates and modules, which `cargo xtask test` runs, and the rolling upgrades"
    );
    outcome
}

/// Runs the rolling upgrades, except those from the releases in `without`. Their tests have the release in their names.
pub fn upgrades(without: &[&str]) -> Result<()> {
    let without: String = without.iter().flat_map(|release| [" - test(", release, ")"]).collect();
    let tests = nextest(&format!("({UPGRADES}){}", without.replace('.', "_")))?;
    build()?;
    let mut summary = String::new();
    let outcome = execute(tests, &mut summary);
    eprint!("{summary}");
    outcome
}

/// The filter for the slow tests: those that have settings of their own.
fn slow() -> Result<String> {
    let settings = std::fs::read_to_string(root().join(".config/nextest.toml"))?;
    let filters = settings.lines().filter_map(|line| line.strip_prefix("filter = '")?.strip_suffix('\''));
    Ok(filters.collect::<Vec<_>>().join(" | "))
}

fn nextest(filter: &str) -> Result<Command> {
    ensure!(cargo_has("nextest"), "cargo-nextest is not installed: cargo install --locked cargo-nextest");
    Ok(cargo(&["nextest", "run", "--workspace", "--locked", "--filterset", filter]))
}

/// Runs tests on the programs that were just built, unless `EGGS_BIN_DIR` names others. Adds the slow and the skipped ones to `summary`.
fn execute(mut tests: Command, summary: &mut String) -> Result<()> {
    if std::env::var_os(BIN_DIR).is_none() {
        tests.env(BIN_DIR, programs::binary("debug", "")?);
    }
    let skipped = tempfile::NamedTempFile::new()?;
    tests.env("EGGS_SKIPPED_FILE", skipped.path()).envs([DISK_BYTES]);
    let junit = root().join("target/nextest/default/junit.xml");
    let _ = std::fs::remove_file(&junit);
    let outcome = run(tests);
    if let Ok(junit) = std::fs::read_to_string(&junit) {
        summary.push_str(&report::slowest(&junit)?);
    }
    summary.push_str(&report::skipped(&std::fs::read_to_string(skipped.path())?));
    outcome
}
