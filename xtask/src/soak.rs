//! `cargo xtask soak`: what takes too long for every change. It runs before a release.

use std::process::Command;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};

use crate::fuzz::Fuzz;
use crate::old::{self, Release};
use crate::steps::{Steps, run};
use crate::test::{LongTests, Profile, Suite, UPGRADES, needs};

/// Seeds of the simulation, besides those of its tests. Loans can lose data, so they get the most.
const SEEDS: [(&str, &str); 14] = [
    ("names", "9..25"),
    ("loans", "9..35"),
    ("links", "3..9"),
    ("leases", "3..9"),
    ("locks", "3..9"),
    ("holds", "4..12"),
    ("readers", "5..40"),
    ("tiers", "4..12"),
    ("needs", "5..13"),
    ("backups", "5..40"),
    ("offsite", "1..8"),
    ("drives", "1..20"),
    ("versions", "5..25"),
    ("wide", "5..13"),
];

/// Tests of which the full suite runs a smaller version, and the variable that gives them their full size.
const SIZES: &[(&str, (&str, &str))] = &[
    ("planted_bugs_are_caught", ("EGGS_TEST_STRIDE", "1")),
    ("without_faults_every_client", ("EGGS_TEST_ROUNDS", "3")),
    ("explore::every_pair", ("EGGS_EXPLORE", "crashes")),
    ("hosts::backups::", ("EGGS_TEST_ROUNDS", "20")),
    ("hosts::crash::", ("EGGS_TEST_ROUNDS", "20")),
    ("hosts::deep::", ("EGGS_TEST_DEPTH", "1250")),
    ("hosts::overload::", ("EGGS_TEST_FILES", "1000000")),
    ("root::heavy_crash::", ("EGGS_TEST_ROUNDS", "3")),
    ("root::mount::kills::", ("EGGS_TEST_ROUNDS", "5")),
    ("root::partition::", ("EGGS_TEST_SECONDS", "60")),
    ("s3::beside_minio::", ("EGGS_TEST_REQUESTS", "2000")),
    ("s3::model::", ("EGGS_TEST_ROUNDS", "20")),
    ("s3::crowd::answers_hold", ("EGGS_TEST_ROUNDS", "9")),
    ("wherever_a_handover_is_stopped", ("EGGS_TEST_STRIDE", "1")),
    ("s3tests_pytest", ("EGGS_TEST_STRIDE", "1")),
];

#[derive(Debug, Args)]
pub struct Soak {
    #[command(flatten)]
    profile: Profile,
    /// Leave a step out; repeatable
    #[arg(long, value_name = "STEP")]
    skip: Vec<Stage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Stage {
    Seeds,
    Fuzz,
    Sizes,
    Tests,
    Upgrades,
}

impl Soak {
    pub fn run(&self) -> Result<()> {
        let suite = Suite::prepare(self.profile, &[needs::OF_SUITE, needs::OF_SOAK])?;
        let mut steps = Steps::default();
        for stage in Stage::value_variants().iter().filter(|stage| !self.skip.contains(stage)) {
            match stage {
                Stage::Seeds => steps.step("seeds", || self.seeds()),
                Stage::Fuzz => steps.step("fuzz", || Fuzz::all().run()),
                Stage::Sizes => {
                    for &(name, variable) in SIZES {
                        steps.step(name, || full_size(&suite, name, variable));
                    }
                }
                Stage::Tests => steps.step("long tests", || self.long_tests(&suite)),
                Stage::Upgrades => steps.step("upgrades", || upgrades(&suite)),
            }
        }
        suite.finish(steps)
    }

    fn long_tests(&self, suite: &Suite) -> Result<()> {
        let long = LongTests::read()?;
        long.check(suite)?;
        // Four of these at once starve each other's registries on two cores.
        suite.run_with(&long.filter(), |nextest| nextest.args(["--test-threads", "2"]))
    }

    fn seeds(&self) -> Result<()> {
        let program = self.profile.simulation()?;
        let mut failed = Vec::new();
        for (workload, seeds) in SEEDS {
            let mut simulation = Command::new(&program);
            simulation.args(["--workload", workload, "--seeds", seeds]);
            if let Err(error) = run(simulation) {
                failed.push(format!("{error:#}"));
            }
        }
        ensure!(failed.is_empty(), "{}", failed.join("; "));
        Ok(())
    }
}

fn full_size(suite: &Suite, name: &str, variable: (&str, &str)) -> Result<()> {
    suite.run_with(&format!("test({name})"), |nextest| nextest.args(["--profile", "long"]).envs([variable]))
}

/// All tests with the programs of a release.
fn upgrades(suite: &Suite) -> Result<()> {
    old::releases()?.iter().try_for_each(Release::build)?;
    suite.run(UPGRADES)
}
