//! Reads, changes and copies files with pieces, using the catalog, planner and request order of
//! `client/core`.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use eggs_client_core::crc::Crc;
use eggs_client_core::pieces::{
    Catalog, Extent, Lack, Lending, LendingStep, Limits, Need, PieceError, Recipe, SpanRange, reads,
};
use eggs_client_core::read::ReadSpan;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as WriteAnswer;
use eggs_proto::{InodeId, ShardError, ShardId, Time, pb};

use super::calls::{Calls, refusal};
use super::files::{FileError, Written, one, policies};
use super::workload::{FILE_BYTES_MAX, SMALL_BYTES_MAX, Workload};
use crate::bug::Bug;
use crate::history::{Claim, Edge, Outcome, contents};
use crate::kernel::{MILLISECOND, SECOND};

/// Limits low enough that a run exercises every rule of the planner.
const LIMITS: Limits = Limits {
    small_bytes: 64,
    hole_bytes_min: 100,
    gather: 4,
    copy_bytes_max: 5000,
    keeps_factor: 3,
    keeps_slack_bytes: 0,
    merged_pieces_max: 24,
    depth_max: 8,
};

/// The error for a source that was purged before the file obtained its loan.
const SOURCE_GONE: FileError = FileError::Refused(ShardError::NoLender, 0);

impl Calls {
    /// Answers `question` about `files`, fetching whatever the catalog lacks.
    async fn ask_catalog<T>(
        &self,
        catalog: &mut Catalog,
        files: &[InodeId],
        until: u64,
        mut question: impl FnMut(&mut Catalog) -> Result<T, Lack>,
    ) -> Result<T, FileError> {
        let mut gone = BTreeSet::new();
        loop {
            let need = match question(catalog) {
                Ok(answer) => return Ok(answer),
                Err(Lack::Corrupt(error)) => return Err(FileError::Wrong(error.to_string())),
                Err(Lack::Needs(mut needs)) => needs.swap_remove(self.port.below(needs.len())),
            };
            let file = need.file();
            match self.supply(catalog, need, until).await {
                Ok(Ok(())) => continue,
                Ok(Err(PieceError::Restriped(_))) => {}
                Ok(Err(error)) => return Err(FileError::Wrong(error.to_string())),
                // Fresh metadata from the shards must not refer to this file again (LN-1).
                Err(FileError::Refused(ShardError::NotFound, _)) if !files.contains(&file) => {
                    if !gone.insert(file) {
                        return Err(FileError::Wrong(format!("{files:?} need {file}, which is gone")));
                    }
                }
                Err(error) => self.wait_for_blocks(error, until).await?,
            }
            catalog.forget();
        }
    }

    async fn supply(
        &self,
        catalog: &mut Catalog,
        need: Need,
        until: u64,
    ) -> Result<Result<(), PieceError>, FileError> {
        Ok(match need {
            Need::File(file) => {
                let mut opened = self.open(file, until).await?;
                // Pretend that the file is large, so that a restripe can happen between two pages.
                if let Some(composed) = opened.composed.as_mut().filter(|_| self.port.chance(30)) {
                    *composed = pb::Composed { composition: composed.composition, ..Default::default() };
                }
                catalog.add_file(file, opened)
            }
            Need::Pieces { file, offset } => {
                let op = Read::GetPieces(pb::GetPieces { file: file.0, offset, limit: 5 });
                match self.read(file.shard(), op, until).await? {
                    Ok(ShardAnswer::GetPieces(page)) => catalog.add_pieces(file, offset, &page),
                    Ok(other) => return Err(FileError::Wrong(format!("GetPieces answered {other:?}"))),
                    Err(error) => return Err(FileError::Refused(error, 0)),
                }
            }
            Need::Spans { file, offset } => {
                let op =
                    pb::GetSpans { file: file.0, offset, limit: 2, in_writing: false, knows_pieces: true };
                catalog.add_spans(file, offset, self.spans(op, until).await?)
            }
            Need::Cell(cell) => {
                let bytes = self.read_of_span(&cell.bytes).await?;
                catalog.add_cell(cell, &bytes);
                Ok(())
            }
        })
    }

    pub(super) async fn open(&self, file: InodeId, until: u64) -> Result<pb::Opened, FileError> {
        match self.read(file.shard(), Read::OpenMany(pb::OpenMany { inodes: vec![file.0] }), until).await? {
            Ok(ShardAnswer::OpenMany(mut reply)) => {
                let found = reply.inodes.pop().filter(|opened| opened.error.is_none());
                found.ok_or(FileError::Refused(ShardError::NotFound, 0))
            }
            other => Err(FileError::Wrong(format!("OpenMany answered {other:?}"))),
        }
    }

