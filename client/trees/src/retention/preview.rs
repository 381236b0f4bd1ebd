//! Walks a tree as the garbage collector would, and counts the deleted entries that are due for removal.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client::ListOptions;
use eggs_janitor_core::collect::{Verdict, Visit, size};
use eggs_janitor_core::effort::Effort;
use eggs_proto::{InodeId, Time, pb};
use parking_lot::Mutex;

use super::{RetentionEvaluator, collect_soon, in_force_from};
use crate::error::unless_missing;
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, Operation, Result, TreePath, Trees};

/// Time limit for estimating, during a policy change, what the new policies will remove.
const ESTIMATE_MAX: Duration = Duration::from_secs(5);

/// Summary of what the garbage collector would remove in a tree, and of what only snapshots retain there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Collectable {
    /// The instant at which the counted entries are due for permanent removal.
    pub at: Time,
    /// Number of deleted names that are due for permanent removal. `bytes` is the size of the files that are
    /// removed with them.
    pub names: u64,
    pub bytes: u64,
    /// Number of deleted names that only snapshots retain. `pinned_bytes` is the size of their files.
    pub pinned_names: u64,
    pub pinned_bytes: u64,
    /// The earliest time at which a deleted entry that is not yet due is garbage-collected, given the current
    /// policies and snapshots. `None` if no such entry ever is.
    pub next: Option<Time>,
    /// Whether the estimate ran out of time, so that the counts may be too low.
    pub is_partial: bool,
    /// The minimum time for which the cluster keeps everything after deletion, regardless of policies.
    pub minimum: Duration,
}

impl Trees {
    /// Finds what the collector would remove now in a directory and below, and reports each name as
    /// [`Event::Collectable`]. Changes nothing.
    pub fn collectable<'a>(&'a self, path: &'a ClusterPath) -> Operation<'a, Collectable> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let mut found = Collectable::default();
            let result = async {
                let directory = self.client.directory(path).await.about(path)?.inode();
                let Some(retention) = RetentionEvaluator::read(&self.client).await.about(path)? else {
                    return Err(Error::refused(path, "no history is removed until all hosts are upgraded"));
                };
                preview(&run, retention, (directory, path), None, &mut found).await
            };
            let result = result.await;
            run.finish(result, found)
        })
    }
}

/// Asks the janitor to scan the directory soon after a policy change, and estimates what it will remove. The
/// estimate is for the current instant if `at_once` is set, and otherwise for the time at which all former
/// policies that retain more history have ended. Returns `None` if garbage collection is disabled because
/// some host is not upgraded.
pub(crate) async fn collect_and_estimate(
    run: &OperationRun,
    path: &ClusterPath,
    at_once: bool,
) -> Result<Option<Collectable>> {
    let client = run.client();
    let Some(mut retention) = RetentionEvaluator::read(client).await.about(path)? else { return Ok(None) };
    let directory = client.directory(path).await.about(path)?.inode();
    collect_soon(client, directory, path).await?;
    if !at_once {
        retention.now = in_force_from(&retention.rule(directory).await.about(path)?, retention.now);
    }
    let mut found = Collectable::default();
    preview(run, retention, (directory, path), Some(Instant::now() + ESTIMATE_MAX), &mut found).await?;
    Ok(Some(found))
}

async fn preview(
    run: &OperationRun,
    retention: RetentionEvaluator,
    (directory, path): (InodeId, &ClusterPath),
    deadline: Option<Instant>,
    found: &mut Collectable,
) -> Result {
    (found.at, found.minimum) = (retention.now, Duration::from_nanos(retention.grace_ns));
    let visitor = Arc::new(CollectionPreview {
        run: run.clone(),
        retention,
        deadline,
        found: Mutex::new(*found),
        left: Mutex::default(),
    });
    let root = CollectionPreviewDirectory {
        inode: directory,
        above: directory,
        death: None,
        lives: true,
        path: path.into(),
    };
    let result = walk::visit(visitor.clone(), vec![root], run).await;
    *found = *visitor.found.lock();
    result
}

struct CollectionPreview {
    run: OperationRun,
    retention: RetentionEvaluator,
    /// The time limit, which is set only for an estimate.
    deadline: Option<Instant>,
    found: Mutex<Collectable>,
    /// Directories in which at least one deleted entry is retained.
    left: Mutex<BTreeSet<InodeId>>,
}

struct CollectionPreviewDirectory {
    inode: InodeId,
    above: InodeId,
    /// The directory's own deleted entry, if it is deleted. Such a directory is removed if nothing in it is
    /// retained (GC-7).
    death: Option<pb::Entry>,
    lives: bool,
    path: TreePath,
}

