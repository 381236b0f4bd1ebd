//! One fsck pass over all shards. The pass runs each shard's check of its own rows, and visits every
//! directory.
//!
//! Directories are visited in the order in which the shards' checks return them, not from the root down. For
//! each directory, the pass finds its parent (owner), whether its chain of parents leads to the root, and its
//! subdirectories. The pass keeps only counts, the sums in [`Edges`], and suspected inconsistencies, so
//! memory use does not depend on the number of directories or on the shape of the tree.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_client_core::ancestry::{Ancestry, End};
use eggs_client_core::edges::{Edges, Share};
use eggs_proto::{InodeId, ShardId, pb};
use eggs_wire_core::ask::shortened;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use super::{DIRECTORIES_IN_FLIGHT, Suspicion, is_item_error, is_unreadable};
use crate::Client;
use crate::error::{ClientError, Result};
use crate::types::{Entry, FsckProgress, FsckReport, ListOptions};

const SHARDS_IN_FLIGHT: usize = 8;
const CHECK_ROWS: u32 = 10_000;
/// Maximum number of directories whose parents (owners) are fetched in one request. The lookup blocks the
/// shard and all other shards on its host.
const OWNERS_AT_ONCE: usize = 1000;
/// Number of entries per listing page. Pages for [`DIRECTORIES_IN_FLIGHT`] directories on each of
/// [`SHARDS_IN_FLIGHT`] shards can be in memory together.
const PAGE_ENTRIES: u32 = 1000;
/// Maximum number of directory parents (owners) that stay cached between two pages of a shard's check. Most
/// directories are near their parents.
const CACHED_OWNERS_MAX: usize = 1 << 16;
/// Maximum number of suspected inconsistencies that an fsck pass keeps, not counting the differences in
/// [`Edges`].
const SUSPICIONS_MAX: usize = 1 << 17;

/// A directory and its parent (owner). The parent is `None` if the directory was deleted or its shard cannot
/// read its row.
pub(super) type Owned = (InodeId, Option<InodeId>);

/// Results of one fsck pass so far.
pub(super) struct FsckSurvey<'a> {
    pub report: FsckReport,
    /// Compares the parents that directories record with the entries that point to them, and the two shards'
    /// records of each reference to shared data (loan).
    pub edges: Edges,
    pub suspicions: Vec<Suspicion>,
    /// Number of suspicions that were dropped for exceeding `SUSPICIONS_MAX`.
    pub left_out: usize,
    pub nameless_files: u64,
    /// The shards that still store purged (nameless) files whose data no other file references.
    pub unlent: BTreeSet<ShardId>,
    progress: &'a mut (dyn FnMut(FsckProgress) + Send),
}

impl FsckSurvey<'_> {
    fn suspect(&mut self, suspicion: Suspicion) {
        if self.suspicions.len() < SUSPICIONS_MAX {
            self.suspicions.push(suspicion);
        } else {
            self.left_out += 1;
        }
    }

    /// Adds the results of one page of a shard's check.
    fn add_page(&mut self, shard: ShardId, page: pb::CheckReply) {
        let report = &mut self.report;
        report.rows = report.rows.saturating_add(page.rows);
        report.directories = report.directories.saturating_add(page.directories);
        report.files = report.files.saturating_add(page.files);
        for finding in page.findings {
            let invariant = shortened(&finding.invariant);
            let message = shortened(&finding.message);
            self.report.add(invariant, format!("shard {shard}"), message);
        }
        for lock in page.locks {
            // Copy the name, because a slice of the reply would keep the whole reply in memory.
            let name = Bytes::copy_from_slice(&lock.name);
            self.suspect(Suspicion::StuckLock(shard, pb::HeldLock { name, ..lock }));
        }
        for loan in page.lent {
            self.edges.lent(InodeId(loan.lender), InodeId(loan.borrower));
        }
        for loan in page.borrowed {
            self.edges.borrowed(InodeId(loan.lender), InodeId(loan.borrower));
        }
        self.nameless_files = self.nameless_files.saturating_add(page.nameless_files);
        if !page.unlent.is_empty() {
            self.unlent.insert(shard);
        }
        self.report.shards_checked += u32::from(page.cursor.is_empty());
        self.report_progress();
    }

    /// Records a visited directory. `listed` is its number of entries, or the error from listing it.
    fn add_directory(&mut self, directory: InodeId, end: End, listed: Result<u64>) {
        if end == End::Root {
            self.report.directories_reached += 1;
            self.report.entries += listed.as_ref().unwrap_or(&0);
        }
        if end == End::Round {
            self.suspect(Suspicion::Orphan(directory));
        }
        if let Err(error) = listed {
            self.suspect(Suspicion::NotListed(directory, error.to_string()));
        }
        self.report_progress();
    }

    fn report_progress(&mut self) {
        (self.progress)(self.report.progress());
    }
}

