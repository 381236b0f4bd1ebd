//! Snapshot transfers between stores. The follower fetches a snapshot in pieces, as fast as the sender
//! allows.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use eggs_proto::{GroupId, StoreId};
use raft::eraftpb;

use crate::peer::PeerMessage;
use crate::peers::PeerTracker;
use crate::replicas::GroupError;
use crate::storage::{Piece, SnapshotMeta, SnapshotStore, StorageError};

/// Size of the chunks in which a snapshot is sent. Chunks are small because heartbeats queue behind them.
const PIECE_BYTES: usize = 256 << 10;
/// Maximum number of snapshots that are fetched concurrently. Further ones wait.
const FETCHES_MAX: usize = 8;
/// A snapshot chunk that has not arrived after this many ticks is requested again.
const PIECE_RETRY_TICKS: u64 = 20;
/// A transfer is abandoned after this many ticks without progress.
const TRANSFER_TIMEOUT_TICKS: u64 = 100;

/// A snapshot that this store fetches from another.
struct SnapshotDownload {
    from: StoreId,
    at: (u64, u64),
    /// The raft message that announced the snapshot. Raft receives it only once the snapshot has arrived.
    message: eraftpb::Message,
    offset: u64,
    total: u64,
    /// The tick of the last request, or 0 if nothing was requested yet.
    asked_at: u64,
    heard_at: u64,
    complete: bool,
}

/// A snapshot that another store fetches from this one.
struct SnapshotUpload {
    sent: u64,
    total: u64,
    heard_at: u64,
}

/// All snapshot transfers to and from one store.
pub(crate) struct SnapshotTransfers {
    fetches: BTreeMap<GroupId, SnapshotDownload>,
    installing: Option<GroupId>,
    sendings: BTreeMap<(GroupId, StoreId), SnapshotUpload>,
    /// Snapshot chunks that were requested but must wait for the rate limit, as (recipient, group, snapshot
    /// index and term, offset).
    asked: VecDeque<(StoreId, GroupId, (u64, u64), u64)>,
    bytes_per_tick: u64,
    budget: u64,
}

impl SnapshotTransfers {
    pub(crate) fn new(bytes_per_tick: u64) -> Self {
        let bytes_per_tick = bytes_per_tick.max(PIECE_BYTES as u64);
        SnapshotTransfers {
            fetches: BTreeMap::new(),
            installing: None,
            sendings: BTreeMap::new(),
            asked: VecDeque::new(),
            bytes_per_tick,
            budget: bytes_per_tick,
        }
    }

    // ---- receiving ----

    pub(crate) fn is_fetching(&self, group: GroupId) -> bool {
        self.fetches.contains_key(&group)
    }

