//! Answers `ReadLog` requests, with which backups read the applied entries of the groups that this store
//! leads (CO-16).
//!
//! Like any read, a request first waits until this store's leadership of each of its groups is either
//! confirmed or lost (CO-7). Then the logs are read once. Requests are answered between turns, and each reads
//! a bounded number of entries, so readers do not delay the groups.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use eggs_machine::{Machine, group};
use eggs_proto::limits::MESSAGE_BYTES_MAX;
use eggs_proto::pb;
use raft::eraftpb::{Entry, EntryType};

use crate::held_logs::ReadableLogStart;
use crate::open::FOUNDED;
use crate::peer::Now;
use crate::replica::GroupReplica;
use crate::replicas::{Grant, GroupError, ProposeError, ReadTicket, Replicas};
use crate::storage::{GroupId, LogStore, SnapshotStore, StateStore, StorageError};

/// Maximum size of the entries or rows in one reply, unless its first entry alone is larger.
pub const REPLY_BYTES: usize = 2 << 20;
/// Maximum number of log entries that one request reads. Each entry may cost a page read, which takes
/// microseconds. A backup reader sends a request only every few event loop iterations, so to let it keep up,
/// this must be several times the number of client requests that one iteration admits.
const REPLY_ENTRIES: u64 = 4096;
/// Maximum size of an entry in a reply. A larger entry might not fit in a message together with the log ends
/// of all other groups.
const ENTRY_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (64 << 10);
/// Maximum number of waiting requests. Further requests are rejected as busy.
const WAITING_MAX: usize = 32;
/// Maximum time to wait for confirmation that this store still leads the requested groups. Groups that are
/// still unconfirmed after this time are omitted from the reply.
const CONFIRM_MAX: Duration = Duration::from_secs(2);

/// The outcome of a [`Replicas::read_log`] request.
#[derive(Debug)]
pub struct LogAnswer {
    pub ticket: ReadTicket,
    /// The request's first group.
    pub group: GroupId,
    /// The reply, or `None` if this store no longer leads `group`.
    pub reply: Option<pb::ReadLogReply>,
}

#[derive(Debug)]
struct LogRead {
    ticket: ReadTicket,
    group: GroupId,
    op: pb::ReadLog,
    asked_at: Duration,
    confirmed: BTreeSet<GroupId>,
    unconfirmed: BTreeMap<ReadTicket, GroupId>,
}

/// The waiting requests, oldest first.
#[derive(Debug, Default)]
pub(crate) struct LogReads(VecDeque<LogRead>);

impl LogReads {
    pub(crate) fn has_work(&self) -> bool {
        self.0.iter().any(|read| read.unconfirmed.is_empty())
    }

    /// Records which leadership checks (read tickets) have just been confirmed or have failed.
    pub(crate) fn settle(&mut self, confirmed: &[ReadTicket], lost: &[ReadTicket]) {
        for read in &mut self.0 {
            read.confirmed.extend(confirmed.iter().filter_map(|ticket| read.unconfirmed.remove(ticket)));
            for ticket in lost {
                read.unconfirmed.remove(ticket);
            }
        }
    }

    fn take_ready(&mut self, now: Duration) -> Option<LogRead> {
        let is_ready = |read: &LogRead| read.unconfirmed.is_empty() || now >= read.asked_at + CONFIRM_MAX;
        let at = self.0.iter().position(is_ready)?;
        self.0.remove(at)
    }
}

