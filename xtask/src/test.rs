//! `cargo xtask test`: builds the programs, runs the regular tests and one slice of the long ones, and says
//! what it left out.
//!
//! `.config/nextest.toml` says which tests run beside each other, and `.config/long-tests.txt` lists those
//! that take turns.

mod coverage;
pub mod listing;
mod long;
pub mod needs;
pub mod quick;
pub mod report;
mod slice;
mod suite;

use anyhow::Result;
use clap::Args;

use crate::old::{self, Release};
use crate::steps::{StepRunner, cargo_has, run};
pub use long::LongTests;
use slice::Slice;
pub use suite::{Profile, Suite};

/// The tests that need the programs of a release. Each has that release in its name.
pub const UPGRADES: &str = "(package(eggs-system-tests) & test(/^upgrade::|_with_0_[0-9]+_[0-9]+$/))";

#[derive(Debug, Default, Args)]
pub struct Test {
    #[command(flatten)]
    profile: Profile,
    /// Leave out what `cargo test` runs
    #[arg(long, group = "selection")]
    without_quick: bool,
    /// Only this slice of the long tests, from 1 to 15
    #[arg(long, value_name = "NUMBER", group = "selection")]
    slice: Option<Slice>,
    /// Only the last slice: the rolling upgrade from the last release, whose programs are built once
    #[arg(long, group = "selection")]
    upgrade: bool,
    /// Only the tests with this in their names. They fail if this machine lacks what they need
    #[arg(group = "selection")]
    name: Option<String>,
    /// Include the ignored system tests, which otherwise run only in the soak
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
            return self.run_named(name);
        }
        if let Some(slice) = self.slice.or(self.upgrade.then_some(Slice::UPGRADE)) {
            let suite = Suite::prepare(self.profile, &[needs::OF_SUITE])?.with_optimised_programs()?;
            let outcome = run_slice(&suite, &LongTests::read()?, slice);
            return outcome.and(suite.report_missing());
        }
        if self.without_quick || needs::are_required() || cargo_has("nextest") {
            return self.run_full_suite();
        }
        let outcome = run(self.profile.cargo(&["test", "--no-fail-fast"]));
        eprintln!("LEFT OUT: all but the quick tests, because {}", suite::NO_NEXTEST);
        outcome
    }

    fn run_named(&self, name: &str) -> Result<()> {
        let suite = Suite::prepare(self.profile, &[])?;
        let excluded = if self.ignored { "none()" } else { suite.ignored() };
        suite.run_with(
            &format!("test({name}) - {excluded}"),
            |nextest| nextest.args(&self.options),
            |_| Ok(()),
        )
    }

    fn run_full_suite(&self) -> Result<()> {
        let long = LongTests::read()?;
        let slice = Slice::of_head()?;
        let choice =
            format!("this commit takes {slice} of the long tests; to replay it: {}", slice.command());
        eprintln!("{choice}");
        let suite = Suite::prepare(self.profile, &[needs::OF_SUITE])?.with_optimised_programs()?;
        let regular = format!("(all() - {UPGRADES} - {} - {})", suite.ignored(), long.filter());
        let mut filter = regular.clone();
        // nextest runs no doc tests.
        let mut doc_tests = self.profile.cargo(&["test", "--doc", "--workspace", "--quiet"]);
        if self.without_quick {
            for package in quick::packages()? {
                doc_tests.args(["--exclude", &package]);
            }
            filter = format!("{regular} - {}", suite.quick());
        }

        let mut steps = StepRunner::default();
        steps.step("every module runs", || coverage::check(&suite, &long, &regular));
        steps.step("doc tests", || run(doc_tests));
        steps.step("regular tests", || suite.run(&filter));
        steps.step("slice", || run_slice(&suite, &long, slice));
        let outcome = steps.finish();
        eprintln!("{choice}");
        outcome.and(suite.report_missing())
    }
}

fn run_slice(suite: &Suite, long: &LongTests, slice: Slice) -> Result<()> {
    if let Some(filter) = slice.filter(long) {
        return suite.run(&filter);
    }
    let last_release = old::releases()?.remove(0);
    last_release.build(suite.profile())?;
    suite.run(&upgrades_from(&last_release))
}

/// Returns the filter for the tests that need the programs of this release.
fn upgrades_from(release: &Release) -> String {
    format!("({UPGRADES} & test({}))", release.name.replace('.', "_"))
}
