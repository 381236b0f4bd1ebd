//! Which tests a change can have touched, as a filter for nextest.
//!
//! Cargo knows which crates use a crate, and nextest asks it (`rdeps`). Cargo does not know that `tests/` runs the programs.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::steps::{git, root};

const CLUSTER_TESTS: &str = "package(eggs-tests)";

/// What a file can touch besides the crates that use it, by the beginning of its path. The first row that fits counts. Every other
/// file of a crate can touch all tests of `tests/`.
const REACH: &[(&str, &[&str])] = &[
    ("chaos/", &["test(/^chaos::/)"]),
    ("tests/model/", &[]),
    ("deploy/embedded/", &[CLUSTER_TESTS]),
    ("deploy/", &["package(eggsctl)", "test(/^(daemons|starting)::/)"]),
    ("docs/", &["package(eggsctl)", "test(/^(reference|chaos)::/)"]),
    ("gateways/mount/point/", &["test(/^(chaos|mounts?)::/)"]),
    ("mount/", &["test(/^mounts?::/)"]),
    ("simulation/", &[]),
    ("tests/compat/", &["package(eggs-proto)"]),
    ("xtask/", &[]),
];

/// The filter for what differs from `since`, or from the upstream branch. `None` if no test depends on that.
///
/// It has all tests of a changed crate or test module. Of the tests further away, it leaves out those of the filter `slow`.
pub fn filter(since: Option<&str>, slow: &str) -> Result<Option<String>> {
    let upstream = || git(&["merge-base", "HEAD", "@{upstream}"]).unwrap_or_else(|_| "HEAD".to_owned());
    let since = since.map_or_else(upstream, str::to_owned);
    let changed = git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", &since, "--"])?;
    let new = git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let files: Vec<_> = changed.split('\0').chain(new.split('\0')).filter(|file| !file.is_empty()).collect();
    ensure!(
        !files.is_empty(),
        "nothing differs from {since}: name an earlier commit, as in --changed HEAD~1"
    );
    eprintln!("==> files that differ from {since}: {}", files.len());
    let mut filters: BTreeSet<String> = files.iter().copied().filter_map(own_tests).collect();
    let further: BTreeSet<String> = files.iter().copied().flat_map(further_tests).collect();
    if !further.is_empty() {
        filters.insert(format!("(({}) - ({slow}))", Vec::from_iter(further).join(" | ")));
    }
    Ok((!filters.is_empty()).then(|| Vec::from_iter(filters).join(" | ")))
}

/// The module of `tests/tests` that a file belongs to.
fn module_of(file: &str) -> Option<&str> {
    file.strip_prefix("tests/system/tests/")?.split(['/', '.']).next().filter(|module| *module != "main")
}

fn own_tests(file: &str) -> Option<String> {
    if let Some(module) = module_of(file) {
        return Some(format!("({CLUSTER_TESTS} & test(/^{module}::/))"));
    }
    let (name, _) = package_of(Path::new(file))?;
    (name != "eggs-tests").then(|| format!("package(={name})"))
}

fn further_tests(file: &str) -> Vec<String> {
    if ["Cargo.", ".cargo/", ".config/"].iter().any(|beginning| file.starts_with(beginning)) {
        return vec!["all()".to_owned()];
    }
    let package = package_of(Path::new(file));
    let is_test = |(name, within): &(String, &Path)| name != "eggs-tests" && within.starts_with("tests");
    if module_of(file).is_some() || package.as_ref().is_some_and(is_test) {
        return Vec::new();
    }
    let more: &[&str] = match REACH.iter().find(|(beginning, _)| file.starts_with(beginning)) {
        Some((_, more)) => more,
        None if package.is_some() => &[CLUSTER_TESTS],
        None => &[],
    };
    let users = package.map(|(name, _)| format!("rdeps(={name})"));
    users.into_iter().chain(more.iter().map(|&filter| filter.to_owned())).collect()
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
        for (file, own, further) in [
            ("Cargo.lock", "", "all()"),
            ("CHANGELOG.md", "", ""),
            ("shard/src/gone.rs", "package(=eggs-shard)", "rdeps(=eggs-shard) | package(eggs-tests)"),
            ("shard/core/tests/shard/main.rs", "package(=eggs-shard-core)", ""),
            ("tests/simulation/src/lib.rs", "package(=eggs-simulation)", "rdeps(=eggs-simulation)"),
            ("gateways/mount/src/lib.rs", "package(=eggs-mount)", "rdeps(=eggs-mount) | test(/^mounts?::/)"),
            ("tests/system/tests/root/mount/kills.rs", "(package(eggs-tests) & test(/^mount::/))", ""),
            ("tests/system/tests/main.rs", "", "rdeps(=eggs-tests) | package(eggs-tests)"),
        ] {
            assert_eq!(own_tests(file).unwrap_or_default(), own, "{file}");
            assert_eq!(further_tests(file).join(" | "), further, "{file}");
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
