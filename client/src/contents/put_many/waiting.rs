//! Writes blocks for small files whose contents are still stored in their shard's rows (ADR 0093). The janitor
//! calls this. It reuses the batched block writes of `put_many`.

use eggs_client_core::waiting;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, pb};
use parking_lot::Mutex;

use super::{Answers, Numbered, PlacedFile};
use crate::contents::eden::{PreparedSpan, SpareBuffers};
use crate::contents::local_file::blocking;
use crate::error::{ClientError, Result};
use crate::names::by_path::done;
use crate::names::more_attributes::ExtraAttributes;
use crate::types::SmallFile;
use crate::{Client, Directory};

impl Client {
    /// Moves the contents of one page of waiting files, which are on the same shard. Returns the size or the
    /// error of each file, in any order.
    pub(crate) async fn move_to_blocks(&self, files: Vec<pb::WaitingFile>) -> Result<Vec<Result<u64>>> {
        let inodes = Vec::from_iter(files.iter().map(|file| InodeId(file.file)));
        let Some(&first) = inodes.first() else { return Ok(Vec::new()) };
        let more = Vec::from_iter(files.iter().map(|_| ExtraAttributes::default()));
        let prepared = blocking(move || files.into_iter().enumerate().map(prepare).collect()).await?;
        // A published file can take the place of the directory in which new contents are started. The
        // policies are not used, because each file has its own layout.
        let root = self.directory_with(InodeId::ROOT, pb::Policies::default(), "")?;
        let beside = Directory { inode: first, ..root };
        let avoid = Mutex::default();
        let mut failures = Answers::new();
        let mut moved = Vec::new();
        let placed = beside.place(prepared, (&more, None), &avoid, &mut failures).await;
        if let Some((placed, mut unpublished)) = placed {
            let written = beside.write_blocks(placed, &avoid, &mut failures).await;
            let op = |(placed, proofs): &(PlacedFile, Vec<_>)| {
                write_op::Op::MoveToBlocks(pb::MoveToBlocks {
                    file: inodes[placed.n].0,
                    eden: placed.writer.file.0,
                    cookie: placed.writer.cookie,
                    certify: Some(pb::CertifySpan { offset: 0, proofs: proofs.clone() }),
                })
            };
            let answer = |(placed, _): &(PlacedFile, _), result| done(result, &placed.writer.what);
            let results = self.shared.write_each(first.shard(), &written, op, answer).await;
            for ((placed, _), result) in written.iter().zip(results) {
                if result.is_ok() {
                    unpublished.published(placed.writer.file);
                }
                moved.push(result.map(|()| placed.sum.length));
            }
        }
        moved.extend(failures.into_iter().map(|(_, failure)| failure.map(|file| file.size)));
        Ok(moved)
    }
}

fn prepare((number, file): (usize, pb::WaitingFile)) -> (Numbered, Result<PreparedSpan>) {
    let storage = waiting::storage(&file).map_err(ClientError::protocol);
    let encode = |storage| PreparedSpan::blocks(file.contents.into(), storage, &mut SpareBuffers::default());
    let name = format!("inode {}", InodeId(file.file)).into();
    ((number, SmallFile { name, ..SmallFile::default() }), storage.and_then(encode))
}
