//! `cargo xtask fuzz`: runs the targets of tests/fuzz/ under libFuzzer, one after the other.
//!
//! Stable Rust can count the branches that an input takes, so this needs neither cargo-fuzz nor a nightly
//! compiler. It has no sanitizer.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::programs::{SEARCH, binary};
use crate::steps::{cargo, output, run};

const PROGRAM: &str = "eggs-fuzz";
const SECONDS_DEFAULT: u32 = 30;
const INSTRUMENTATION: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
                               -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
                               -Cllvm-args=-sanitizer-coverage-pc-table \
                               -Cllvm-args=-sanitizer-coverage-trace-compares";
/// The bound in tests/fuzz/src/memory.rs depends on the length. An input takes milliseconds, so one that
/// times out hangs.
const OPTIONS: [&str; 4] = ["-max_len=8192", "-timeout=60", "-verbosity=0", "-print_final_stats=1"];

#[derive(Debug, Args)]
pub struct Fuzz {
    /// Only this target; an unknown name lists all
    target: Option<String>,
    /// How long each target runs
    #[arg(long, default_value_t = SECONDS_DEFAULT, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Run only this input, which a failure has saved
    #[arg(long, value_name = "FILE", requires = "target", conflicts_with = "seconds")]
    replay: Option<PathBuf>,
}

impl Fuzz {
    pub fn all() -> Fuzz {
        Fuzz { target: None, seconds: SECONDS_DEFAULT, replay: None }
    }

    pub fn run(&self) -> Result<()> {
        let program = build()?;
        let listed = output(Command::new(&program).env_remove("EGGS_FUZZ_TARGET"))?;
        let mut targets = listed.lines().collect::<Vec<_>>();
        if let Some(target) = &self.target {
            ensure!(targets.contains(&target.as_str()), "the targets are {}", targets.join(", "));
            targets = vec![target.as_str()];
        }
        let mut failed = Vec::new();
        for target in targets {
            eprintln!("==> {target}");
            if !self.fuzzer(&program, target)?.status().context(PROGRAM)?.success() {
                failed.push(target);
            }
        }
        ensure!(
            failed.is_empty(),
            "failed: {}; repeat with `cargo xtask fuzz TARGET --replay FILE`",
            failed.join(", ")
        );
        Ok(())
    }

    /// The corpus stays in the target directory, so that the next run continues it. Inputs that fail are
    /// saved beside it.
    fn fuzzer(&self, program: &Path, target: &str) -> Result<Command> {
        let corpus = binary("fuzz", target)?;
        fs::create_dir_all(&corpus)?;
        let mut fuzzer = Command::new(program);
        fuzzer.env("EGGS_FUZZ_TARGET", target).current_dir(&corpus).args(OPTIONS);
        fuzzer.arg(format!("-artifact_prefix={}-", corpus.display()));
        match &self.replay {
            Some(file) => fuzzer.arg(std::path::absolute(file)?),
            None => fuzzer.arg(format!("-max_total_time={}", self.seconds)).arg(&corpus),
        };
        Ok(fuzzer)
    }
}

/// Builds the program with overflow checks, and returns its path.
fn build() -> Result<PathBuf> {
    // With `--target`, build scripts and macros are not instrumented, and the simulation's build stays as it
    // is.
    let host = output(Command::new("rustc").args(["--print", "host-tuple"]))?;
    let mut build = cargo(&["build", "--locked", "--package", PROGRAM, "--features", "libfuzzer"]);
    build.args(["--profile", SEARCH, "--target", &host]).env("RUSTFLAGS", INSTRUMENTATION);
    run(build)?;
    binary(&format!("{host}/{SEARCH}"), PROGRAM)
}
