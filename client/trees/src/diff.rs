//! Compares a tree at two instants. Only directories that have changed since the first instant are listed. In
//! a large directory, only the changed names are listed.
//!
//! A removed name may be the source of a move, and a new name for an old inode may be the destination of one.
//! Reporting such names is therefore deferred until the rest of the tree has been compared.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use eggs_client::{Census, Entry, Listing, Metadata, SomeNames, View};
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::path::find_behind_links;
use crate::placeholders::is_uploads;
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor, with_attributes};
use crate::{About, Change, ClusterPath, Difference, Error, Event, Operation, Result, TreePath, Trees};

/// Maximum number of inodes whose names are buffered to detect moves, at about 300 bytes each. Moves beyond
/// this limit are reported as a removal and an addition.
const HELD_MAX: usize = 1 << 18;

/// How entries are matched between the two instants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Matching {
    /// Entries with the same name are compared, even if the name now points to another inode.
    Names,
    /// Entries with the same inode are compared. A replacement counts as a removal and an addition, so either
    /// inode can be detected as moved.
    Inodes,
}

/// Number of differing paths, by kind of change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Differences {
    pub added: u64,
    pub removed: u64,
    /// Number of modified paths, including paths where only the attributes changed.
    pub modified: u64,
    pub moved: u64,
}

impl Trees {
    /// Reports an [`Event::Differs`] for each path at or below `path` that differs between two instants. An
    /// unset `to` means now.
    pub fn diff<'a>(&'a self, path: &'a ClusterPath, from: Time, to: Time) -> Operation<'a, Differences> {
        self.diff_by(path, [from, to], Matching::Names)
    }

    pub(crate) fn diff_by<'a>(
        &'a self,
        path: &'a ClusterPath,
        instants: [Time; 2],
        matching: Matching,
    ) -> Operation<'a, Differences> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let counts = Arc::<Mutex<Differences>>::default();
            let result = async {
                // Any reply from a shard updates the client's view of the cluster's time.
                self.client.resolve("/").await.about(path)?;
                let [from, to] = instants.map(|at| if at.is_unset() { self.client.now() } else { at });
                let differ = Arc::new(Differ {
                    census: self.client.census_after(from.max(to)).await.about(path)?,
                    views: [from, to].map(|at| self.client.at(at)),
                    matching,
                    run: run.clone(),
                    counts: counts.clone(),
                    held: Mutex::default(),
                });
                differ.run(path).await
            };
            run.finish(result.await, *counts.lock())
        })
    }
}

struct Differ {
    run: OperationRun,
    census: Census,
    /// Views of the filesystem at the two instants being compared, `from` and `to`.
    views: [View; 2],
    matching: Matching,
    counts: Arc<Mutex<Differences>>,
    held: Mutex<MoveCandidates>,
}

/// Names that may be the source or the destination of a move, keyed by inode. A file with hard links may have
/// several.
#[derive(Default)]
struct MoveCandidates {
    gone: BTreeMap<InodeId, Vec<DiffEntry>>,
    come: BTreeMap<InodeId, Vec<DiffEntry>>,
    /// Whether removed names are now reported immediately instead of being buffered to detect moves.
    /// `reports_come` does the same for added names.
    reports_gone: bool,
    reports_come: bool,
}

impl MoveCandidates {
    fn has_capacity(&self) -> bool {
        self.gone.len() + self.come.len() < HELD_MAX
    }
}

/// The inode that a path pointed to at one of the two instants.
#[derive(Clone)]
struct DiffEntry {
    path: TreePath,
    inode: InodeId,
    size: u64,
    attributes: Attributes,
}

/// Mode, owner, group, modification time and extended attributes. `None` for directories, whose attributes
/// are not compared.
type Attributes = Option<(u32, u32, u32, Time, Vec<(Bytes, Bytes)>)>;

/// A directory at the earlier and the later instant. Either side may be missing.
type Node = [Option<DiffEntry>; 2];

fn take(held: &mut BTreeMap<InodeId, Vec<DiffEntry>>, inode: InodeId) -> Option<DiffEntry> {
    let names = held.get_mut(&inode)?;
    let taken = names.pop();
    if names.is_empty() {
        held.remove(&inode);
    }
    taken
}

