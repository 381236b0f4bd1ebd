//! The slices into which the long tests are cut. Each CI run takes one of them.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};

use super::listing;
use super::long::LongTests;
use crate::steps::git;

/// The number of slices. The last one is the upgrade from the last release, and the others share the long
/// tests.
pub const SLICES: usize = 15;

/// A slice's number, from 1 to [`SLICES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slice(usize);

impl Slice {
    /// The upgrade has a slice of its own, because the programs of the release must be built first.
    pub const UPGRADE: Slice = Slice(SLICES);

    /// Returns the slice of the commit that is checked out.
    pub fn of_head() -> Result<Slice> {
        let commit = git(&["rev-parse", "HEAD"]).context("the commit decides which long tests run")?;
        Slice::of_commit(&commit)
    }

    fn of_commit(hash: &str) -> Result<Slice> {
        let prefix = hash.get(..8).and_then(|prefix| usize::from_str_radix(prefix, 16).ok());
        let number = prefix.with_context(|| format!("{hash} is not the hash of a commit"))?;
        Ok(Slice(number % SLICES + 1))
    }

    /// Returns a nextest filter for the long tests in this slice, or `None` for the upgrade.
    pub fn filter(self, long: &LongTests) -> Option<String> {
        let groups = long.split(SLICES - 1);
        let tests = groups.get(self.0 - 1)?;
        Some(listing::exactly(tests.iter().copied()))
    }

    /// Returns the command that runs this slice again.
    pub fn command(self) -> String {
        format!("cargo xtask test --slice {}", self.0)
    }
}

impl FromStr for Slice {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Slice> {
        let number = text.parse()?;
        ensure!((1..=SLICES).contains(&number), "the slices are 1 to {SLICES}");
        Ok(Slice(number))
    }
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "slice {} of {SLICES}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_reach_every_slice_and_each_test_is_in_one_slice() {
        let text = (0..100).map(|n| format!("{n} program test{n}\n")).collect::<String>();
        let long = LongTests::parse(&text).unwrap();
        let slices =
            (0..SLICES).map(|n| Slice::of_commit(&format!("{n:08x}abcdef")).unwrap()).collect::<Vec<_>>();
        assert!(slices.contains(&Slice::UPGRADE));
        assert_eq!(Slice::UPGRADE.filter(&long), None);
        let filters = slices.iter().filter_map(|slice| slice.filter(&long)).collect::<String>();
        for test in long.tests() {
            assert_eq!(filters.matches(&format!("test(={})", test.name)).count(), 1, "{test}");
        }
    }

    #[test]
    fn the_printed_command_names_the_same_slice() {
        let slice = Slice::of_commit("1850c4e8").unwrap();
        let command = slice.command();
        assert_eq!(command.rsplit(' ').next().unwrap().parse::<Slice>().unwrap(), slice);
        for text in ["0", "16", "x"] {
            assert!(text.parse::<Slice>().is_err(), "{text}");
        }
    }
}
