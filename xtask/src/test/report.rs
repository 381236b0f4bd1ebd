//! The last lines of a run of the tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use anyhow::{Context, Result};

/// At least this many of the slowest tests are listed …
const LISTED: usize = 15;
/// … and every test that took longer than this.
const SLOW_SECONDS: f64 = 60.0;

/// The slowest tests of a JUnit report.
pub fn slowest(junit: &str) -> Result<String> {
    let report = roxmltree::Document::parse(junit).context("the JUnit report")?;
    let mut tests = Vec::new();
    for test in report.descendants().filter(|node| node.has_tag_name("testcase")) {
        let [program, name, time] =
            ["classname", "name", "time"].map(|name| test.attribute(name).unwrap_or_default());
        tests.push((time.parse::<f64>().with_context(|| format!("the time of {name}"))?, program, name));
    }
    tests.sort_by(|a, b| b.0.total_cmp(&a.0));
    let slow = tests.iter().filter(|test| test.0 > SLOW_SECONDS).count();
    let mut text = format!("\nthe slowest of {} tests; {slow} took over {SLOW_SECONDS} s:\n", tests.len());
    for (seconds, program, name) in tests.iter().take(LISTED.max(slow)) {
        let mark = if *seconds > SLOW_SECONDS { "SLOW" } else { "" };
        writeln!(text, "{mark:<4} {seconds:>6.1} s  {program} {name}")?;
    }
    Ok(text)
}

/// The skipped tests by reason, from the lines that tests/kit has written.
pub fn skipped(lines: &str) -> String {
    let mut reasons = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (test, why) in lines.lines().filter_map(|line| line.split_once('\t')) {
        reasons.entry(why).or_default().insert(test);
    }
    let mut text = String::from("\n");
    for (why, tests) in reasons {
        text.extend(["SKIPPED: ", why, "\n"]);
        text.extend(tests.iter().flat_map(|test| ["    ", test, "\n"]));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn junit(seconds: impl Iterator<Item = u32>) -> String {
        let tests = seconds.map(|n| format!(r#"<testcase name="t{n}" classname="crate" time="{n}.0"/>"#));
        format!("<testsuites><testsuite>{}</testsuite></testsuites>", tests.collect::<String>())
    }

    #[test]
    fn every_slow_test_is_named() {
        let text = slowest(&junit(1..=100)).unwrap();
        let named: Vec<_> = text.lines().filter(|line| line.starts_with("SLOW")).collect();
        assert_eq!((named.len(), named[0]), (40, "SLOW  100.0 s  crate t100"), "{text}");
        let text = slowest(&junit(1..=60)).unwrap();
        assert!(!text.contains("SLOW") && text.contains("t46\n") && !text.contains("t45\n"), "{text}");
    }

    #[test]
    fn skipped_tests_are_listed_by_reason() {
        let text = skipped("b\tno root\nc\tno fish\na\tno root\nb\tno root\n");
        assert_eq!(text, "\nSKIPPED: no fish\n    c\nSKIPPED: no root\n    a\n    b\n");
    }
}
