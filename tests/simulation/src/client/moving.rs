//! Replaces blocks and contents of published files, as the janitor does. Clients do this too, to test
//! concurrent replacements.

use std::sync::Arc;

use bytes::Bytes;
use eggs_client_core::read::ReadSpan;
use eggs_client_core::span::StoredSpan;
use eggs_client_core::write::WriteBlock;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};
use rand::Rng;

use super::calls::{Calls, refusal};
use super::files::{FileError, one, other_policies, policies, proof};
use super::restriping::Gate;
use super::workload::Workload;
use crate::WorkloadKind;
use crate::bug::Bug;
use crate::history::Outcome;
use crate::kernel::{MILLISECOND, SECOND};

impl Calls {
    /// Replaces blocks of a published span with copies on other disks.
    ///
    /// `placed` is called once `PlaceReplacements` has succeeded, which proves that the blocks belonged to
    /// the span at that point. If `outrun` is given, the file's contents may be swapped after the blocks are
    /// copied and before the copies are swapped in.
    pub async fn replace_blocks(
        &self,
        file: InodeId,
        span: &pb::Span,
        indexes: &[u32],
        until: u64,
        placed: impl FnOnce(),
        outrun: Option<&pb::StoredFile>,
    ) -> Result<(), FileError> {
        let wrong = |error: &dyn std::fmt::Display| FileError::Wrong(format!("span of {file}: {error}"));
        let stored = Arc::new(StoredSpan::from_wire(span.clone()).map_err(|error| wrong(&error))?);
        let there = span.blocks.as_ref().ok_or_else(|| wrong(&"no blocks"))?;
        let block = |index: &u32| there.blocks.get(*index as usize).map_or(0, |block| block.block);
        let op = Op::PlaceReplacements(pb::PlaceReplacements {
            file: file.0,
            offset: span.offset,
            indexes: indexes.to_vec(),
            blocks: indexes.iter().map(block).collect(),
            avoid: self.unwritable(),
            only: Vec::new(),
        });
        let eden = self.eden(file, op, until).await?;
        placed();
        let error = match self.write_copies(&stored, there, &eden).await {
            Ok(proofs) => {
                // The repairer may stall and then continue as if nothing had happened.
                if self.port.chance(25) {
                    self.port.sleep(self.port.below(2000) as u64 * MILLISECOND).await;
                }
                if let Some(stored) = outrun
                    && self.port.chance(40)
                    && let Err(error @ FileError::Wrong(_)) = self.replace_contents(stored, until).await
                {
                    return Err(error);
                }
                let swap = pb::SwapBlocks { eden: eden.file, cookie: eden.cookie, proofs };
                let result = one(self.write(file.shard(), vec![Op::SwapBlocks(swap)], until).await?)?;
                let Some(error) = refusal(&result) else { return Ok(()) };
                FileError::Refused(error, result.time)
            }
            Err(why) => FileError::Blocks(why),
        };
        self.abandon(&eden, until).await?;
        Err(error)
    }

    fn unwritable(&self) -> Vec<u64> {
        let places = self.map.borrow();
        places.disks.iter().filter(|(_, disk)| !disk.takes_blocks()).map(|(id, _)| id.0).collect()
    }

    async fn write_copies(
        &self,
        span: &Arc<StoredSpan>,
        blocks: &pb::Blocks,
        eden: &pb::EdenReply,
    ) -> Result<Vec<Bytes>, String> {
        let mut proofs = Vec::new();
        for placed in &eden.blocks {
            if self.port.cluster.bug == Some(Bug::SwapUnproven) && self.port.chance(30) {
                proofs.push(Bytes::new());
                continue;
            }
            let index = placed.index as usize;
            let stripes = 0..blocks.stripes as usize;
            let turn = self.port.below(16);
            let mut read = ReadSpan::block(Arc::clone(span), index, stripes, |id| self.readable(id), turn);
            let bytes = Bytes::from(self.drive(&mut read).await?);
            if (bytes.len(), crc32fast::hash(&bytes)) != (placed.size as usize, placed.crc) {
                return Err(format!("block {index} is not what it was"));
            }
            let tag = self.send_pieces(&WriteBlock::placed(placed, 1), vec![bytes]).ok_or("nowhere")?;
            proofs.push(proof(self.port.any(&[tag]).await.1)?);
        }
        Ok(proofs)
    }

    /// Rewrites the file's contents with a different span layout and swaps them in.
    pub(super) async fn replace_contents(&self, file: &pb::StoredFile, until: u64) -> Result<(), FileError> {
        self.replace_contents_through(&Gate::default(), file, until).await
    }

