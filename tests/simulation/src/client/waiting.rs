//! Files whose contents wait in the metadata until a janitor moves them to blocks (SH-35). Only the seeds from
//! [`WAITING_SEEDS_FROM`](crate::WAITING_SEEDS_FROM) on have such files.

use bytes::Bytes;
use eggs_client_core::layout::Rules;
use eggs_client_core::waiting;
use eggs_proto::limits::LEVEL_0_6_0;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, ShardId, pb};

use super::calls::{Calls, refusal};
use super::files::{FileError, NewFile, Prepared, one, policies};
use super::restriping::Gate;
use crate::bug::Bug;
use crate::kernel::SECOND;

/// The time that a janitor allows for each step of a move.
const PATIENCE: u64 = 10 * SECOND;

impl Calls {
    /// Publishes a file together with its contents. Returns `None` if the file must be written in the usual
    /// way.
    pub(super) async fn write_waiting(
        &self,
        file: &NewFile<'_>,
        until: u64,
    ) -> Result<Option<(pb::LinkReply, u64)>, FileError> {
        if !self.has_waiting() || file.abandon_after.is_some() {
            return Ok(None);
        }
        let rules = Rules::new(&policies()).map_err(|error| FileError::Wrong(error.to_string()))?;
        let Some(layout) = waiting::plan(&rules, file.contents) else { return Ok(None) };
        let put = Op::PutSmall(pb::PutSmall {
            directory: file.directory.0,
            name: file.name.clone(),
            bytes: Bytes::copy_from_slice(file.contents),
            attributes: Some(file.attributes),
            replace: file.replace.into(),
            moves_to: Some(layout),
            ..Default::default()
        });
        let result = one(self.write(file.directory.shard(), vec![put], until).await?)?;
        match (refusal(&result), result.result) {
            (_, Some(Written::Link(link))) => Ok(Some((link, result.time))),
            (_, Some(Written::Error(error))) if waiting::is_declined(&error) => Ok(None),
            (Some(error), _) => Err(FileError::Refused(error, result.time)),
            (None, other) => Err(FileError::Wrong(format!("{other:?} instead of a link"))),
        }
    }

    fn has_waiting(&self) -> bool {
        self.port.cluster.has_waiting && self.map.borrow().level >= LEVEL_0_6_0
    }

    /// Moves one page of a shard's waiting contents to blocks. Returns the number of files in the page.
    pub(super) async fn move_waiting(&self, shard: ShardId, gate: &Gate) -> Result<usize, FileError> {
        if !self.has_waiting() {
            return Ok(0);
        }
        let list = Read::ListWaiting(pb::ListWaiting::default());
        let Ok(ShardAnswer::ListWaiting(page)) = self.read(shard, list, self.port.now() + PATIENCE).await?
        else {
            return Err(FileError::GaveUp);
        };
        for file in &page.files {
            if let Err(error @ FileError::Wrong(_)) = self.move_to_blocks(file, gate).await {
                return Err(error);
            }
        }
        Ok(page.files.len())
    }

    async fn move_to_blocks(&self, file: &pb::WaitingFile, gate: &Gate) -> Result<(), FileError> {
        let inode = InodeId(file.file);
        let until = self.port.now() + PATIENCE;
        let prepared = Prepared::new(self, waiting::storage(file), 0, &file.contents)?;
        let start = pb::StartEden { directory: file.file, span: Some(prepared.span()), ..Default::default() };
        let eden = self.eden(inode, Op::StartEden(start), until).await?;
        let proofs = self.write_blocks(inode, &prepared, &eden, until).await?;
        let certify = Some(pb::CertifySpan { offset: 0, proofs });
        let op = pb::MoveToBlocks { file: file.file, eden: eden.file, cookie: eden.cookie, certify };
        let swap =
            async { self.write(inode.shard(), vec![Op::MoveToBlocks(op)], self.port.now() + PATIENCE).await };
        let open = Gate::default();
        let gate = if self.port.cluster.bug == Some(Bug::MoveWithinRound) { &open } else { gate };
        let result = one(gate.pass(&self.port, swap).await?)?;
        refusal(&result).map_or(Ok(()), |error| Err(FileError::Refused(error, result.time)))
    }
}
