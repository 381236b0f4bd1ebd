//! Checks that builds can reuse each other's artifacts. Cargo recompiles a library, and everything that
//! depends on it, for each distinct set of features. The executables alone, the quick tests and the whole
//! workspace must therefore enable the same features in each library.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};

use crate::programs::{BENCH, FIRST};
use crate::steps::cargo;
use crate::test::quick;

/// `cargo tree` arguments that exclude test-only dependencies.
const PROGRAMS: &[&str] = &["--edges", "normal,build"];
/// `cargo tree` arguments for the default members and their tests.
const QUICK: &[&str] = &["--edges", "normal,build,dev"];
const EVERYTHING: &[&str] = &["--edges", "normal,build,dev", "--workspace"];

/// The sets of features by package.
type Features = BTreeMap<String, BTreeSet<String>>;

pub fn check() -> Result<()> {
    let everything = features(EVERYTHING)?;
    let mut wrong = 0;
    let quick = quick::packages()?;
    let quick = quick.iter().map(String::as_str).collect::<Vec<_>>();
    let builds = [
        PROGRAMS.to_vec(),
        QUICK.to_vec(),
        with_each(PROGRAMS, "--package", FIRST),
        with_each(PROGRAMS, "--package", BENCH),
        with_each(EVERYTHING, "--exclude", &quick),
    ];
    for build in builds {
        let alone = features(&build)?;
        for line in others(&alone, &everything) {
            wrong += 1;
            eprintln!("cargo tree {}: {line}", build.join(" "));
        }
    }
    if wrong > 0 {
        bail!("{wrong} libraries would be built twice: give them the same features in Cargo.toml");
    }
    Ok(())
}

/// Returns `arguments`, followed by `option` and the name of each package.
fn with_each<'a>(arguments: &[&'a str], option: &'a str, packages: &[&'a str]) -> Vec<&'a str> {
    let more = packages.iter().flat_map(|package| [option, package]);
    arguments.iter().copied().chain(more).collect()
}

fn features(of: &[&str]) -> Result<Features> {
    let format = ["tree", "--locked", "--prefix", "none", "--format", "{p}|{f}"];
    let output = crate::steps::output(&mut cargo(&[&format, of].concat()))?;
    let mut found = Features::new();
    for line in output.lines() {
        // `cargo tree` marks packages that it has already listed.
        let line = line.strip_suffix(" (*)").unwrap_or(line);
        if let Some((package, features)) = line.split_once('|') {
            found.entry(package.to_owned()).or_default().insert(features.to_owned());
        }
    }
    Ok(found)
}

/// Describes each package that has different features in a partial build than in the whole workspace.
fn others(alone: &Features, everything: &Features) -> Vec<String> {
    let mut others = Vec::new();
    for (package, sets) in alone {
        let known = everything.get(package);
        for set in sets.iter().filter(|set| known.is_some_and(|known| !known.contains(*set))) {
            others.push(format!(
                "{package} has the features [{set}] in this build, but {known:?} in the whole workspace"
            ));
        }
    }
    others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_mismatches_are_found() {
        let of = |sets: &[&str]| {
            Features::from([("library v1".to_owned(), sets.iter().map(|&set| set.to_owned()).collect())])
        };
        assert!(others(&of(&["std"]), &of(&["std", "alloc,std"])).is_empty());
        assert!(others(&of(&["std"]), &Features::new()).is_empty());
        assert_eq!(others(&of(&["std"]), &of(&["alloc,std"])).len(), 1);
    }
}