    async fn read_of_span(&self, bytes: &SpanRange) -> Result<Bytes, FileError> {
        let SpanRange { span, range, .. } = bytes.clone();
        let mut read = ReadSpan::new(span, range, |id| self.readable(id), self.port.below(16));
        self.drive(&mut read).await.map(Bytes::from).map_err(FileError::Blocks)
    }

    /// Waits before a retry if `error` is a block error and time remains, because hosts recover and blocks
    /// move. Otherwise returns the error.
    pub(super) async fn wait_for_blocks(&self, error: FileError, until: u64) -> Result<(), FileError> {
        if !matches!(error, FileError::Blocks(_)) || self.port.now() + SECOND > until {
            return Err(error);
        }
        self.refresh().await;
        self.port.sleep(500 * MILLISECOND).await;
        Ok(())
    }

    /// Returns the concatenated bytes of these file ranges.
    pub(super) async fn read_ranges(
        &self,
        catalog: &mut Catalog,
        ranges: &[(InodeId, Range<u64>)],
        until: u64,
    ) -> Result<Vec<u8>, FileError> {
        let files = ranges.iter().map(|(file, _)| *file).collect::<Vec<_>>();
        loop {
            let extents = self.ask_catalog(catalog, &files, until, |known| known.extents(ranges, usize::MAX));
            match self.read_extents(&extents.await?).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => self.wait_for_blocks(error, until).await?,
            }
            catalog.forget();
        }
    }

    async fn read_extents(&self, extents: &[Extent]) -> Result<Vec<u8>, FileError> {
        let mut contents = extents
            .iter()
            .map(|extent| match extent {
                Extent::Hole(length) => vec![Bytes::from(vec![0; *length as usize])],
                Extent::Stored(_) => Vec::new(),
            })
            .collect::<Vec<_>>();
        for read in reads(extents) {
            read.distribute(&[self.read_of_span(&read.bytes).await?], &mut contents);
        }
        Ok(contents.concat().concat())
    }

    pub(super) async fn answer(
        &self,
        shard: ShardId,
        op: Op,
        until: u64,
    ) -> Result<Option<WriteAnswer>, FileError> {
        let result = one(self.write(shard, vec![op], until).await?)?;
        refusal(&result).map_or(Ok(result.result), |error| Err(FileError::Refused(error, result.time)))
    }
}

/// A file that is being assembled.
struct Draft {
    recipe: Recipe,
    /// The bytes of its own spans.
    own: Vec<u8>,
    /// The contents that the finished file should have.
    contents: Vec<u8>,
    sources: Vec<InodeId>,
}

impl Workload {
    /// Publishes a series of versions of a random file, either replacing it or as copies elsewhere. The whole
    /// series shares one catalog, as in a mount.
    pub(super) async fn compose(&self) {
        let mut edge = self.used_edge();
        let mut catalog = Catalog::default();
        let Some(mut base) = self.source(&edge).await else { return self.put_file().await };
        let other = self.source(&self.used_edge()).await.unwrap_or(base);
        for _ in 0..=self.port().below(4) {
            if self.port().chance(40) {
                edge = self.edge();
            }
            let id = self.begin(format!("compose {edge:?} of {}", base.0), Self::born_unknown(&edge));
            let mut draft = self.draft(id, base, other);
            self.common.history.borrow_mut().composed.insert(id, draft.contents.clone());
            match self.publish(id, &edge, &mut draft, &mut catalog).await {
                Ok(link) => {
                    self.linked(id, &edge, &link, link.created_at);
                    base = (InodeId(link.inode), id);
                    continue;
                }
                Err(FileError::GaveUp) => self.gave_up(id),
                Err(FileError::Refused(ShardError::NoLender, _)) => {
                    self.refused(
                        id,
                        Claim::AnyOf(draft.sources.into_iter().map(Claim::PurgedInode).collect()),
                    );
                }
                Err(FileError::Blocks(_) | FileError::Refused(ShardError::UnsupportedVersion, _)) => {
                    self.end(id, Outcome::Refused, Vec::new());
                }
                Err(FileError::Refused(error, time)) => self.end_refused(id, &edge, error, Time(time)),
                Err(FileError::Wrong(what)) => self.fail(id, &what),
            }
            return;
        }
    }

