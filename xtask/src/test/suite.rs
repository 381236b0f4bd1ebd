//! One build of all programs and tests, and runs of nextest on it.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use clap::Args;

use super::needs::{self, Missing};
use super::report;
use crate::programs;
use crate::steps::{Steps, cargo, cargo_has, root, run};

pub const NO_NEXTEST: &str = "cargo-nextest is not installed: cargo install --locked cargo-nextest";
/// As `DISK_BYTES` of the harness, for block services that run inside a test's process.
const DISK_BYTES: (&str, &str) = ("EGGS_TEST_DISK_BYTES", "8589934592");

// Which build is tested. Clap would show a doc comment as the help of each command that has this option.
#[derive(Debug, Default, Clone, Copy, Args)]
pub struct Profile {
    /// Test the release build, which `cargo run --release` shares
    #[arg(long)]
    release: bool,
}

impl Profile {
    pub fn cargo(self, arguments: &[&str]) -> Command {
        let mut command = cargo(arguments);
        command.arg("--locked").args(self.release.then_some("--release"));
        command
    }

    /// Builds the programs, the tests and the simulation together, so that they share their dependencies.
    pub fn build(self) -> Result<()> {
        run(self.cargo(&["build", "--workspace", "--bins", "--tests"]))
    }

    pub fn binary(self, name: &str) -> Result<PathBuf> {
        programs::binary(programs::profile(self.release), name)
    }

    pub fn nextest(self) -> Result<Command> {
        ensure!(cargo_has("nextest"), NO_NEXTEST);
        let mut command = self.cargo(&["nextest", "run", "--workspace", "--tests"]);
        command.envs([DISK_BYTES]);
        Ok(command)
    }
}

/// The built tests, and what this machine lacks for some of them.
#[derive(Debug)]
pub struct Suite {
    profile: Profile,
    missing: Vec<Missing>,
}

impl Suite {
    pub fn prepare(profile: Profile) -> Result<Suite> {
        ensure!(cargo_has("nextest"), NO_NEXTEST);
        profile.build()?;
        Ok(Suite { profile, missing: needs::probe(needs::ALL)? })
    }

    /// What runs those tests of `filter` that this machine can run.
    pub fn command(&self, filter: &str) -> Result<Command> {
        let mut command = self.profile.nextest()?;
        command.arg("--filterset").arg(needs::without(filter, &self.missing));
        if !self.missing.is_empty() {
            command.arg("--no-tests=warn");
        }
        Ok(command)
    }

    /// Runs them, and lists the slowest.
    pub fn run(&self, filter: &str) -> Result<()> {
        let junit = root().join("target/nextest/default/junit.xml");
        let _ = std::fs::remove_file(&junit);
        let outcome = run(self.command(filter)?);
        if let Ok(junit) = std::fs::read_to_string(&junit) {
            eprint!("{}", report::slowest(&junit)?);
        }
        outcome
    }

    /// Prints the results of the steps, and what was left out.
    pub fn finish(self, steps: Steps) -> Result<()> {
        let outcome = steps.finish();
        for missing in &self.missing {
            eprintln!("{missing}");
        }
        outcome?;
        ensure!(self.missing.is_empty() || !needs::are_required(), "with EGGS_CI=1 no test may be left out");
        Ok(())
    }
}
