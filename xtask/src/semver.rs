//! `cargo xtask semver [RELEASE]`: compares the public Rust API with a release, using cargo-semver-checks.
//!
//! The tool reads rustdoc's JSON of both versions. [`baseline`] builds a release's JSON once, and [`promise`]
//! states what each release promised and annotates the JSON accordingly. The tool does not compare types or
//! follow re-exports into other crates, so [`crate::api`] checks those.

mod baseline;
mod promise;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;

use crate::api::rustdoc::{self, Items};
use crate::old::{Release, releases};
use crate::steps::{StepRunner, cargo_has};

/// The exit code of cargo-semver-checks if it found a breaking change.
const FOUND_BREAKS: i32 = 100;
/// Breaking changes that were released before this check existed.
const KNOWN_BREAKS: &str = include_str!("semver/known-breaks.txt");

#[derive(Debug, Args)]
pub struct Semver {
    /// A release, such as 0.4.0 [default: all releases]
    release: Option<String>,
}

impl Semver {
    pub fn run(&self) -> Result<()> {
        let mut releases = releases()?;
        if let Some(name) = &self.release {
            releases.retain(|release| release.name == *name);
            ensure!(!releases.is_empty(), "CHANGELOG.md lists no release {name}");
        }
        let mut steps = StepRunner::default();
        for release in releases {
            steps.step(release.name.clone().leak(), || check(&release));
        }
        steps.finish()
    }
}

/// Fails if a program written for `release` may no longer compile.
pub fn check(release: &Release) -> Result<()> {
    ensure!(cargo_has("semver-checks"), "cargo-semver-checks is missing: .ci/tools --soak installs it");
    let promises = promise::of(&release.name);
    let packages: Vec<&str> = promises.iter().map(|promise| promise.package).collect();
    let released = baseline::document(release, &packages)?;
    let current = rustdoc::document(&packages, Items::PublicAndPrivate)?;

    let mut count = 0;
    for promise in promises {
        let mut old = rustdoc::read(&rustdoc::file(&released, promise.package))?;
        let mut new = rustdoc::read(&rustdoc::file(&current, promise.package))?;
        promise.annotate(&mut old, &mut new);
        let found = compare(&old, &new).context(promise.package)?;
        let prefix = format!("{} {} ", release.name, promise.package);
        let known: BTreeSet<String> =
            KNOWN_BREAKS.lines().filter_map(|line| Some(line.strip_prefix(&prefix)?.to_owned())).collect();
        let problems = problems(&found, &known);
        eprintln!("{prefix}has {} known findings and {} problems", known.len(), problems.len());
        for problem in &problems {
            eprintln!("  {problem}");
        }
        count += problems.len();
    }
    ensure!(count == 0, "the comparison with {} found {count} problems", release.name);
    Ok(())
}

/// Returns the new findings, and the known ones that no longer occur.
fn problems(found: &BTreeSet<String>, known: &BTreeSet<String>) -> Vec<String> {
    let new = found.difference(known).cloned();
    let fixed = known.difference(found).map(|line| format!("remove from known-breaks.txt: {line}"));
    new.chain(fixed).collect()
}

/// Runs cargo-semver-checks, and returns its findings as `LINT: MESSAGE`.
fn compare(old: &Value, new: &Value) -> Result<BTreeSet<String>> {
    let folder = tempfile::tempdir()?;
    let old_file = Path::new("old.json");
    let new_file = Path::new("new.json");
    fs::write(folder.path().join(old_file), serde_json::to_vec(old)?)?;
    fs::write(folder.path().join(new_file), serde_json::to_vec(new)?)?;
    let mut tool = Command::new("cargo-semver-checks");
    // Semver lets 0.5 break programs written for 0.4. We promise more, so compare each release as a minor
    // version.
    tool.args(["semver-checks", "--release-type=minor", "--color=never"]).current_dir(&folder);
    tool.arg("--baseline-rustdoc").arg(old_file).arg("--current-rustdoc").arg(new_file);
    let output = tool.output().context("cannot run cargo-semver-checks")?;
    let breaks = parse_report(&String::from_utf8_lossy(&output.stdout));
    let expected_code = if breaks.is_empty() { 0 } else { FOUND_BREAKS };
    ensure!(
        output.status.code() == Some(expected_code),
        "cargo-semver-checks reported {} breaking changes and ended with {}:\n{}",
        breaks.len(),
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(breaks)
}

/// Extracts the failures from the tool's report. It has no machine-readable output.
fn parse_report(report: &str) -> BTreeSet<String> {
    let mut breaks = BTreeSet::new();
    for section in report.split("\n--- ") {
        let Some((lint, body)) = section.strip_prefix("failure ").and_then(|rest| rest.split_once(':'))
        else {
            continue;
        };
        let findings = body.split_once("Failed in:\n").map_or(body, |(_, findings)| findings);
        let messages = findings.lines().map(str::trim).filter(|line| !line.is_empty());
        breaks.extend(messages.map(|message| format!("{lint}: {}", without_locations(message))));
    }
    breaks
}

/// Removes phrases like `, previously in file src/lib.rs:12`, so that a finding stays the same when code
/// moves.
fn without_locations(message: &str) -> String {
    let is_location = |word: &str| word.contains(".rs:") || ["in", "file", "previously"].contains(&word);
    let words = message.split_whitespace().filter(|word| !is_location(word));
    words.map(|word| word.trim_end_matches(',')).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_read_from_the_report_and_warnings_are_not() {
        let report = "
--- failure derive_trait_impl_removed: built-in derived trait no longer implemented ---

Description:
A public type has stopped deriving one or more traits.
        ref: https://doc.rust-lang.org/reference/attributes/derive.html#derive

Failed in:
  type EdgeRow no longer derives Eq, in eggs.v1.rs:1
  type EdgeRow no longer derives Hash, in eggs.v1.rs:1

--- warning partial_ord_enum_variants_reordered: enum variants reordered ---

Failed in:
  Kind::Full moved from position 1 to 2, in kind.rs:1
";
        let lost = |name| format!("derive_trait_impl_removed: type EdgeRow no longer derives {name}");
        assert_eq!(parse_report(report), BTreeSet::from([lost("Eq"), lost("Hash")]));
    }

    #[test]
    fn findings_must_match_the_known_ones_exactly() {
        let found = BTreeSet::from(["new", "old"].map(String::from));
        let known = BTreeSet::from(["fixed", "old"].map(String::from));
        assert_eq!(problems(&found, &known), ["new", "remove from known-breaks.txt: fixed"]);
    }
}
