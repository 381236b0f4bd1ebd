//! The janitor's requests about areas.

use std::time::Duration;

use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, pb};
use futures_util::future::join_all;

use crate::connection::ask::Deadline;
use crate::error::{ClientError, Result};
use crate::upkeep::Upkeep;

/// A shard that is away delays the other steps of its wave no longer than this.
const TIMEOUT: Duration = Duration::from_secs(3);

impl Upkeep {
    /// Sends all steps at once, each in its own request, since it may be hundreds of rows.
    pub async fn mark_areas(
        &self,
        steps: Vec<pb::MarkArea>,
    ) -> Vec<(pb::MarkArea, Result<pb::MarkAreaReply>)> {
        let send = |step: pb::MarkArea| async move {
            let (shard, ops) = (InodeId(step.inode).shard(), vec![write_op::Op::MarkArea(step.clone())]);
            let results = self.client.shared.shard_write_once(shard, ops, Deadline::new(TIMEOUT)).await;
            let inode = InodeId(step.inode);
            let reply =
                results.and_then(|mut results| match results.pop().and_then(|result| result.result) {
                    Some(write_result::Result::MarkArea(reply)) => Ok(reply),
                    Some(write_result::Result::Error(error)) => Err(ClientError::from_shard(&error, inode)),
                    _ => Err(ClientError::other_reply("marking")),
                });
            (step, reply)
        };
        join_all(steps.into_iter().map(send)).await
    }
}
