//! Checks that CI leaves out no kind of test.
//!
//! Every module needs a regular test, which is one that runs in every CI run. Every generated test must be
//! regular, too. Tests that need the programs of a release are exempt, because building those takes minutes.
//! The simulation runs upgrades in every CI run.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::Suite;
use super::listing::TestId;
use super::long::{LIST, LongTests};

/// A test counts as generated if its program or name contains one of these. Such tests draw random
/// operations, search all orders of events, or run a table of features against each other. To make one
/// faster, give it fewer cases, and a full size in the soak.
const GENERATED: &[&str] = &[
    "eggs-simulation",
    "eggs-crossdir-model",
    "explore::",
    "model",
    "random",
    "fsx",
    "sorted_map",
    "::doors::",
    "::needs::",
    "::crowd::responses_stay_correct",
    "hosts::durability::",
    "root::settings::",
    "totals_and_diff_stay_exact",
];

/// `regular` is the filter for the tests of every CI run.
pub fn check(suite: &Suite, long: &LongTests, regular: &str) -> Result<()> {
    let list = |filter: &str| -> Result<BTreeSet<TestId>> {
        Ok(suite.list(filter)?.into_iter().map(|test| test.id).collect())
    };
    let all = list(&format!("all() - {}", super::UPGRADES))?;
    let regular = list(regular)?;
    let problems = problems(&all, &regular, long);
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

fn problems(all: &BTreeSet<TestId>, regular: &BTreeSet<TestId>, long: &LongTests) -> Vec<String> {
    let mut problems = Vec::new();
    for test in long.tests() {
        if !all.contains(test) {
            problems.push(format!("{LIST} lists {test}, which does not exist"));
        }
    }
    for test in all.difference(regular).filter(|test| is_generated(test)) {
        problems.push(format!("{test} is long or ignored, but generated tests must run in every CI run"));
    }
    let modules = all.iter().map(TestId::module).collect::<BTreeSet<_>>();
    let covered = regular.iter().map(TestId::module).collect::<BTreeSet<_>>();
    for module in modules.difference(&covered) {
        problems.push(format!("no test of {module} runs in every CI run"));
    }
    problems
}

fn is_generated(test: &TestId) -> bool {
    let name = test.to_string();
    GENERATED.iter().any(|word| name.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the problems of a program whose tests are regular, except those in `long` and `ignored`.
    fn problems_with(long: &[&str], ignored: &[&str]) -> Vec<String> {
        let id = |name: &str| TestId { program: "p".to_owned(), name: name.to_owned() };
        let names = ["a::one", "a::two", "a::b::one", "c::random_calls", "c::fixed_calls"];
        let regular = names.into_iter().filter(|name| !long.contains(name) && !ignored.contains(name));
        let list = long.iter().map(|name| format!("1 p {name}\n")).collect::<String>();
        problems(&names.map(id).into(), &regular.map(id).collect(), &LongTests::parse(&list).unwrap())
    }

    #[test]
    fn every_module_needs_a_test_that_runs_in_every_ci_run() {
        assert_eq!(problems_with(&["a::one"], &[]), [""; 0]);
        assert_eq!(problems_with(&["a::one", "a::two"], &[]), ["no test of p a runs in every CI run"]);
        assert_eq!(problems_with(&[], &["a::b::one"]), ["no test of p a::b runs in every CI run"]);
    }

    #[test]
    fn a_generated_test_cannot_be_ignored() {
        assert_eq!(problems_with(&[], &["c::random_calls"]).len(), 1);
    }

    #[test]
    fn generated_and_unknown_tests_cannot_be_listed_as_long_running() {
        for (name, problem) in
            [("c::random_calls", "generated tests must run"), ("a::renamed", "does not exist")]
        {
            let problems = problems_with(&[name], &[]);
            assert!(problems.len() == 1 && problems[0].contains(problem), "{problems:?}");
        }
    }
}
