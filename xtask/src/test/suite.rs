//! One build of all programs and tests, and runs of nextest on it.
//!
//! In a package of the quick tier, `#[ignore]` leaves a test to the full suite. Elsewhere, such a test only runs by hand.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use clap::Args;

use super::listing::{self, Listed};
use super::needs::{self, Missing, Need};
use super::{quick, report};
use crate::programs;
use crate::steps::{Steps, cargo, cargo_has, output, root, run};

pub const NO_NEXTEST: &str = "cargo-nextest is not installed: cargo install --locked cargo-nextest";
/// As `DISK_BYTES` of the harness, for block services that run inside a test's process.
const DISK_BYTES: (&str, &str) = ("EGGS_TEST_DISK_BYTES", "8589934592");
/// The test programs that are too slow without optimisation, each with its package. They are built again in the profile `search`.
const SEARCHES: [(&str, &str); 2] = [("eggs-simulation", "seeds"), ("eggs-crossdir-core", "transactions")];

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

    /// Builds the simulation with optimisation, and returns its path.
    pub fn simulation(self) -> Result<PathBuf> {
        programs::simulation(self.release)
    }

    fn nextest(self, action: &str) -> Command {
        self.cargo(&["nextest", action, "--workspace", "--tests"])
    }

    fn nextest_of_searches(self) -> Command {
        if self.release {
            return self.nextest("run");
        }
        let mut command = cargo(&["nextest", "run", "--locked", "--cargo-profile", programs::SEARCH]);
        command
            .args(SEARCHES.iter().flat_map(|&(package, program)| ["--package", package, "--test", program]));
        command
    }

    fn list(self, filter: &str) -> Result<Vec<Listed>> {
        let mut list = self.nextest("list");
        list.args(["--message-format=json", "--run-ignored=all", "--filterset", filter]);
        listing::parse(&output(&mut list)?)
    }
}

/// The built tests, and what this machine lacks for some of them.
#[derive(Debug)]
pub struct Suite {
    profile: Profile,
    missing: Vec<Missing>,
    /// The filter for the tests that `cargo test` runs.
    quick: String,
    /// The filter for the tests that only run by hand.
    by_hand: String,
}

impl Suite {
    /// Builds the tests. Those that lack one of `needs` will be left out.
    pub fn prepare(profile: Profile, needs: &[&'static [Need]]) -> Result<Suite> {
        ensure!(cargo_has("nextest"), NO_NEXTEST);
        profile.build()?;
        let tests = profile.list("all()")?;
        let packages = quick::packages()?;
        let ignored = |is_quick: bool| {
            let tests =
                tests.iter().filter(|test| test.is_ignored && packages.contains(&test.package) == is_quick);
            listing::exactly(tests.map(|test| (&test.program, &test.name)))
        };
        let quick = format!("(package(/^({})$/) - {})", packages.join("|"), ignored(true));
        let missing = needs::probe(needs.iter().copied().flatten())?;
        Ok(Suite { profile, missing, quick, by_hand: ignored(false) })
    }

    pub fn quick(&self) -> &str {
        &self.quick
    }

    /// Includes the tests that only run by hand.
    pub fn include_ignored(&mut self) {
        self.by_hand = "none()".to_owned();
    }

    /// The tests of `filter`, whatever they need.
    pub fn list(&self, filter: &str) -> Result<Vec<Listed>> {
        self.profile.list(&format!("({filter}) - {}", self.by_hand))
    }

    /// Runs those tests of `filter` that this machine can run, and lists the slowest.
    pub fn run(&self, filter: &str) -> Result<()> {
        self.run_with(filter, |nextest| nextest)
    }

    /// As [`Suite::run`]. `adjust` adds options or variables.
    pub fn run_with(&self, filter: &str, adjust: impl Fn(&mut Command) -> &mut Command) -> Result<()> {
        let filter = format!("({} - {})", needs::without(filter, &self.missing), self.by_hand);
        let tests = self.profile.list(&filter)?;
        if tests.is_empty() {
            ensure!(!self.missing.is_empty(), "there is no such test");
            eprintln!("WARNING: there is no such test that this machine can run");
        }
        let searches = SEARCHES.map(|(package, program)| format!("{package}::{program}"));
        let mut outcome = Ok(());
        for is_search in [false, true] {
            if !tests.iter().any(|test| searches.contains(&test.program) == is_search) {
                continue;
            }
            let (mut nextest, operator) = match is_search {
                true => (self.profile.nextest_of_searches(), '&'),
                false => (self.profile.nextest("run"), '-'),
            };
            let part = format!("{filter} {operator} binary_id(/^({})$/)", searches.join("|"));
            nextest.args(["--run-ignored=all", "--filterset", &part]).envs([DISK_BYTES]);
            adjust(&mut nextest);
            outcome = outcome.and(run_and_report(nextest));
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

fn run_and_report(mut nextest: Command) -> Result<()> {
    let junit = root().join("target/nextest/default/junit.xml");
    let _ = std::fs::remove_file(&junit);
    // The errors of `run` show the command, and this one has pages of filters.
    let status = nextest.status()?;
    if let Ok(junit) = std::fs::read_to_string(&junit) {
        eprint!("{}", report::slowest(&junit)?);
    }
    ensure!(status.success(), "nextest: {status}");
    Ok(())
}
