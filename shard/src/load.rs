//! Attributes the load of a user's request to a shard and a directory.

use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, ShardId, pb};
use eggs_replica::Loads;

/// The shard and directory that a request targets, as far as they are known before it is answered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadTarget {
    shard: ShardId,
    directory: Option<InodeId>,
}

impl LoadTarget {
    pub(crate) fn of(request: &pb::ShardRequest) -> Option<LoadTarget> {
        let shard = ShardId::try_from(request.shard).ok()?;
        let directory = match request.op.as_ref()? {
            Op::Walk(walk) => Some(walk.start),
            Op::List(list) => Some(list.directory),
            Op::Write(write) => write.ops.first().and_then(|op| op.op.as_ref()).and_then(written),
            _ => None,
        };
        Some(LoadTarget {
            shard,
            directory: directory.map(InodeId).filter(|directory| directory.shard() == shard),
        })
    }

    /// Counts the request. A walk is counted where it ends, because otherwise the shard of `/` would be
    /// charged with the requests for all paths.
    pub(crate) fn count(self, answer: &Answer, loads: &Loads) {
        let Answer::Walk(walk) = answer else { return loads.count(self.shard, self.directory) };
        let last = if walk.stopped.is_some() { walk.inode } else { walk.directory };
        match last {
            0 => loads.count(self.shard, self.directory),
            last => loads.count(InodeId(last).shard(), Some(InodeId(last))),
        }
    }
}

/// Returns the target directory of the most common write operations.
fn written(op: &write_op::Op) -> Option<u64> {
    use write_op::Op;
    match op {
        Op::PutSmall(op) => Some(op.directory),
        Op::StartEden(op) => Some(op.directory),
        Op::LinkEden(op) => Some(op.directory),
        Op::Rename(op) => Some(op.directory),
        Op::Unlink(op) => Some(op.directory),
        Op::PutKey(op) => Some(op.directory),
        Op::LocalMkdir(op) => Some(op.parent),
        Op::LocalRmdir(op) => Some(op.parent),
        _ => None,
    }
}
