//! `cargo xtask soak`: everything that takes too long for each CI run. It runs before a release.
//!
//! `plan` lists the work, and `journal` keeps the results. A soak that was stopped continues with the checks
//! that have not passed.

mod journal;
mod kernel;
mod plan;

use std::process::Command;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use clap::Args;

use self::journal::Journal;
use self::plan::{SoakJob, SoakStage, SoakWork, Variable};
use crate::fuzz::Fuzz;
use crate::programs::binary;
use crate::steps::{git, run};
use crate::test::listing::{self, TestId};
use crate::test::report::TestResult;
use crate::test::{LongTests, Profile, Suite, needs};
use crate::{old, semver};

#[derive(Debug, Args)]
pub struct Soak {
    #[command(flatten)]
    profile: Profile,
    /// Leave a stage out; repeatable
    #[arg(long, value_name = "STAGE")]
    skip: Vec<SoakStage>,
    /// Run only this stage; repeatable
    #[arg(long, value_name = "STAGE", conflicts_with = "skip")]
    only: Vec<SoakStage>,
    /// Run these tests in the stage `kernel` instead of the usual ones: a filterset of nextest
    #[arg(long, value_name = "FILTER")]
    kernel_tests: Option<String>,
    /// Continue the last soak although the commit has changed, for example by a fix
    #[arg(long)]
    resume: bool,
    /// Forget the results of the last soak
    #[arg(long, conflicts_with = "resume")]
    restart: bool,
}

impl Soak {
    pub fn run(&self) -> Result<()> {
        let mut journal = self.open_journal()?;
        let long = LongTests::read()?;
        let suite =
            Suite::prepare_only(self.profile, &[needs::OF_SUITE, needs::OF_SOAK], plan::targets(&long))?
                .with_optimised_programs()?;
        let on_kernel = self.kernel_tests.clone().unwrap_or_else(|| kernel::filter(&suite, &long));
        let jobs = plan::jobs(&suite, &long, &on_kernel)?;
        let chosen = jobs.iter().filter(|job| self.includes(job.stage)).collect::<Vec<_>>();

        let mut failed_jobs = 0;
        for &job in &chosen {
            journal.reload()?;
            if job.checks().iter().all(|check| journal.state(check).has_passed()) {
                continue;
            }
            eprintln!("==> {}", job.stage);
            if let Err(error) = run_job(job, &suite, &mut journal) {
                eprintln!("<== {}: FAILED: {error:#}", job.stage);
                failed_jobs += 1;
            }
        }

        journal.reload()?;
        let checks = jobs.iter().flat_map(SoakJob::checks).collect::<Vec<_>>();
        eprint!("\n{}", journal.summary(&checks));
        suite.report_missing()?;
        let mut required = chosen.into_iter().flat_map(SoakJob::checks);
        ensure!(
            required.all(|check| journal.state(&check).has_passed()),
            "some checks have failed or have not run; the next run repeats only those"
        );
        // A job can fail outside its checks, for example if nextest crashes after the last test.
        ensure!(failed_jobs == 0, "all checks have passed, but {failed_jobs} jobs ended with an error");
        Ok(())
    }

    fn includes(&self, stage: SoakStage) -> bool {
        let is_chosen = self.only.is_empty() || self.only.contains(&stage);
        is_chosen && !self.skip.contains(&stage)
    }

    fn open_journal(&self) -> Result<Journal> {
        let path = binary("soak", &format!("{}.jsonl", self.profile.folder()))?;
        let commit = git(&["describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"])?;
        let mut journal = Journal::open(path, commit)?;
        if self.restart {
            journal.clear()?;
        }
        if let Some(commit) = journal.other_commit()
            && !self.resume
        {
            bail!(
                "the last soak ran on commit {commit}: --resume keeps its results, and --restart forgets them"
            );
        }
        Ok(journal)
    }
}

/// Runs the checks of a job that have not passed yet, and records their results.
fn run_job(job: &SoakJob, suite: &Suite, journal: &mut Journal) -> Result<()> {
    let began = Instant::now();
    let outcome = match &job.work {
        SoakWork::Tests { tests, variables } => return run_tests(job, tests, variables, suite, journal),
        SoakWork::Seeds { workload, seeds } => run_seeds(suite, workload, seeds),
        SoakWork::Fuzz => Fuzz::all().run(),
        SoakWork::Semver(release) => semver::check(release),
    };
    for check in job.checks() {
        journal.record(check, outcome.is_ok(), began.elapsed().as_secs_f64())?;
    }
    outcome
}

fn run_tests(
    job: &SoakJob,
    tests: &[TestId],
    variables: &[Variable],
    suite: &Suite,
    journal: &mut Journal,
) -> Result<()> {
    if job.stage == SoakStage::Upgrades {
        old::releases()?.iter().try_for_each(|release| release.build(suite.profile()))?;
    }
    let remaining = tests.iter().filter(|test| !journal.state(&job.check(test)).has_passed());
    let filter = listing::exactly(remaining);
    let record =
        |result: &TestResult| journal.record(job.check(&result.test), result.has_passed, result.seconds);
    if job.stage == SoakStage::Kernel {
        return kernel::run(suite, &filter, record);
    }
    // Use nextest's `long` profile for these stages, because it does not kill a test after twenty minutes.
    let is_very_long = matches!(job.stage, SoakStage::Sizes | SoakStage::Ignored);
    let profile = if is_very_long { "long" } else { "default" };
    suite.run_with(
        &filter,
        |nextest| nextest.args(["--profile", profile]).envs(variables.iter().copied()),
        record,
    )
}

fn run_seeds(suite: &Suite, workload: &str, seeds: &str) -> Result<()> {
    let mut simulation = Command::new(suite.simulation()?);
    simulation.args(["--workload", workload, "--seeds", seeds]);
    run(simulation)
}
