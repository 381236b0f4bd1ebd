//! The long tests, which take turns in CI. Their list is read at every run, so changing it needs no build.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};

use super::listing::{self, TestId};
use crate::steps::root;

pub const LIST: &str = ".config/long-tests.txt";

/// The tests of [`LIST`], each with its usual duration in seconds.
#[derive(Debug)]
pub struct LongTests(BTreeMap<TestId, u32>);

impl LongTests {
    pub fn read() -> Result<LongTests> {
        let text = std::fs::read_to_string(root().join(LIST)).context(LIST)?;
        LongTests::parse(&text).context(LIST)
    }

    pub(super) fn parse(text: &str) -> Result<LongTests> {
        let mut tests = BTreeMap::new();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let words = line.split_whitespace().collect::<Vec<_>>();
            let [seconds, program, name] = words[..] else {
                bail!("expected seconds, a program and a name: {line}");
            };
            let seconds = seconds.parse().with_context(|| format!("expected whole seconds: {line}"))?;
            let test = TestId { program: program.to_owned(), name: name.to_owned() };
            ensure!(tests.insert(test, seconds).is_none(), "a test is listed twice: {line}");
        }
        Ok(LongTests(tests))
    }

    pub fn tests(&self) -> impl Iterator<Item = &TestId> {
        self.0.keys()
    }

    /// Returns a nextest filter that selects all long tests.
    pub fn filter(&self) -> String {
        listing::exactly(self.tests())
    }

    /// Splits the tests into `count` groups of about equal duration.
    ///
    /// The longest tests are placed first, each into the group that is shortest so far.
    pub fn split(&self, count: usize) -> Vec<BTreeSet<&TestId>> {
        let mut longest_first = Vec::from_iter(&self.0);
        longest_first.sort_by_key(|&(_, seconds)| Reverse(seconds));
        let mut groups = vec![(0_u64, BTreeSet::new()); count];
        for (test, &seconds) in longest_first {
            let (total, tests) = groups.iter_mut().min_by_key(|(total, _)| *total).expect("there is a group");
            *total += u64::from(seconds);
            tests.insert(test);
        }
        groups.into_iter().map(|(_, tests)| tests).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_and_repeated_lines_are_rejected() {
        assert_eq!(LongTests::parse("# a comment\n\n 5 a::b  c::d\n").unwrap().tests().count(), 1);
        for text in ["a b", "1.5 a b", "1 a b c", "1 a b\n2 a b"] {
            assert!(LongTests::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_test_is_in_one_group_and_the_groups_take_equally_long() {
        let text = (1..=200).map(|seconds| format!("{seconds} program test{seconds}\n")).collect::<String>();
        let long = LongTests::parse(&text).unwrap();
        let groups = long.split(14);
        let mut placed = groups.iter().flatten().copied().collect::<Vec<_>>();
        placed.sort();
        assert_eq!(placed, long.tests().collect::<Vec<_>>());
        for group in groups {
            let seconds: u32 = group.into_iter().map(|test| long.0[test]).sum();
            assert!(seconds.abs_diff(20_100 / 14) < 20, "{seconds}");
        }
    }
}
