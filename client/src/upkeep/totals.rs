//! The janitor's requests about totals.

use std::collections::BTreeMap;

use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardId, Time};
use futures_util::stream::{self, StreamExt};

use crate::totals::unpropagated::Unpropagated;
use crate::upkeep::Upkeep;

/// Maximum number of operations in one request, because a request blocks all shards of a host. An operation
/// that counts a directory's entries touches hundreds of rows, so it is sent alone.
const OPS_AT_ONCE: usize = 64;
const REQUESTS_IN_FLIGHT: usize = 8;

impl Upkeep {
    /// Lists the inodes whose changes have not been propagated to the totals of the root. The requests do not
    /// wake idle replication groups, so the replies may be stale.
    pub fn unpropagated(&self) -> Unpropagated {
        Unpropagated::new(&self.client, Time::ZERO, true)
    }

    /// Like [`Upkeep::unpropagated`], but only for the given shards.
    #[doc(hidden)]
    pub fn unpropagated_of(&self, shards: &[ShardId]) -> Unpropagated {
        self.unpropagated().only(shards)
    }

    /// The name of [`Upkeep::unpropagated`] in 0.3.0.
    pub fn untold(&self) -> Unpropagated {
        self.unpropagated()
    }

    /// Sends each operation to the shard of its inode. Returns the results in any order, with `None` in place
    /// of replies that did not arrive.
    pub async fn write_all(&self, ops: Vec<(InodeId, write_op::Op)>) -> Vec<Option<write_result::Result>> {
        let (mut shards, mut requests) = (BTreeMap::<ShardId, Vec<write_op::Op>>::new(), Vec::new());
        for (inode, op) in ops {
            match op {
                write_op::Op::CountEntries(_) => requests.push((inode.shard(), vec![op])),
                op => shards.entry(inode.shard()).or_default().push(op),
            }
        }
        for (shard, ops) in shards {
            requests.extend(ops.chunks(OPS_AT_ONCE).map(|ops| (shard, ops.to_vec())));
        }
        let requests = requests.into_iter().map(|(shard, ops)| self.client.shared.shard_write(shard, ops));
        let mut replies = stream::iter(requests).buffer_unordered(REQUESTS_IN_FLIGHT);
        let mut answers = Vec::new();
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(results) => answers.extend(results.into_iter().map(|result| result.result)),
                Err(_) => answers.push(None),
            }
        }
        answers
    }
}
