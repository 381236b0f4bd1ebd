//! Finds the stored totals that cannot be believed: those of untold inodes, and of all directories above them (TO-2).

use std::collections::{BTreeMap, HashMap, HashSet};

use eggs_proto::limits::PAGE_ENTRIES_MAX;
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::stream::{self, StreamExt};

use super::untold::Untold;
use crate::Client;
use crate::error::Result;

/// With more stale inodes than this, as when no janitor runs, every directory is read.
const STALE_MAX: usize = 1 << 17;
/// A directory that is moved during a search may have been below another one when its contents changed. That one is untold then, so the
/// search is repeated, at most this often.
const SEARCHES_MAX: usize = 4;
pub(super) const REQUESTS_IN_FLIGHT: usize = 16;

/// What a reader can rely on.
#[derive(Debug)]
pub(super) enum Trust {
    /// All stored totals but these.
    AllBut(Stale),
    /// What each directory has counted itself.
    Own,
    /// Only listings.
    Nothing,
}

#[derive(Debug, Default)]
pub(super) struct Stale {
    pub reports: HashMap<InodeId, pb::TotalsReport>,
    /// Directories that have a stale or awaited child, and whether a file or link is among those.
    pub parents: HashMap<InodeId, bool>,
}

impl Stale {
    fn add_child(&mut self, directory: u64, child: u64) {
        if directory != 0 {
            *self.parents.entry(InodeId(directory)).or_default() |= !InodeId(child).is_directory();
        }
    }

    fn add(&mut self, report: pb::TotalsReport) {
        self.add_child(report.counted_in, report.inode);
        self.reports.insert(InodeId(report.inode), report);
    }

    /// Adds the directories above. Returns whether one of them was moved after `began`.
    async fn climb(&mut self, client: &Client, began: Time) -> Result<bool> {
        let (mut asked, mut was_moved) = (HashSet::new(), false);
        let mut next = Vec::from_iter(self.parents.keys().copied());
        loop {
            next.retain(|inode| !self.reports.contains_key(inode) && asked.insert(*inode));
            if next.is_empty() {
                return Ok(was_moved);
            }
            for report in reports(client, std::mem::take(&mut next)).await? {
                was_moved |= report.counted_since > began.0;
                next.extend(Some(InodeId(report.counted_in)).filter(|above| !above.is_null()));
                self.add(report);
            }
        }
    }
}

pub(super) async fn find(client: &Client, at: Time) -> Result<Trust> {
    let mut stale = Stale::default();
    for _ in 0..SEARCHES_MAX {
        let (began, mut pages) = (client.now(), Untold::new(client, at, false));
        while let Some(page) = pages.next().await? {
            // A file with very many hard links has changed, and some of them do not know it yet.
            if page.untold.iter().any(|report| InodeId(report.inode).is_anchor()) {
                return Ok(Trust::Nothing);
            }
            page.untold.into_iter().for_each(|report| stale.add(report));
            page.awaited.iter().for_each(|child| stale.add_child(child.directory, child.inode));
            if stale.reports.len().max(stale.parents.len()) > STALE_MAX {
                return Ok(Trust::Own);
            }
        }
        if !stale.climb(client, began).await? {
            return Ok(Trust::AllBut(stale));
        }
    }
    Ok(Trust::Own)
}

/// The reports of those inodes that exist, in any order.
pub(super) async fn reports(client: &Client, inodes: Vec<InodeId>) -> Result<Vec<pb::TotalsReport>> {
    let (mut shards, mut requests) = (BTreeMap::<ShardId, Vec<u64>>::new(), Vec::new());
    inodes.into_iter().for_each(|inode| shards.entry(inode.shard()).or_default().push(inode.0));
    for (shard, inodes) in shards {
        for inodes in inodes.chunks(PAGE_ENTRIES_MAX as usize / 4) {
            requests.push(client.shared.ask_shard(shard, pb::GetTotals { inodes: inodes.to_vec() }));
        }
    }
    let (mut replies, mut all) = (stream::iter(requests).buffer_unordered(REQUESTS_IN_FLIGHT), Vec::new());
    while let Some(reply) = replies.next().await {
        all.extend(reply?.reports);
    }
    Ok(all)
}