impl Differ {
    async fn run(self: &Arc<Self>, path: &ClusterPath) -> Result {
        let mut top = [None, None];
        for (view, found) in self.views.iter().zip(&mut top) {
            *found = find_behind_links(view, path).await?.map(|metadata| (TreePath::from(path), metadata));
        }
        if top.iter().all(Option::is_none) {
            return Err(Error::refused(path, "no such file or directory at either time"));
        }
        let mut next = Vec::new();
        self.compare(top, &mut next)?;
        loop {
            self.run.is_refused(walk::visit(self.clone(), std::mem::take(&mut next), &self.run).await)?;
            let mut held = self.held.lock();
            let (is_gone, left) = match (held.reports_gone, held.reports_come) {
                (false, _) => (true, std::mem::take(&mut held.gone)),
                (true, false) => (false, std::mem::take(&mut held.come)),
                (true, true) => return Ok(()),
            };
            (held.reports_gone, held.reports_come) = (true, !is_gone);
            drop(held);
            let mut left = left.into_values().flatten().collect::<Vec<_>>();
            left.sort_by_cached_key(|found| found.path.to_bytes());
            for found in left {
                self.report(
                    if is_gone { [Some(found), None] } else { [None, Some(found)] },
                    None,
                    &mut next,
                )?;
            }
        }
    }

    /// Compares the targets of one name at both instants. Adds directories that still need comparing to
    /// `below`.
    fn compare(&self, sides: [Option<(TreePath, Metadata)>; 2], below: &mut Vec<Node>) -> Result {
        let sides = sides.map(|side| {
            side.filter(|(path, of)| !is_uploads(path.name().unwrap_or_default(), of.is_directory()))
        });
        let found = |(path, of): &(TreePath, Metadata)| DiffEntry {
            path: path.clone(),
            inode: of.inode,
            size: of.size,
            attributes: (!of.is_directory()).then(|| (of.mode, of.uid, of.gid, of.mtime, of.xattrs.clone())),
        };
        let [before, after] = sides.each_ref().map(|side| side.as_ref().map(found));
        let are_compared = |old: &Metadata, new: &Metadata| match self.matching {
            Matching::Names => old.is_directory() == new.is_directory(),
            Matching::Inodes => old.inode == new.inode,
        };
        match sides.each_ref().map(|side| side.as_ref().map(|(_, metadata)| metadata)) {
            [Some(old), Some(new)] if are_compared(old, new) && new.is_directory() => {
                below.push([before, after]);
            }
            [Some(old), Some(new)] if are_compared(old, new) => {
                if old.inode != new.inode {
                    self.report([before, after], Some(Change::Modified), below)?;
                } else {
                    self.compare_attributes([before, after])?;
                }
            }
            [_, new] => {
                before.map_or(Ok(()), |before| self.gone(before, below))?;
                let is_old = new.is_some_and(|new| new.created_at <= self.views[0].time());
                after.map_or(Ok(()), |after| self.come(after, is_old, below))?;
            }
        }
        Ok(())
    }

    fn compare_attributes(&self, sides: Node) -> Result {
        match &sides {
            [Some(old), Some(new)] if old.attributes != new.attributes => {
                self.report(sides, Some(Change::Attributes), &mut Vec::new())
            }
            _ => Ok(()),
        }
    }

    fn gone(&self, found: DiffEntry, below: &mut Vec<Node>) -> Result {
        let mut held = self.held.lock();
        let after = take(&mut held.come, found.inode);
        if after.is_none() && !held.reports_gone && held.has_capacity() {
            held.gone.entry(found.inode).or_default().push(found);
            return Ok(());
        }
        self.report([Some(found), after], None, below)
    }

    fn come(&self, found: DiffEntry, is_old: bool, below: &mut Vec<Node>) -> Result {
        let mut held = self.held.lock();
        let before = take(&mut held.gone, found.inode);
        if before.is_none() && is_old && !held.reports_come && held.has_capacity() {
            held.come.entry(found.inode).or_default().push(found);
            return Ok(());
        }
        self.report([before, Some(found)], None, below)
    }

