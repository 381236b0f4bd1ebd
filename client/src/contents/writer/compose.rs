//! Files that are composed of new bytes, holes and ranges of other files. `eggs_client_core::pieces` decides
//! which ranges are borrowed, that is, stored as shared references.
//!
//! New bytes go into the file's own spans as they arrive. Holes and ranges are only recorded, and become
//! entries in the file's list of ranges (pieces) when the file is finished.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use eggs_client_core::crc::Crc;
use eggs_client_core::pieces::{Catalog, LenderGone, Lending, LendingStep, Limits, Recipe};
use eggs_proto::{InodeId, ShardError, policy};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::FileWriter;
use crate::contents::eden::PreparedSpan;
use crate::contents::reader::FileReader;
use crate::contents::reader::known::WrittenVersion;
use crate::contents::resolver::{BATCH_BYTES, ContentChunk, Ranges, Resolver};
use crate::contents::span_reader::SpanReader;
use crate::error::{ClientError, Result, if_found};
use crate::types::Published;
use crate::{Directory, SMALL_FILE_BYTES_MAX};

/// Runs of zeros shorter than this are stored as data. In a file without shared ranges (pieces), a hole ends
/// the preceding span, which costs extra requests.
const ZERO_SPAN_BYTES_MIN: usize = 64 << 10;
/// The number of bytes read when a short range is copied, because the following ranges are usually in the
/// same cells.
const WINDOW_BYTES: usize = 4 * ZERO_SPAN_BYTES_MIN;
/// A whole file of up to this size is copied instead of shared, because copying is about as fast and the copy
/// is faster to read.
const COPIED_FILE_BYTES_MAX: u64 = 64 << 10;

/// A writer's record of the bytes that are not in its own spans.
#[derive(Debug, Default)]
pub(super) struct Composer {
    stage: ComposeStage,
    /// Total size of the holes and ranges of other files that have been recorded so far.
    noted: u64,
    /// The cached CRC of a prefix of the file's own spans, so that no byte is checksummed twice.
    summed: Crc,
    /// The source files from which ranges have been recorded.
    sources: BTreeMap<InodeId, FileReader>,
    /// The cache of spans and shared ranges (the catalog) of the first source file.
    catalog: Option<Arc<Mutex<Catalog>>>,
    /// The data read for the last short range that was copied, as (file, offset, bytes).
    window: (InodeId, u64, Bytes),
}

#[derive(Debug, Default)]
enum ComposeStage {
    /// The file gets no shared ranges (pieces), and consists only of its own spans.
    #[default]
    Plain,
    Noting(Box<Recipe>),
    /// The ranges that will be copied instead of shared are being appended to the file's own spans. If that
    /// is interrupted, the file cannot be finished.
    Copying,
    Lending(Box<Lending>),
}

impl Composer {
    pub fn new(directory: &Directory) -> Composer {
        let stage = if directory.shares_contents() {
            ComposeStage::Noting(Box::default())
        } else {
            ComposeStage::Plain
        };
        Composer { stage, ..Composer::default() }
    }

    /// The size of the file, if its own spans have `own` bytes.
    pub fn size(&self, own: u64) -> u64 {
        match &self.stage {
            ComposeStage::Lending(lending) => lending.sum().length,
            _ => own + self.noted,
        }
    }

    /// Returns whether writing has ended and the file has shared ranges (pieces).
    pub fn is_planned(&self) -> bool {
        matches!(self.stage, ComposeStage::Lending(_))
    }

    pub fn is_copying(&self) -> bool {
        matches!(self.stage, ComposeStage::Copying)
    }

    /// Reads a range of at most [`WINDOW_BYTES`], using the cached window if possible.
    async fn read_short(&mut self, source: &FileReader, range: Range<u64>) -> Result<Bytes> {
        let (file, start, bytes) = &mut self.window;
        if *file != source.inode() || range.start < *start || range.end > *start + bytes.len() as u64 {
            (*file, *start, *bytes) =
                (source.inode(), range.start, source.read_part(range.start, WINDOW_BYTES).await?);
        }
        Ok(bytes.slice((range.start - *start) as usize..(range.end - *start) as usize))
    }