impl CollectionPreview {
    fn is_late(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() > deadline)
    }

    async fn living(
        &self,
        node: &CollectionPreviewDirectory,
        children: &mut Vec<CollectionPreviewDirectory>,
    ) -> Result {
        let mut listing = self.retention.client.list_inode(node.inode, ListOptions::default());
        // The directory may have been removed since it was found.
        while !self.is_late()
            && let Some(page) = unless_missing(listing.next_page().await).about(&node.path)?.flatten()
        {
            let directories = page.into_iter().filter(|entry| entry.target.is_directory());
            children.extend(directories.map(|entry| CollectionPreviewDirectory {
                inode: entry.target,
                above: node.inode,
                death: None,
                lives: true,
                path: node.path.join(&entry.name),
            }));
        }
        Ok(())
    }

    async fn dead(
        &self,
        node: &CollectionPreviewDirectory,
        children: &mut Vec<CollectionPreviewDirectory>,
    ) -> Result {
        let rule = self.retention.rule(node.inode).await.about(&node.path)?;
        let mut visit = Visit::new(rule, self.retention.now);
        let mut entries = self.retention.upkeep.dead_entries(node.inode);
        loop {
            let page = entries.next_page(Effort::LEAST.doubled(1).page_entries(1)).await;
            // The directory may have been purged or collected since it was found.
            let page = unless_missing(page).about(&node.path)?.flatten();
            let is_last = page.is_none() || self.is_late();
            let mut judged: Vec<_> =
                page.into_iter().flatten().flat_map(|entry| visit.entry(entry)).collect();
            if is_last {
                judged.extend(visit.end());
            }
            for (mut entry, mut verdict) in judged {
                if verdict == Verdict::Goes {
                    verdict = self.retention.released(node.inode, &mut entry).await.about(&node.path)?;
                }
                self.judged(node, entry, verdict, children)?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Counts a deleted entry according to its retention verdict. A deleted directory that is due for removal
    /// is instead counted when the walk visits it.
    fn judged(
        &self,
        node: &CollectionPreviewDirectory,
        entry: pb::Entry,
        verdict: Verdict,
        children: &mut Vec<CollectionPreviewDirectory>,
    ) -> Result {
        let inode = InodeId(entry.target);
        let path = node.path.join(&entry.name);
        let is_directory = entry.owned && inode.is_directory();
        let below = CollectionPreviewDirectory { inode, above: node.inode, death: None, lives: false, path };
        let until = match verdict {
            Verdict::Goes if is_directory => {
                children.push(CollectionPreviewDirectory { death: Some(entry), ..below });
                return Ok(());
            }
            Verdict::Goes => return self.goes(&below.path, &entry),
            Verdict::Stays(until) => until,
            Verdict::Pinned(pin) => {
                let mut found = self.found.lock();
                found.pinned_names += 1;
                found.pinned_bytes = found.pinned_bytes.saturating_add(size(&entry));
                if pin.until == 0 { Time::MAX } else { Time(pin.until) }
            }
        };
        self.left.lock().insert(node.inode);
        if until < Time::MAX {
            let next = &mut self.found.lock().next;
            *next = Some(next.map_or(until, |next| next.min(until)));
        }
        if is_directory {
            children.push(below);
        }
        Ok(())
    }

    fn goes(&self, path: &TreePath, entry: &pb::Entry) -> Result {
        let (size, mut found) = (size(entry), self.found.lock());
        found.names += 1;
        found.bytes = found.bytes.saturating_add(size);
        drop(found);
        let inode = InodeId(entry.target);
        let died_at = Time(entry.died_at);
        match self.deadline {
            // An estimate does not report individual names.
            Some(_) => Ok(()),
            None => self.run.report(Event::Collectable { path, inode, died_at, size }),
        }
    }
}

impl Visitor for CollectionPreview {
    type Node = CollectionPreviewDirectory;

    async fn enter(
        &self,
        node: &mut CollectionPreviewDirectory,
        entered: &mut Entered<CollectionPreviewDirectory>,
    ) -> Result {
        if !self.is_late() {
            if node.lives {
                self.living(node, &mut entered.children).await?;
            }
            self.dead(node, &mut entered.children).await?;
        }
        if self.is_late() {
            self.found.lock().is_partial = true;
            self.left.lock().insert(node.inode);
            entered.children.clear();
        }
        Ok(())
    }

    async fn leave(&self, node: &CollectionPreviewDirectory, broken: bool) -> Result {
        // Assume that entries that could not be inspected are kept.
        let is_left = self.left.lock().remove(&node.inode) || broken;
        match &node.death {
            Some(_) if is_left => {
                self.left.lock().insert(node.above);
                Ok(())
            }
            Some(death) => self.goes(&node.path, death),
            None => Ok(()),
        }
    }
}
