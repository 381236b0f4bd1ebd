//! Reads the deleted entries below a directory, and works out which purge would free the space of each file.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{Census, Client, Result, Usage};
use eggs_janitor_core::history_space::{SharedHistory, is_shared};
use eggs_proto::{Date, InodeId, Time, pb};
use futures_util::future::try_join_all;
use parking_lot::Mutex;

use super::{HistorySpace, HistorySums, PurgeCondition, Thoroughness};
use crate::error::unless_refused;

/// The work of a quick count, in entries that it reads.
const QUICK_WORK_MAX: u64 = 20_000;
/// A directory or a hard link takes as long as this many entries, because it needs requests of its own.
const REQUESTS_WORK: u64 = 20;
/// If a quick count cannot read all entries, it reads this many in each directory, so that it gets a sample of
/// several.
const SAMPLE_ENTRIES: u64 = 2048;
const PAGE_ENTRIES: u32 = 1024;
const DIRECTORIES_AT_ONCE: usize = 8;
/// Maximum number of ancestors that are searched for a measured directory.
const DEPTH_MAX: usize = 4096;

pub(super) struct HistoryCount<'a> {
    upkeep: Upkeep,
    census: &'a Census,
    began: Instant,
    now: Time,
    work: AtomicU64,
    work_max: u64,
    /// Maximum number of entries that are read in one directory.
    entries_max: u64,
    space: Mutex<HistorySpace>,
    /// The samples of all directories that were read.
    samples: Mutex<Sample>,
    shared: Mutex<SharedHistory<PurgeCondition>>,
    /// The files with hard links that have history, by their hidden directory (anchor).
    linked: Mutex<BTreeMap<InodeId, LinkedFile>>,
}

/// A file with hard links. A purge frees its versions only if it covers all of the links.
#[derive(Debug, Clone, Copy)]
struct LinkedFile {
    /// The conditions of the links that were found.
    condition: PurgeCondition,
    /// The last version, if all names of the file have been deleted.
    deleted_version: Option<InodeId>,
}

/// Sums over the entries that were read in one directory.
#[derive(Debug, Default)]
struct Sample {
    entries: u64,
    /// The entries that own something other than a directory, as counted by `Usage::past_files`.
    files: u64,
    logical_bytes: u64,
    /// The space that the files probably use.
    stored: HistorySums,
    is_complete: bool,
}

impl Sample {
    /// Estimates the space of other entries with `logical_bytes`, assuming that they resemble the sample.
    fn scaled_to(&self, logical_bytes: u64) -> HistorySums {
        if self.logical_bytes == 0 {
            return HistorySums { bytes: logical_bytes, ..HistorySums::default() };
        }
        let scaled = |bytes: u64| {
            let bytes = u128::from(logical_bytes) * u128::from(bytes) / u128::from(self.logical_bytes);
            u64::try_from(bytes).unwrap_or(u64::MAX)
        };
        HistorySums {
            bytes: scaled(self.stored.bytes),
            protected_bytes: scaled(self.stored.protected_bytes),
            older_bytes: self.stored.older_bytes.map(scaled),
            ..self.stored
        }
    }
}