    pub(crate) fn has_work(&self) -> bool {
        self.installing.is_some() || self.fetches.values().any(|fetch| fetch.complete)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.fetches.is_empty()
            && self.sendings.is_empty()
            && self.asked.is_empty()
            && self.installing.is_none()
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Schedules the fetch of a snapshot that the group's leader has announced.
    pub(crate) fn fetch(&mut self, group: GroupId, from: StoreId, message: eraftpb::Message, tick: u64) {
        let metadata = message.get_snapshot().get_metadata();
        let at = (metadata.index, metadata.term);
        if let Some(fetch) = self.fetches.get_mut(&group) {
            let same = fetch.from == from && fetch.at == at;
            if same || self.installing == Some(group) {
                if same {
                    fetch.message = message;
                }
                return;
            }
        }
        let fetch = SnapshotDownload {
            from,
            at,
            message,
            offset: 0,
            total: 0,
            asked_at: 0,
            heard_at: tick,
            complete: false,
        };
        self.fetches.insert(group, fetch);
    }

    pub(crate) fn forget(&mut self, group: GroupId) {
        if self.installing != Some(group) {
            self.fetches.remove(&group);
        }
        self.sendings.retain(|&(of, _), _| of != group);
    }

    /// Requests the next pieces of snapshots.
    pub(crate) fn ask(
        &mut self,
        snapshots: &impl SnapshotStore,
        peers: &mut PeerTracker,
        tick: u64,
    ) -> Result<(), StorageError> {
        self.fetches.retain(|&group, fetch| {
            self.installing == Some(group)
                || fetch.complete
                || tick.saturating_sub(fetch.heard_at) < TRANSFER_TIMEOUT_TICKS
        });
        let active = self.fetches.iter_mut().filter(|(_, fetch)| !fetch.complete).take(FETCHES_MAX);
        for (&group, fetch) in active {
            let due = fetch.asked_at == 0 || tick.saturating_sub(fetch.asked_at) >= PIECE_RETRY_TICKS;
            if due {
                if fetch.asked_at == 0 {
                    fetch.offset = snapshots.received(group, fetch.at)?;
                }
                fetch.want(group, peers, tick);
            }
        }
        Ok(())
    }

    /// Stores a received chunk of a snapshot, and requests the next one.
    pub(crate) fn piece(
        &mut self,
        group: GroupId,
        from: StoreId,
        at: (u64, u64),
        (offset, total, bytes): (u64, u64, &Bytes),
        snapshots: &mut impl SnapshotStore,
        (peers, tick): (&mut PeerTracker, u64),
    ) -> Result<(), StorageError> {
        let Some(fetch) = self.fetches.get_mut(&group) else { return Ok(()) };
        if fetch.from != from || fetch.at != at || fetch.complete || fetch.offset != offset {
            return Ok(());
        }
        let end = offset.saturating_add(bytes.len() as u64);
        if total == 0 || end > total || (bytes.is_empty() && end < total) {
            // The leader has a newer snapshot by now, and will announce it.
            self.fetches.remove(&group);
            return Ok(());
        }
        if let Err(error) = snapshots.receive(group, at, offset, bytes) {
            // The disk may be full, for example. The leader announces its snapshot again after a while.
            self.fetches.remove(&group);
            return Err(error);
        }
        (fetch.offset, fetch.total, fetch.heard_at) = (end, total, tick);
        fetch.complete = end == total;
        if !fetch.complete {
            fetch.want(group, peers, tick);
        }
        Ok(())
    }

    /// Runs one step of making a fetched snapshot durable. Returns the group's new snapshot, and the message
    /// that announced it. `is_obsolete` returns whether a group no longer needs its snapshot.
    pub(crate) fn install(
        &mut self,
        snapshots: &mut impl SnapshotStore,
        is_obsolete: impl Fn(GroupId, (u64, u64)) -> bool,
    ) -> Result<Option<(GroupId, SnapshotMeta, eraftpb::Message)>, GroupError> {
        let group = match self.installing {
            Some(group) => group,
            None => {
                let Some((&group, fetch)) = self.fetches.iter().find(|(_, fetch)| fetch.complete) else {
                    return Ok(None);
                };
                if is_obsolete(group, fetch.at) {
                    self.fetches.remove(&group);
                    return Ok(None);
                }
                group
            }
        };
        let Some(fetch) = self.fetches.get(&group) else {
            self.installing = None;
            return Ok(None);
        };
        match snapshots.install(group, fetch.at) {
            Ok(None) => {
                self.installing = Some(group);
                Ok(None)
            }
            Ok(Some(meta)) => {
                self.installing = None;
                Ok(self.fetches.remove(&group).map(|fetch| (group, meta, fetch.message)))
            }
            Err(error) => {
                self.installing = None;
                self.fetches.remove(&group);
                // The bytes are not a valid snapshot, or the disk is full. The leader announces the snapshot
                // again after a while.
                Err(GroupError { group, error })
            }
        }
    }

    // ---- sending ----

    /// Records that raft has sent the message that makes the follower fetch the snapshot.
    pub(crate) fn announced(&mut self, group: GroupId, to: StoreId, tick: u64) {
        self.sendings.insert((group, to), SnapshotUpload { sent: 0, total: 0, heard_at: tick });
    }

    pub(crate) fn is_sending(&self, group: GroupId) -> bool {
        self.sendings.range((group, StoreId(0))..=(group, StoreId(u64::MAX))).next().is_some()
    }

    /// Returns the number of bytes sent and the total size of the snapshot.
    pub(crate) fn sent(&self, group: GroupId, to: StoreId) -> (u64, u64) {
        self.sendings.get(&(group, to)).map_or((0, 0), |sending| (sending.sent, sending.total))
    }

    /// Forgets the transfers whose follower has the snapshot, or no longer needs it.
    pub(crate) fn settled(&mut self, still: impl Fn(GroupId, StoreId) -> bool) {
        self.sendings.retain(|&(group, to), _| still(group, to));
    }

    /// Removes and returns the outgoing transfers that have timed out.
    pub(crate) fn take_timed_out(&mut self, tick: u64) -> Vec<(GroupId, StoreId)> {
        let old = |sending: &SnapshotUpload| tick.saturating_sub(sending.heard_at) >= TRANSFER_TIMEOUT_TICKS;
        let take_timed_out: Vec<_> =
            self.sendings.iter().filter(|(_, sending)| old(sending)).map(|(&of, _)| of).collect();
        self.sendings.retain(|_, sending| !old(sending));
        take_timed_out
    }

    /// Queues a follower's request for a chunk of a snapshot. The chunk is sent when the rate limit allows.
    pub(crate) fn wanted(&mut self, to: StoreId, group: GroupId, at: (u64, u64), offset: u64, tick: u64) {
        if let Some(sending) = self.sendings.get_mut(&(group, to)) {
            sending.heard_at = tick;
        }
        self.asked.retain(|&(store, of, ..)| (store, of) != (to, group));
        self.asked.push_back((to, group, at, offset));
    }

    pub(crate) fn refill(&mut self) {
        self.budget = self.bytes_per_tick;
    }

    /// Sends as many snapshot chunks as the rate limit allows. Returns the transfers whose snapshot no longer
    /// exists.
    pub(crate) fn serve(
        &mut self,
        snapshots: &impl SnapshotStore,
        peers: &mut PeerTracker,
    ) -> Result<Vec<(GroupId, StoreId)>, StorageError> {
        let mut gone = Vec::new();
        while self.budget > 0
            && let Some((to, group, at, offset)) = self.asked.pop_front()
        {
            let piece = snapshots.piece(group, at, offset, PIECE_BYTES)?;
            let Piece { bytes, total } = match piece {
                Some(piece) => piece,
                None => {
                    self.sendings.remove(&(group, to));
                    gone.push((group, to));
                    Piece { bytes: Bytes::new(), total: 0 }
                }
            };
            self.budget = self.budget.saturating_sub(bytes.len() as u64);
            if let Some(sending) = self.sendings.get_mut(&(group, to)) {
                sending.sent = offset + bytes.len() as u64;
                sending.total = total;
            }
            let (index, term) = at;
            peers.post(to, group, PeerMessage::Piece { index, term, offset, total, bytes });
        }
        Ok(gone)
    }
}

impl SnapshotDownload {
    fn want(&mut self, group: GroupId, peers: &mut PeerTracker, tick: u64) {
        self.asked_at = tick.max(1);
        let (index, term) = self.at;
        peers.post(self.from, group, PeerMessage::Want { index, term, offset: self.offset });
    }
}