    /// Sends keep-alives for the source files, because no shared reference protects them from garbage
    /// collection until the new file is finished.
    pub fn hold_sources(&self) {
        self.sources.values().for_each(FileReader::hold);
    }
}

/// # Shared contents
impl Directory {
    /// Returns whether files in this directory may share data with other files, according to the policy
    /// `share`. If so, the cost of changing a file is proportional to the size of the change.
    pub fn shares_contents(&self) -> bool {
        policy::shares(&self.policies)
    }

    /// Returns whether a copy of `source` in this directory would share its data. The data is copied instead
    /// if `source` is small, is stored under other policies, or is outside an access area that this directory
    /// is in.
    pub fn would_share<'a>(&'a self, source: &'a FileReader) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move { Ok(source.size() > COPIED_FILE_BYTES_MAX && self.may_borrow(source).await?) })
    }

    fn is_in_cluster_of(&self, source: &FileReader) -> bool {
        source.resolver().reading.client.cluster_id() == self.client.cluster_id()
    }

    /// Returns whether a file in this directory may share data from `source`. Anyone who can read such a file
    /// can fetch the entire contents of its source files, so they must already be allowed to read those
    /// sources.
    async fn may_borrow(&self, source: &FileReader) -> Result<bool> {
        let resolver = source.resolver();
        Ok(self.shares_contents()
            && source.metadata().is_file()
            && self.is_in_cluster_of(source)
            && if_found(self.client.recent_areas_of(self.inode).await)?
                .is_some_and(|areas| source.is_in(&areas))
            && self.has_final_id(source).await?
            && resolver.ask(|catalog| catalog.is_stored_by(source.inode(), &self.rules)).await?)
    }

    /// Returns whether the id of `source` is final, so that shared ranges (pieces) can refer to it. A queued
    /// file gets another id if its lease expires.
    async fn has_final_id(&self, source: &FileReader) -> Result<bool> {
        let shared = &self.client.shared;
        if !shared.defers() {
            return Ok(true);
        }
        // Do not wait for the id of a short file. Such a file is copied instead of shared anyway, and the
        // copy can be queued without waiting.
        Ok(source.size() > Limits::default().small_bytes && shared.keeps_its_id(source.inode()).await?)
    }
}

