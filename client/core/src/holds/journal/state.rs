//! The summary of a journal's records: everything that is needed to continue the unfinished queues.

use std::collections::BTreeMap;

use eggs_proto::pb::journal_record::Body;
use eggs_proto::{ShardId, pb};

use super::format::stored_bytes;

/// A higher number of a change is invalid, because the next process must be able to continue counting.
const NUMBER_MAX: u64 = u64::MAX / 2;

/// The unfinished part of one shard's queue.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct JournaledQueue {
    pub last_write: pb::JournalWrite,
    /// The earlier outcomes that affect how the remaining changes are replayed.
    pub outcomes: Vec<pb::JournalOutcome>,
    /// The changes by their numbers, each with the size of its record.
    pub changes: BTreeMap<u64, (pb::JournalChange, usize)>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct JournalState {
    pub queues: BTreeMap<ShardId, JournaledQueue>,
    bytes: usize,
}

impl JournalState {
    /// Returns the total size of the records of the unfinished changes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub fn contains(&self, shard: ShardId, number: u64) -> bool {
        self.queues.get(&shard).is_some_and(|queue| queue.changes.contains_key(&number))
    }

    pub fn last_write(&self, shard: ShardId) -> Option<&pb::JournalWrite> {
        self.queues.get(&shard).map(|queue| &queue.last_write)
    }

    /// Applies the next record. Returns false, and changes nothing, if the record makes no sense here.
    pub fn apply(&mut self, record: pb::JournalRecord) -> bool {
        let bytes = stored_bytes(&record);
        let Ok(shard) = u8::try_from(record.shard).map(ShardId) else { return false };
        match (record.body, self.queues.get_mut(&shard)) {
            (Some(Body::Write(write)), _) => self.queues.entry(shard).or_default().last_write = write,
            (Some(Body::Change(change)), _) if change.number > NUMBER_MAX => return false,
            (Some(Body::Change(change)), Some(queue))
                if change.op.as_ref().is_some_and(|op| op.op.is_some()) =>
            {
                let replaced = queue.changes.insert(change.number, (change, bytes));
                self.bytes += bytes;
                self.bytes -= replaced.map_or(0, |(_, bytes)| bytes);
            }
            (Some(Body::Outcome(outcome)), Some(queue)) => {
                let finished = queue.changes.remove(&outcome.number);
                if outcome.predicted != 0 || outcome.stopped.is_some() {
                    queue.outcomes.push(outcome);
                }
                if finished.is_some() && queue.changes.is_empty() {
                    self.queues.remove(&shard);
                }
                self.bytes -= finished.map_or(0, |(_, bytes)| bytes);
            }
            _ => return false,
        }
        true
    }

    /// Returns records that result in this state. A queue's changes come last, so that a file that was cut
    /// short never has a change without the outcomes that affect it.
    pub fn to_records(&self) -> Vec<pb::JournalRecord> {
        let mut records = Vec::new();
        for (shard, queue) in &self.queues {
            let record = |body| pb::JournalRecord { shard: shard.0.into(), body: Some(body) };
            records.push(record(Body::Write(queue.last_write.clone())));
            records.extend(queue.outcomes.iter().map(|outcome| record(Body::Outcome(outcome.clone()))));
            records.extend(queue.changes.values().map(|(change, _)| record(Body::Change(change.clone()))));
        }
        records
    }

    /// Drops the queues that have no change, which a file that was cut short can leave.
    pub fn drop_empty_queues(&mut self) {
        self.queues.retain(|_, queue| !queue.changes.is_empty());
    }
}
