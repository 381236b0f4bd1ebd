//! Tracks the files that a client has open, and the reports that it must send to their shards (GC-12).
//!
//! Most files are closed within [`REPORT_AFTER`] and cause no request. A purge compensates for this delay by
//! waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::InodeId;
use eggs_proto::limits::IN_USE;

/// How long a file must be open before the client reports it to the file's shard as in use.
pub const REPORT_AFTER: Duration = Duration::from_secs(1);
/// How often a client with open files calls [`OpenFiles::take_due`].
pub const TICK: Duration = Duration::from_millis(250);
/// Time after opening a file by which the file's shard should have received the report that it is open.
pub const REPORTED_WITHIN: Duration = Duration::from_secs(2);

/// The state of a file that is reported to its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenFileReport {
    Open,
    Closed,
}

/// The files that a client has open. All times are from the client's monotonic clock.
#[derive(Debug, Default)]
pub struct OpenFiles {
    files: BTreeMap<InodeId, TrackedOpenFile>,
    /// All tracked files, ordered by the time at which their next report to the shard is due (`report_at`).
    schedule: BTreeSet<(Duration, InodeId)>,
}

#[derive(Debug)]
struct TrackedOpenFile {
    users: usize,
    /// Number of `users` that are modifying the file.
    writers: usize,
    report_at: Duration,
    is_reported: bool,
    is_withdrawn: bool,
}

impl OpenFiles {
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub fn open(&mut self, file: InodeId, now: Duration) {
        let new = TrackedOpenFile {
            users: 0,
            writers: 0,
            report_at: now + REPORT_AFTER,
            is_reported: false,
            is_withdrawn: false,
        };
        let open = self.files.entry(file).or_insert(new);
        open.users += 1;
        self.schedule.insert((open.report_at, file));
    }

    /// Records that one user has closed `file`. Returns whether a report to the file's shard is now due.
    pub fn close(&mut self, file: InodeId) -> bool {
        let Some(open) = self.files.get_mut(&file) else { return false };
        open.users = open.users.saturating_sub(1);
        if open.users > 0 {
            return false;
        }
        if open.is_reported {
            self.hurry(file);
            return true;
        }
        self.schedule.remove(&(open.report_at, file));
        self.files.remove(&file);
        false
    }

    /// Adjusts the number of users that are modifying `file` by `change`. Returns whether a report to the
    /// file's shard is now due.
    pub fn count_writer(&mut self, file: InodeId, change: isize) -> bool {
        let Some(open) = self.files.get_mut(&file) else { return false };
        let was_written = open.writers > 0;
        open.writers = open.writers.saturating_add_signed(change);
        let is_due = open.is_reported && was_written != (open.writers > 0);
        if is_due {
            self.hurry(file);
        }
        is_due
    }

    pub fn is_written(&self, file: InodeId) -> bool {
        self.files.get(&file).is_some_and(|open| open.writers > 0)
    }

    /// Makes the next report about `file` to its shard due immediately, if the file is open.
    pub fn hurry(&mut self, file: InodeId) {
        let Some(open) = self.files.get_mut(&file) else { return };
        self.schedule.remove(&(open.report_at, file));
        open.report_at = Duration::ZERO;
        self.schedule.insert((open.report_at, file));
    }

    /// Returns the open files that have not been reported to their shard yet.
    pub fn unreported(&self) -> Vec<InodeId> {
        let unreported = self.files.iter().filter(|(_, open)| !open.is_reported && !open.is_withdrawn);
        unreported.map(|(&file, _)| file).collect()
    }

    /// Records that `file` was reported to its shard as open ahead of schedule, so its close must be reported
    /// too.
    pub fn note_reported(&mut self, file: InodeId) {
        self.files.entry(file).and_modify(|open| open.is_reported = true);
    }

    /// Sets whether `file` is reported to its shard as closed even though it is still open (withdrawn). This
    /// lets a client purge a file that it still has readers for.
    pub fn set_withdrawn(&mut self, file: InodeId, is_withdrawn: bool) {
        self.files.entry(file).and_modify(|open| open.is_withdrawn = is_withdrawn);
        self.hurry(file);
    }

    /// Returns the reports to send now. The caller must wait for their replies before calling again, so that
    /// reports arrive in order.
    pub fn take_due(&mut self, now: Duration) -> Vec<(InodeId, OpenFileReport)> {
        let mut due = Vec::new();
        while let Some(&(_, file)) = self.schedule.first().filter(|(at, _)| *at <= now) {
            self.schedule.pop_first();
            if let Some(open) = self.files.get_mut(&file).filter(|open| open.users > 0) {
                open.report_at = now + IN_USE / 4;
                open.is_reported = true;
                self.schedule.insert((open.report_at, file));
                due.push((
                    file,
                    if open.is_withdrawn { OpenFileReport::Closed } else { OpenFileReport::Open },
                ));
            } else {
                self.files.remove(&file);
                due.push((file, OpenFileReport::Closed));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_open_files_are_reported_renewed_and_released() {
        let [brief, long] = [InodeId(1), InodeId(2)];
        let mut files = OpenFiles::default();
        for file in [brief, long, long] {
            files.open(file, Duration::ZERO);
        }
        assert_eq!(files.take_due(TICK), []);
        assert!(!files.close(brief));
        assert_eq!(files.take_due(REPORT_AFTER), [(long, OpenFileReport::Open)]);
        assert!(!files.close(long));
        assert_eq!(files.take_due(REPORTED_WITHIN), []);
        assert_eq!(files.take_due(IN_USE / 2), [(long, OpenFileReport::Open)]);
        assert!(files.close(long));
        assert_eq!(files.take_due(IN_USE / 2), [(long, OpenFileReport::Closed)]);
        assert!(files.is_empty());
    }
}
