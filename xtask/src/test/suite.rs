//! One build of the programs and tests, and runs of nextest on it.
//!
//! The tests are development builds. Most of their time goes into the programs that they start, so those are
//! built again in the profile `search`, except for tests that were selected by name.
//!
//! In a package of the quick tier, `#[ignore]` leaves a test to the full suite. In other packages, it leaves
//! the test to the soak.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Args;

use super::listing::{self, ListedTest};
use super::needs::{self, Missing, Need};
use super::quick;
use super::report::{self, Event, TestResult};
use crate::programs;
use crate::steps::{cargo, cargo_has, cargo_without_lints, output, run};

pub const NO_NEXTEST: &str = "cargo-nextest is not installed: cargo install --locked cargo-nextest";
/// Equivalent of the harness's `DISK_BYTES`, for block services that run inside a test's process.
const DISK_BYTES: (&str, &str) = ("EGGS_TEST_DISK_BYTES", "8589934592");
/// The test programs that are too slow without optimisation, each with its package. They are built again in
/// the profile `search`.
const SEARCHES: [(&str, &str); 2] = [("eggs-simulation", "seeds"), ("eggs-crossdir-core", "transactions")];
/// The packages of the programs that tests start.
const PROGRAMS: [&str; 9] = [
    "eggsctl",
    "eggs-blockd",
    "eggs-crossdir",
    "eggs-csi",
    "eggs-embedded",
    "eggs-janitor",
    "eggs-s3",
    "eggs-shard",
    "eggs-shuckle",
];

// Which build is tested. Clap would show a doc comment as the help of each command that has this option.
#[derive(Debug, Default, Clone, Copy, Args)]
pub struct Profile {
    /// Test the release build, which `cargo run --release` shares
    #[arg(long)]
    release: bool,
}

impl Profile {
    pub const RELEASE: Profile = Profile { release: true };

    pub fn cargo(self, arguments: &[&str]) -> Command {
        let mut command = cargo(arguments);
        command.arg("--locked").args(self.option());
        command
    }

    /// Returns the option with which cargo selects this profile.
    pub fn option(self) -> Option<&'static str> {
        self.release.then_some("--release")
    }

    /// Returns the name of this profile's folder in a target directory.
    pub fn folder(self) -> &'static str {
        if self.release { "release" } else { "debug" }
    }
}

/// The built tests, and what this machine lacks for some of them.
#[derive(Debug)]
pub struct Suite {
    profile: Profile,
    /// The options of cargo that select the test programs.
    targets: Vec<String>,
    /// The folder of the programs that the tests start, unless they are those of `profile`.
    programs: Option<PathBuf>,
    missing: Vec<Missing>,
    /// The filter for the tests that `cargo test` runs.
    quick: String,
    /// The filter for the ignored tests outside the quick tier.
    ignored: String,
}

