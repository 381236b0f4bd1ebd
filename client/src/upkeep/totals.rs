//! The janitor's requests about totals.

use std::collections::BTreeMap;

use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardId, Time};
use futures_util::stream::{self, StreamExt};

use crate::totals::unpropagated::Unpropagated;
use crate::upkeep::Upkeep;

/// Operations of one request, for which all shards of a host wait. A step of counting is hundreds of rows, so it goes alone.
const OPS_AT_ONCE: usize = 64;
const REQUESTS_IN_FLIGHT: usize = 8;

impl Upkeep {
    /// The inodes whose changes have not reached the root. Asking wakes no group, so the answers may be old.
    pub fn unpropagated(&self) -> Unpropagated {
        Unpropagated::new(&self.client, Time::ZERO, true)
    }

    /// As [`Upkeep::unpropagated`], of these shards only.
    #[doc(hidden)]
    pub fn unpropagated_of(&self, shards: &[ShardId]) -> Unpropagated {
        self.unpropagated().only(shards)
    }

    /// The name of [`Upkeep::unpropagated`] in 0.3.0.
    pub fn untold(&self) -> Unpropagated {
        self.unpropagated()
    }

    /// Sends each operation to the shard of its inode. Returns the answers in any order, with `None` for those that have not come.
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