    /// Publishes one changed copy of `base`. Returns the copy and the operation that wrote it.
    pub(super) async fn borrow_as(&self, base: (InodeId, u32), edge: &Edge) -> Option<(InodeId, u32)> {
        let id = self.begin(format!("compose {edge:?} of {}", base.0), Self::born_unknown(edge));
        let mut draft = self.draft(id, base, base);
        self.common.history.borrow_mut().composed.insert(id, draft.contents.clone());
        let link = self.publish(id, edge, &mut draft, &mut Catalog::default()).await.ok()?;
        self.linked(id, edge, &link, link.created_at);
        Some((InodeId(link.inode), id))
    }

    /// Returns the file with this name and the operation that wrote it, if the file is large enough to borrow
    /// from.
    async fn source(&self, edge: &Edge) -> Option<(InodeId, u32)> {
        let file = self.find(edge).await.filter(|file| file.is_file())?;
        let attributes = self.calls.open(file, self.calls.patience()).await.ok()?.attributes?;
        (attributes.size > LIMITS.small_bytes).then_some((file, attributes.uid))
    }

    /// Returns a draft of `base` with up to three changes: new bytes, a hole, or a range of `other`.
    fn draft(&self, id: u32, base: (InodeId, u32), other: (InodeId, u32)) -> Draft {
        let (port, seed, history) = (self.port(), self.common.seed, self.common.history.borrow());
        let [old, foreign] = [base, other].map(|(_, id)| history.contents(seed, id).unwrap_or_default());
        let recipe = Recipe::new(LIMITS);
        let mut draft = Draft { recipe, own: Vec::new(), contents: Vec::new(), sources: Vec::new() };
        let mut at = 0;
        let end = old.len().min(FILE_BYTES_MAX);
        for _ in 0..port.below(4) {
            let change_at = if port.chance(25) { end } else { at + port.below(end - at + 1) };
            draft.borrow(base.0, &old, at..change_at);
            let length = 1 + port.below(if port.chance(50) { 100 } else { 9000 });
            match port.below(5) {
                0 => draft.append(&vec![0; length], |recipe, own| recipe.zeros(own, length as u64)),
                1 => {
                    let start = port.below(foreign.len());
                    draft.borrow(other.0, &foreign, start..foreign.len().min(start + length));
                }
                _ => draft.append(&contents(seed ^ change_at as u64, id, length as u32), |_, _| false),
            }
            at = end.min(change_at + length);
        }
        draft.borrow(base.0, &old, at..end);
        draft
    }

    async fn plan(
        &self,
        draft: &mut Draft,
        catalog: &mut Catalog,
        shard: ShardId,
    ) -> Result<Lending, FileError> {
        let own = Crc::of(&draft.own);
        let until = self.calls.patience();
        let plan =
            self.calls.ask_catalog(catalog, &draft.sources, until, |known| draft.recipe.plan(own, known));
        let plan = match plan.await {
            Err(FileError::Refused(ShardError::NotFound, _)) => Err(SOURCE_GONE),
            plan => plan,
        }?;
        let copies = self.calls.read_ranges(catalog, plan.copies(), until).await;
        if let Err(FileError::Refused(ShardError::NotFound, _)) = copies {
            let mut lending = Lending::new(plan, shard);
            return lending.refused().map(|()| lending).map_err(|_| SOURCE_GONE);
        }
        draft.own.extend(copies?);
        plan.check(Crc::of(&draft.own)).map_err(|error| FileError::Wrong(error.to_string()))?;
        Ok(Lending::new(plan, shard))
    }

