//! Imports go one way: the rule of docs/internals/architecture.md, checked on what Cargo says. `modules` checks it within crates.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::steps::cargo;

/// What each crate of ours may import, of ours.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("eggs-proto", &[]),
    ("eggs-machine", &["eggs-proto"]),
    ("eggs-consensus-core", &["eggs-proto", "eggs-machine"]),
    ("eggs-shard-core", &["eggs-proto", "eggs-machine"]),
    ("eggs-crossdir-core", &["eggs-proto", "eggs-machine"]),
    ("eggs-crossdir-model", &[]),
    ("eggs-shuckle-core", &["eggs-proto", "eggs-machine"]),
    ("eggs-blockd-core", &["eggs-proto"]),
    ("eggs-client-core", &["eggs-proto"]),
    ("eggs-glob", &[]),
    ("eggs-cloud", &[]),
    ("eggs-cache", &["eggs-proto", "eggs-wire", "eggs-daemon", "eggs-client"]),
    ("eggs-wire-core", &["eggs-proto"]),
    ("eggs-wire", &["eggs-proto", "eggs-wire-core"]),
    ("eggs-daemon", &["eggs-proto", "eggs-wire-core", "eggs-wire"]),
    ("eggs-consensus", &["eggs-proto", "eggs-machine", "eggs-consensus-core", "eggs-wire", "eggs-daemon"]),
    (
        "eggs-replica",
        &[
            "eggs-proto",
            "eggs-machine",
            "eggs-consensus-core",
            "eggs-consensus",
            "eggs-wire-core",
            "eggs-daemon",
        ],
    ),
    ("eggs-client", &["eggs-proto", "eggs-wire-core", "eggs-wire", "eggs-client-core"]),
    (
        "eggs-trees",
        &["eggs-proto", "eggs-client", "eggs-cloud", "eggs-glob", "eggs-janitor-core", "eggs-mount-point"],
    ),
    ("eggs-janitor-core", &["eggs-proto", "eggs-client-core"]),
    ("eggs-report-core", &["eggs-proto", "eggs-shuckle-core"]),
    ("eggs-report-fixture", &["eggs-proto", "eggs-shuckle-core"]),
    ("eggs-report", &["eggs-proto", "eggs-client", "eggs-trees", "eggs-shuckle-core", "eggs-report-core"]),
    (
        "eggs-janitor",
        &["eggs-proto", "eggs-client", "eggs-cloud", "eggs-trees", "eggs-daemon", "eggs-janitor-core"],
    ),
    (
        "eggs-dashboard",
        &[
            "eggs-proto",
            "eggs-wire",
            "eggs-daemon",
            "eggs-client",
            "eggs-trees",
            "eggs-report",
            "eggs-shuckle-core",
        ],
    ),
    ("eggs-s3-core", &[]),
    ("eggs-s3", &["eggs-proto", "eggs-client", "eggs-daemon", "eggs-wire", "eggs-s3-core", "eggs-trees"]),
    ("eggs-mount-core", &["eggs-proto", "eggs-client-core"]),
    ("eggs-mount-point", &[]),
    ("eggs-mount", &["eggs-proto", "eggs-client", "eggs-mount-core", "eggs-mount-point"]),
    // The mount of a cluster gets no knob.
    ("eggs-chaos-core", &["eggs-glob"]),
    ("eggs-chaos", &["eggs-chaos-core", "eggs-mount-point"]),
    ("eggs-shard", &service("eggs-shard-core")),
    ("eggs-crossdir", &service("eggs-crossdir-core")),
    ("eggs-shuckle", &service("eggs-shuckle-core")),
    ("eggs-shuckle", &["eggs-report-core", "eggs-dashboard"]),
    ("eggs-blockd", &["eggs-proto", "eggs-wire", "eggs-cloud", "eggs-daemon", "eggs-blockd-core"]),
    (
        "eggs-embedded",
        &[
            "eggs-proto",
            "eggs-client",
            "eggs-consensus",
            "eggs-daemon",
            "eggs-shard",
            "eggs-crossdir",
            "eggs-shuckle",
            "eggs-shuckle-core",
            "eggs-blockd",
            "eggs-cloud",
            "eggs-dashboard",
            "eggs-janitor",
            "eggs-s3",
        ],
    ),
    ("eggs-setup", &["eggs-proto", "eggs-client", "eggs-report", "eggs-daemon", "eggs-blockd"]),
    (
        "eggsctl",
        &[
            "eggs-proto",
            "eggs-client",
            "eggs-trees",
            "eggs-report",
            "eggs-daemon",
            "eggs-embedded",
            "eggs-setup",
            "eggs-mount",
            "eggs-cache",
            "eggs-dashboard",
            "eggs-chaos",
            "eggs-s3",
            "eggs-cloud",
            "eggs-shuckle-core",
        ],
    ),
    (
        "eggs-simulation",
        &[
            "eggs-mount-core",
            "eggs-proto",
            "eggs-machine",
            "eggs-consensus-core",
            "eggs-shard-core",
            "eggs-crossdir-core",
            "eggs-shuckle-core",
            "eggs-blockd-core",
            "eggs-wire-core",
            "eggs-client-core",
            "eggs-janitor-core",
        ],
    ),
    ("eggs-tests", &["eggs-proto", "eggs-client", "eggs-daemon", "eggs-blockd-core", "eggs-testkit"]),
    ("eggs-testkit", &[]),
    ("eggs-bench", &["eggs-proto", "eggs-client", "eggs-client-core", "eggs-janitor-core", "eggs-testkit"]),
    ("xtask", &[]),
];

