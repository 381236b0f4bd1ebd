//! Reads one level of a tree: a directory's own contents, and its children with their totals where those can
//! be trusted.

use std::collections::HashMap;

use bytes::Bytes;
use eggs_proto::pb::Totals;
use eggs_proto::{InodeId, Time, pb};

use super::stale::{Freshness, reports};
use crate::Client;
use crate::error::{Result, if_found};
use crate::types::ListOptions;

#[derive(Debug, Default)]
pub(super) struct TreeLevel {
    /// The totals of everything except `directories`.
    pub rest: Totals,
    pub directories: Vec<ChildTotals>,
    /// The time of the last change to the directory's own names or files.
    pub changed_at: Time,
    pub quota: Option<pb::Quota>,
}

#[derive(Debug)]
pub(super) struct ChildTotals {
    pub name: Bytes,
    pub inode: InodeId,
    pub since: Time,
    pub is_dead: bool,
    /// The child's totals, or `None` if they must be computed by reading the child directory itself.
    pub totals: Option<Totals>,
}

/// Reads a directory and its children from the stored totals. Returns `None` if the directory has no stored
/// totals yet, in which case [`listed`] must be used.
pub(super) async fn counted(
    client: &Client,
    freshness: &Freshness,
    directory: InodeId,
) -> Result<Option<TreeLevel>> {
    let stale = match freshness {
        Freshness::AllBut(stale) => Some(stale),
        Freshness::Own => None,
        Freshness::Nothing => return Ok(None),
    };
    let mut unseen = stale.and_then(|stale| stale.parents.get(&directory)).cloned().unwrap_or_default();
    let directories_only = stale.is_some() && unseen.iter().all(|child| child.is_directory());
    let mut op = pb::ListChildren { directory: directory.0, after_inode: 0, directories_only };
    let mut page = client.shared.ask_about(directory, op).await?;
    let Some(report) = page.report.filter(|report| !report.is_counting) else { return Ok(None) };
    let own = report.own.unwrap_or_default();
    let mut level = TreeLevel {
        rest: own,
        changed_at: Time(own.changed_at),
        quota: report.quota,
        ..TreeLevel::default()
    };
    // A single page is consistent as of one instant, so subtracting the page's children from the directory's
    // totals leaves the totals of the files that the page omits.
    if !page.more {
        level.rest = report.totals.unwrap_or_default();
        for child in &page.children {
            level.rest.subtract(&child.totals.unwrap_or_default().as_entry(InodeId(child.inode), child.dead));
        }
    }
    loop {
        let mut files = HashMap::new();
        for child in page.children {
            let inode = InodeId(child.inode);
            let is_dead = child.dead;
            let totals = stale.and_then(|stale| match stale.reports.get(&inode) {
                None => child.totals.filter(|totals| !child.is_awaited && stale.has_seen(totals)),
                Some(fresh) => fresh.totals.filter(|_| stale.trusts(fresh)),
            });
            op.after_inode = inode.0;
            unseen.remove(&inode);
            if inode.is_directory() {
                level.directories.push(ChildTotals {
                    name: child.name,
                    inode,
                    since: Time(child.since),
                    is_dead,
                    totals,
                });
            } else if let Some(totals) = totals {
                level.changed_at = level.changed_at.max(Time(totals.changed_at));
                level.rest.add(&totals.as_entry(inode, is_dead));
            } else {
                level.changed_at = Time::MAX;
                files.insert(inode, is_dead);
            }
        }
        for report in reports(client, files.keys().copied().collect()).await? {
            let inode = InodeId(report.inode);
            level
                .rest
                .add(&report.totals.unwrap_or_default().as_entry(inode, files.get(&inode) == Some(&true)));
        }
        if !page.more {
            // An entry that is locked by a transaction has no row in the list of children, so only a
            // directory listing can find it.
            level.changed_at = if unseen.is_empty() { level.changed_at } else { Time::MAX };
            return Ok(Some(level));
        }
        page = client.shared.ask_about(directory, pb::ListChildren { directories_only: false, ..op }).await?;
    }
}

/// Counts a directory's contents by listing its live and deleted entries.
pub(super) async fn listed(client: &Client, directory: InodeId) -> Result<TreeLevel> {
    let policies = client.stat_inode(directory).await?.policies.unwrap_or_default();
    let quota = eggs_proto::totals::quotas(&policies).first().copied();
    let mut level = TreeLevel { changed_at: Time::MAX, quota, ..TreeLevel::default() };
    level.rest.quotas = quota.is_some().into();
    for is_dead in [false, true] {
        let options = ListOptions { dead: is_dead, attributes: true, ..ListOptions::default() };
        let mut listing = client.list_inode(directory, options).with_markers();
        // A deleted directory has no live entries to list.
        while let Some(page) = if_found(listing.next_page().await)?.flatten() {
            for entry in page.into_iter().filter(|entry| entry.owned || !is_dead) {
                let name = entry.name;
                let inode = entry.target;
                let since = entry.created_at;
                level.rest.deleted_at = level.rest.deleted_at.max(entry.died_at.unwrap_or_default().0);
                if inode.is_directory() {
                    level.directories.push(ChildTotals { name, inode, since, is_dead, totals: None });
                } else if let Some(file) = entry.metadata {
                    level.rest.add(&Totals::of(inode, file.size).as_entry(inode, is_dead));
                }
            }
        }
    }
    Ok(level)
}
