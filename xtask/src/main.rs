//! Everyday development tasks: `cargo xtask ci | test | soak | sim | fuzz | dev | dist | bench | docs | api |
//! proto | old | lab`.
//!
//! Suggested reading order: this file (the command line), `steps` (runs cargo in named, timed steps), then
//! `test`, `ci` and its built-in checks (`layers`, `features`, `docs`, `api`, `package`), `soak`, `fuzz`,
//! `dev`, `proto`, `old`, `lab`, and `programs`, which runs the programs behind `sim` (`tests/simulation/`)
//! and `bench` (`tests/bench/`).

mod api;
mod ci;
mod dev;
mod dist;
mod docs;
mod features;
mod fuzz;
mod lab;
mod layers;
mod modules;
mod old;
mod package;
mod programs;
mod proto;
mod semver;
mod soak;
mod steps;
mod test;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(name = "cargo xtask", about = "Development tasks for EggsFS", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: XtaskCommand,
}

#[derive(Debug, Subcommand)]
enum XtaskCommand {
    /// Run all checks that a change must pass: formatting, lints, licences, tests
    Ci(ci::Ci),
    /// Build the programs and run all tests that this machine can run (without cargo-nextest, the quick ones)
    Test(test::Test),
    /// Run the slow checks: long and ignored tests, full sizes, upgrades from each release, more seeds,
    /// fuzzing and the API check
    Soak(soak::Soak),
    /// Run the simulation: --seed N replays a run, --seeds A..B searches for failures, --bug NAME injects a
    /// bug
    Sim(programs::Sim),
    /// Feed generated input to our own parsers, guided by coverage (needs a C++ compiler)
    Fuzz(fuzz::Fuzz),
    /// Build eggsctl and run a cluster in a temporary directory
    Dev(dev::Dev),
    /// Build the release artifacts: a tarball, the Debian package, the image and the chart, with checksums
    Dist(programs::ForwardedArgs),
    /// Gather the crates' invariants in docs/internals/invariants.md
    Docs(docs::Docs),
    /// List the public Rust API in client/api.txt, and check that it is compatible with earlier releases
    Api,
    /// Compare the public Rust API with one release, or with all releases (needs cargo-semver-checks)
    Semver(semver::Semver),
    /// Regenerate the Rust code for the messages after a change in proto/proto/
    Proto,
    /// Benchmark a release build of a cluster and print the results
    Bench(programs::ForwardedArgs),
    /// Build the programs of an earlier version next to the current ones, and print their folder
    Old(old::Old),
    /// Run the chart on three Kubernetes nodes in namespaces and test operator scenarios (needs root)
    Lab(lab::Lab),
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        XtaskCommand::Ci(command) => command.run(),
        XtaskCommand::Test(command) => command.run(),
        XtaskCommand::Soak(command) => command.run(),
        XtaskCommand::Sim(command) => command.run(),
        XtaskCommand::Fuzz(command) => command.run(),
        XtaskCommand::Dev(command) => command.run(),
        XtaskCommand::Dist(rest) => dist::make(&rest),
        XtaskCommand::Docs(command) => command.run(),
        XtaskCommand::Api => api::write(),
        XtaskCommand::Semver(command) => command.run(),
        XtaskCommand::Proto => proto::write(),
        XtaskCommand::Bench(rest) => programs::bench(&rest),
        XtaskCommand::Old(command) => command.run(),
        XtaskCommand::Lab(command) => command.run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