/// The remaining capacity of a reply.
#[derive(Debug)]
struct LogReplyBudget {
    bytes: usize,
    entries: u64,
    /// Whether the reply is still empty. The first group in a reply always gets at least one entry, however
    /// large.
    is_first: bool,
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Submits a request for logs or a snapshot. `group` must be the first group in `op`
    /// ([`pb::ReadLog::check`]), and the caller must have advanced its hybrid clock to the backup's instant,
    /// `op.cut`. [`Replicas::answer_log_read`] returns the reply.
    pub fn read_log(
        &mut self,
        group: GroupId,
        op: pb::ReadLog,
        now: Now,
    ) -> Result<ReadTicket, ProposeError> {
        if self.log_reads.0.len() >= WAITING_MAX {
            return Err(ProposeError::Busy);
        }
        let mut grants = vec![(group, self.read(group, now)?)];
        for id in op.groups.iter().filter_map(group_of).filter(|&id| id != group) {
            grants.extend(self.read(id, now).ok().map(|grant| (id, grant)));
        }
        let mut confirmed = BTreeSet::new();
        let mut unconfirmed = BTreeMap::new();
        for (id, grant) in grants {
            match grant {
                Grant::Now => _ = confirmed.insert(id),
                Grant::Later(ticket) => _ = unconfirmed.insert(ticket, id),
            }
        }
        let ticket = ReadTicket(self.next_ticket);
        self.next_ticket += 1;
        let asked_at = now.monotonic;
        self.log_reads.0.push_back(LogRead { ticket, group, op, asked_at, confirmed, unconfirmed });
        Ok(ticket)
    }

    /// Answers one log read request that is ready. Call this after every event loop iteration (turn).
    ///
    /// # Errors
    /// Fails if the log, the state or a snapshot cannot be read. The host must then stop.
    pub fn answer_log_read(&mut self, now: Now) -> Result<Option<LogAnswer>, GroupError> {
        let Some(read) = self.log_reads.take_ready(now.monotonic) else { return Ok(None) };
        let LogRead { ticket, group, op, confirmed: mut led, .. } = read;
        led.retain(|&id| self.view(id).is_some());
        if !led.contains(&group) {
            return Ok(Some(LogAnswer { ticket, group, reply: None }));
        }
        let mut reply = pb::ReadLogReply::default();
        match &op.snapshot {
            Some(cursor) => {
                let part = self.snapshot_part(group, cursor, now.monotonic);
                reply.snapshot = part.map_err(|error| GroupError { group, error })?;
            }
            None => reply.parts = self.log_parts(&op.groups, led, now.monotonic)?,
        }
        self.note_reader(&op, group, &reply, now.monotonic);
        self.release_logs(now.monotonic);
        Ok(Some(LogAnswer { ticket, group, reply: Some(reply) }))
    }

    /// Records the log positions from which a backup reader will continue. Uses the positions in the request
    /// and not those in the reply, because the reply may be lost.
    fn note_reader(&mut self, op: &pb::ReadLog, group: GroupId, reply: &pb::ReadLogReply, now: Duration) {
        let start = self.log_start(group).map_or(0, |start| start.index);
        let Some(cursors) = self.held.record_request(op.reader, now) else { return };
        cursors.extend(op.groups.iter().filter_map(|cursor| Some((group_of(cursor)?, cursor.index))));
        let gaps = reply.parts.iter().filter(|part| part.is_gap);
        for part in gaps {
            cursors.remove(&GroupId(part.group as u16));
        }
        if let Some(part) = &reply.snapshot {
            // Until the reader has all rows of the snapshot, it may still continue from its old cursor.
            let cursor = cursors.get(&group).copied().filter(|&index| index >= start);
            cursors.insert(group, cursor.unwrap_or(part.index).min(part.index));
        }
        // Keep only the cursors of groups that this store leads, because a reader reports its progress only
        // to a group's leader.
        cursors.retain(|id, _| self.replicas.get(id).is_some_and(GroupReplica::leads));
    }

    fn log_parts(
        &mut self,
        cursors: &[pb::LogCursor],
        mut led: BTreeSet<GroupId>,
        now: Duration,
    ) -> Result<Vec<pb::LogPart>, GroupError> {
        let mut budget = LogReplyBudget { bytes: REPLY_BYTES, entries: REPLY_ENTRIES, is_first: true };
        let mut parts = Vec::new();
        for cursor in cursors {
            let Some(id) = group_of(cursor).filter(|id| led.remove(id)) else { continue };
            let part =
                self.log_part(id, cursor, &mut budget).map_err(|error| GroupError { group: id, error })?;
            budget.is_first = false;
            match part {
                Some(part) if part.entries.iter().any(|entry| entry.len() > ENTRY_BYTES_MAX) => {
                    // The entry is too large to send, so the reader gets its effects from a snapshot instead.
                    self.want_snapshot(id, now);
                    parts.push(gap(cursor));
                }
                part => parts.extend(part),
            }
        }
        Ok(parts)
    }

