//! The long tests that only `cargo xtask soak` runs. Their list is read at every run, so a change of it needs no build.

use anyhow::{Context, Result, bail, ensure};

use super::Suite;
use super::listing::{self, Listed};
use crate::steps::root;

pub const LIST: &str = ".config/soak.txt";

/// The tests of [`LIST`].
#[derive(Debug)]
pub struct LongTests(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    /// What nextest calls a binary id.
    program: String,
    name: String,
}

impl LongTests {
    pub fn read() -> Result<LongTests> {
        let text = std::fs::read_to_string(root().join(LIST)).context(LIST)?;
        LongTests::parse(&text)
    }

    fn parse(text: &str) -> Result<LongTests> {
        let mut entries = Vec::new();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let words = Vec::from_iter(line.split_whitespace());
            let [program, name] = words[..] else { bail!("{LIST}: expected a program and a name: {line}") };
            entries.push(Entry { program: program.to_owned(), name: name.to_owned() });
        }
        Ok(LongTests(entries))
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The filter of nextest for exactly these tests.
    pub fn filter(&self) -> String {
        listing::exactly(self.0.iter().map(|test| (&test.program, &test.name)))
    }

    /// Fails if an entry names no test. After a rename, the test would be back in the full suite unnoticed.
    pub fn check(&self, suite: &Suite) -> Result<()> {
        let unknown = self.unknown(&suite.list(&self.filter())?);
        ensure!(
            unknown.is_empty(),
            "{LIST} names tests that are ignored or do not exist: {}",
            unknown.join(", ")
        );
        Ok(())
    }

    fn unknown(&self, tests: &[Listed]) -> Vec<&str> {
        let runs =
            |entry: &Entry| tests.iter().any(|test| test.program == entry.program && test.name == entry.name);
        self.0.iter().filter(|entry| !runs(entry)).map(|entry| entry.name.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_has_each_entry() {
        let long = LongTests::parse("# a reason\n\na::b c::d\n e  f\n").unwrap();
        assert_eq!(long.filter(), "(none() | (binary_id(=a::b) & test(=c::d)) | (binary_id(=e) & test(=f)))");
        assert_eq!(LongTests::parse("").unwrap().filter(), "(none())");
        assert!(LongTests::parse("only_a_name").is_err());
    }

    #[test]
    fn an_entry_without_a_test_is_found() {
        let listing = r#"{"rust-suites": {
            "a": {"package-name": "a", "testcases": {
                "runs": {"ignored": false, "filter-match": {"status": "matches"}},
                "ignored": {"ignored": true, "filter-match": {"status": "mismatch"}}
            }},
            "b": {"package-name": "b"}
        }}"#;
        let long = LongTests::parse("a runs\na ignored\na renamed\nb moved\nc gone").unwrap();
        assert_eq!(long.unknown(&listing::parse(listing).unwrap()), ["ignored", "renamed", "moved", "gone"]);
    }
}
