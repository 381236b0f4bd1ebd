//! `cargo xtask fuzz`: runs the targets in `tests/fuzz/` under libFuzzer, one after the other.
//!
//! Stable Rust supports coverage instrumentation, so this needs neither cargo-fuzz nor a nightly compiler. No
//! sanitizer is used.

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
/// Options for libFuzzer. The memory bound in `tests/fuzz/src/memory.rs` depends on the maximum length. An
/// input normally takes milliseconds, so a timeout indicates a hang.
const OPTIONS: [&str; 4] = ["-max_len=8192", "-timeout=60", "-verbosity=0", "-print_final_stats=1"];

#[derive(Debug, Args)]
pub struct Fuzz {
    /// Run only this target; an unknown name lists all targets
    target: Option<String>,
    /// How long each target runs
    #[arg(long, default_value_t = SECONDS_DEFAULT, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Run only this input, saved by an earlier failure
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

    /// Returns the command that fuzzes `target`. The corpus is kept in the target directory, so that the next
    /// run continues from it. Failing inputs are saved next to it.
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
    // Passing `--target` keeps build scripts and macros uninstrumented, and leaves the simulation's build
    // untouched.
    let host = output(Command::new("rustc").args(["--print", "host-tuple"]))?;
    let mut build = cargo(&["build", "--locked", "--package", PROGRAM, "--features", "libfuzzer"]);
    build.args(["--profile", SEARCH, "--target", &host]).env("RUSTFLAGS", INSTRUMENTATION);
    run(build)?;
    binary(&format!("{host}/{SEARCH}"), PROGRAM)
}
