//! `cargo xtask ci`: everything that a change must pass.

use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::api;
use crate::docs;
use crate::features;
use crate::layers;
use crate::old;
use crate::package;
use crate::programs;
use crate::steps::{Steps, cargo, cargo_has, run};
use crate::test::{self, Test};

/// Seeds of the simulation that every change must pass, besides those of its tests. Loans can lose data, so they get the most.
const SEEDS: [(&str, &str); 7] = [
    ("names", "9..25"),
    ("loans", "9..35"),
    ("links", "3..9"),
    ("leases", "3..9"),
    ("locks", "3..9"),
    ("holds", "4..12"),
    ("tiers", "4..12"),
];

/// What `cargo deny` can check without a network: the advisories need a clone of a database.
const DENY_OFFLINE: &[&str] = &["deny", "--locked", "check", "bans", "licenses", "sources"];
const DENY: &[&str] = &["deny", "--locked", "check"];

#[derive(Debug, Args)]
pub struct Ci {
    /// Leave a step out; repeatable
    #[arg(long, value_name = "STEP")]
    skip: Vec<Stage>,
    /// Check the advisories too (needs the network)
    #[arg(long)]
    advisories: bool,
    /// Begin no build of a release's programs after this many minutes; the upgrade from it is then left out, with a warning
    #[arg(long, value_name = "MINUTES")]
    old_within: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Stage {
    Fmt,
    Clippy,
    Api,
    Layers,
    Features,
    Docs,
    Package,
    Deny,
    Test,
    Sim,
    Upgrade,
}

impl Ci {
    pub fn run(&self) -> Result<()> {
        let (mut steps, began, mut missing) = (Steps::default(), Instant::now(), Vec::new());
        for &step in Stage::value_variants() {
            if self.skip.contains(&step) {
                continue;
            }
            match step {
                Stage::Fmt => steps.step("fmt", || run(cargo(&["fmt", "--all", "--check"]))),
                Stage::Clippy => steps.step("clippy", || run(clippy())),
                Stage::Api => steps.step("api", api::check),
                Stage::Layers => steps.step("layers", layers::check),
                Stage::Features => steps.step("features", features::check),
                Stage::Docs => steps.step("docs", docs::check),
                Stage::Package => steps.step("package", package::check),
                Stage::Deny => steps.step("deny", || self.deny()),
                Stage::Test => steps.step("test", || Test::default().run()),
                Stage::Sim => steps.step("sim", sim),
                Stage::Upgrade => {
                    steps.step("old", || self.build_releases(began, &mut missing));
                    let name = if missing.is_empty() { "upgrade" } else { "upgrade (INCOMPLETE)" };
                    let without: Vec<_> = missing.iter().map(|(release, _)| release.as_str()).collect();
                    if without.len() < old::releases()?.len() {
                        steps.step(name, || test::upgrades(&without));
                    }
                }
            }
        }
        let outcome = steps.finish();
        for (release, why) in missing {
            eprintln!("\nWARNING: THE UPGRADE FROM {release} DID NOT RUN: {why}");
        }
        outcome
    }

    /// Builds the programs of the releases that are not built yet, or notes why not.
    fn build_releases(&self, began: Instant, missing: &mut Vec<(String, &str)>) -> Result<()> {
        for release in old::releases()?.into_iter().filter(|release| !release.is_built()) {
            if self.old_within.is_some_and(|minutes| began.elapsed().as_secs() / 60 >= minutes) {
                missing.push((release.name, "no time was left to build its programs"));
            } else if !release.is_in_clone() {
                missing.push((release.name, "this clone does not have its commit"));
            } else {
                release.build()?;
            }
        }
        Ok(())
    }

    fn deny(&self) -> Result<()> {
        if !cargo_has("deny") {
            anyhow::bail!("cargo-deny is not installed: cargo install --locked cargo-deny");
        }
        run(cargo(if self.advisories { DENY } else { DENY_OFFLINE }))
    }
}

fn clippy() -> Command {
    cargo(&["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"])
}

fn sim() -> Result<()> {
    test::build()?;
    SEEDS.into_iter().try_for_each(|(workload, seeds)| {
        let mut simulation = Command::new(programs::binary("debug", "eggs-simulation")?);
        simulation.args(["--workload", workload, "--seeds", seeds]);
        run(simulation)
    })
}