    async fn publish(
        &self,
        id: u32,
        edge: &Edge,
        draft: &mut Draft,
        catalog: &mut Catalog,
    ) -> Result<pb::LinkReply, FileError> {
        let lending = self.plan(draft, catalog, edge.directory.shard()).await?;
        let attributes = Self::attributes(id);
        let own = Bytes::copy_from_slice(&draft.own);
        let mut writer = Writer { calls: &self.calls, edge, attributes, own, lending, written: None };
        loop {
            // Give other clients time to purge and restripe the lenders.
            if self.port().chance(10) {
                self.port().sleep(self.port().below(3000) as u64 * MILLISECOND).await;
            }
            if let Some(written) = writer.written.as_ref().filter(|_| self.port().chance(5)) {
                self.calls.abandon(&written.eden, self.calls.patience()).await?;
                return Err(FileError::Blocks("its writer has stopped".to_owned()));
            }
            match writer.step(self.calls.patience()).await {
                Ok(Some(link)) => return Ok(link),
                Ok(None) => {}
                Err(FileError::Refused(ShardError::NoLender, _)) if writer.lending.refused().is_ok() => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl Draft {
    /// Appends `bytes`. They are stored in the file's own spans unless the recipe represents them in another
    /// way.
    fn append(&mut self, bytes: &[u8], take: impl FnOnce(&mut Recipe, Crc) -> bool) {
        self.contents.extend_from_slice(bytes);
        if !take(&mut self.recipe, Crc::of(&self.own)) {
            self.own.extend_from_slice(bytes);
        }
    }

    fn borrow(&mut self, file: InodeId, all: &[u8], Range { start, end }: Range<usize>) {
        self.sources.push(file);
        self.append(&all[start..end], |recipe, own| {
            recipe.borrow(own, file, all.len() as u64, start as u64..end as u64)
        });
    }
}

/// A writer that sends the requests that its [`Lending`] asks for.
struct Writer<'a> {
    calls: &'a Calls,
    edge: &'a Edge,
    attributes: pb::NewAttributes,
    own: Bytes,
    lending: Lending,
    written: Option<Written>,
}

impl Writer<'_> {
    /// Performs the next step. Returns the link once the file is published.
    async fn step(&mut self, until: u64) -> Result<Option<pb::LinkReply>, FileError> {
        let calls = self.calls;
        let directory = self.edge.directory;
        match (self.lending.step(), &self.written) {
            (LendingStep::Link(pieces), written)
                if written.is_some() || self.own.len() <= SMALL_BYTES_MAX =>
            {
                return match calls.answer(directory.shard(), self.link(pieces), until).await? {
                    Some(WriteAnswer::Link(link)) => Ok(Some(link)),
                    other => Err(FileError::Wrong(format!("{other:?} instead of a link"))),
                };
            }
            (_, None) if self.own.is_empty() => {
                let attributes = Some(self.attributes);
                let op = pb::StartEden { directory: directory.0, attributes, ..Default::default() };
                let eden = calls.eden(directory, Op::StartEden(op), until).await?;
                self.written = Some(Written { eden, certify: None, size: 0 });
            }
            (_, None) => {
                self.written = calls
                    .write_spans(directory, self.attributes, &self.own, &policies(), None, until)
                    .await?;
            }
            (LendingStep::List(lenders), Some(Written { eden, .. })) => {
                let op =
                    pb::ExtendEden { file: eden.file, cookie: eden.cookie, lenders, ..Default::default() };
                calls.eden(directory, Op::ExtendEden(op), until).await?;
                self.lending.listed();
            }
            (LendingStep::Lend(shard, lenders), Some(Written { eden, .. })) => {
                let reply = self.lend(shard, &lenders, eden.file, until).await?;
                self.lending.lent(&lenders, reply).map_err(|_| SOURCE_GONE)?;
            }
            (step, _) => return Err(FileError::Wrong(format!("{step:?} for a small file"))),
        }
        Ok(None)
    }

    async fn lend(
        &self,
        shard: ShardId,
        lenders: &[u64],
        borrower: u64,
        until: u64,
    ) -> Result<pb::LendReply, FileError> {
        // The buggy writer intends to request the loans after publishing, but dies before it can.
        if self.calls.port.cluster.bug == Some(Bug::LinkBeforeLend) && self.calls.port.chance(30) {
            let receipts = lenders.iter().map(|&lender| pb::Receipt {
                lender,
                borrower,
                size: u64::MAX,
                areas: Vec::new(),
            });
            return Ok(pb::LendReply { receipts: receipts.collect() });
        }
        let loans = lenders.iter().map(|&lender| pb::Loan { lender, borrower }).collect();
        match self.calls.answer(shard, Op::Lend(pb::Lend { loans }), until).await? {
            Some(WriteAnswer::Lend(reply)) => Ok(reply),
            other => Err(FileError::Wrong(format!("Lend answered {other:?}"))),
        }
    }

    fn link(&self, mut pieces: pb::NewPieces) -> Op {
        if self.calls.port.cluster.bug == Some(Bug::PieceOffByOne)
            && let Some(piece) = pieces.pieces.last_mut()
        {
            piece.source_offset = piece.source_offset.saturating_sub(1);
        }
        let directory = self.edge.directory.0;
        let name = self.edge.name.clone();
        let replace = pb::Replace::File.into();
        let pieces = Some(pieces);
        let sum = self.lending.sum();
        let Some(Written { eden, certify, .. }) = &self.written else {
            let bytes = self.own.clone();
            let attributes = Some(self.attributes);
            return Op::PutSmall(pb::PutSmall {
                directory,
                name,
                bytes,
                attributes,
                replace,
                pieces,
                ..Default::default()
            });
        };
        Op::LinkEden(pb::LinkEden {
            file: eden.file,
            cookie: eden.cookie,
            certify: certify.clone(),
            directory,
            name,
            replace,
            size: sum.length,
            crc: sum.value,
            pieces,
            ..Default::default()
        })
    }
}