    /// Reports a difference. If `change` is `None`, the entry is reported as added, removed or moved,
    /// depending on the instants (`sides`) at which it exists.
    fn report(&self, sides: Node, change: Option<Change>, below: &mut Vec<Node>) -> Result {
        let (change, shown) = match &sides {
            [Some(_), Some(after)] => (change.unwrap_or(Change::Moved), after),
            [None, Some(after)] => (Change::Added, after),
            [Some(before), None] => (Change::Removed, before),
            [None, None] => return Ok(()),
        };
        let mut counts = self.counts.lock();
        *match change {
            Change::Added => &mut counts.added,
            Change::Removed => &mut counts.removed,
            Change::Modified | Change::Attributes => &mut counts.modified,
            Change::Moved => &mut counts.moved,
        } += 1;
        drop(counts);
        let [size_before, size] = sides.each_ref().map(|side| side.as_ref().map_or(0, |found| found.size));
        let moved_from =
            sides[0].as_ref().filter(|_| change == Change::Moved).map(|before| before.path.clone());
        let path = shown.path.clone();
        let inode = shown.inode;
        self.run.report(Event::Differs(&Difference {
            change,
            path,
            moved_from,
            inode,
            size_before,
            size,
        }))?;
        if inode.is_directory() {
            below.push(sides);
        } else if change == Change::Moved {
            self.compare_attributes(sides)?;
        }
        Ok(())
    }
}

impl Visitor for Differ {
    type Node = Node;
    const IN_ORDER: bool = true;

    async fn enter(&self, node: &mut Node, entered: &mut Entered<Node>) -> Result {
        let mut unchanged = HashSet::new();
        let mut only = None;
        if let [Some(before), Some(after)] = node
            && before.inode == after.inode
            && let since = self.views[0].time().min(self.views[1].time())
            && let Some(changes) = self.census.changes(after.inode, since).await.about(&after.path)?
        {
            let names = self.census.changed_names(after.inode, since, &changes).await.about(&after.path)?;
            only = names.map(SomeNames::new);
            for child in changes.directories {
                let found = |above: &DiffEntry| DiffEntry {
                    path: above.path.join(&child.name),
                    inode: child.inode,
                    size: 0,
                    attributes: None,
                };
                if !child.has_changes {
                    unchanged.insert(child.inode);
                } else if !changes.is_changed && !child.is_deleted {
                    entered.children.push([Some(found(before)), Some(found(after))]);
                }
            }
            if !changes.is_changed {
                return Ok(());
            }
        }
        let mut sides = [0, 1].map(|side| Side::new(&self.views[side], node[side].as_ref(), only.clone()));
        loop {
            let [before, after] = &mut sides;
            let names = tokio::try_join!(before.peek(&self.run), after.peek(&self.run))?;
            let Some(name) = names.0.into_iter().chain(names.1).min() else { break };
            let pair = [before.take(&name), after.take(&name)];
            let is_unchanged = matches!(&pair, [Some((_, old)), Some((_, new))] if old.inode == new.inode && unchanged.contains(&new.inode));
            if !is_unchanged {
                self.compare(pair, &mut entered.children)?;
            }
        }
        entered.broken = sides.iter().any(|side| side.is_broken);
        Ok(())
    }
}

/// The entries of a directory at one of the two instants being compared.
struct Side {
    listing: Option<(Listing, TreePath)>,
    /// The current page in reverse order, so that the next entry is last.
    page: Vec<Entry>,
    is_broken: bool,
}

impl Side {
    fn new(view: &View, directory: Option<&DiffEntry>, only: Option<SomeNames>) -> Side {
        let listing = directory
            .map(|found| (view.list_inode(found.inode, with_attributes()).only(only), found.path.clone()));
        Side { listing, page: Vec::new(), is_broken: false }
    }

    async fn peek(&mut self, run: &OperationRun) -> Result<Option<Bytes>> {
        while self.page.is_empty()
            && let Some((listing, path)) = &mut self.listing
        {
            let Some(page) = run.next_page(listing, &*path, &mut self.is_broken).await? else {
                self.listing = None;
                break;
            };
            for entry in page.into_iter().rev() {
                match entry.metadata {
                    Some(_) => self.page.push(entry),
                    None => run.tolerate(Error::refused(
                        path.join(&entry.name),
                        "it has since been purged, or is no longer covered by your grants",
                    ))?,
                }
            }
        }
        Ok(self.page.last().map(|entry| entry.name.clone()))
    }

    fn take(&mut self, name: &[u8]) -> Option<(TreePath, Metadata)> {
        let entry = self.page.pop_if(|entry| entry.name == name)?;
        Some((self.listing.as_ref()?.1.join(name), entry.metadata?))
    }
}
