//! Finds the stored totals that cannot be trusted. These belong to inodes with changes that the janitor has
//! not propagated yet, and to all their ancestors (TO-2).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use eggs_proto::limits::{CLOCK_OFFSET_MAX, PAGE_ENTRIES_MAX};
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::stream::{self, StreamExt};

use super::unpropagated::Unpropagated;
use crate::Client;
use crate::error::{ClientError, Result, if_found};

/// Maximum number of inodes with stale totals to track. Above this, for example when no janitor runs, an
/// exact census reads every directory.
const STALE_MAX: usize = 1 << 17;
/// Maximum number of passes of the search for stale totals. A directory that is moved during a pass may have
/// been below another directory when its contents changed. That former parent then has unpropagated changes,
/// so the search is repeated.
const SEARCHES_MAX: usize = 4;
/// Maximum number of directories that got their parent during the search for stale totals, and are checked
/// for being newly created. If there are more, they are treated as moved.
const NEW_MAX: usize = 1024;
/// Maximum time to wait for a reply, which is longer than a leader election.
const ANSWER_MAX: Duration = Duration::from_secs(3);
pub(super) const REQUESTS_IN_FLIGHT: usize = 16;

/// Which totals a reader can rely on.
#[derive(Debug)]
pub(super) enum Freshness {
    /// All stored totals are reliable except for the given stale ones.
    AllBut(Stale),
    /// Only each directory's count of its own entries is reliable.
    Own,
    /// Only listings are reliable, because the cluster has no totals yet.
    Nothing,
}

#[derive(Debug, Default)]
pub(super) struct Stale {
    pub reports: HashMap<InodeId, pb::TotalsReport>,
    /// For each directory that has any, the children whose totals are stale or have not reached the directory
    /// yet.
    pub parents: HashMap<InodeId, HashSet<InodeId>>,
    /// A lower bound on the time of any change that the search for stale totals has missed.
    began: Time,
}

impl Stale {
    /// Returns whether a freshly read report includes the totals of everything below its inode.
    pub fn trusts(&self, report: &pb::TotalsReport) -> bool {
        let is_known = self.has_seen(&report.totals.unwrap_or_default());
        is_known && !report.is_counting && !self.parents.contains_key(&InodeId(report.inode))
    }

    /// Returns whether the search for stale totals began after the last change in a tree. Otherwise the tree
    /// may have unpropagated inodes that the search did not find, and these may contain old files if the
    /// janitor is still counting there.
    pub fn has_seen(&self, totals: &pb::Totals) -> bool {
        totals.changed_at < self.began.0
    }

    /// Returns whether the janitor is still counting data that an earlier version stored.
    pub fn is_counting(&self) -> bool {
        self.reports.values().any(|report| report.is_counting)
    }

    fn add_child(&mut self, directory: u64, child: u64) {
        if directory != 0 {
            self.parents.entry(InodeId(directory)).or_default().insert(InodeId(child));
        }
    }

    fn add(&mut self, report: pb::TotalsReport) {
        self.add_child(report.counted_in, report.inode);
        self.reports.insert(InodeId(report.inode), report);
    }

