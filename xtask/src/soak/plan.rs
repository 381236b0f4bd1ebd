//! The list of everything that a soak runs.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use super::journal::SoakCheck;
use crate::old::{self, Release};
use crate::test::listing::TestId;
use crate::test::{LongTests, Suite, UPGRADES};

/// Simulation seeds that the regular tests do not run. A bug in shared references can lose data, so the
/// `loans` workload gets many seeds.
const SEEDS: [(&str, &str); 17] = [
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
    // From seed 1001 on, clients store small files in the shards, and a janitor moves them to blocks.
    ("loans", "1001..1012"),
    ("backups", "1001..1012"),
    ("offsite", "1001..1006"),
];

/// An environment variable and its value.
pub type Variable = (&'static str, &'static str);

/// Tests of which CI runs a smaller version. Each entry has a regular expression for their names, and the
/// variables for their full size.
const SIZES: &[(&str, &[Variable])] = &[
    ("^planted_bugs_are_caught", &[("EGGS_TEST_STRIDE", "1")]),
    ("^without_faults_every_client", &[("EGGS_TEST_ROUNDS", "3")]),
    ("^root::sync::spellings::random_trees", &[("EGGS_TEST_ROUNDS", "60")]),
    ("^explore::every_pair", &[("EGGS_EXPLORE", "crashes")]),
    (
        "^protocol::invariants_hold_(for_transaction_pairs|for_.*_with_a_concurrent_transaction|for_three|while_a_replaced)",
        &[("EGGS_TEST_STRIDE", "1"), ("EGGS_EXPLORE", "full")],
    ),
    ("^hosts::backups::(loaded|refusals)::|^hosts::crash::", &[("EGGS_TEST_ROUNDS", "20")]),
    ("^hosts::deep::", &[("EGGS_TEST_DEPTH", "1250")]),
    ("^hosts::durability::|^root::mount::model::", &[("EGGS_TEST_ROUNDS", "20")]),
    ("^root::drives::model::", &[("EGGS_TEST_ROUNDS", "4")]),
    ("^hosts::overload::", &[("EGGS_TEST_FILES", "1000000")]),
    ("^root::heavy_crash::", &[("EGGS_TEST_ROUNDS", "3")]),
    ("^root::mount::kills::", &[("EGGS_TEST_ROUNDS", "5")]),
    ("^root::partition::", &[("EGGS_TEST_SECONDS", "60")]),
    (
        "s3::(beside_minio::|model::versions_|suites::s3tests)|publish_interrupted_at_any_point",
        &[("EGGS_TEST_REQUESTS", "2000"), ("EGGS_TEST_ROUNDS", "20"), ("EGGS_TEST_STRIDE", "1")],
    ),
    ("s3::crowd::responses_stay_correct", &[("EGGS_TEST_ROUNDS", "9")]),
    ("^root::(access::needs::versions_still|settings::every_setting)", &[("EGGS_TEST_STRIDE", "1")]),
    ("^hosts::starved::", &[("EGGS_TEST_CORE_PARTS", "10")]),
    ("^hosts::month::", &[("EGGS_TEST_SECONDS", "300")]),
];
/// The test programs that contain the tests of [`SIZES`], the ignored tests and the upgrades.
const PROGRAMS: [&str; 4] = ["search", "seeds", "system", "transactions"];
/// Environment variables that shorten the ignored tests, one of which would otherwise take twenty minutes.
const SIZE_OF_IGNORED: &[Variable] = &[("EGGS_TEST_SECONDS", "600")];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SoakStage {
    /// The long tests, of which each CI run executes only some
    Tests,
    /// Upgrades from every release
    Upgrades,
    /// Full sizes of the tests that CI runs at a small size
    Sizes,
    /// The tests that are too long for a single CI run
    Ignored,
    /// The drive tests and the mount's regular tests, on Debian 12's kernel in QEMU
    Kernel,
    /// More seeds of the simulation
    Seeds,
    /// The fuzz targets
    Fuzz,
    /// cargo-semver-checks against every release
    Semver,
}

impl fmt::Display for SoakStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no stage is hidden").get_name())
    }
}

/// One command that the soak runs.
#[derive(Debug)]
pub struct SoakJob {
    pub stage: SoakStage,
    pub work: SoakWork,
}

#[derive(Debug)]
pub enum SoakWork {
    Tests { tests: Vec<TestId>, variables: &'static [Variable] },
    Seeds { workload: &'static str, seeds: &'static str },
    Fuzz,
    Semver(Release),
}

impl SoakJob {
    /// Returns the checks that get a result from this job: one for each test, or one for the whole job.
    pub fn checks(&self) -> Vec<SoakCheck> {
        match &self.work {
            SoakWork::Tests { tests, .. } => tests.iter().map(|test| self.check(test)).collect(),
            SoakWork::Seeds { workload, seeds } => vec![self.check(format!("{workload} {seeds}"))],
            SoakWork::Fuzz => vec![self.check("all targets")],
            SoakWork::Semver(release) => vec![self.check(&release.name)],
        }
    }

    pub fn check(&self, name: impl fmt::Display) -> SoakCheck {
        SoakCheck { stage: self.stage.to_string(), name: name.to_string() }
    }
}

/// Returns the options with which cargo builds only the test programs that the soak needs. Optimising all of
/// them takes twice as long.
pub fn targets(long: &LongTests) -> Vec<String> {
    let mut names = BTreeSet::from(PROGRAMS);
    for test in long.tests() {
        // nextest calls an integration test `PACKAGE::NAME`. It names the unit tests of a library or a
        // program differently.
        match test.program.split_once("::") {
            Some((_, name)) if !name.contains('/') => names.insert(name),
            _ => return vec!["--tests".to_owned()],
        };
    }
    names.into_iter().map(|name| format!("--test={name}")).collect()
}

/// Returns all jobs, in the order in which they run. `on_kernel` is the filter for the tests that run on
/// Debian's kernel.
pub fn jobs(suite: &Suite, long: &LongTests, on_kernel: &str) -> Result<Vec<SoakJob>> {
    let tests = |stage, filter: &str, variables| {
        let tests = suite.list(filter)?.into_iter().map(|test| test.id).collect::<Vec<_>>();
        ensure!(!tests.is_empty(), "no test matches {filter}");
        Ok(SoakJob { stage, work: SoakWork::Tests { tests, variables } })
    };
    let mut jobs =
        vec![tests(SoakStage::Tests, &long.filter(), &[])?, tests(SoakStage::Upgrades, UPGRADES, &[])?];
    for &(names, variables) in SIZES {
        jobs.push(tests(SoakStage::Sizes, &format!("test(/{names}/)"), variables)?);
    }
    // Select only the system tests, because the ignored tests of other packages are helpers that other tests
    // run as child processes.
    let ignored = format!("{} & package(eggs-system-tests)", suite.ignored());
    jobs.push(tests(SoakStage::Ignored, &ignored, SIZE_OF_IGNORED)?);
    jobs.push(tests(SoakStage::Kernel, on_kernel, &[])?);
    jobs.extend(SEEDS.map(|(workload, seeds)| SoakJob {
        stage: SoakStage::Seeds,
        work: SoakWork::Seeds { workload, seeds },
    }));
    jobs.push(SoakJob { stage: SoakStage::Fuzz, work: SoakWork::Fuzz });
    let releases = old::releases()?.into_iter();
    jobs.extend(
        releases.map(|release| SoakJob { stage: SoakStage::Semver, work: SoakWork::Semver(release) }),
    );
    Ok(jobs)
}