    /// Works like `replace_contents`, but the swap waits for `gate`. The wait does not count towards the
    /// deadline.
    pub(super) async fn replace_contents_through(
        &self,
        gate: &Gate,
        file: &pb::StoredFile,
        until: u64,
    ) -> Result<(), FileError> {
        let inode = InodeId(file.file);
        let mut size = file.size;
        let mut crc = file.crc;
        // The listed size and CRC cover only the file's own spans, so fetch the values for the whole file.
        if self.port.cluster.workload.has_loans() {
            let attributes = self.open(inode, until).await?.attributes.unwrap_or_default();
            (size, crc) = (attributes.size, attributes.crc());
        }
        if size == 0 {
            return Ok(());
        }
        let contents = self.read_file(inode, size, until).await?;
        if crc32fast::hash(&contents) != crc {
            return Err(FileError::Wrong(format!("{inode} was read and has another CRC")));
        }
        let policies = if self.port.chance(50) { policies() } else { other_policies() };
        let abandon = self.port.chance(10).then_some(1);
        let attributes = pb::NewAttributes::default();
        let written = self.write_spans(inode, attributes, &contents, &policies, abandon, until).await?;
        let Some(written) = written else { return Ok(()) };
        let eden = written.eden.file;
        let cookie = written.eden.cookie;
        let swap = pb::SwapContents { file: file.file, eden, cookie, certify: written.certify };
        let arrived = self.port.now();
        let swap = async {
            let waited = self.port.now() - arrived;
            self.write(inode.shard(), vec![Op::SwapContents(swap)], until + waited).await
        };
        let result = one(gate.pass(&self.port, swap).await?)?;
        refusal(&result).map_or(Ok(()), |error| Err(FileError::Refused(error, result.time)))
    }

    /// Lists the published files of a shard in order, starting after `after_file`.
    pub async fn files_after(
        &self,
        shard: eggs_proto::ShardId,
        after_file: u64,
        limit: u32,
        until: u64,
    ) -> Result<pb::ListFilesReply, FileError> {
        let op = Read::ListFiles(pb::ListFiles { after_file, limit, uncopied_since: None });
        match self.read(shard, op, until).await? {
            Ok(ShardAnswer::ListFiles(reply)) => Ok(reply),
            Ok(other) => Err(FileError::Wrong(format!("ListFiles answered {other:?}"))),
            Err(error) => Err(FileError::Refused(error, 0)),
        }
    }
}

impl Workload {
    /// Returns a living or dead file from a random shard, regardless of which client created it.
    pub(super) async fn any_file(
        &self,
        calls: &Calls,
        until: u64,
    ) -> Result<Option<pb::StoredFile>, FileError> {
        let moving = self.common.moving.borrow().last().copied().filter(|_| self.port().chance(60));
        if let Some(file) = moving {
            let files = calls.files_after(file.shard(), file.0 - 1, 1, until).await?.files;
            return Ok(files.into_iter().find(|found| found.file == file.0));
        }
        let shard = eggs_proto::ShardId(self.port().below(self.common.shards) as u8);
        let files = calls.files_after(shard, 0, 0, until).await?.files;
        let chosen = files.len().checked_sub(1).map(|last| self.port().below(last + 1));
        Ok(chosen.and_then(|at| files.into_iter().nth(at)))
    }

    /// Moves a block or two of a random span elsewhere.
    pub(super) async fn move_blocks(&self) {
        let calls = self.calls.with_secret();
        let id = self.begin("move blocks".to_owned(), Vec::new());
        let until = self.port().now() + 20 * SECOND;
        let outcome = self.try_move(&calls, until).await;
        self.end_moved(id, outcome);
    }

    async fn try_move(&self, calls: &Calls, until: u64) -> Result<(), FileError> {
        let Some(file) = self.any_file(calls, until).await? else { return Ok(()) };
        let inode = InodeId(file.file);
        let op = pb::GetSpans { file: file.file, offset: 0, limit: 0, in_writing: false, knows_pieces: true };
        let spans = calls.spans(op, until).await?.spans;
        let in_blocks: Vec<&pb::Span> = spans.iter().filter(|span| span.blocks.is_some()).collect();
        if in_blocks.is_empty() {
            return Ok(());
        }
        let span = in_blocks[self.port().below(in_blocks.len())];
        let blocks = span.blocks.as_ref().map_or(0, |blocks| blocks.blocks.len()) as u32;
        let first = self.port().random(Rng::next_u32) % blocks.max(1);
        let mut indexes = vec![first];
        if self.port().chance(30) && blocks > 1 {
            indexes.push((first + 1) % blocks);
        }
        self.common.moving.borrow_mut().push(inode);
        let outrun = (self.port().cluster.workload != WorkloadKind::Offsite).then_some(&file);
        let moved = calls.replace_blocks(inode, span, &indexes, until, || {}, outrun).await;
        self.common.moving.borrow_mut().retain(|other| *other != inode);
        moved
    }

    /// Restripes a random file.
    pub(super) async fn restripe(&self) {
        let calls = self.calls.with_secret();
        let id = self.begin("restripe".to_owned(), Vec::new());
        let until = self.port().now() + 20 * SECOND;
        let outcome = match self.any_file(&calls, until).await {
            Ok(Some(file)) => calls.replace_contents(&file, until).await,
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        self.end_moved(id, outcome);
    }

    pub(super) fn end_moved(&self, id: u32, outcome: Result<(), FileError>) {
        match outcome {
            Ok(()) => self.end(id, Outcome::Acknowledged, Vec::new()),
            Err(FileError::GaveUp | FileError::Blocks(_)) => self.gave_up(id),
            // The file was purged or changed by another swap, or no disk can take the blocks.
            Err(FileError::Refused(
                ShardError::NotFound
                | ShardError::Changed
                | ShardError::NoBlockServices
                | ShardError::Expired,
                _,
            )) => self.end(id, Outcome::Refused, Vec::new()),
            Err(FileError::Refused(error, _)) if error.retry() != eggs_proto::Retry::Never => {
                self.end(id, Outcome::Refused, Vec::new());
            }
            Err(FileError::Refused(error, _)) => self.fail(id, &format!("refused with {error:?}")),
            Err(FileError::Wrong(what)) => self.fail(id, &what),
        }
    }
}
