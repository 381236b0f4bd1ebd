//! `cargo xtask test`: builds the programs, runs all tests that this machine can run, and says what it left out.
//!
//! `.config/nextest.toml` says which tests run beside each other, and `.config/soak.txt` which are left to `cargo xtask soak`.

mod listing;
mod long;
pub mod needs;
pub mod quick;
mod report;
mod suite;

use anyhow::Result;
use clap::Args;

use crate::old::{self, Release};
use crate::steps::{Steps, cargo_has, run};
pub use long::LongTests;
pub use suite::{Profile, Suite};

/// The tests that need the programs of a release. Each has that release in its name.
pub const UPGRADES: &str = "(package(eggs-system-tests) & test(/^upgrade::|_with_0_[0-9]+_[0-9]+$/))";

#[derive(Debug, Default, Args)]
pub struct Test {
    #[command(flatten)]
    profile: Profile,
    /// Leave out what `cargo test` runs
    #[arg(long)]
    without_quick: bool,
    /// Only the rolling upgrade from the last release, whose programs are built once
    #[arg(long, conflicts_with = "without_quick")]
    upgrade: bool,
    /// Only the tests with this in their names. They fail if this machine lacks what they need
    #[arg(conflicts_with_all = ["without_quick", "upgrade"])]
    name: Option<String>,
    /// Also the tests that only run by hand
    #[arg(long, requires = "name")]
    ignored: bool,
    /// Options for cargo-nextest, such as --no-capture
    #[arg(last = true, requires = "name", value_name = "OPTIONS")]
    options: Vec<String>,
}

impl Test {
    pub fn full(profile: Profile) -> Test {
        Test { profile, ..Test::default() }
    }

    pub fn run(&self) -> Result<()> {
        if let Some(name) = &self.name {
            let mut suite = Suite::prepare(self.profile, &[])?;
            if self.ignored {
                suite.include_ignored();
            }
            return suite.run_with(&format!("test({name})"), |nextest| nextest.args(&self.options));
        }
        if self.upgrade {
            let release = last_release()?;
            release.build()?;
            return upgrade(self.profile, &release);
        }
        if self.without_quick || needs::are_required() || cargo_has("nextest") {
            return self.everything();
        }
        let outcome = run(self.profile.cargo(&["test", "--no-fail-fast"]));
        eprintln!("LEFT OUT: all but the quick tests, because {}", suite::NO_NEXTEST);
        outcome
    }

    fn everything(&self) -> Result<()> {
        let long = LongTests::read()?;
        let suite = Suite::prepare(self.profile, &[needs::OF_SUITE])?;
        // nextest runs no doc tests.
        let mut doc_tests = self.profile.cargo(&["test", "--doc", "--workspace", "--quiet"]);
        let mut filter = format!("all() - {UPGRADES} - {}", long.filter());
        if self.without_quick {
            for package in quick::packages()? {
                doc_tests.args(["--exclude", &package]);
            }
            filter = format!("{filter} - {}", suite.quick());
        }
        let mut steps = Steps::default();
        steps.step("list of long tests", || long.check(&suite));
        steps.step("doc tests", || run(doc_tests));
        steps.step("tests", || suite.run(&filter));
        let outcome = suite.finish(steps);
        eprintln!(
            "not run: the upgrade (`cargo xtask test --upgrade`); the long runs and the {} tests of {} (`cargo xtask soak`)",
            long.count(),
            long::LIST
        );
        outcome
    }
}

fn last_release() -> Result<Release> {
    Ok(old::releases()?.remove(0))
}

/// The filter for the tests that need the programs of this release.
fn upgrades_from(release: &Release) -> String {
    format!("({UPGRADES} & test({}))", release.name.replace('.', "_"))
}

/// Runs the upgrades from a release whose programs are built.
fn upgrade(profile: Profile, release: &Release) -> Result<()> {
    let suite = Suite::prepare(profile, &[needs::OF_SUITE])?;
    let mut steps = Steps::default();
    steps.step("tests", || suite.run(&upgrades_from(release)));
    suite.finish(steps)
}