    /// Adds all hard links of a changed file to the stale inodes. Used if the file has so many links that
    /// some of them are not marked as unpropagated yet.
    async fn add_links(&mut self, client: &Client, anchor: pb::TotalsReport) -> Result<()> {
        let mut op = pb::ListChildren { directory: anchor.inode, ..Default::default() };
        while let Some(page) = if_found(client.shared.ask_about(InodeId(anchor.inode), op).await)? {
            op.after_inode = page.children.last().map_or(u64::MAX, |link| link.inode);
            for mut link in
                reports(client, page.children.iter().map(|link| InodeId(link.inode)).collect()).await?
            {
                link.totals.get_or_insert_default().changed_at = anchor.version;
                self.add(link);
            }
            if !page.more || self.reports.len() > STALE_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Reads the reports of the directories in `next` and of all ancestors of stale children. Returns whether
    /// any of them was moved after `began`.
    async fn climb(&mut self, client: &Client, mut next: Vec<InodeId>, began: Time) -> Result<bool> {
        let mut asked = HashSet::new();
        let mut placed = Vec::new();
        next.extend(self.parents.keys());
        loop {
            next.retain(|inode| !self.reports.contains_key(inode) && asked.insert(*inode));
            if next.is_empty() {
                return Ok(!are_new(client, placed, began).await);
            }
            for report in in_time(reports(client, std::mem::take(&mut next))).await? {
                if report.counted_since > began.0 {
                    placed.push(InodeId(report.inode));
                }
                next.extend(Some(InodeId(report.counted_in)).filter(|above| !above.is_null()));
                self.add(report);
            }
        }
    }
}

/// Returns whether all `directories` were created after `began`. New directories had no former parent, so a
/// running import does not cause the search to be repeated.
async fn are_new(client: &Client, directories: Vec<InodeId>, began: Time) -> bool {
    if directories.len() > NEW_MAX {
        return false;
    }
    let stats =
        directories.into_iter().map(|directory| in_time(client.stat_inode(directory))).collect::<Vec<_>>();
    let mut stats = stream::iter(stats).buffer_unordered(REQUESTS_IN_FLIGHT);
    while let Some(found) = stats.next().await {
        if !found.is_ok_and(|found| found.created_at > began) {
            return false;
        }
    }
    true
}

/// Searches for stale totals, and falls back to `Freshness::Own` if a shard is unreachable. A shard that is
/// down must not block readers of trees that have nothing on it.
pub(super) async fn find(client: &Client, at: Time) -> Result<Freshness> {
    search(client, at)
        .await
        .or_else(|error| if error.is_unreachable() { Ok(Freshness::Own) } else { Err(error) })
}

async fn in_time<T>(answer: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| Err(ClientError::Unreachable { tried: "the totals".to_owned(), after: ANSWER_MAX });
    tokio::time::timeout(ANSWER_MAX, answer).await.unwrap_or_else(late)
}

async fn search(client: &Client, at: Time) -> Result<Freshness> {
    let margin = u64::try_from(2 * CLOCK_OFFSET_MAX.as_nanos()).unwrap_or(u64::MAX);
    let mut stale = Stale { began: Time(client.now().0.saturating_sub(margin)), ..Stale::default() };
    for _ in 0..SEARCHES_MAX {
        let began = client.now();
        let mut pages = Unpropagated::new(client, at, false);
        let mut directories = Vec::new();
        while let Some(page) = in_time(pages.next()).await? {
            for report in page.untold {
                match InodeId(report.inode) {
                    inode if inode.is_anchor() => stale.add_links(client, report).await?,
                    // Read the directory again after the last page, because the janitor may propagate a
                    // child's change to it before that child is listed.
                    inode if inode.is_directory() => {
                        stale.add_child(report.counted_in, report.inode);
                        directories.push(inode);
                    }
                    _ => stale.add(report),
                }
            }
            page.awaited.iter().for_each(|child| stale.add_child(child.directory, child.inode));
            if (stale.reports.len() + directories.len()).max(stale.parents.len()) > STALE_MAX {
                return Ok(Freshness::Own);
            }
        }
        if !stale.climb(client, directories, began).await? {
            return Ok(Freshness::AllBut(stale));
        }
    }
    Ok(Freshness::Own)
}

/// Fetches the totals reports of the `inodes` that exist, in any order.
pub(super) async fn reports(client: &Client, inodes: Vec<InodeId>) -> Result<Vec<pb::TotalsReport>> {
    let (mut shards, mut requests) = (BTreeMap::<ShardId, Vec<u64>>::new(), Vec::new());
    inodes.into_iter().for_each(|inode| shards.entry(inode.shard()).or_default().push(inode.0));
    for (shard, inodes) in shards {
        for inodes in inodes.chunks(PAGE_ENTRIES_MAX as usize / 4) {
            requests.push(client.shared.ask_shard(shard, pb::GetTotals { inodes: inodes.to_vec() }));
        }
    }
    let mut replies = stream::iter(requests).buffer_unordered(REQUESTS_IN_FLIGHT);
    let mut all = Vec::new();
    while let Some(reply) = replies.next().await {
        all.extend(reply?.reports);
    }
    Ok(all)
}
