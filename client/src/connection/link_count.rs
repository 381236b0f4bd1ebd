//! Notifies a hard link's shard that the link's name on another shard was added or removed. Only the link
//! count depends on this, so a failure is not returned as an error. The garbage collector repeats the
//! notification for deleted names.

use std::sync::Arc;
use std::time::Duration;

use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardId, pb};
use futures_util::future::join_all;

use crate::connection::ask::Deadline;
use crate::connection::shared::ClientShared;

/// Timeout for a notification, long enough for an election. The name has already been changed, and the caller
/// is waiting.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn mark(link: u64, named: bool, at: u64) -> pb::MarkLink {
    pb::MarkLink { link, named, at }
}

/// Whether the inode that an operation reports as replaced has lost its name.
pub(super) fn replaces(op: &write_op::Op) -> bool {
    !matches!(op, write_op::Op::Exchange(_) | write_op::Op::LocalExchange(_))
}

/// Returns a notification (`MarkLink`) for each hard link that gained or lost its name in a write.
pub(super) fn of(replaces: &[bool], results: &[pb::WriteResult]) -> Vec<pb::MarkLink> {
    let marks = replaces.iter().zip(results).flat_map(|(replaces, result)| {
        let (named, replaced) = match &result.result {
            Some(write_result::Result::Link(reply)) => (reply.inode, reply.replaced),
            Some(write_result::Result::HardLink(reply)) => (0, reply.replaced),
            _ => (0, 0),
        };
        [mark(named, true, result.time), mark(replaced, !replaces, result.time)]
    });
    marks.filter(|mark| InodeId(mark.link).is_link()).collect()
}

impl ClientShared {
    /// Notifies the shards of hard links that the links gained or lost their names. Ignores inodes that are
    /// not links. Skips `names_shard`, which stores the names and has already updated its own links.
    pub async fn mark_links(self: &Arc<Self>, names_shard: ShardId, mut marks: Vec<pb::MarkLink>) {
        let shard = |mark: &pb::MarkLink| InodeId(mark.link).shard();
        marks.retain(|mark| InodeId(mark.link).is_link() && shard(mark) != names_shard);
        marks.sort_by_key(shard);
        let mut writes = Vec::new();
        for of_shard in marks.chunk_by(|one, other| shard(one) == shard(other)) {
            for batch in of_shard.chunks(BATCH_OPS_MAX) {
                let ops = batch.iter().copied().map(write_op::Op::MarkLink).collect();
                writes.push(self.send_write(
                    shard(&batch[0]),
                    ops,
                    Deadline::new(TIMEOUT.min(self.options.timeout)),
                ));
            }
        }
        for error in join_all(writes).await.into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "the link count of a file may be wrong");
        }
    }
}
