//! Queued operations that link files whose blocks were written to pre-reserved locations (ADR 0064).
//!
//! A reservation may be stale, so the shard may reject such a link even though it was predicted to succeed.
//! The file's writer waits for the result and then writes the file again. No open and no other change depends
//! on the link, so the queue continues without it.

use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};

use super::holder::{ChangeCallerState, HolderQueueItem, ShardHolder};
use super::jobs::refusal;
use super::{SharedState, scope};
use crate::reservations::is_outdated;

impl ShardHolder {
    /// Returns whether `op` affects the name or the inode of a file whose link is still queued and whose
    /// blocks were written to pre-reserved locations.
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

    /// Removes the first item from the queue if `result` reports that the item's reservation of block
    /// locations is stale. Returns whether the item was removed.
    pub(super) fn drop_outdated(&mut self, result: &pb::WriteResult, shared: &mut SharedState) -> bool {
        let Some(change) = self.queue.front().and_then(HolderQueueItem::change) else { return false };
        if !self.reserved.contains_key(&change.inode) || !refusal(result).is_some_and(is_outdated) {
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