    /// Builds the reply part for one group. Returns `None` if the reply has no capacity left for it.
    fn log_part(
        &self,
        id: GroupId,
        cursor: &pb::LogCursor,
        budget: &mut LogReplyBudget,
    ) -> Result<Option<pb::LogPart>, StorageError> {
        let (Some(replica), Some(start)) = (self.replicas.get(&id), self.log_start(id)) else {
            return Ok(None);
        };
        let applied = &replica.applied;
        let lacks_cursor = Ok(Some(pb::LogPart { lacks_cursor: cursor.index > 0, ..gap(cursor) }));
        if cursor.index > applied.index {
            return lacks_cursor;
        }
        if cursor.index < start.index {
            return Ok(Some(gap(cursor)));
        }
        let mut part = pb::LogPart { group: cursor.group, term: applied.term, ..Default::default() };
        if cursor.index == applied.index {
            if cursor.term != applied.term {
                return lacks_cursor;
            }
        } else {
            if budget.bytes == 0 || budget.entries == 0 {
                return Ok(None);
            }
            if cursor.term != self.term_at(id, start, cursor.index)? {
                return lacks_cursor;
            }
            let entries = self.entries_after(id, cursor.index, applied.index, budget)?;
            let Some(last) = entries.last() else { return Ok(None) };
            part.term = last.term;
            part.entries = entries.into_iter().map(command_of).collect();
        }
        if cursor.index + part.entries.len() as u64 == applied.index {
            part.end = Some(pb::LogEnd {
                hash: Bytes::copy_from_slice(&applied.hash.to_bytes()),
                clock: group::clock(self.state.table(id))?.0,
                has_pending: replica.last_index() > applied.index,
            });
        }
        Ok(Some(part))
    }

    /// Returns the term of the applied entry at `index`, which must not be before `start`.
    fn term_at(&self, id: GroupId, start: ReadableLogStart, index: u64) -> Result<u64, StorageError> {
        match start.term {
            Some(term) if index == start.index => Ok(term),
            _ if index == FOUNDED.0 => Ok(FOUNDED.1),
            _ => Ok(self.stored_entries(id, index, index, u64::MAX)?[0].term),
        }
    }

    /// Returns as many of the entries after `index`, up to `last`, as the budget allows. `last` is a leader's
    /// applied index, so it is greater than the index at which a new group's log begins.
    fn entries_after(
        &self,
        id: GroupId,
        index: u64,
        last: u64,
        budget: &mut LogReplyBudget,
    ) -> Result<Vec<Entry>, StorageError> {
        let first = index.max(FOUNDED.0) + 1;
        let last = last.min(first + budget.entries - 1);
        let mut entries = self.stored_entries(id, first, last, budget.bytes as u64)?;
        let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
        let fits = bytes <= budget.bytes || budget.is_first;
        budget.bytes = budget.bytes.saturating_sub(bytes);
        budget.entries = budget.entries.saturating_sub(entries.len() as u64);
        if !fits {
            return Ok(Vec::new());
        }
        if index < FOUNDED.0 {
            entries.insert(0, Entry { index: FOUNDED.0, term: FOUNDED.1, ..Entry::default() });
        }
        Ok(entries)
    }

    /// Returns as many of the entries `first..=last` as fit in `bytes_max`, but at least one.
    fn stored_entries(
        &self,
        id: GroupId,
        first: u64,
        last: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let entries = self.log.many_entries(id, first, last + 1, bytes_max)?;
        if entries.first().is_none_or(|entry| entry.index != first) {
            return Err(StorageError::damaged(format!("entry {first} is missing in the log")));
        }
        Ok(entries)
    }
}

fn group_of(cursor: &pb::LogCursor) -> Option<GroupId> {
    u16::try_from(cursor.group).ok().map(GroupId)
}

fn gap(cursor: &pb::LogCursor) -> pb::LogPart {
    pb::LogPart { group: cursor.group, is_gap: true, ..Default::default() }
}

/// Returns the entry's encoded [`pb::LogEntry`], which is empty for raft's own entries.
fn command_of(entry: Entry) -> Bytes {
    if entry.get_entry_type() == EntryType::EntryNormal { entry.data } else { Bytes::new() }
}
