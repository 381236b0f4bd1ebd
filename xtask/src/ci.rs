//! `cargo xtask ci`: everything that a change must pass.

use std::collections::BTreeSet;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::api;
use crate::docs;
use crate::features;
use crate::layers;
use crate::package;
use crate::steps::{StepRunner, builds_have_lints, cargo, cargo_has, run};
use crate::test::{Profile, Test};

/// Arguments for the `cargo deny` checks that work offline. Checking advisories requires cloning a database.
const DENY_OFFLINE: &[&str] = &["deny", "--locked", "check", "bans", "licenses", "sources"];
const DENY: &[&str] = &["deny", "--locked", "check"];

#[derive(Debug, Args)]
pub struct Ci {
    #[command(flatten)]
    profile: Profile,
    /// Skip a step; repeatable
    #[arg(long, value_name = "STEP")]
    skip: Vec<CiStep>,
    /// Run only this step; repeatable
    #[arg(long, value_name = "STEP", conflicts_with = "skip")]
    only: Vec<CiStep>,
    /// Check the advisories too (needs the network)
    #[arg(long)]
    advisories: bool,
}

/// The steps of CI in the order in which they run, cheapest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum CiStep {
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
        let mut steps = StepRunner::default();
        for &step in CiStep::value_variants() {
            let is_chosen = self.only.is_empty() || self.only.contains(&step);
            if !is_chosen || self.skip.contains(&step) {
                continue;
            }
            match step {
                CiStep::Fmt => steps.step("fmt", || run(cargo(&["fmt", "--all", "--check"]))),
                CiStep::Clippy => steps.step("clippy", clippy),
                CiStep::Api => steps.step("api", api::check),
                CiStep::Layers => steps.step("layers", layers::check),
                CiStep::Features => steps.step("features", features::check),
                CiStep::Docs => steps.step("docs", docs::check),
                CiStep::Package => steps.step("package", package::check),
                CiStep::Deny => steps.step("deny", || self.deny()),
                CiStep::Test => steps.step("test", || Test::full(self.profile).run()),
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

/// Fails if the compiler or clippy has a warning.
fn clippy() -> Result<()> {
    if !builds_have_lints() {
        return run(cargo(&["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"]));
    }
    // Collect warnings from a normal build, because `-D warnings` would abort the build that the tests need.
    // Cargo repeats the warnings of crates that it has compiled earlier.
    let mut build = cargo(&["build", "--workspace", "--all-targets", "--locked", "--message-format=json"]);
    let built = build.stderr(Stdio::inherit()).output().context("cannot run cargo")?;
    let diagnostics = diagnostics(&String::from_utf8_lossy(&built.stdout));
    diagnostics.iter().for_each(|text| eprint!("{text}"));
    ensure!(built.status.success(), "cargo build: {}", built.status);
    ensure!(diagnostics.is_empty(), "the build has warnings");
    Ok(())
}

/// Returns the distinct warnings and errors in cargo's JSON messages.
fn diagnostics(messages: &str) -> BTreeSet<String> {
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    messages.filter_map(|message| message["message"]["rendered"].as_str().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_in_library_and_its_tests_is_reported_once() {
        let warning = r#"{"reason":"compiler-message","message":{"level":"warning","rendered":"unused"}}"#;
        let artifact = r#"{"reason":"compiler-artifact","fresh":true}"#;
        assert_eq!(diagnostics(artifact), BTreeSet::new());
        assert_eq!(
            diagnostics(&[warning, artifact, warning].join("\n")),
            BTreeSet::from(["unused".to_owned()])
        );
    }
}
