//! Schedules the keep-alive requests that tell the shards that a client is still writing a file (CL-15).
//!
//! A file that is being written has a deadline, which every change extends. A slow or idle writer makes no
//! changes, so its deadline is extended by separate requests, early enough to allow for several failed
//! attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::limits::EDEN_DEADLINE;
use eggs_proto::{InodeId, ShardId};

/// Time after which the deadline of a file that is being written is extended by a keep-alive request: a
/// quarter of the deadline's length.
pub const KEEP_AFTER: Duration = Duration::from_secs(EDEN_DEADLINE.as_secs() / 4);
/// Retry delay after an unanswered request. It is long enough for a leader election or a short partition to
/// end.
const RETRY_AFTER: Duration = Duration::from_secs(20);
/// Files whose keep-alive requests are due within this time are included in the request that is sent now, so
/// that a client that writes many files rarely wakes up.
const SOON: Duration = Duration::from_secs(60);
/// Maximum number of files per keep-alive request. The shard rewrites a row for each file, and that row may
/// contain the CRCs of a whole span (37 KiB).
const FILES_MAX: usize = 128;

/// Files of one shard, with their cookies, whose deadlines are extended in one request.
pub type Batch = (ShardId, Vec<(InodeId, u64)>);

/// Keep-alive schedule for the files that are being written. All times are from a monotonic clock.
#[derive(Debug, Default)]
pub struct Keeper {
    files: BTreeMap<InodeId, KeptAliveFile>,
    ended: bool,
}

#[derive(Debug)]
struct KeptAliveFile {
    cookie: u64,
    due: Duration,
    /// Whether another process may resume writing the file, in which case this client does not abandon the
    /// file on shutdown.
    left: bool,
}

impl Keeper {
    /// Starts tracking a file that was begun by a request sent at `asked`. Returns false if no more files may
    /// be written; see [`Keeper::end`].
    pub fn begin(&mut self, file: InodeId, cookie: u64, asked: Duration) -> bool {
        if !self.ended {
            self.files.insert(file, KeptAliveFile { cookie, due: asked + KEEP_AFTER, left: false });
        }
        !self.ended
    }

    /// Records that a request sent at `asked` has extended the deadline of `file`.
    pub fn kept(&mut self, file: InodeId, asked: Duration) {
        if let Some(writing) = self.files.get_mut(&file) {
            writing.due = writing.due.max(asked + KEEP_AFTER);
        }
    }

    /// Marks the unfinished `file` to be kept until its deadline, instead of being abandoned when this client
    /// shuts down, so that another process can resume writing it.
    pub fn leave(&mut self, file: InodeId) {
        if let Some(writing) = self.files.get_mut(&file) {
            writing.left = true;
        }
    }

    /// Stops tracking a file that has been linked or abandoned, or whose deadline has passed. Returns whether
    /// the file was being tracked.
    pub fn forget(&mut self, file: InodeId) -> bool {
        self.files.remove(&file).is_some()
    }

    /// Returns when the next deadline should be extended, or `None` if no file is being written.
    pub fn next(&self) -> Option<Duration> {
        self.files.values().map(|writing| writing.due).min()
    }

    /// Returns the files whose deadlines should be extended now. A file is returned again later if its
    /// request is not answered.
    pub fn due(&mut self, now: Duration) -> Vec<Batch> {
        let mut batches = Vec::new();
        if self.next().is_none_or(|next| next > now) {
            return batches;
        }
        for (&file, writing) in self.files.iter_mut().filter(|(_, writing)| writing.due <= now + SOON) {
            writing.due = now + RETRY_AFTER;
            add(&mut batches, file, writing.cookie);
        }
        batches
    }

    /// Stops tracking all files, and prevents new files from being started. Returns the unfinished files that
    /// should be abandoned, which excludes those that another process may resume writing.
    pub fn end(&mut self) -> Vec<Batch> {
        self.ended = true;
        let mut batches = Vec::new();
        for (file, writing) in
            std::mem::take(&mut self.files).into_iter().filter(|(_, writing)| !writing.left)
        {
            add(&mut batches, file, writing.cookie);
        }
        batches
    }
}

/// Adds a file to the last batch, or starts a new batch. Files are added in id order, so the files of one
/// shard are adjacent.
fn add(batches: &mut Vec<Batch>, file: InodeId, cookie: u64) {
    let room = |(shard, files): &&mut Batch| *shard == file.shard() && files.len() < FILES_MAX;
    match batches.last_mut().filter(room) {
        Some((_, files)) => files.push((file, cookie)),
        None => batches.push((file.shard(), vec![(file, cookie)])),
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::InodeType;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn file(shard: u8, counter: u64) -> InodeId {
        InodeId::new(InodeType::File, ShardId(shard), counter)
    }

    /// Simulates, in virtual time, a writer that is idle for a week on a network that drops requests for half
    /// an hour at a time.
    #[test]
    fn idle_writer_never_misses_its_deadline() {
        let mut keeper = Keeper::default();
        let mut now = MINUTE;
        let mut heard = MINUTE;
        let silent = file(3, 1);
        let mut requests = 0;
        assert!(keeper.begin(silent, 7, now));
        while now < 7 * 24 * 60 * MINUTE {
            now = now.max(keeper.next().unwrap());
            let batches = keeper.due(now);
            assert_eq!(batches, [(ShardId(3), vec![(silent, 7)])]);
            requests += 1;
            // The network drops all requests during half of every hour.
            if (now.as_secs() / 1800).is_multiple_of(2) {
                assert!(now - heard < EDEN_DEADLINE, "expired at {now:?}");
                heard = now;
                keeper.kept(silent, now);
            }
        }
        assert!(requests > 7 * 24, "{requests}");
        assert!(keeper.forget(silent) && !keeper.forget(silent));
        assert_eq!(keeper.next(), None);
    }

    #[test]
    fn keepalives_are_batched_by_shard_and_skip_changed_files() {
        let mut keeper = Keeper::default();
        for counter in 1..=FILES_MAX as u64 + 2 {
            keeper.begin(file(1, counter), counter, Duration::ZERO);
        }
        keeper.begin(file(2, 1), 9, SOON);
        keeper.kept(file(1, 1), 2 * MINUTE);
        assert_eq!(keeper.due(KEEP_AFTER - MINUTE), []);
        let due = keeper.due(KEEP_AFTER);
        let sizes: Vec<_> = due.iter().map(|(shard, files)| (shard.0, files.len())).collect();
        assert_eq!(sizes, [(1, FILES_MAX), (1, 1), (2, 1)]);
        assert!(keeper.due(KEEP_AFTER).is_empty(), "they are being kept");
    }

    #[test]
    fn shutdown_abandons_unfinished_files_and_rejects_new_ones() {
        let mut keeper = Keeper::default();
        keeper.begin(file(1, 5), 6, MINUTE);
        keeper.begin(file(1, 6), 7, MINUTE);
        keeper.leave(file(1, 6));
        assert_eq!(
            keeper.end(),
            [(ShardId(1), vec![(file(1, 5), 6)])],
            "another process may continue the other one"
        );
        assert!(!keeper.begin(file(1, 7), 8, MINUTE));
        assert!(!keeper.forget(file(1, 5)) && keeper.next().is_none());
    }
}
