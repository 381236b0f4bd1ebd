//! Reads the results of tests from nextest's events, and lists the slowest tests.

use std::fmt::Write as _;

use serde::Deserialize;

use super::listing::{ListedTest, TestId};

/// The minimum length of the list of the slowest tests.
const LISTED: usize = 15;
/// Every test that took longer than this is listed.
const SLOW_SECONDS: f64 = 60.0;

#[derive(Debug, Clone, PartialEq)]
pub struct TestResult {
    pub test: TestId,
    pub has_passed: bool,
    pub seconds: f64,
}

/// One line of nextest's message format `libtest-json-plus`.
#[derive(Debug, Deserialize)]
pub struct Event {
    event: String,
    /// Events about a whole test program have no name.
    name: Option<String>,
    exec_time: Option<f64>,
}

impl Event {
    /// Returns the result, if this event is the end of one of `tests`.
    pub fn result(&self, tests: &[ListedTest]) -> Option<TestResult> {
        let has_passed = match self.event.as_str() {
            "ok" => true,
            "failed" => false,
            _ => return None,
        };
        let test = tests.iter().find(|test| Some(&test.event_name) == self.name.as_ref())?;
        Some(TestResult { test: test.id.clone(), has_passed, seconds: self.exec_time.unwrap_or_default() })
    }
}

/// Lists the slowest tests in the format of `.config/long-tests.txt`.
pub fn slowest(mut results: Vec<TestResult>) -> String {
    results.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    let slow = results.iter().filter(|result| result.seconds > SLOW_SECONDS).count();
    let count = results.len();
    let mut text = format!("\nseconds of the slowest of {count} tests; {slow} took over {SLOW_SECONDS}:\n");
    for TestResult { test, seconds, .. } in results.iter().take(LISTED.max(slow)) {
        let _ = writeln!(text, "{seconds:>4.0} {test}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> TestId {
        TestId { program: "crate".to_owned(), name: name.to_owned() }
    }

    #[test]
    fn only_events_for_finished_tests_count_as_results() {
        let event_name = "crate::lib$t".to_owned();
        let tests = [ListedTest { id: id("t"), package: "crate".to_owned(), event_name, is_ignored: false }];
        for (line, expected) in [
            (r#"{"type":"test","event":"ok","name":"crate::lib$t","exec_time":1.5}"#, Some(true)),
            (r#"{"type":"test","event":"failed","name":"crate::lib$t","stdout":"why"}"#, Some(false)),
            (r#"{"type":"test","event":"started","name":"crate::lib$t"}"#, None),
            (r#"{"type":"test","event":"ignored","name":"crate::lib$t"}"#, None),
            (r#"{"type":"suite","event":"ok","passed":1,"exec_time":1.5}"#, None),
        ] {
            let event: Event = serde_json::from_str(line).unwrap();
            assert_eq!(event.result(&tests).map(|result| result.has_passed), expected, "{line}");
        }
    }

    #[test]
    fn every_slow_test_is_listed() {
        let up_to = |longest: u32| {
            let result =
                |n| TestResult { test: id(&format!("t{n}")), has_passed: true, seconds: f64::from(n) };
            slowest((1..=longest).map(result).collect())
        };
        let text = up_to(100);
        assert!(text.contains(" 100 crate t100\n") && text.ends_with("  61 crate t61\n"), "{text}");
        let text = up_to(60);
        assert!(text.ends_with("  46 crate t46\n"), "{text}");
    }
}
