//! Checks the safety of consensus from the outside during a run. It detects two leaders in one term, two
//! different entries at one position, and disagreement about a membership.
//!
//! Leaders are identified by the messages that they send, and entries by the contents of the logs. The oracle
//! relies only on the bytes that the code under test produces.

use std::collections::BTreeMap;

use eggs_consensus_core::eraftpb::{Entry, MessageType};
use eggs_consensus_core::{GroupId, Membership, PeerBatch, PeerMessage};
use eggs_proto::{StoreId, Time};

use crate::violation::{Check, Violation};

/// Maximum number of failures to record. One is enough to fail a run.
const FAILURES_MAX: usize = 20;

/// An entry as it was first seen at its index and term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ObservedEntry {
    crc: u32,
    /// Term of the preceding entry, if the two were observed together.
    term_before: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Oracle {
    /// The leader of each group in each term.
    leaders: BTreeMap<(GroupId, u64), StoreId>,
    newest: Option<StoreId>,
    entries: BTreeMap<(GroupId, u64, u64), ObservedEntry>,
    /// Term of the committed entry at each index, and the store on which it was first seen committed.
    committed: BTreeMap<(GroupId, u64), (u64, StoreId)>,
    memberships: BTreeMap<(GroupId, u64), (Vec<StoreId>, Vec<StoreId>)>,
    /// How far each store's log has been inspected: committed index, last index and last term.
    looked: BTreeMap<(StoreId, GroupId), (u64, u64, u64)>,
    /// The highest clock that any replica of a group had, from each virtual time on.
    clocks: BTreeMap<(GroupId, u64), Time>,
    pub failures: Vec<Violation>,
    /// Number of messages between stores.
    pub messages: u64,
    pub snapshots_sent: u64,
    pub reads_waited: u64,
    pub reads_leased: u64,
    pub interim_turns: u64,
    pub crashes_in_syncs: u64,
    /// Logs that were opened although files between others were missing.
    pub logs_with_gaps: u64,
    /// Counts of read delegation events, by kind.
    pub shared_holds: BTreeMap<&'static str, u64>,
}

/// The current bounds of a group's log on one store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogEnds {
    pub first: u64,
    pub last: u64,
    pub committed: u64,
}

impl Oracle {
    fn fail(&mut self, what: String) {
        if self.failures.len() < FAILURES_MAX {
            self.failures.push(Check::Consensus.violated(what));
        }
    }

    pub fn count_shared(&mut self, kind: &'static str, count: usize) {
        *self.shared_holds.entry(kind).or_default() += count as u64;
    }

    /// Returns the number of terms that had a leader, across all groups.
    pub fn elections(&self) -> usize {
        self.leaders.len()
    }

    /// Returns the number of memberships after the founding ones.
    pub fn membership_changes(&self) -> usize {
        self.memberships.keys().filter(|(_, index)| *index > 0).count()
    }

    /// Returns the store that was most recently seen to become leader of any group.
    pub fn newest_leader(&self) -> Option<StoreId> {
        self.newest
    }

    pub fn leads(&mut self, group: GroupId, term: u64, store: StoreId) {
        let known = *self.leaders.entry((group, term)).or_insert_with(|| {
            self.newest = Some(store);
            store
        });
        if known != store {
            self.fail(format!("{group}: {known} and {store} both lead in term {term}"));
        }
    }

    /// Observes a batch that a store sends.
    pub fn sends(&mut self, from: StoreId, batch: &PeerBatch) {
        self.messages += batch.messages.len() as u64;
        for (group, message) in &batch.messages {
            match message {
                PeerMessage::Raft(message) => {
                    let of_leader = matches!(
                        message.get_msg_type(),
                        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
                    );
                    if of_leader {
                        self.leads(*group, message.term, from);
                    }
                }
                PeerMessage::Sleep { term, .. } => self.leads(*group, *term, from),
                PeerMessage::Piece { offset: 0, total, .. } if *total > 0 => self.snapshots_sent += 1,
                PeerMessage::Want { .. } | PeerMessage::Piece { .. } => {}
            }
        }
    }