impl<'a> HistoryCount<'a> {
    pub fn new(client: &Client, census: &'a Census, thoroughness: Thoroughness) -> HistoryCount<'a> {
        HistoryCount {
            upkeep: Upkeep::new(client),
            census,
            began: Instant::now(),
            now: client.now(),
            work: AtomicU64::new(0),
            work_max: if thoroughness == Thoroughness::Quick { QUICK_WORK_MAX } else { u64::MAX },
            entries_max: u64::MAX,
            space: Mutex::default(),
            samples: Mutex::default(),
            shared: Mutex::default(),
            linked: Mutex::default(),
        }
    }

    pub async fn run(mut self, top: InodeId, usage: Usage) -> Result<HistorySpace> {
        if usage.past_files > self.work_max {
            self.entries_max = SAMPLE_ENTRIES;
        }
        self.space.get_mut().insert(top, 0, Bytes::new(), false);
        let mut waiting = BinaryHeap::from([(usage.past_bytes, 0)]);
        let mut found = BTreeMap::from([(0, (top, usage))]);
        while !waiting.is_empty() && self.may_continue() {
            let largest = std::iter::from_fn(|| waiting.pop()).take(DIRECTORIES_AT_ONCE);
            let batch: Vec<_> = largest.filter_map(|(_, position)| found.remove_entry(&position)).collect();
            let reads =
                batch.into_iter().map(|(position, (inode, usage))| self.directory(position, inode, usage));
            for (position, inode, usage) in
                try_join_all(reads.collect::<Vec<_>>()).await?.into_iter().flatten()
            {
                waiting.push((usage.past_bytes, position));
                found.insert(position, (inode, usage));
            }
        }
        for (position, (_, usage)) in found {
            self.estimate(position, self.samples.lock().scaled_to(usage.past_bytes));
        }
        for (anchor, file) in std::mem::take(self.linked.get_mut()) {
            self.linked_file(anchor, file).await?;
        }
        self.upkeep.find_lenders(&self.shared).await?;

        let mut space = self.space.into_inner();
        let mut freed = Vec::new();
        let join = |one, other| space.join(one, other);
        self.shared.into_inner().resolve(join, |file, condition| freed.push((file.own_size, condition)));
        for (bytes, condition) in freed {
            space.count(bytes, condition, self.now);
        }
        space.add_up();
        Ok(space)
    }

    fn may_continue(&self) -> bool {
        self.work.load(Relaxed) < self.work_max
    }

    fn estimate(&self, position: usize, sums: HistorySums) {
        let sums = HistorySums { is_estimated: true, ..sums };
        self.space.lock().directories[position].sums.add(&sums);
    }

    /// Counts the history in one directory, and returns its subdirectories that have history.
    async fn directory(
        &self,
        position: usize,
        inode: InodeId,
        usage: Usage,
    ) -> Result<Vec<(usize, InodeId, Usage)>> {
        self.work.fetch_add(REQUESTS_WORK, Relaxed);
        // The directory may have been purged meanwhile, or the user may only pass through it.
        let children = unless_refused(self.census.visible_children(inode).await)?.unwrap_or_default();
        let mut own_files = usage.past_files;
        let mut own_bytes = usage.past_bytes;
        let mut below = Vec::new();
        for child in children.into_iter().filter(|child| child.usage.past_files > 0) {
            own_files = own_files.saturating_sub(child.usage.past_files);
            own_bytes = own_bytes.saturating_sub(child.usage.past_bytes);
            let inserted = self.space.lock().insert(child.inode, position, child.name, child.is_deleted);
            below.extend(inserted.map(|position| (position, child.inode, child.usage)));
        }
        if own_files == 0 {
            return Ok(below);
        }
        let sample = self.entries(inode, position).await?;
        if sample.is_complete {
            self.find_links(inode, position, own_files.saturating_sub(sample.files)).await?;
        } else {
            self.estimate(position, sample.scaled_to(own_bytes.saturating_sub(sample.logical_bytes)));
        }
        let mut samples = self.samples.lock();
        samples.logical_bytes = samples.logical_bytes.saturating_add(sample.logical_bytes);
        samples.stored.add(&sample.stored);
        Ok(below)
    }

    /// Counts the deleted entries of a directory or anchor as history of the directory at `position`.
    async fn entries(&self, directory: InodeId, position: usize) -> Result<Sample> {
        let mut sample = Sample::default();
        let mut listing = self.upkeep.dead_entries(directory);
        while !listing.has_ended() && sample.entries < self.entries_max {
            let Some(mut page) = unless_refused(listing.next_page(PAGE_ENTRIES).await)?.flatten() else {
                return Ok(Sample { is_complete: true, ..sample });
            };
            sample.entries += page.len() as u64;
            self.work.fetch_add(page.len() as u64, Relaxed);
            page.retain(|entry| entry.owned && !InodeId(entry.target).is_directory());
            sample.files += page.len() as u64;
            self.page(directory, position, &page, &mut sample).await?;
        }
        Ok(Sample { is_complete: listing.has_ended(), ..sample })
    }

    async fn page(
        &self,
        directory: InodeId,
        position: usize,
        page: &[pb::Entry],
        sample: &mut Sample,
    ) -> Result<()> {
        let targets = page.iter().map(|entry| InodeId(entry.target));
        let files = targets.filter(|target| target.is_file() && !target.is_link()).collect();
        let (mut sharing, protected) = tokio::try_join!(
            self.upkeep.sharing(files),
            self.upkeep.are_protected(directory, page, self.began)
        )?;
        for (entry, is_protected) in page.iter().zip(protected) {
            let target = InodeId(entry.target);
            let condition =
                PurgeCondition { directory: position, died_at: Time(entry.died_at), is_protected };
            if entry.state().is_locked(Date::uncorrected(self.now)) {
                self.space.lock().directories[position].sums.has_locks = true;
            }
            if target.is_link() && !directory.is_anchor() {
                self.link(target, condition).await?;
            }
            let Some(file) = sharing.remove(&target) else { continue };
            // A file without spans of its own is a copy or a multipart upload, which often has its data alone.
            let stored_bytes = if file.own_size == 0 { entry.size } else { file.own_size };
            sample.logical_bytes = sample.logical_bytes.saturating_add(entry.size);
            sample.stored.add(&HistorySums::of(stored_bytes, condition, self.now));
            self.file(file, condition);
        }
        Ok(())
    }

    fn file(&self, file: pb::FileSharing, condition: PurgeCondition) {
        if is_shared(&file) {
            self.shared.lock().add(file, Some(condition));
        } else {
            self.space.lock().count(file.own_size, condition, self.now);
        }
    }

    /// Finds the hard links in a directory whose files have old versions, until `versions` have been found.
    async fn find_links(&self, directory: InodeId, position: usize, mut versions: u64) -> Result<()> {
        if versions == 0 {
            return Ok(());
        }
        let limit = usize::try_from(self.work_max).unwrap_or(usize::MAX);
        let mut links =
            unless_refused(self.upkeep.hard_links_in(directory, limit).await)?.unwrap_or_default();
        // The totals of a link can be a few seconds old, so the links without history are tried too, but last.
        links.sort_by_key(|link| link.totals.is_none_or(|totals| totals.past_files == 0));
        let condition = PurgeCondition { directory: position, died_at: Time::ZERO, is_protected: false };
        for link in links {
            if versions == 0 {
                break;
            }
            let Some(anchor) = self.link(InodeId(link.inode), condition).await? else { continue };
            let report = unless_refused(self.upkeep.stored_totals(anchor).await)?.flatten();
            let totals = report.and_then(|report| report.totals).unwrap_or_default();
            versions = versions.saturating_sub(totals.past_files);
        }
        Ok(())
    }

    /// Records a hard link. Returns the anchor of its file, unless that file is already known.
    async fn link(&self, link: InodeId, condition: PurgeCondition) -> Result<Option<InodeId>> {
        if !self.may_continue() {
            self.estimate(condition.directory, HistorySums::default());
            return Ok(None);
        }
        self.work.fetch_add(REQUESTS_WORK, Relaxed);
        let attributes = unless_refused(self.upkeep.attributes_of(link).await)?.flatten();
        let Some(linked) = attributes.and_then(|file| file.linked) else { return Ok(None) };
        let anchor = InodeId(linked.anchor);
        let mut all = self.linked.lock();
        let known = all.get(&anchor).map(|known| self.space.lock().join(known.condition, condition));
        let deleted_version = (linked.names == 0).then_some(InodeId(linked.version));
        all.insert(anchor, LinkedFile { condition: known.unwrap_or(condition), deleted_version });
        Ok(known.is_none().then_some(anchor))
    }

    /// Counts the versions of a file with hard links, unless one of the links is outside the tree.
    async fn linked_file(
        &self,
        anchor: InodeId,
        LinkedFile { mut condition, deleted_version }: LinkedFile,
    ) -> Result<()> {
        for link in unless_refused(self.upkeep.hard_links_in(anchor, usize::MAX).await)?.unwrap_or_default() {
            let Some(position) = self.position_above(InodeId(link.inode), condition.directory).await? else {
                return Ok(());
            };
            condition.directory = self.space.lock().common_ancestor(condition.directory, position);
        }
        if !self.entries(anchor, condition.directory).await?.is_complete {
            self.estimate(condition.directory, HistorySums::default());
        }
        for file in self.upkeep.sharing(Vec::from_iter(deleted_version)).await?.into_values() {
            self.file(file, condition);
        }
        Ok(())
    }

    /// Returns the position of the nearest known directory above `inode`, or `None` if `inode` is outside the
    /// tree. An inode learns its directory a few seconds after it is created, and counts as being in the directory
    /// at `otherwise` until then.
    async fn position_above(&self, mut inode: InodeId, otherwise: usize) -> Result<Option<usize>> {
        for _ in 0..DEPTH_MAX {
            let Some(report) = unless_refused(self.upkeep.stored_totals(inode).await)?.flatten() else {
                break;
            };
            if inode == InodeId::ROOT {
                break;
            }
            inode = InodeId(report.counted_in);
            if inode.is_null() {
                return Ok(Some(otherwise));
            }
            if let Some(&position) = self.space.lock().positions.get(&inode) {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }
}