impl Client {
    /// Runs one fsck pass over all shards. Only the directory entries in the subset `share` are compared.
    /// Directories below a `lost` directory do not count as reachable.
    pub(super) async fn survey<'a>(
        &self,
        share: Share,
        lost: &BTreeSet<InodeId>,
        progress: &'a mut (dyn FnMut(FsckProgress) + Send),
    ) -> Result<FsckSurvey<'a>> {
        let report = FsckReport::default();
        let edges = Edges::new(share);
        let survey = Mutex::new(FsckSurvey {
            report,
            edges,
            suspicions: Vec::new(),
            left_out: 0,
            nameless_files: 0,
            unlent: BTreeSet::new(),
            progress,
        });
        let shards = stream::iter(ShardId::all()).map(|shard| self.survey_shard(shard, lost, &survey));
        shards.buffer_unordered(SHARDS_IN_FLIGHT).try_collect::<()>().await?;
        Ok(survey.into_inner())
    }

    async fn survey_shard(
        &self,
        shard: ShardId,
        lost: &BTreeSet<InodeId>,
        survey: &Mutex<FsckSurvey<'_>>,
    ) -> Result<()> {
        let mut ways = Ancestry::new(lost);
        let mut cursor = Bytes::new();
        loop {
            let mut page = self.check_page(shard, &cursor).await?;
            cursor = page.cursor.clone();
            let directories = std::mem::take(&mut page.living_directories);
            survey.lock().add_page(shard, page);
            if ways.known() > CACHED_OWNERS_MAX {
                ways = Ancestry::new(lost);
            }
            self.survey_directories(directories.into_iter().map(InodeId).collect(), &mut ways, survey)
                .await?;
            if cursor.is_empty() {
                return Ok(());
            }
        }
    }

    /// Fetches the next page of a shard's check of its rows. The last page has an empty cursor.
    pub(super) async fn check_page(&self, shard: ShardId, cursor: &Bytes) -> Result<pb::CheckReply> {
        let check = pb::Check { cursor: cursor.clone(), limit_rows: CHECK_ROWS };
        match self.shared.ask_shard(shard, check).await? {
            page if page.cursor.is_empty() || page.cursor > *cursor => Ok(page),
            _ => Err(ClientError::protocol("a page of check results is out of order")),
        }
    }

    async fn survey_directories(
        &self,
        directories: Vec<InodeId>,
        ways: &mut Ancestry,
        survey: &Mutex<FsckSurvey<'_>>,
    ) -> Result<()> {
        let mut directories = self.owners(directories).await?;
        // Skip the directories that were removed since the check.
        directories.retain(|(_, owner)| owner.is_some());
        self.resolve_ancestry(&directories, ways).await?;
        let mut ends = Vec::with_capacity(directories.len());
        for (directory, owner) in directories {
            if let Some(owner) = owner.filter(|_| directory != InodeId::ROOT) {
                survey.lock().edges.owned(owner, directory);
            }
            ends.push((directory, ways.end(directory)));
        }
        let lists = stream::iter(ends).map(|(directory, end)| self.survey_names(directory, end, survey));
        lists.buffer_unordered(DIRECTORIES_IN_FLIGHT).try_collect().await
    }

    /// Follows the parents (owners) of all the directories in parallel, until it is known where each chain of
    /// parents ends.
    async fn resolve_ancestry(&self, directories: &[Owned], ways: &mut Ancestry) -> Result<()> {
        for &(directory, owner) in directories {
            ways.learn(directory, owner);
        }
        let mut tops: BTreeSet<InodeId> = directories.iter().map(|&(directory, _)| directory).collect();
        loop {
            let unknown = tops.into_iter().filter_map(|top| match ways.end(top) {
                End::Unknown(top) => Some(top),
                _ => None,
            });
            tops = unknown.collect();
            if tops.is_empty() {
                return Ok(());
            }
            for (directory, owner) in self.owners(tops.iter().copied().collect()).await? {
                ways.learn(directory, owner);
            }
        }
    }

    async fn survey_names(&self, directory: InodeId, end: End, survey: &Mutex<FsckSurvey<'_>>) -> Result<()> {
        let mut entries = 0;
        let see = |page: Vec<Entry>| {
            entries += page.len() as u64;
            let mut survey = survey.lock();
            for child in page.iter().map(|entry| entry.target).filter(|target| target.is_directory()) {
                survey.edges.named(directory, child);
            }
        };
        let listed = self.list_whole(directory, see).await;
        if let Err(error) = &listed
            && !is_item_error(error)
        {
            return listed;
        }
        survey.lock().add_directory(directory, end, listed.map(|()| entries));
        Ok(())
    }

    /// Lists a directory page by page.
    pub(super) async fn list_whole(
        &self,
        directory: InodeId,
        mut see: impl FnMut(Vec<Entry>) + Send,
    ) -> Result<()> {
        let options = ListOptions { page: PAGE_ENTRIES, ..ListOptions::default() };
        // Do not wait for locks, because a lock's holder may no longer exist.
        let listing = crate::Listing::new(self, directory, options, directory.to_string().into());
        let mut listing = listing.with_locked_names();
        while let Some(page) = listing.next_page().await? {
            see(page);
        }
        Ok(())
    }

    /// Returns the parents (owners) of directories on any shards, in no particular order.
    pub(super) async fn owners(&self, directories: Vec<InodeId>) -> Result<Vec<Owned>> {
        let mut shards = BTreeMap::<ShardId, Vec<u64>>::new();
        for directory in &directories {
            shards.entry(directory.shard()).or_default().push(directory.0);
        }
        let asks = stream::iter(shards).map(|(shard, directories)| self.owners_of_shard(shard, directories));
        asks.buffer_unordered(SHARDS_IN_FLIGHT).try_concat().await
    }

    async fn owners_of_shard(&self, shard: ShardId, directories: Vec<u64>) -> Result<Vec<Owned>> {
        let owner = |opened: pb::Opened| opened.attributes?.parent.map(InodeId).filter(|id| !id.is_null());
        let mut owners = Vec::with_capacity(directories.len());
        let mut at_once = OWNERS_AT_ONCE;
        while owners.len() < directories.len() {
            let rest = &directories[owners.len()..];
            let rest = &rest[..rest.len().min(at_once)];
            match self.open_page(shard, rest).await {
                Ok(page) => owners.extend(rest.iter().copied().map(InodeId).zip(page.into_iter().map(owner))),
                Err(error) if !is_unreadable(&error) => return Err(error),
                // One row that the shard cannot read fails the whole request, so the next requests are for
                // one directory each.
                Err(_) if rest.len() > 1 => at_once = 1,
                Err(_) => owners.push((InodeId(rest[0]), None)),
            }
        }
        Ok(owners)
    }
}