const fn service(core: &'static str) -> [&'static str; 9] {
    [
        "eggs-proto",
        "eggs-machine",
        "eggs-consensus-core",
        "eggs-consensus",
        "eggs-replica",
        "eggs-wire-core",
        "eggs-wire",
        "eggs-daemon",
        core,
    ]
}

/// Crates that decide and do nothing: the same input gives the same output on every machine.
const PURE: &[&str] = &[
    "eggs-proto",
    "eggs-machine",
    "eggs-consensus-core",
    "eggs-shard-core",
    "eggs-crossdir-core",
    "eggs-crossdir-model",
    "eggs-shuckle-core",
    "eggs-blockd-core",
    "eggs-wire-core",
    "eggs-client-core",
    "eggs-janitor-core",
    "eggs-report-core",
    "eggs-mount-core",
    "eggs-chaos-core",
    "eggs-s3-core",
];

/// What brings clocks, chance, threads or devices. Behind a feature it may come: the shells ask for it.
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
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// None: an ordinary one; tests may import what they like.
    kind: Option<String>,
    optional: bool,
}

pub fn check() -> Result<()> {
    let output =
        crate::steps::output(&mut cargo(&["metadata", "--locked", "--no-deps", "--format-version", "1"]))?;
    let metadata: Metadata = serde_json::from_str(&output).context("cargo metadata")?;
    let wrong = [wrong(&metadata.packages), crate::modules::wrong()?].concat();
    for line in &wrong {
        eprintln!("{line}");
    }
    if !wrong.is_empty() {
        bail!("{} imports go the wrong way (docs/internals/architecture.md)", wrong.len());
    }
    Ok(())
}

fn wrong(packages: &[Package]) -> Vec<String> {
    let mut rules: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    MAY_IMPORT.iter().for_each(|(name, imports)| rules.entry(name).or_default().extend(*imports));
    let mut wrong = Vec::new();
    for package in packages {
        let name = package.name.as_str();
        let Some(allowed) = rules.get(name) else {
            wrong.push(format!("{name} is not in xtask/src/layers.rs"));
            continue;
        };
        for dependency in package.dependencies.iter().filter(|d| d.kind.is_none()) {
            let import = dependency.name.as_str();
            if rules.contains_key(import) && !allowed.contains(&import) {
                wrong.push(format!("{name} may not import {import}"));
            }
            if PURE.contains(&name) && IMPURE.contains(&import) && !dependency.optional {
                wrong.push(format!("{name} decides only: {import} does things"));
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, imports: &[(&str, bool)]) -> Package {
        let dependency = |(name, optional): &(&str, bool)| Dependency {
            name: (*name).to_owned(),
            kind: None,
            optional: *optional,
        };
        Package { name: name.to_owned(), dependencies: imports.iter().map(dependency).collect() }
    }

    #[test]
    fn this_checkout_keeps_the_rule() {
        check().unwrap();
    }

    #[test]
    fn what_breaks_the_rule_is_found() {
        let none =
            wrong(&[package("eggs-machine", &[("eggs-proto", false), ("sled", true), ("bytes", false)])]);
        assert!(none.is_empty(), "{none:?}");
        for (name, import) in [
            ("eggs-shard-core", "tokio"),
            ("eggs-shard", "eggs-crossdir-core"),
            ("eggs-client", "eggs-daemon"),
            ("new", "bytes"),
        ] {
            assert_eq!(wrong(&[package(name, &[(import, false)])]).len(), 1, "{name} {import}");
        }
    }
}
