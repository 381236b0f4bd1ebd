//! How many rows the state had when they were last counted, and how many changed since.
//!
//! Counting reads all rows, so a start continues from what the last run left in `DIR/state.rows`:
//!
//! ```text
//! rows NUMBER changes NUMBER
//! ```
//!
//! The file is never synced. If it is lost or cut short, the rows are counted again.

use std::fs;
use std::path::{Path, PathBuf};

/// The rows are counted again after changes to `1 / SHARE` of them.
const SHARE: u64 = 2;

/// By default nothing is known, and the rows must be counted.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RowCount {
    rows: u64,
    changes: u64,
}

impl RowCount {
    pub(crate) fn load(directory: &Path) -> RowCount {
        fs::read_to_string(path(directory)).ok().and_then(|text| parse(&text)).unwrap_or_default()
    }

    pub(crate) fn store(self, directory: &Path) {
        let RowCount { rows, changes } = self;
        if let Err(error) = fs::write(path(directory), format!("rows {rows} changes {changes}\n")) {
            tracing::info!(path = %path(directory).display(), %error, "cannot be written: the next start counts all rows");
        }
    }

    pub(crate) fn changed(&mut self, rows: usize) {
        self.changes += rows as u64;
    }

    pub(crate) fn is_outdated(self) -> bool {
        self.changes >= self.rows / SHARE
    }

    /// A count begins. It may miss what changes from here on.
    pub(crate) fn begin(&mut self) {
        self.changes = 0;
    }

    /// The count has found this many rows, or has failed (`None`).
    pub(crate) fn end(&mut self, rows: Option<u64>) {
        self.rows = rows.unwrap_or(0);
    }
}

fn path(directory: &Path) -> PathBuf {
    directory.join("state.rows")
}

/// `None` if the file was cut short.
fn parse(text: &str) -> Option<RowCount> {
    let (rows, changes) = text.strip_prefix("rows ")?.strip_suffix('\n')?.split_once(" changes ")?;
    Some(RowCount { rows: rows.parse().ok()?, changes: changes.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_goes_on_where_the_last_run_was() {
        let directory = tempfile::tempdir().unwrap();
        let mut count = RowCount::load(directory.path());
        assert!(count.is_outdated());
        count.begin();
        count.changed(3);
        count.end(Some(10));
        assert!(!count.is_outdated());
        count.store(directory.path());
        let mut next = RowCount::load(directory.path());
        assert_eq!(next, count);
        next.changed(2);
        assert!(next.is_outdated());

        let whole = fs::read(path(directory.path())).unwrap();
        for length in 0..whole.len() {
            fs::write(path(directory.path()), &whole[..length]).unwrap();
            assert_eq!(RowCount::load(directory.path()), RowCount::default(), "cut after {length} bytes");
        }
    }
}
