//! The tests that a build has, as nextest lists them.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde::Deserialize;

/// One test.
#[derive(Debug)]
pub struct Listed {
    pub package: String,
    /// What nextest calls a binary id.
    pub program: String,
    pub name: String,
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

/// The tests that match the filter, from the JSON of `cargo nextest list`.
pub fn parse(json: &str) -> Result<Vec<Listed>> {
    let listing: Listing = serde_json::from_str(json).context("nextest's list of tests")?;
    let mut tests = Vec::new();
    for (program, Program { package_name, testcases }) in listing.rust_suites {
        for (name, case) in testcases.into_iter().filter(|(_, case)| case.filter_match.status == "matches") {
            tests.push(Listed {
                package: package_name.clone(),
                program: program.clone(),
                name,
                is_ignored: case.ignored,
            });
        }
    }
    Ok(tests)
}

/// The filter of nextest for exactly these tests, each given by its program and its name.
pub fn exactly<'a>(tests: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    let each = tests.map(|(program, name)| format!(" | (binary_id(={program}) & test(={name}))"));
    format!("(none(){})", String::from_iter(each))
}
