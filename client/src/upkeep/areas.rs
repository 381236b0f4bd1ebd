//! The janitor's requests about access areas (trees with grants).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use eggs_proto::limits::{BATCH_OPS_MAX, PAGE_ENTRIES_MAX};
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardId, pb};
use futures_util::future::join_all;

use crate::connection::ask::Deadline;
use crate::error::{ClientError, Result, if_found};
use crate::upkeep::Upkeep;

/// Maximum time for which an offline shard delays the other steps of marking an access area that were sent
/// together with its own step.
const TIMEOUT: Duration = Duration::from_secs(3);

impl Upkeep {
    /// Sends all steps of marking access areas concurrently. Each step gets its own request, because it may
    /// change hundreds of rows.
    pub async fn mark_areas(
        &self,
        steps: Vec<pb::MarkArea>,
    ) -> Vec<(pb::MarkArea, Result<pb::MarkAreaReply>)> {
        let send = |step: pb::MarkArea| async move {
            let shard = InodeId(step.inode).shard();
            let ops = vec![write_op::Op::MarkArea(step.clone())];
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

    /// Allows the users of an access area to open the contents of `files`, which have been checked not to
    /// leak any data into that area.
    pub async fn open_in_area(&self, area: u64, files: Vec<InodeId>) -> Result<()> {
        let mut by_shard = BTreeMap::<ShardId, Vec<u64>>::new();
        for file in files {
            by_shard.entry(file.shard()).or_default().push(file.0);
        }
        for (shard, files) in by_shard {
            for files in files.chunks(BATCH_OPS_MAX) {
                let op = pb::Unmark { files: files.to_vec(), checked_area: area };
                self.write(shard, write_op::Op::Unmark(op)).await?;
            }
        }
        Ok(())
    }

    /// Reports that the access area `number` has been checked for data shared from outside it. `checked` is
    /// the number of the marking run that the check followed.
    pub async fn finish_check(
        &self,
        number: u64,
        checked: u32,
        unchecked: Option<pb::UncheckedFiles>,
    ) -> Result<()> {
        let op = pb::FinishArea { number, done: pb::AreaState::Marked.into(), checked, unchecked };
        self.client.shared.ask_registry(op).await.map(drop)
    }

    /// Returns the ranges that a file shares from each of its source files (lenders). The result is empty if
    /// the file no longer exists.
    pub async fn borrowed_ranges(&self, file: InodeId) -> Result<BTreeMap<InodeId, Vec<Range<u64>>>> {
        let mut ranges = BTreeMap::<InodeId, Vec<Range<u64>>>::new();
        let mut offset = 0;
        loop {
            let op = pb::GetPieces { file: file.0, offset, limit: PAGE_ENTRIES_MAX };
            let page = if_found(self.client.shared.ask_about(file, op).await)?.unwrap_or_default();
            for piece in page.pieces.iter().filter(|piece| piece.lender != 0) {
                let range = piece.source_offset..piece.source_offset.saturating_add(piece.size);
                ranges.entry(InodeId(piece.lender)).or_default().push(range);
            }
            offset = match page.pieces.iter().fold(page.offset, |end, piece| end.saturating_add(piece.size)) {
                _ if !page.more => return Ok(ranges),
                end if end > offset => end,
                _ => return Err(ClientError::protocol("a page of pieces is out of order")),
            };
        }
    }
}