    /// Observes a store's membership of a group. Returns whether this membership is seen for the first time.
    pub fn member(&mut self, group: GroupId, store: StoreId, membership: &Membership) -> bool {
        let now = (membership.voters.clone(), membership.learners.clone());
        let count = self.memberships.len();
        let known = self.memberships.entry((group, membership.index)).or_insert_with(|| now.clone());
        if *known != now {
            let what =
                format!("{group}: {store} has members {now:?} since {}, others {known:?}", membership.index);
            self.fail(what);
        }
        self.memberships.len() > count
    }

    /// Returns the index from which a store's log entries should be passed to [`Oracle::log`], or `None` if
    /// nothing has changed.
    pub fn look_from(&self, store: StoreId, group: GroupId, ends: LogEnds, last_term: u64) -> Option<u64> {
        let looked = self.looked.get(&(store, group)).copied().unwrap_or_default();
        if looked == (ends.committed, ends.last, last_term) {
            return None;
        }
        // Include the entry before the first new one, because the check also covers each entry's predecessor.
        Some(looked.0.min(ends.committed).max(ends.first))
    }

    /// Checks consecutive entries of a store's log for log matching and state machine safety.
    pub fn log(&mut self, store: StoreId, group: GroupId, entries: &[Entry], ends: LogEnds) {
        let mut before = None;
        for entry in entries {
            let seen = ObservedEntry { crc: crc32fast::hash(&entry.data), term_before: before };
            before = Some(entry.term);
            let known = self.entries.entry((group, entry.index, entry.term)).or_insert(seen);
            let differs = known.crc != seen.crc
                || matches!((known.term_before, seen.term_before), (Some(a), Some(b)) if a != b);
            known.term_before = known.term_before.or(seen.term_before);
            if differs {
                let what = format!(
                    "{group}: the entry {} of term {} is another at {store}",
                    entry.index, entry.term
                );
                self.fail(what);
            }
            if entry.index <= ends.committed {
                let known = *self.committed.entry((group, entry.index)).or_insert((entry.term, store));
                if known.0 != entry.term {
                    let index = entry.index;
                    let term = entry.term;
                    self.fail(format!(
                        "{group}: entry {index} was committed with term and at {known:?}, and with {term} at {store}"
                    ));
                }
            }
        }
        let last_term = entries.last().map_or(0, |entry| entry.term);
        self.looked.insert((store, group), (ends.committed, ends.last, last_term));
    }

    /// Returns the index of the group's last entry that is known to be committed on any store.
    pub fn committed(&self, group: GroupId) -> u64 {
        self.committed.range((group, 0)..=(group, u64::MAX)).next_back().map_or(0, |(&(_, index), _)| index)
    }

    /// Records a replica's clock after it has applied entries.
    pub fn applied(&mut self, group: GroupId, now: u64, clock: Time) {
        if clock > self.clock_before(group, u64::MAX) {
            self.clocks.insert((group, now), clock);
        }
    }

    /// Returns the highest clock that the group had reached before virtual time `at`.
    pub fn clock_before(&self, group: GroupId, at: u64) -> Time {
        self.clocks.range((group, 0)..(group, at)).next_back().map_or(Time::ZERO, |(_, &clock)| clock)
    }

    /// Forgets all groups, after a restore has replaced them.
    pub fn forget_groups(&mut self) {
        self.leaders.clear();
        self.entries.clear();
        self.committed.clear();
        self.memberships.clear();
        self.looked.clear();
        self.clocks.clear();
    }

    /// Forgets how far a store's log was inspected, because a crash may have changed the log.
    pub fn forget(&mut self, store: StoreId) {
        self.looked.retain(|(of, _), _| *of != store);
    }
}
