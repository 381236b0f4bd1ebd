//! The tests of a build, as nextest lists them.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result};
use serde::Deserialize;

/// Identifies one test.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TestId {
    /// The test program, which nextest calls a binary id.
    pub program: String,
    pub name: String,
}

impl TestId {
    /// Returns the test program, followed by the path of the module that contains the test.
    pub fn module(&self) -> String {
        match self.name.rsplit_once("::") {
            Some((module, _)) => format!("{} {module}", self.program),
            None => self.program.clone(),
        }
    }
}

impl fmt::Display for TestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.program, self.name)
    }
}

#[derive(Debug, Clone)]
pub struct ListedTest {
    pub id: TestId,
    pub package: String,
    /// The name of the test in the events that nextest prints during a run.
    pub event_name: String,
    pub is_ignored: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Listing {
    rust_suites: BTreeMap<String, Program>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Program {
    package_name: String,
    binary_name: String,
    #[serde(default)]
    testcases: BTreeMap<String, Case>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Case {
    ignored: bool,
    filter_match: FilterMatch,
}

#[derive(Deserialize)]
struct FilterMatch {
    status: String,
}

/// Returns the tests that match the filter, from the JSON of `cargo nextest list`.
pub fn parse(json: &str) -> Result<Vec<ListedTest>> {
    let listing: Listing = serde_json::from_str(json).context("nextest's list of tests")?;
    let mut tests = Vec::new();
    for (program, Program { package_name, binary_name, testcases }) in listing.rust_suites {
        for (name, case) in testcases.into_iter().filter(|(_, case)| case.filter_match.status == "matches") {
            tests.push(ListedTest {
                event_name: format!("{package_name}::{binary_name}${name}"),
                id: TestId { program: program.clone(), name },
                package: package_name.clone(),
                is_ignored: case.ignored,
            });
        }
    }
    Ok(tests)
}

/// Returns a nextest filter that selects exactly these tests.
pub fn exactly<'a>(tests: impl IntoIterator<Item = &'a TestId>) -> String {
    let each =
        tests.into_iter().map(|test| format!(" | (binary_id(={}) & test(={}))", test.program, test.name));
    format!("(none(){})", each.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_becomes_a_filter_of_the_tests_that_match() {
        let listing = r#"{"rust-suites": {
            "a-b": {"package-name": "a-b", "binary-name": "a_b", "testcases": {
                "m::runs": {"ignored": false, "filter-match": {"status": "matches"}},
                "m::other": {"ignored": true, "filter-match": {"status": "mismatch"}}
            }},
            "c": {"package-name": "c", "binary-name": "c"}
        }}"#;
        let tests = parse(listing).unwrap();
        assert_eq!(tests[0].event_name, "a-b::a_b$m::runs");
        assert_eq!(tests[0].id.module(), "a-b m");
        let filter = exactly(tests.iter().map(|test| &test.id));
        assert_eq!(filter, "(none() | (binary_id(=a-b) & test(=m::runs)))");
    }
}
