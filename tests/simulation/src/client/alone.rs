//! Directory operations that a single shard can perform. As in `client/src/names/single_shard.rs`, they are
//! sent either to that shard or to the coordinator.

use std::time::Duration;

use eggs_client_core::single_shard::{Next, next};
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::pb::crossdir_reply::Result as Answer;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::pb::write_op::Op as Write;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{CrossdirError, InodeId, ServiceError, ShardError, ShardId, pb};
use eggs_wire_core::retry::Backoff;

use super::calls::{Calls, GaveUp};
use crate::bug::Bug;
use crate::kernel::MILLISECOND;

/// The percentage of calls that go to the shard when the client has a choice.
const ALONE: u32 = 65;

/// Where a client sends an operation when it has a choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirectoryOpRoute {
    Any,
    Alone,
    Coordinator,
}

impl Calls {
    /// Runs a directory operation and returns the result in the coordinator's format.
    pub async fn cross(
        &self,
        op: Op,
        way: DirectoryOpRoute,
        until: u64,
    ) -> Result<Result<Answer, CrossdirError>, GaveUp> {
        let alone =
            way == DirectoryOpRoute::Alone || (way == DirectoryOpRoute::Any && self.port.chance(ALONE));
        if alone
            && self.is_raised().await
            && let Some((shard, write)) = on_one_shard(&op)
            && let Some(result) = self.alone(shard, write, until).await?
        {
            return Ok(answer(&op, result));
        }
        self.crossdir(op, until).await
    }

    /// Returns whether shards support local directory operations, according to the cached map. If they do
    /// not, the map is occasionally refreshed.
    async fn is_raised(&self) -> bool {
        if self.port.cluster.bug == Some(Bug::EarlyCommands) {
            return true;
        }
        let is_raised = self.map.borrow().level >= LEVEL_PAST;
        if !is_raised && self.port.chance(10) {
            self.refresh().await;
        }
        is_raised
    }

    /// Sends the operation to the shard. Returns `None` if the shard has logged a rejection, in which case
    /// the coordinator may be asked.
    async fn alone(&self, shard: ShardId, op: Write, until: u64) -> Result<Option<pb::WriteResult>, GaveUp> {
        let mut backoff = Backoff::default();
        let began = self.port.now();
        let ops = [pb::WriteOp { op: Some(op) }];
        let asks_both = self.port.cluster.bug == Some(Bug::AskBoth);
        loop {
            let until = if asks_both { until.min(self.port.now() + MILLISECOND) } else { until };
            let results = self.write_once(shard, &ops, until).await;
            let asked = results.map(|mut all| all.pop().unwrap_or_default());
            let is_in_the_log = matches!(&asked, Ok(result) if result.time != 0);
            if asks_both && !is_in_the_log {
                return Ok(None);
            }
            match next(&asked, Duration::from_nanos(self.port.now() - began)) {
                Next::Repeat => self.port.sleep(self.pause(&mut backoff)).await,
                Next::Coordinator => return Ok(None),
                Next::Return => return asked.map(Some),
            }
        }
    }
}

/// Returns the shard that has all directories of an operation, if there is one, and the request to send to
/// it.
pub(super) fn on_one_shard(op: &Op) -> Option<(ShardId, Write)> {
    let (directories, op) = match op.clone() {
        Op::Mkdir(pb::Mkdir { parent, name, attributes, more }) => {
            let names = vec![name];
            let op = pb::LocalMkdir { parent, names, on_the_way: None, attributes, more };
            ([parent; 2], Write::LocalMkdir(op))
        }
        Op::MkdirPath(pb::MkdirPath { parent, names, on_the_way, attributes }) => {
            let op = pb::LocalMkdir { parent, names, on_the_way, attributes, more: None };
            ([parent; 2], Write::LocalMkdir(op))
        }
        Op::Rmdir(pb::Rmdir { parent, name, target }) => {
            ([parent, target], Write::LocalRmdir(pb::LocalRmdir { parent, name, target }))
        }
        Op::Move(op) if !InodeId(op.target).is_directory() => {
            let pb::Move { old_directory, old_name, target, new_directory, new_name, replace, .. } = op;
            let op = pb::LocalMove { old_directory, old_name, target, new_directory, new_name, replace };
            ([old_directory, new_directory], Write::LocalMove(op))
        }
        Op::Exchange(op) if [op.target, op.other_target].iter().all(|&id| !InodeId(id).is_directory()) => {
            let pb::ExchangeAcross { directory, name, target, other_directory, other_name, other_target } =
                op;
            let op = pb::LocalExchange { directory, name, target, other_directory, other_name, other_target };
            ([directory, other_directory], Write::LocalExchange(op))
        }
        _ => return None,
    };
    let [shard, other] = directories.map(|directory| InodeId(directory).shard());
    (shard == other).then_some((shard, op))
}

/// Converts the shard's reply to the coordinator's format.
pub(super) fn answer(op: &Op, result: pb::WriteResult) -> Result<Answer, CrossdirError> {
    let time = result.time;
    Ok(match (op, result.result) {
        (Op::Mkdir(_), Some(Written::LocalMkdir(made))) => {
            Answer::Mkdir(pb::MkdirReply { inode: made.inode, created_at: time })
        }
        (Op::MkdirPath(op), Some(Written::LocalMkdir(made))) => {
            let inodes = (made.inode..).take(op.names.len()).collect();
            Answer::MkdirPath(pb::MkdirPathReply { inodes, created_at: time })
        }
        (Op::Rmdir(_), Some(Written::Done(_))) => Answer::Rmdir(pb::RmdirReply { died_at: time }),
        (Op::Move(_), Some(Written::Link(link))) => Answer::Move(pb::MoveReply { replaced: link.replaced }),
        (Op::Exchange(_), Some(Written::Link(_))) => {
            Answer::Exchange(pb::ExchangeReply { exchanged_at: time })
        }
        (_, Some(Written::Error(error))) => return Err(refused(ShardError::from_code(error.code))),
        _ => return Err(CrossdirError::Internal),
    })
}

fn refused(error: Option<ShardError>) -> CrossdirError {
    match error {
        Some(ShardError::NotFound) => CrossdirError::NotFound,
        Some(ShardError::Exists) => CrossdirError::Exists,
        Some(ShardError::NotEmpty) => CrossdirError::NotEmpty,
        Some(ShardError::Changed) => CrossdirError::Changed,
        Some(ShardError::IsDirectory) => CrossdirError::IsDirectory,
        Some(ShardError::NotDirectory) => CrossdirError::NotDirectory,
        Some(ShardError::Malformed) => CrossdirError::Malformed,
        _ => CrossdirError::Internal,
    }
}
