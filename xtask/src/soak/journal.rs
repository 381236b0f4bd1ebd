//! The results of a soak. Each one is appended to a file immediately, so that a soak can be stopped and
//! resumed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The smallest part of a soak that has a result, such as one test or one range of seeds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SoakCheck {
    pub stage: String,
    pub name: String,
}

/// One line of the journal's file.
#[derive(Debug, Serialize, Deserialize)]
struct SoakJournalEntry {
    #[serde(flatten)]
    check: SoakCheck,
    has_passed: bool,
    commit: String,
    /// The duration of the check.
    seconds: f64,
    /// The time since the previous journal entry. Tests overlap, so only these times, not `seconds`, add up
    /// to the duration of the soak.
    elapsed_seconds: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckState {
    Passed,
    /// The check has passed after an earlier failure, so a bug was fixed or the check is flaky.
    PassedAfterFailure,
    Failed,
    NotRun,
}

impl CheckState {
    pub fn has_passed(self) -> bool {
        matches!(self, CheckState::Passed | CheckState::PassedAfterFailure)
    }
}

#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    /// The commit that is being tested.
    commit: String,
    entries: Vec<SoakJournalEntry>,
    last_entry_at: Instant,
}

impl Journal {
    pub fn open(path: PathBuf, commit: String) -> Result<Journal> {
        let mut journal = Journal { path, commit, entries: Vec::new(), last_entry_at: Instant::now() };
        journal.reload()?;
        Ok(journal)
    }

    /// Reads the file again. Another process may have run other stages meanwhile.
    pub fn reload(&mut self) -> Result<()> {
        let bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            bytes => bytes.with_context(|| self.path.display().to_string())?,
        };
        // Skip lines that a crash has left incomplete. Their checks then run again.
        let lines = bytes.split(|&byte| byte == b'\n');
        self.entries = lines.filter_map(|line| serde_json::from_slice(line).ok()).collect();
        Ok(())
    }

    pub fn clear(&mut self) -> Result<()> {
        self.entries.clear();
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| self.path.display().to_string()),
        }
    }

    /// Returns the commit of the latest result, unless that is the commit being tested.
    pub fn other_commit(&self) -> Option<&str> {
        let commit = &self.entries.last()?.commit;
        (*commit != self.commit).then_some(commit)
    }

    pub fn record(&mut self, check: SoakCheck, has_passed: bool, seconds: f64) -> Result<()> {
        let elapsed_seconds = self.last_entry_at.elapsed().as_secs_f64();
        self.last_entry_at = Instant::now();
        let entry =
            SoakJournalEntry { check, has_passed, commit: self.commit.clone(), seconds, elapsed_seconds };
        // Write the line break first, so that it terminates any incomplete line that a crash has left.
        let line = format!("\n{}", serde_json::to_string(&entry)?);
        fs::create_dir_all(self.path.parent().context("the journal has no folder")?)?;
        let mut file = File::options().create(true).append(true).open(&self.path)?;
        file.write_all(line.as_bytes()).with_context(|| self.path.display().to_string())?;
        self.entries.push(entry);
        Ok(())
    }

    pub fn state(&self, check: &SoakCheck) -> CheckState {
        let entries = self.entries.iter().filter(|entry| entry.check == *check);
        let results = entries.map(|entry| entry.has_passed).collect::<Vec<_>>();
        match results.last() {
            None => CheckState::NotRun,
            Some(false) => CheckState::Failed,
            Some(true) if results.contains(&false) => CheckState::PassedAfterFailure,
            Some(true) => CheckState::Passed,
        }
    }

    /// Returns a table of the stages, and the names of all checks that have ever failed.
    pub fn summary(&self, checks: &[SoakCheck]) -> String {
        let mut stages = BTreeMap::<&str, Vec<&SoakCheck>>::new();
        for check in checks {
            stages.entry(&check.stage).or_default().push(check);
        }
        let mut text = String::from("stage      passed  passed later  failed  not run  hours\n");
        for (stage, checks) in stages {
            text += &self.row(stage, &checks);
        }
        text += &self.row("all", &Vec::from_iter(checks));
        for (state, label) in
            [(CheckState::PassedAfterFailure, "passed later"), (CheckState::Failed, "FAILED")]
        {
            for check in checks.iter().filter(|check| self.state(check) == state) {
                let _ = writeln!(text, "{label}: {}: {}", check.stage, check.name);
            }
        }
        let commits = self.entries.iter().map(|entry| entry.commit.as_str()).collect::<BTreeSet<_>>();
        let _ = writeln!(text, "commits: {}", Vec::from_iter(commits).join(", "));
        text
    }

    fn row(&self, title: &str, checks: &[&SoakCheck]) -> String {
        use CheckState::{Failed, NotRun, Passed, PassedAfterFailure};
        let count = |state| checks.iter().filter(|check| self.state(check) == state).count();
        let [passed, later, failed, not_run] = [Passed, PassedAfterFailure, Failed, NotRun].map(count);
        let entries = self.entries.iter().filter(|entry| checks.contains(&&entry.check));
        let hours = entries.fold(0.0, |sum, entry| sum + entry.elapsed_seconds) / 3600.0;
        format!("{title:<10} {passed:>6}  {later:>12}  {failed:>6}  {not_run:>7}  {hours:>5.1}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str) -> SoakCheck {
        SoakCheck { stage: "tests".to_owned(), name: name.to_owned() }
    }

    #[test]
    fn a_resumed_soak_keeps_its_results_and_remembers_failures() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("soak/journal");
        let mut journal = Journal::open(path.clone(), "first".to_owned()).unwrap();
        for (name, has_passed) in [("good", true), ("fixed", false), ("bad", false)] {
            journal.record(check(name), has_passed, 1.0).unwrap();
        }
        File::options().append(true).open(&path).unwrap().write_all(b"\n{\"stage\":\"te").unwrap();

        let mut journal = Journal::open(path, "second".to_owned()).unwrap();
        assert_eq!(journal.other_commit(), Some("first"));
        journal.record(check("fixed"), true, 1.0).unwrap();
        journal.reload().unwrap();
        assert_eq!(journal.other_commit(), None);
        let expected = "\
stage      passed  passed later  failed  not run  hours
tests           1             1       1        1    0.0
all             1             1       1        1    0.0
passed later: tests: fixed
FAILED: tests: bad
commits: first, second
";
        assert_eq!(journal.summary(&["good", "fixed", "bad", "new"].map(check)), expected);

        journal.clear().unwrap();
        journal.reload().unwrap();
        assert_eq!(journal.state(&check("good")), CheckState::NotRun);
    }
}
