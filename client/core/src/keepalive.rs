//! When a client tells the shards that it is still writing a file (CL-15).
//!
//! A file that is being written has a deadline, and every change extends it. A writer that writes slowly, or
//! nothing for long, changes nothing. So its deadline is extended separately, early enough for several failed
//! attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::limits::EDEN_DEADLINE;
use eggs_proto::{InodeId, ShardId};

/// The deadline of a file is extended after a quarter of the time that the file has.
pub const KEEP_AFTER: Duration = Duration::from_secs(EDEN_DEADLINE.as_secs() / 4);
/// After a request that was not answered. A leader is elected and a short partition over by then.
const AGAIN_AFTER: Duration = Duration::from_secs(20);
/// What is due this soon is kept at once, together with what is due now: a client that writes many files wakes up seldom.
const SOON: Duration = Duration::from_secs(60);
/// Files in one request. The shard writes a row for each, which may have the CRCs of a whole span in it (37 KiB).
const FILES_MAX: usize = 128;

/// Files of one shard, with their cookies, whose deadlines are extended in one request.
pub type Batch = (ShardId, Vec<(InodeId, u64)>);

/// The files that are being written. Times are those of a monotonic clock.
#[derive(Debug, Default)]
pub struct Keeper {
    files: BTreeMap<InodeId, Writing>,
    ended: bool,
}

#[derive(Debug)]
struct Writing {
    cookie: u64,
    due: Duration,
    /// Another process may continue it, so this client does not give it up.
    left: bool,
}

impl Keeper {
    /// A file is being written since a request that was sent at `asked`. Returns false if no more files may
    /// be written, see [`Keeper::end`].
    pub fn begin(&mut self, file: InodeId, cookie: u64, asked: Duration) -> bool {
        if !self.ended {
            self.files.insert(file, Writing { cookie, due: asked + KEEP_AFTER, left: false });
        }
        !self.ended
    }

    /// A request that was sent at `asked` has extended the deadline of a file.
    pub fn kept(&mut self, file: InodeId, asked: Duration) {
        if let Some(writing) = self.files.get_mut(&file) {
            writing.due = writing.due.max(asked + KEEP_AFTER);
        }
    }

    /// When this client ends, the file stays until its deadline, so that another process can continue it.
    pub fn leave(&mut self, file: InodeId) {
        if let Some(writing) = self.files.get_mut(&file) {
            writing.left = true;
        }
    }

    /// The file has its name, was given up, or its deadline has passed. Returns whether it was being written
    /// until now.
    pub fn forget(&mut self, file: InodeId) -> bool {
        self.files.remove(&file).is_some()
    }

    /// When the next deadline should be extended; `None` if no file is being written.
    pub fn next(&self) -> Option<Duration> {
        self.files.values().map(|writing| writing.due).min()
    }

    /// The files whose deadlines should be extended now. Those whose request is not answered come again.
    pub fn due(&mut self, now: Duration) -> Vec<Batch> {
        let mut batches = Vec::new();
        if self.next().is_none_or(|next| next > now) {
            return batches;
        }
        for (&file, writing) in self.files.iter_mut().filter(|(_, writing)| writing.due <= now + SOON) {
            writing.due = now + AGAIN_AFTER;
            add(&mut batches, file, writing.cookie);
        }
        batches
    }

    /// Ends all writing: no file can be begun any more. The files that are returned should be given up; those that
    /// another process may continue are not among them.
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

/// Files come in the order of their ids, so those of a shard come together.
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

    /// Virtual time: a writer that says nothing for a week, behind a network that loses requests for half an hour at a time.
    #[test]
    fn a_silent_writer_is_never_silent_for_as_long_as_its_deadline() {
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
            // Half of every hour nothing comes through.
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
    fn files_of_a_shard_are_kept_together_and_those_that_change_are_not_asked_for() {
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
    fn at_the_end_all_are_given_up_and_none_begins() {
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