impl FileWriter {
    /// Appends `length` zeros. Unless the run is short, it becomes a hole and takes no space.
    ///
    /// # Errors
    /// After an error, the file cannot be finished.
    pub fn write_zeros(&mut self, length: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.check_can_append(length)?;
            if length == 0 || self.note(length, |recipe, own| recipe.zeros(own, length)) {
                return Ok(());
            }
            if length < ZERO_SPAN_BYTES_MIN.min(self.span_max()) as u64 {
                return self.write(&vec![0; length as usize]).await;
            }
            if !self.buffer.is_empty() {
                self.flush().await?;
            }
            self.failed = true;
            self.admit(self.written() + length).await?;
            for offset in (0..length).step_by(self.span_max()) {
                let span = PreparedSpan::zeros((length - offset).min(self.span_max() as u64) as usize)?;
                self.eden.push(span, &mut self.spare).await?;
            }
            self.failed = false;
            Ok(())
        })
    }

    /// Appends a range of another file, which must not be purged before this file is published. The bytes are
    /// shared if [the directory allows it](Directory::shares_contents) and `source` is stored as the
    /// directory's policies require. Otherwise they are copied. `progress` receives the number of bytes
    /// written so far.
    ///
    /// # Errors
    /// `Invalid`: the range is not inside `source`. After other errors, the file cannot be finished.
    pub fn write_range<'a>(
        &'a mut self,
        source: &'a FileReader,
        range: Range<u64>,
        progress: &'a mut (dyn FnMut(u64) + Send),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let size = source.size();
            let Some(length) = range.end.checked_sub(range.start).filter(|_| range.end <= size) else {
                return Err(ClientError::Invalid(format!(
                    "{}: the source has {size} bytes, so the range {range:?} is out of bounds",
                    self.what
                )));
            };
            self.check_can_append(length)?;
            if length > 0 {
                self.borrow_or_copy(source, range, progress).await.inspect_err(|_| self.failed = true)?;
            }
            progress(self.written());
            Ok(())
        })
    }

    async fn borrow_or_copy(
        &mut self,
        source: &FileReader,
        range: Range<u64>,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        let file = source.inode();
        let length = range.end - range.start;
        self.admit(self.written() + length).await?;
        let resolver = source.resolver();
        // Inodes of another cluster may have the same ids.
        let is_here = self.directory.is_in_cluster_of(source);
        if ((is_here && self.composer.sources.contains_key(&file))
            || self.directory.may_borrow(source).await?)
            && self.note(length, |recipe, own| recipe.borrow(own, file, source.size(), range.clone()))
        {
            if self.composer.sources.is_empty() {
                self.keep_within_areas().await?;
            }
            self.composer.sources.insert(file, source.clone());
            self.composer.catalog.get_or_insert_with(|| resolver.catalog.clone());
        } else if is_here && length < ZERO_SPAN_BYTES_MIN as u64 {
            let bytes = self.composer.read_short(source, range).await?;
            self.write(&bytes).await?;
        } else {
            let mut ranges = Ranges::from([(file, range)]);
            while !ranges.is_empty() {
                self.copy_some(resolver, &mut ranges).await?;
                progress(self.written());
            }
        }
        Ok(())
    }

    /// Records the access areas that the shard requires all source files of shared data to be in. Areas in
    /// which the user writes through a grant are excluded (AR-5).
    async fn keep_within_areas(&mut self) -> Result<()> {
        let client = &self.directory.client;
        let mut areas = if_found(client.recent_areas_of(self.directory.inode).await)?.unwrap_or_default();
        if let Some((_, grants)) = client.shared.rights().filter(|_| !client.shared.writes_in(&[])) {
            areas.retain(|&area| grants.iter().all(|grant| grant.area != area));
        }
        if let ComposeStage::Noting(recipe) = &mut self.composer.stage {
            recipe.keep_within(areas);
        }
        Ok(())
    }

    /// Declares that this file is assembled from files in `directory`, which the caller deletes next. The
    /// file therefore needs no additional space under that directory's quotas. Call this before writing the
    /// first range.
    #[doc(hidden)]
    pub fn joins_files_in(&mut self, directory: &Directory) {
        self.counted = directory.quotas();
        self.eden.is_of_upload = true;
        self.claim = self.directory.claim_except(&self.counted).for_name(self.directory.inode, &self.name);
    }

    /// Overrides the thresholds that decide which ranges are copied instead of shared. Call this before
    /// writing the first range.
    #[doc(hidden)]
    pub fn borrow_within(&mut self, limits: Limits) {
        if let ComposeStage::Noting(recipe) = &mut self.composer.stage
            && recipe.is_empty()
        {
            **recipe = Recipe::new(limits);
        }
    }

    /// The size and CRC-32 with which the file will be published. Nothing can be written afterwards.
    #[doc(hidden)]
    pub fn sum(&mut self) -> BoxFuture<'_, Result<(u64, u32)>> {
        Box::pin(async move {
            self.send_pieces(&mut || ()).await?;
            let sum = if let ComposeStage::Lending(lending) = &self.composer.stage {
                lending.sum()
            } else {
                self.own_sum()
            };
            Ok((sum.length, sum.value))
        })
    }

    /// Opens the file that this writer has published. The reader reuses the metadata cache (catalog) of the
    /// source files' readers, so that a chain of versions does not look up the same source files repeatedly.
    pub fn reader(&self, published: &Published) -> BoxFuture<'static, Result<FileReader>> {
        let client = self.directory.client.clone();
        let what = self.what.clone();
        let file = published.inode;
        let catalog = self.resolver().catalog;
        Box::pin(async move {
            let opened = client.open_page(file.shard(), &[file.0]).await?.swap_remove(0);
            FileReader::new(&client, file, opened, &what, catalog)
        })
    }

    /// Returns a copy of the file's own (unshared) bytes, if they are few and have not been sent yet. Call
    /// this after [`FileWriter::send_pieces`], and pass the result to [`FileWriter::remember`].
    #[doc(hidden)]
    pub fn own_bytes(&self) -> Option<Bytes> {
        let has_all = self.eden.sum().length == 0 && self.buffer.len() as u64 <= SMALL_FILE_BYTES_MAX;
        has_all.then(|| Bytes::copy_from_slice(&self.buffer))
    }

    /// Returns the structure and own bytes of the file that this writer has published, for caching. Returns
    /// `None` if the writer does not know all of them.
    #[doc(hidden)]
    pub fn remember(&self, published: &Published, own: Bytes) -> Option<WrittenVersion> {
        let pieces = match &self.composer.stage {
            ComposeStage::Lending(lending) => match lending.step() {
                LendingStep::Link(pieces) => Some(pieces),
                _ => return None,
            },
            _ => None,
        };
        let catalog = self.composer.catalog.clone().unwrap_or_default();
        let file = (published.inode, Crc::new(published.crc, published.size));
        let is_whole = catalog.lock().add_written(file, &own, pieces.as_ref(), self.directory.rules.clone());
        is_whole.then(|| WrittenVersion {
            published: *published,
            directory: self.directory.inode,
            own,
            hole_bytes: pieces.map(|pieces| pieces.hole_bytes),
            catalog,
        })
    }

    /// Prevents the file from getting shared ranges (pieces), because a resumable file's progress must be
    /// evident from its spans.
    pub(super) fn stay_plain(&mut self) -> Result<()> {
        if self.composer.noted > 0 {
            return Err(ClientError::Invalid(format!(
                "{}: writing a file with shared ranges or holes cannot be resumed",
                self.what
            )));
        }
        self.composer.stage = ComposeStage::Plain;
        Ok(())
    }

    /// Checks that `length` more bytes can be appended.
    pub(super) fn check_can_append(&self, length: u64) -> Result<()> {
        self.check()?;
        if self.composer.is_planned() {
            return Err(ClientError::Invalid(format!("{}: it is already being published", self.what)));
        }
        let size = i64::try_from(self.written().saturating_add(length));
        size.map(drop).map_err(|_| ClientError::of(ShardError::TooLarge, &self.what))
    }

    /// Returns the size and CRC of the file's own spans, including the one that is being filled.
    pub(super) fn own_sum(&mut self) -> Crc {
        let sent = self.eden.sum();
        let summed = &mut self.composer.summed;
        let known = if summed.length > sent.length { *summed } else { sent };
        *summed = known.then(Crc::of(&self.buffer[(known.length - sent.length) as usize..]));
        *summed
    }

    /// Tries to record `length` bytes as a hole or a range of another file, instead of writing them. Returns
    /// whether they were recorded.
    fn note(&mut self, length: u64, add: impl FnOnce(&mut Recipe, Crc) -> bool) -> bool {
        let own = self.own_sum();
        let ComposeStage::Noting(recipe) = &mut self.composer.stage else { return false };
        let is_noted = add(recipe, own);
        self.composer.noted += if is_noted { length } else { 0 };
        is_noted
    }

    /// Returns a resolver that treats every file as a source of shared data (a lender).
    fn resolver(&self) -> Resolver {
        let reading = SpanReader::new(&self.directory.client, InodeId::NULL, &self.what);
        Resolver { reading, catalog: self.composer.catalog.clone().unwrap_or_default() }
    }

    async fn copy_some(&mut self, resolver: &Resolver, ranges: &mut Ranges) -> Result<()> {
        for chunk in resolver.read_some(ranges, BATCH_BYTES).await? {
            match chunk {
                ContentChunk::Bytes(bytes, _) => self.write(&bytes).await?,
                ContentChunk::Hole(length) => self.write_zeros(length).await?,
            }
        }
        Ok(())
    }

    /// Ends writing: decides which ranges the file shares with other files, and copies the other ranges.
    async fn plan(&mut self, progress: &mut (dyn FnMut() + Send)) -> Result<()> {
        let own = self.own_sum();
        let resolver = self.resolver();
        let ComposeStage::Noting(recipe) = &mut self.composer.stage else { return Ok(()) };
        let question = |catalog: &mut Catalog| {
            progress();
            recipe.plan(own, catalog)
        };
        let plan = resolver.ask(question).await?;
        self.composer.stage = ComposeStage::Copying;
        let mut copies = Ranges::from(plan.copies().to_vec());
        let mut copied = Ok(());
        while copied.is_ok() && !copies.is_empty() {
            copied = self.copy_some(&resolver, &mut copies).await;
            progress();
        }
        if !copied.as_ref().is_err_and(ClientError::is_lender_gone) {
            copied.clone()?;
            plan.check(self.own_sum()).map_err(|error| resolver.reading.corrupt(error.to_string()))?;
        }
        match plan.plain(&self.buffer) {
            Some(contents) => (self.buffer, self.composer) = (contents, Composer::default()),
            None => {
                self.composer.stage =
                    ComposeStage::Lending(Box::new(Lending::new(plan, self.directory.inode.shard())));
            }
        }
        copied.or_else(|error| self.fall_back(error))
    }

    /// Sends everything that a file with shared ranges (pieces) needs before it is published. Publishing does
    /// this too, but reports no `progress`, and many scattered changes take a long time. Nothing can be
    /// written afterwards.
    ///
    /// # Errors
    /// You can call this again unless [`FileWriter::has_failed`].
    pub fn send_pieces<'a>(
        &'a mut self,
        progress: &'a mut (dyn FnMut() + Send),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.composer.noted == 0 {
                return Ok(());
            }
            self.admit(self.written()).await?;
            let planned = self.plan(progress).await;
            self.failed |= matches!(self.composer.stage, ComposeStage::Copying);
            planned.and(self.check())?;
            while self.composer.is_planned() && self.eden.last_pieces.is_none() {
                self.take_step().await.or_else(|error| self.fall_back(error))?;
            }
            Ok(())
        })
    }

    async fn take_step(&mut self) -> Result<()> {
        let ComposeStage::Lending(lending) = &mut self.composer.stage else { return Ok(()) };
        match lending.step() {
            LendingStep::List(lenders) => self.eden.list(lenders).await.map(|()| lending.listed()),
            LendingStep::Lend(shard, lenders) => {
                let lent = lending.lent(&lenders, self.eden.lend(shard, &lenders).await?);
                lent.map_err(|LenderGone| ClientError::of(ShardError::NoLender, &self.what))
            }
            LendingStep::Add(_) if !self.buffer.is_empty() => self.flush().await,
            LendingStep::Add(pieces) => {
                // If no reply arrives, it is unknown which shared ranges (pieces) the shard has stored.
                self.failed = true;
                let added = self.eden.add(pieces).await;
                self.failed = added.as_ref().is_err_and(|error| !error.is_lender_gone());
                added.map(|()| lending.added())
            }
            LendingStep::Link(pieces) => {
                self.eden.last_pieces = Some((lending.sum(), pieces));
                Ok(())
            }
        }
    }

    /// Recovers from an error if it means that a source of shared data (a lender) is gone and the file can do
    /// without that source. Otherwise returns the error.
    pub(super) fn fall_back(&mut self, error: ClientError) -> Result<()> {
        let (ComposeStage::Lending(lending), true) = (&mut self.composer.stage, error.is_lender_gone())
        else {
            return Err(error);
        };
        self.failed |= lending.refused().is_err();
        self.eden.last_pieces = None;
        self.resolver().catalog.lock().forget();
        if self.failed { Err(error) } else { Ok(()) }
    }
}
