//! Checks the layering rule of `docs/internals/architecture.md` against Cargo's metadata: imports go in one
//! direction only. `modules` checks the same rule within crates.

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::steps::cargo;

/// The workspace's crates, grouped into layers (ranks) from lowest to highest. A crate may import only crates
/// of earlier ranks.
const RANKS: &[&[&str]] = &[
    &["eggs-proto", "eggs-galois", "eggs-glob"],
    &["eggs-machine", "eggs-client-core", "eggs-rules"],
    &[
        "eggs-backup-core",
        "eggs-blockd-core",
        "eggs-chaos-core",
        "eggs-consensus-core",
        "eggs-crossdir-core",
        "eggs-janitor-core",
        "eggs-mount-core",
        "eggs-s3-core",
        "eggs-shard-core",
        "eggs-shuckle-core",
        "eggs-wire-core",
    ],
    &["eggs-report-core"],
    // These crates rank below every crate that does I/O, so they can run only the deterministic cores.
    &["eggs-simulation", "eggs-crossdir-model", "eggs-fuzz", "eggs-report-fixture"],
    &["eggs-wire", "eggs-cloud", "eggs-mount-point"],
    &["eggs-client", "eggs-daemon", "eggs-chaos"],
    &["eggs-consensus", "eggs-trees"],
    &["eggs-replica", "eggs-report", "eggs-transfer"],
    &["eggs-cache", "eggs-dashboard", "eggs-mount", "eggs-s3"],
    &["eggs-blockd", "eggs-crossdir", "eggs-janitor", "eggs-shard", "eggs-shuckle"],
    &["eggs-csi", "eggs-embedded", "eggs-setup"],
    &["eggs-backup"],
    &["eggsctl"],
    &["eggs-testkit"],
    &["eggs-tests"],
    &["eggs-bench", "eggs-quick-tests", "eggs-system-tests", "xtask"],
];

/// Pairs of a crate and the only crates that may import it, whatever the ranks allow.
const ONLY_FOR: &[(&str, &[&str])] = &[
    // Services interact only through messages.
    ("eggs-shard-core", &["eggs-shard", "eggs-simulation"]),
    ("eggs-crossdir-core", &["eggs-crossdir", "eggs-simulation"]),
    ("eggs-blockd-core", &["eggs-blockd", "eggs-fuzz", "eggs-simulation", "eggs-tests"]),
    // A real cluster's mount must never contain fault injection.
    ("eggs-chaos-core", &["eggs-chaos"]),
    ("eggs-chaos", &["eggsctl"]),
    // The first build in the README must not have to compile the Kubernetes dependencies.
    ("eggs-csi", &[]),
    // Injected bugs and simulated clusters must stay out of the product.
    ("eggs-simulation", &[]),
    ("eggs-crossdir-model", &[]),
    ("eggs-fuzz", &[]),
    ("eggs-report-fixture", &[]),
];

/// Pairs of a crate and the crates that must not import it, whatever the ranks allow.
const NOT_FOR: &[(&str, &[&str])] = &[
    // Client libraries must not contain a server.
    ("eggs-daemon", &["eggs-trees", "eggs-report"]),
    // The services that store data must not depend on their own client.
    ("eggs-client", &["eggs-consensus", "eggs-replica", "eggs-shard", "eggs-crossdir", "eggs-blockd"]),
];

/// Dependencies that bring in clocks, randomness, threads or devices. Pure crates may use them only behind a
/// feature, which the shells enable.
const IMPURE: &[&str] = &[
    "axum",
    "fuser",
    "futures-util",
    "getrandom",
    "hyper",
    "jiff",
    "metrics",
    "raft-engine",
    "rand",
    "rand_chacha",
    "ring",
    "rustix",
    "sled",
    "tokio",
    "tokio-rustls",
    "tokio-stream",
    "tokio-util",
    "tonic",
    "tracing",
];

#[derive(Deserialize)]
struct WorkspaceMetadata {
    packages: Vec<WorkspacePackage>,
}

#[derive(Deserialize)]
struct WorkspacePackage {
    name: String,
    dependencies: Vec<DeclaredDependency>,
}

#[derive(Deserialize)]
struct DeclaredDependency {
    name: String,
    /// `None` for a normal dependency. Only those are checked, because tests may import anything.
    kind: Option<String>,
    optional: bool,
}

pub fn check() -> Result<()> {
    let output =
        crate::steps::output(&mut cargo(&["metadata", "--locked", "--no-deps", "--format-version", "1"]))?;
    let metadata: WorkspaceMetadata = serde_json::from_str(&output).context("cargo metadata")?;
    let wrong = [wrong(&metadata.packages), crate::modules::wrong()?].concat();
    for line in &wrong {
        eprintln!("{line}");
    }
    if !wrong.is_empty() {
        bail!("{} imports violate the layering rule (docs/internals/architecture.md)", wrong.len());
    }
    Ok(())
}

fn rank(name: &str) -> Option<usize> {
    RANKS.iter().position(|rank| rank.contains(&name))
}

fn may_import(name: &str, import: &str) -> bool {
    let is_reserved = ONLY_FOR.iter().any(|(library, users)| *library == import && !users.contains(&name));
    let is_banned = NOT_FOR.iter().any(|(library, users)| *library == import && users.contains(&name));
    // An external crate has no rank, and `None` sorts lowest.
    rank(import) < rank(name) && !is_reserved && !is_banned
}

/// Returns whether a crate must be pure, meaning that the same input gives the same output on every machine.
fn is_pure(name: &str) -> bool {
    name.ends_with("-core")
        || ["eggs-proto", "eggs-galois", "eggs-rules", "eggs-machine", "eggs-crossdir-model"].contains(&name)
}

fn wrong(packages: &[WorkspacePackage]) -> Vec<String> {
    let mut wrong = Vec::new();
    for package in packages {
        let name = package.name.as_str();
        if rank(name).is_none() {
            wrong.push(format!("{name} is not in xtask/src/layers.rs"));
            continue;
        }
        for dependency in package.dependencies.iter().filter(|d| d.kind.is_none()) {
            let import = dependency.name.as_str();
            if !may_import(name, import) {
                wrong.push(format!("{name} may not import {import}"));
            }
            if is_pure(name) && IMPURE.contains(&import) && !dependency.optional {
                wrong.push(format!("{name} must be pure, but {import} has side effects"));
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, imports: &[(&str, bool)]) -> WorkspacePackage {
        let dependency = |(name, optional): &(&str, bool)| DeclaredDependency {
            name: (*name).to_owned(),
            kind: None,
            optional: *optional,
        };
        WorkspacePackage { name: name.to_owned(), dependencies: imports.iter().map(dependency).collect() }
    }

    #[test]
    fn workspace_follows_layering_rule() {
        check().unwrap();
    }

    #[test]
    fn layering_violations_are_found() {
        let none =
            wrong(&[package("eggs-machine", &[("eggs-proto", false), ("sled", true), ("bytes", false)])]);
        assert!(none.is_empty(), "{none:?}");
        for (name, import) in [
            ("eggs-shard-core", "tokio"),
            ("eggs-shard", "eggs-crossdir-core"),
            ("eggs-client", "eggs-daemon"),
            ("eggs-trees", "eggs-daemon"),
            ("eggs-mount", "eggs-chaos"),
            ("eggs-simulation", "eggs-client"),
            ("new", "bytes"),
        ] {
            assert_eq!(wrong(&[package(name, &[(import, false)])]).len(), 1, "{name} {import}");
        }
    }
}
