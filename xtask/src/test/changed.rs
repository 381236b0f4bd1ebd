//! Which tests a change can have touched, as a filter for nextest.
//!
//! Cargo knows which crates use a crate, and nextest asks it (`rdeps`). Cargo does not know that `tests/` runs the programs.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;

use crate::steps::{git, root};

const CLUSTER_TESTS: &str = "package(eggs-tests)";

/// What a file can touch besides the crates that use it, by the beginning of its path. The first row that fits counts. Every other
/// file of a crate can touch all tests of `tests/`.
const REACH: &[(&str, &[&str])] = &[
    ("chaos/", &["test(/^chaos::/)"]),
    ("crossdir/model/", &[]),
    ("deploy/embedded/", &[CLUSTER_TESTS]),
    ("deploy/", &["package(eggsctl)", "test(/^(daemons|starting)::/)"]),
    ("docs/", &["package(eggsctl)", "test(/^(reference|access::python)::/)"]),
    ("mount/point/", &["test(/^(chaos|mounts?)::/)"]),
    ("mount/", &["test(/^mounts?::/)"]),
    ("simulation/", &[]),
    ("tests/compat/", &["package(eggs-proto)"]),
    ("xtask/", &[]),
];

/// The filter for what differs from `since`, or from the upstream branch. `None` if no test depends on that.
pub fn filter(since: Option<&str>) -> Result<Option<String>> {
    let since = match since {
        Some(since) => since.to_owned(),
        None => git(&["merge-base", "HEAD", "@{upstream}"]).unwrap_or_else(|_| "HEAD".to_owned()),
    };
    let changed = git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", &since, "--"])?;
    let new = git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let files = changed.split('\0').chain(new.split('\0')).filter(|file| !file.is_empty());
    let filters: BTreeSet<String> = files.flat_map(touched).collect();
    Ok((!filters.is_empty()).then(|| Vec::from_iter(filters).join(" | ")))
}

fn touched(file: &str) -> Vec<String> {
    if ["Cargo.toml", "Cargo.lock"].contains(&file)
        || file.starts_with(".cargo/")
        || file.starts_with(".config/")
    {
        return vec!["all()".to_owned()];
    }
    if let Some(below) = file.strip_prefix("tests/tests/").filter(|below| *below != "main.rs") {
        let module = below.split(['/', '.']).next().unwrap_or(below);
        return vec![format!("({CLUSTER_TESTS} & test(/^{module}::/))")];
    }
    let package = package_of(Path::new(file));
    if let Some((name, _)) = package.as_ref().filter(|(_, within)| within.starts_with("tests")) {
        return vec![format!("package(={name})")];
    }
    let more: &[&str] = match REACH.iter().find(|(beginning, _)| file.starts_with(beginning)) {
        Some((_, more)) => more,
        None if package.is_some() => &[CLUSTER_TESTS],
        None => &[],
    };
    package
        .map(|(name, _)| format!("rdeps(={name})"))
        .into_iter()
        .chain(more.iter().map(|&filter| filter.to_owned()))
        .collect()
}

/// The name of the crate that a file belongs to, and its path in there.
fn package_of(file: &Path) -> Option<(String, &Path)> {
    file.ancestors().skip(1).find_map(|folder| {
        let manifest = std::fs::read_to_string(root().join(folder).join("Cargo.toml")).ok()?;
        let name = manifest.strip_prefix("[package]\nname = \"")?.split('"').next()?;
        Some((name.to_owned(), file.strip_prefix(folder).ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_touches_its_crate_and_the_programs_with_it() {
        for (file, filter) in [
            ("Cargo.lock", "all()"),
            ("CHANGELOG.md", ""),
            ("shard/core/src/gone.rs", "rdeps(=eggs-shard-core) | package(eggs-tests)"),
            ("shard/core/tests/shard/main.rs", "package(=eggs-shard-core)"),
            ("simulation/src/lib.rs", "rdeps(=eggs-simulation)"),
            ("mount/src/lib.rs", "rdeps(=eggs-mount) | test(/^mounts?::/)"),
            ("tests/tests/mount/kills.rs", "(package(eggs-tests) & test(/^mount::/))"),
            ("tests/tests/main.rs", "package(=eggs-tests)"),
        ] {
            assert_eq!(touched(file).join(" | "), filter, "{file}");
        }
    }

    #[test]
    fn every_crate_and_every_row_is_found() {
        for manifest in git(&["ls-files", "*/Cargo.toml"]).unwrap().lines() {
            assert_eq!(package_of(Path::new(manifest)).unwrap().1, Path::new("Cargo.toml"), "{manifest}");
        }
        for (beginning, _) in REACH {
            assert!(root().join(beginning).is_dir(), "{beginning}");
        }
    }
}
