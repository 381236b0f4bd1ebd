//! Queued publications that the shard may decline even though they were predicted to succeed.
//!
//! A file's reserved block locations may be stale (ADR 0064), or the shard may have no capacity for contents
//! that should wait in the metadata (ADR 0093). The file's writer waits for the result and then writes the
//! file in another way. No open and no other change depends on the publication, so the queue continues
//! without it.

use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};

use super::holder::{ChangeCallerState, HolderQueueItem, ShardHolder};
use super::jobs::refusal;
use super::{Place, SharedState, scope};
use crate::reservations::is_outdated;
use crate::waiting::is_declined;

/// Returns the name that `op` publishes, if the shard may decline that publication.
pub(super) fn declinable_name(op: &Op) -> Option<Place> {
    match op {
        Op::LinkEden(pb::LinkEden { directory, name, .. })
        | Op::PutSmall(pb::PutSmall { directory, name, moves_to: Some(_), .. }) => {
            Some((InodeId(*directory), name.clone()))
        }
        _ => None,
    }
}

impl ShardHolder {
    /// Returns whether `op` affects the name or the inode of a file whose queued publication may be declined.
    pub(super) fn relies_on_reserved(&self, op: &Op) -> bool {
        if self.reserved.is_empty() {
            return false;
        }
        let names = scope::of(op).into_names();
        self.reserved.iter().any(|(file, place)| names.iter().any(|name| name == place || name.0 == *file))
    }

    pub(super) fn opens_reserved(&self, answer: &Reply) -> bool {
        matches!(answer, Reply::Walk(walk) if self.reserved.contains_key(&InodeId(walk.inode)))
    }

    /// Removes the first item from the queue if `result` reports that the shard has declined its
    /// publication. Returns whether the item was removed.
    pub(super) fn drop_outdated(&mut self, result: &pb::WriteResult, shared: &mut SharedState) -> bool {
        let Some(change) = self.queue.front().and_then(HolderQueueItem::change) else { return false };
        let needs_another_way = refusal(result).is_some_and(|error| is_outdated(error) || is_declined(error));
        if !self.reserved.contains_key(&change.inode) || !needs_another_way {
            return false;
        }
        let is_awaited = change.caller == ChangeCallerState::Waits;
        let Some(item) = self.pop() else { return false };
        self.forget(&item.place(), shared.next_sequence());
        if is_awaited {
            shared.outcomes.insert(item.sequence, result.clone());
        }
        true
    }
}