impl Suite {
    /// Builds all programs and tests. Runs will leave out the tests that lack one of `needs`.
    pub fn prepare(profile: Profile, needs: &[&'static [Need]]) -> Result<Suite> {
        Suite::prepare_only(profile, needs, vec!["--tests".to_owned()])
    }

    /// Like [`Suite::prepare`], but builds only the test programs that the cargo options in `targets` select.
    pub fn prepare_only(profile: Profile, needs: &[&'static [Need]], targets: Vec<String>) -> Result<Suite> {
        ensure!(cargo_has("nextest"), NO_NEXTEST);
        // One build of the whole workspace lets programs and tests share their dependencies.
        let mut build = profile.cargo(&["build", "--workspace", "--bins"]);
        build.args(&targets);
        run(build)?;

        let missing = needs::probe(needs.iter().copied().flatten())?;
        let mut suite =
            Suite { profile, targets, programs: None, missing, quick: String::new(), ignored: String::new() };
        let tests = suite.list("all()")?;
        let packages = quick::packages()?;
        let ignored = |is_quick: bool| {
            let tests =
                tests.iter().filter(|test| test.is_ignored && packages.contains(&test.package) == is_quick);
            listing::exactly(tests.map(|test| &test.id))
        };
        suite.quick = format!("(package(/^({})$/) - {})", packages.join("|"), ignored(true));
        suite.ignored = ignored(false);
        Ok(suite)
    }

    /// Builds optimised programs, and makes the tests start those. A release build has them already.
    pub fn with_optimised_programs(mut self) -> Result<Suite> {
        if !self.profile.release {
            let mut build = cargo_without_lints(&["build", "--profile", programs::SEARCH, "--bins"]);
            select_optimised(&mut build);
            run(build)?;
            self.programs = Some(programs::folder(programs::SEARCH)?);
        }
        Ok(self)
    }

    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// Returns the path of an optimised simulation. A release build has one already.
    pub fn simulation(&self) -> Result<PathBuf> {
        if self.profile.release {
            return programs::binary("release", "eggs-simulation");
        }
        programs::simulation(false)
    }

    /// Returns the filter for the tests that `cargo test` runs.
    pub fn quick(&self) -> &str {
        &self.quick
    }

    /// Returns the filter for the ignored tests outside the quick tier.
    pub fn ignored(&self) -> &str {
        &self.ignored
    }

    /// Lists the tests of `filter`, including ignored ones and those that this machine cannot run.
    pub fn list(&self, filter: &str) -> Result<Vec<ListedTest>> {
        let mut list = self.nextest("list");
        list.args(["--message-format=json", "--run-ignored=all", "--filterset", filter]);
        listing::parse(&output(&mut list)?)
    }

    /// Runs those tests of `filter` that this machine can run, and lists the slowest.
    pub fn run(&self, filter: &str) -> Result<()> {
        self.run_with(filter, |nextest| nextest, |_| Ok(()))
    }

    /// Like [`Suite::run`]. `adjust` adds options or variables, and `record` receives each result as soon as
    /// its test has ended.
    pub fn run_with(
        &self,
        filter: &str,
        adjust: impl Fn(&mut Command) -> &mut Command,
        mut record: impl FnMut(&TestResult) -> Result<()>,
    ) -> Result<()> {
        let filter = self.runnable(filter);
        let tests = self.list(&filter)?;
        if tests.is_empty() {
            ensure!(!self.missing.is_empty(), "there is no such test");
            eprintln!("WARNING: there is no such test that this machine can run");
        }
        let searches = SEARCHES.map(|(package, program)| format!("{package}::{program}"));
        let mut outcome = Ok(());
        for is_search in [false, true] {
            if !tests.iter().any(|test| searches.contains(&test.id.program) == is_search) {
                continue;
            }
            let (mut nextest, operator) =
                if is_search { (self.nextest_of_searches(), '&') } else { (self.nextest("run"), '-') };
            let part = format!("{filter} {operator} binary_id(/^({})$/)", searches.join("|"));
            select(&mut nextest, &part);
            adjust(&mut nextest);
            outcome = outcome.and(run_and_report(nextest, &tests, &mut record));
        }
        outcome
    }

    /// Returns a command that runs the tests of `filter` without cargo, as another machine with the same
    /// files can. The description of the build goes into `folder`.
    pub fn nextest_without_cargo(&self, folder: &Path, filter: &str) -> Result<Command> {
        let mut binaries = self.nextest("list");
        binaries.args(["--list-type=binaries-only", "--message-format=json"]);
        let packages = cargo(&["metadata", "--locked", "--no-deps", "--format-version=1"]);
        let mut nextest = Command::new("cargo-nextest");
        nextest.args(["nextest", "run"]);
        for (option, mut describe) in [("binaries-metadata", binaries), ("cargo-metadata", packages)] {
            let file = folder.join(option);
            std::fs::write(&file, output(&mut describe)?)?;
            nextest.arg(format!("--{option}")).arg(file);
        }
        select(&mut nextest, filter);
        Ok(nextest)
    }

    /// Runs a program that prints nextest's events for the tests of `filter`. `record` receives each result.
    pub fn run_and_record(
        &self,
        program: Command,
        filter: &str,
        mut record: impl FnMut(&TestResult) -> Result<()>,
    ) -> Result<()> {
        run_and_report(program, &self.list(filter)?, &mut record)
    }

    /// Returns the filter for those tests of `filter` that this machine can run.
    pub fn runnable(&self, filter: &str) -> String {
        format!("({})", needs::without(filter, &self.missing))
    }

    /// Prints which tests were left out. With `EGGS_CI=1`, that is an error.
    pub fn report_missing(&self) -> Result<()> {
        for missing in &self.missing {
            eprintln!("{missing}");
        }
        ensure!(self.missing.is_empty() || !needs::are_required(), "with EGGS_CI=1 no test may be left out");
        Ok(())
    }

    fn nextest(&self, action: &str) -> Command {
        let mut command = self.profile.cargo(&["nextest", action, "--workspace"]);
        command.args(&self.targets);
        command.envs(self.programs.iter().map(|folder| ("EGGS_BIN_DIR", folder)));
        command
    }

    fn nextest_of_searches(&self) -> Command {
        if self.profile.release {
            return self.nextest("run");
        }
        let mut command = cargo_without_lints(&["nextest", "run", "--cargo-profile", programs::SEARCH]);
        select_optimised(&mut command);
        command
    }
}

/// Selects the packages and test programs of the profile `search`. Every command selects the same ones, because
/// cargo would otherwise compile some libraries again with other features.
fn select_optimised(cargo: &mut Command) {
    cargo.arg("--locked");
    cargo.args(PROGRAMS.iter().flat_map(|&package| ["--package", package]));
    cargo.args(SEARCHES.iter().flat_map(|&(package, program)| ["--package", package, "--test", program]));
}

/// Makes nextest run the tests of `filter`, and print an event for each result.
fn select(nextest: &mut Command, filter: &str) {
    nextest.args(["--run-ignored=all", "--filterset", filter]).envs([DISK_BYTES]);
    nextest.args(["--message-format=libtest-json-plus", "--message-format-version=0.1"]);
    nextest.env("NEXTEST_EXPERIMENTAL_LIBTEST_JSON", "1");
}

/// Runs nextest, which prints its events on standard output and its usual report on standard error.
fn run_and_report(
    mut nextest: Command,
    tests: &[ListedTest],
    record: &mut impl FnMut(&TestResult) -> Result<()>,
) -> Result<()> {
    let mut process = nextest.stdout(Stdio::piped()).spawn().context("cannot run nextest")?;
    let events = BufReader::new(process.stdout.take().context("nextest has no output")?);
    let mut results = Vec::new();
    let mut recorded = Ok(());
    for line in events.split(b'\n').map_while(Result::ok) {
        // The output of the tests appears between the events if `--no-capture` is set.
        let Ok(event) = serde_json::from_slice::<Event>(&line) else {
            println!("{}", String::from_utf8_lossy(&line));
            continue;
        };
        if let Some(result) = event.result(tests) {
            recorded = recorded.and(record(&result));
            results.push(result);
        }
    }
    let status = process.wait()?;
    eprint!("{}", report::slowest(results));
    ensure!(status.success(), "nextest: {status}");
    recorded
}
