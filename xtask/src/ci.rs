//! `cargo xtask ci`: everything that a change must pass.

use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::api;
use crate::docs;
use crate::features;
use crate::layers;
use crate::old::Release;
use crate::package;
use crate::steps::{Steps, cargo, cargo_has, run};
use crate::test::{self, Profile, Test};

/// What `cargo deny` can check without a network: the advisories need a clone of a database.
const DENY_OFFLINE: &[&str] = &["deny", "--locked", "check", "bans", "licenses", "sources"];
const DENY: &[&str] = &["deny", "--locked", "check"];

#[derive(Debug, Args)]
pub struct Ci {
    #[command(flatten)]
    profile: Profile,
    /// Leave a step out; repeatable
    #[arg(long, value_name = "STEP")]
    skip: Vec<Stage>,
    /// Check the advisories too (needs the network)
    #[arg(long)]
    advisories: bool,
    /// Begin no build of the last release's programs after this many minutes; the upgrade from it is then left out, with a warning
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
    Upgrade,
}

impl Ci {
    pub fn run(&self) -> Result<()> {
        let mut steps = Steps::default();
        let began = Instant::now();
        let release = test::last_release()?;
        let mut obstacle = None;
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
                Stage::Test => steps.step("test", || Test::full(self.profile).run()),
                Stage::Upgrade => {
                    obstacle = self.why_not_build(&release, began);
                    if obstacle.is_none() {
                        steps.step("old", || release.build());
                        steps.step("upgrade", || test::upgrade(self.profile, &release));
                    }
                }
            }
        }
        let outcome = steps.finish();
        if let Some(why) = obstacle {
            eprintln!("\nWARNING: THE UPGRADE FROM {} DID NOT RUN: {why}", release.name);
        }
        outcome
    }

    /// Why the programs of a release cannot be had in this run.
    fn why_not_build(&self, release: &Release, began: Instant) -> Option<&'static str> {
        if release.is_built() {
            None
        } else if self.old_within.is_some_and(|minutes| began.elapsed().as_secs() / 60 >= minutes) {
            Some("no time was left to build its programs")
        } else if !release.is_in_clone() {
            Some("this clone does not have its commit")
        } else {
            None
        }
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
