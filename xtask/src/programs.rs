//! Builds and runs the programs behind the `sim` and `bench` commands.
//!
//! `cargo xtask` itself is a development build with few dependencies, so that it starts quickly. Benchmarks
//! need the release build, and the simulation has its own profile.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::steps::{cargo, run};

/// Arguments passed on to the program behind a command. See that program's help.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct ForwardedArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    arguments: Vec<OsString>,
}

impl ForwardedArgs {
    pub fn arguments(&self) -> &[OsString] {
        &self.arguments
    }
}

/// The profile with the checks of a development build, and enough optimisation for the simulation and the full
/// suite.
pub const SEARCH: &str = "search";
/// The packages that `cargo run` builds.
pub const FIRST: &[&str] = &["eggsctl"];
pub const BENCH: &[&str] = &["eggsctl", "eggs-blockd", "eggs-bench"];
/// The additional packages that `bench hosts` runs.
const HOSTS: &[&str] = &["eggs-shuckle", "eggs-shard", "eggs-crossdir"];
/// The additional package that `bench waits` runs.
const WAITS: &[&str] = &["eggs-s3"];

/// Runs a load against the release build of a cluster and prints the results.
pub fn bench(rest: &ForwardedArgs) -> Result<()> {
    let mut build = cargo(&["build", "--release", "--locked"]);
    let additional = rest.arguments.iter().flat_map(|word| match word.to_str() {
        Some("hosts") => HOSTS,
        Some("waits") => WAITS,
        _ => &[],
    });
    build.args(BENCH.iter().chain(additional).flat_map(|package| ["--package", package]));
    run(build)?;
    let error = Command::new(binary("release", "eggs-bench")?).args(&rest.arguments).exec();
    bail!("cannot run eggs-bench: {error}");
}

/// Replays a seed, or searches a range of seeds for failures.
#[derive(Debug, Args)]
pub struct Sim {
    /// Optimise fully, which pays off for thousands of seeds or more
    #[arg(long)]
    release: bool,
    #[command(flatten)]
    rest: ForwardedArgs,
}

impl Sim {
    pub fn run(&self) -> Result<()> {
        let mut simulation = Command::new(simulation(self.release)?);
        simulation.args(&self.rest.arguments);
        run(simulation)
    }
}

/// Builds the simulation, and returns its path.
pub fn simulation(release: bool) -> Result<PathBuf> {
    let profile = if release { "release" } else { SEARCH };
    run(cargo(&["build", "--locked", "--package", "eggs-simulation", "--profile", profile]))?;
    binary(profile, "eggs-simulation")
}

/// Returns the path of a built program in the target directory.
pub fn binary(profile: &str, name: &str) -> Result<PathBuf> {
    Ok(folder(profile)?.join(name))
}

/// Returns the folder of a profile's programs in the target directory.
pub fn folder(profile: &str) -> Result<PathBuf> {
    let own = std::env::current_exe().context("cannot find the path of this program")?;
    let target = own.parent().and_then(|profile| profile.parent()).context("no target directory")?;
    Ok(target.join(profile))
}
