//! `cargo xtask ci`: everything that a change must pass.

use std::process::Command;

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::api;
use crate::docs;
use crate::features;
use crate::layers;
use crate::package;
use crate::steps::{Steps, cargo, cargo_has, run};
use crate::test::{Profile, Test};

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
    /// Run only this step; repeatable
    #[arg(long, value_name = "STEP", conflicts_with = "skip")]
    only: Vec<Stage>,
    /// Check the advisories too (needs the network)
    #[arg(long)]
    advisories: bool,
}

/// In the order in which they run: the cheap ones first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Stage {
    Fmt,
    Layers,
    Features,
    Docs,
    Package,
    Deny,
    Clippy,
    Api,
    Test,
}

impl Ci {
    pub fn run(&self) -> Result<()> {
        let mut steps = Steps::default();
        for &step in Stage::value_variants() {
            let is_chosen = self.only.is_empty() || self.only.contains(&step);
            if !is_chosen || self.skip.contains(&step) {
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
            }
        }
        steps.finish()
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
