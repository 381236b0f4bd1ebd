//! The last lines of a run of the tests.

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
}
