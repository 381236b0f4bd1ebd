//! What developers run daily: `cargo xtask ci | test | soak | sim | fuzz | dev | dist | bench | docs | api |
//! proto | old | lab`.
//!
//! Reading order: this file (what can be typed), `steps` (running cargo with names and timings), then `test`,
//! `ci` and what it checks by itself (`layers`, `features`, `docs`, `api`, `package`), `soak`, `fuzz`, `dev`,
//! `proto`, `old`, `lab`, and `programs`: those behind `sim` (tests/simulation/) and `bench` (tests/bench/).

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
#[command(name = "cargo xtask", about = "What developers of EggsFS run daily", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Everything that must be green before a change goes in: formatting, lints, licences, tests
    Ci(ci::Ci),
    /// Build the programs and run all tests that this machine can run (without cargo-nextest, the quick ones)
    Test(test::Test),
    /// The long runs: long and ignored tests, full sizes, upgrades from each release, more seeds, fuzzing and
    /// the API check
    Soak(soak::Soak),
    /// Run the simulation: --seed N replays, --seeds A..B looks for trouble, --bug NAME plants some
    Sim(programs::Sim),
    /// Feed generated input to our own parsers, guided by coverage (needs a C++ compiler)
    Fuzz(fuzz::Fuzz),
    /// Build eggsctl and run a cluster in a directory that is thrown away
    Dev(dev::Dev),
    /// Make what people download: a tarball, the Debian package, the image and the chart, with checksums
    Dist(programs::Rest),
    /// Gather the crates' invariants in docs/internals/invariants.md
    Docs(docs::Docs),
    /// List the public Rust API in client/api.txt, and check that it keeps what releases have promised
    Api,
    /// Compare the public Rust API with one release, or with all releases (needs cargo-semver-checks)
    Semver(semver::Semver),
    /// Write the Rust code of the messages after a change in proto/proto/
    Proto,
    /// Measure a release build of a cluster and print the figures
    Bench(programs::Rest),
    /// Build the programs of an earlier version beside today's, and print the folder they are in
    Old(old::Old),
    /// Run the chart on three Kubernetes nodes in namespaces, through what operators do to it (needs root)
    Lab(lab::Lab),
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Ci(command) => command.run(),
        Command::Test(command) => command.run(),
        Command::Soak(command) => command.run(),
        Command::Sim(command) => command.run(),
        Command::Fuzz(command) => command.run(),
        Command::Dev(command) => command.run(),
        Command::Dist(rest) => dist::make(&rest),
        Command::Docs(command) => command.run(),
        Command::Api => api::write(),
        Command::Semver(command) => command.run(),
        Command::Proto => proto::write(),
        Command::Bench(rest) => programs::bench(&rest),
        Command::Old(command) => command.run(),
        Command::Lab(command) => command.run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
