//! Compares each source directory with its counterpart in the destination, and copies the entries that
//! differ.

use std::collections::HashSet;
use std::hash::BuildHasher as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use eggs_proto::InodeId;
use parking_lot::Mutex;

use super::compare::{Fingerprints, SyncDifference, SyncEntryState};
use super::copier::Copier;
use super::earlier::{KnownDirectoryChanges, PreviousSync};
use super::ends::{ReadEnd, SyncItem, SyncItemOrigin, WriteEnd};
use super::lookalike;
use super::moves::SourceMoveCheck;
use super::options::SyncOptions;
use super::{repair, rollback};
use crate::local::partial::is_partial;
use crate::transfer::Transfer;
use crate::walk::{Entered, Visitor};
use crate::{About, Error, Result, SyncChange, Synced, TreePath, local, placeholders};

pub(crate) struct SyncTree {
    pub(crate) options: SyncOptions,
    pub(crate) copier: Copier,
    /// The local file system to which the copy is confined, if any.
    pub(crate) device: Option<u64>,
    /// The top of the destination, if it is local.
    pub(crate) local_destination: Option<PathBuf>,
    /// Whether the local destination stores no permissions, once a dry run has had to find out.
    pub(crate) ignores_permissions: OnceLock<bool>,
    /// Set if entries of the source can be moved during the walk.
    pub(crate) moves: Option<SourceMoveCheck>,
    /// Whether the source is the destination's own history.
    pub(crate) is_rollback: bool,
    /// The earlier sync, which lets the walk skip unchanged directories.
    pub(crate) earlier: Option<PreviousSync>,
    /// The summary so far. Its `copied` field counts what a dry run would copy. In real runs, the
    /// [`Transfer`] counts what was copied.
    pub(crate) summary: Mutex<Synced>,
    /// Whether the source has at least one entry.
    pub(crate) has_entries: AtomicBool,
    /// The removals to perform after everything has been copied.
    pub(crate) removals: Mutex<Vec<SyncRemoval>>,
    /// Whether some files cannot be copied until directories with the same names are removed, or some
    /// directories until such files are removed.
    pub(crate) in_the_way: AtomicBool,
    /// Whether the removal phase is over, so that no further destination entries will be removed.
    pub(crate) has_removed: AtomicBool,
    /// Set when a quota is full. The walk then copies nothing and only collects the removals.
    pub(crate) is_planning_removals: AtomicBool,
}

#[derive(Clone)]
pub(crate) struct SyncDirectory {
    pub(crate) from: ReadEnd,
    pub(crate) to: WriteEnd,
    /// The path relative to the source.
    pub(crate) path: TreePath,
    /// Attributes the directory should get.
    pub(crate) state: SyncEntryState,
    /// Whether the destination already has the directory with these attributes, and nothing in it has been
    /// changed.
    pub(crate) is_same: bool,
    /// The directory that the earlier sync ([`PreviousSync`]) left as the copy under this name.
    pub(crate) copy: Option<InodeId>,
    /// Whether the copy of this directory or of an ancestor had another spelling before this sync.
    pub(crate) is_respelled: bool,
}

/// The entries to remove from one destination directory.
pub(crate) struct SyncRemoval {
    pub(crate) from: ReadEnd,
    pub(crate) to: WriteEnd,
    /// The path relative to the destination.
    pub(crate) path: TreePath,
    /// The attributes to restore on the directory afterwards.
    pub(crate) state: SyncEntryState,
    pub(crate) files: Vec<Bytes>,
    pub(crate) directories: Vec<Bytes>,
}

/// The state of one directory while its entries are compared.
pub(super) struct DirectoryComparison {
    pub(super) to: WriteEnd,
    pub(super) there: Fingerprints,
    known: Option<KnownDirectoryChanges>,
    /// The entries that must not be removed from the destination.
    pub(super) source_names: NameSet,
}

/// A set of names with their kinds, which stores a fixed-size hash for each.
#[derive(Default)]
pub(super) struct NameSet(HashSet<u64>);

impl NameSet {
    pub(super) fn insert(&mut self, name: &[u8], is_directory: bool) {
        self.0.insert(self.0.hasher().hash_one((name, is_directory)));
    }

    pub(super) fn contains(&self, name: &[u8], is_directory: bool) -> bool {
        self.0.contains(&self.0.hasher().hash_one((name, is_directory)))
    }
}

impl SyncTree {
    /// Reports a change. Returns true in a dry run.
    pub(crate) fn planned(
        &self,
        change: SyncChange,
        above: &TreePath,
        name: &[u8],
        is_directory: bool,
    ) -> Result<bool> {
        let path = above.join(name).to_bytes();
        let path = path.strip_prefix(b"/").unwrap_or(&path);
        self.copier.transfer.run.report(change.event(self.options.dry_run, path, is_directory))?;
        Ok(self.options.dry_run)
    }

    /// Returns whether a local directory is on a file system that the copy must not enter.
    fn is_elsewhere(&self, directory: &Path) -> bool {
        self.device.is_some_and(|device| local::device(directory) != Some(device))
    }

    /// Returns whether the destination's entry with this name must be left untouched, whatever the source
    /// contains.
    fn ignores(&self, to: &WriteEnd, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        self.options.leaves_out(above, name, is_directory)
            || is_directory && matches!(to.below(name), WriteEnd::Local(path) if self.is_elsewhere(&path))
    }

    /// Returns whether the destination's entry with this name must be neither removed nor renamed.
    pub(crate) fn keeps(&self, to: &WriteEnd, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        self.ignores(to, above, name, is_directory) || self.options.protects(above, name, is_directory)
    }

    /// Fails if the destination has an entry of another kind with this name, which must not be removed.
    fn check_not_blocked(
        &self,
        above: &TreePath,
        comparison: &DirectoryComparison,
        item: &SyncItem,
    ) -> Result {
        let DirectoryComparison { to, there, .. } = comparison;
        let is_directory = !item.state.is_directory();
        if !there.has_entry(&item.name, is_directory) || !self.keeps(to, above, &item.name, is_directory) {
            return Ok(());
        }
        let kind = if is_directory { "directory" } else { "file" };
        let why = format!("not copied: the destination has an excluded {kind} with this name");
        Err(match to.below(&item.name) {
            WriteEnd::Local(path) => Error::refused(path.display(), why),
            WriteEnd::Cluster(_, path) | WriteEnd::Named(_, path) => Error::refused(path, why),
            WriteEnd::Nothing => Error::refused(above.join(&item.name), why),
        })
    }

    /// Returns whether the destination has an entry of another kind with this name, which must be removed
    /// first.
    fn has_to_wait(&self, there: &Fingerprints, item: &SyncItem) -> bool {
        let waits = self.options.delete
            && !self.has_removed.load(Relaxed)
            && there.has_entry(&item.name, !item.state.is_directory());
        if waits {
            self.in_the_way.store(true, Relaxed);
        }
        waits && !self.options.dry_run
    }

    /// Returns whether this is a dry run to a drive that stores no permissions. A real run learns this by
    /// setting them. Such drives also round times, so no other destination is probed.
    fn would_drop_attributes(&self, to: &WriteEnd, there: &Fingerprints) -> bool {
        let WriteEnd::Local(directory) = to else { return false };
        self.options.dry_run
            && there.rounds_times()
            && *self.ignores_permissions.get_or_init(|| local::ignores_permissions(directory))
    }

    /// Returns whether a hard link is deferred until another name of its file is found.
    fn waits_for_link(&self, to: &WriteEnd, item: &SyncItem) -> bool {
        match (&self.earlier, to, &item.source) {
            (Some(earlier), WriteEnd::Cluster(directory, _), SyncItemOrigin::Cluster(entry)) => {
                directory.allows_hard_links() && earlier.holds_back(&self.copier.transfer, entry)
            }
            _ => false,
        }
    }

    /// Returns the changes in a directory since an earlier sync, if they can be determined without a listing.
    async fn known(&self, node: &SyncDirectory, to: &WriteEnd) -> Result<Option<KnownDirectoryChanges>> {
        match (&self.earlier, &node.from, to) {
            (Some(earlier), ReadEnd::Cluster(original, path), WriteEnd::Cluster(copy, _)) => {
                earlier.known(*original, copy.inode(), node.copy).await.about(path)
            }
            _ => Ok(None),
        }
    }

    /// Returns the subdirectories with changes, for a directory whose own entries are unchanged.
    async fn changed_children(
        &self,
        node: &SyncDirectory,
        to: &WriteEnd,
        known: KnownDirectoryChanges,
    ) -> Result<Vec<SyncDirectory>> {
        let ReadEnd::Cluster(_, above) = &node.from else { return Ok(Vec::new()) };
        self.has_entries.fetch_or(!known.pairs.is_empty(), Relaxed);
        let mut children = Vec::new();
        for (name, pair) in known.pairs {
            if !pair.has_changes || self.options.leaves_out(&node.path, &name, true) || is_partial(&name) {
                continue;
            }
            let path = above.join(&name);
            let state = self.copier.source_state(pair.original, &path).await?;
            children.push(SyncDirectory {
                from: ReadEnd::Cluster(pair.original, path),
                to: to.below(&name),
                path: node.path.join(&name),
                state,
                is_same: false,
                copy: Some(pair.copy),
                is_respelled: false,
            });
        }
        Ok(children)
    }

    /// Returns the node for a subdirectory of the source, or `None` to skip it.
    fn child(
        &self,
        node: &mut SyncDirectory,
        to: &WriteEnd,
        there: &Fingerprints,
        known: Option<&KnownDirectoryChanges>,
        item: SyncItem,
    ) -> Result<Option<SyncDirectory>> {
        if self.ignores(to, &node.path, &item.name, true) {
            return Ok(None);
        }
        let difference = there.difference(&item.name, &item.state, None);
        if difference == SyncDifference::Missing {
            if self.has_to_wait(there, &item) || self.is_planning_removals.load(Relaxed) {
                return Ok(None);
            }
            if !self.planned(SyncChange::Add, &node.path, &item.name, true)? {
                self.copier.make_writable(to)?;
            }
            node.is_same = false;
        }
        let from = node.from.below(&item);
        let pair = known.and_then(|known| known.pairs.get(&item.name));
        let pair = pair.filter(|pair| matches!(from, ReadEnd::Cluster(listed, _) if listed == pair.original));
        let is_same = difference == SyncDifference::None;
        if is_same && pair.is_some_and(|pair| !pair.has_changes) {
            return Ok(None);
        }
        let to = to.below(&item.name);
        let path = node.path.join(&item.name);
        Ok(Some(SyncDirectory {
            from,
            to,
            path,
            state: item.state,
            is_same,
            copy: pair.map(|pair| pair.copy),
            is_respelled: node.is_respelled || there.is_respelled(&item.name),
        }))
    }

    /// Copies the entries of a page that differ, or sets their attributes. Returns true if something was
    /// refused.
    async fn page(
        &self,
        node: &mut SyncDirectory,
        to: &WriteEnd,
        there: &Fingerprints,
        page: Vec<SyncItem>,
    ) -> Result<bool> {
        let Transfer { run, progress, .. } = &self.copier.transfer;
        let mut copied = Vec::new();
        let mut given = Vec::new();
        let mut broken = false;
        let damaged = Box::pin(repair::damaged_copies(&self.copier, to, there, &page)).await?;
        for item in page {
            progress.comparing(|| node.path.join(&item.name).to_string().trim_start_matches('/').to_owned());
            let same = if there.may_be_same(&item.name, &item.state) {
                match self.copier.same_contents(to, there, &item).await {
                    Ok(same) => Some(same),
                    Err(error) => {
                        broken |= run.is_refused(Err(error))?;
                        continue;
                    }
                }
            } else {
                None
            };
            let mut difference = there.difference(&item.name, &item.state, same);
            // Check for damage before checking hard links, because the hard link check would make the damaged
            // file the target of new links.
            if matches!(difference, SyncDifference::None | SyncDifference::Attributes)
                && damaged.contains(&item.name)
            {
                if run.is_refused(Box::pin(repair::begin(&self.copier, to, &item)).await)? {
                    broken = true;
                    continue;
                }
                difference = SyncDifference::Contents;
            }
            if matches!(difference, SyncDifference::None | SyncDifference::Attributes)
                && (self.copier.has_wrong_links(to, there, &item, difference).await
                    || lookalike::differs(self, (&node.from, to), there, &item).await?)
            {
                difference = SyncDifference::Contents;
            }
            if difference == SyncDifference::Attributes && self.would_drop_attributes(to, there) {
                difference = SyncDifference::None;
            }
            let (change, list) = match difference {
                SyncDifference::None => {
                    if there.is_respelled(&item.name) {
                        self.planned(SyncChange::Update, &node.path, &item.name, false)?;
                    }
                    self.summary.lock().same_files += 1;
                    continue;
                }
                SyncDifference::Attributes => (SyncChange::Update, &mut given),
                SyncDifference::Contents => (SyncChange::Update, &mut copied),
                SyncDifference::Missing => (SyncChange::Add, &mut copied),
            };
            let is_copied = difference != SyncDifference::Attributes;
            if is_copied && self.waits_for_link(to, &item) || self.has_to_wait(there, &item) {
                continue;
            }
            if is_copied {
                let planned = &mut self.summary.lock().copied;
                planned.files += 1;
                planned.bytes += item.state.bytes();
            }
            if !self.planned(change, &node.path, &item.name, false)? {
                list.push(item);
            }
        }
        if copied.is_empty() && given.is_empty() {
            return Ok(broken);
        }
        node.is_same = false;
        self.copier.make_writable(to)?;
        // The metadata of a locked version cannot be changed, so such files are copied as a new version.
        let locked = &Mutex::new(Vec::new());
        let give = |item| async move {
            let is_changed = match self.copier.give(to, &item).await {
                Err(error)
                    if error.client_error().is_some_and(eggs_client::ClientError::is_object_locked) =>
                {
                    locked.lock().push(item);
                    return Ok(());
                }
                given => given?,
            };
            let summary = &mut *self.summary.lock();
            *if is_changed { &mut summary.changed_attributes } else { &mut summary.same_files } += 1;
            Ok(())
        };
        broken |= run.each(given, give).await?;
        copied.append(&mut locked.lock());
        if matches!(node.from, ReadEnd::Local(_)) {
            // Only local sources are added to the expected bytes here. For cluster sources, the copying code
            // does that.
            progress.expect_bytes(copied.iter().map(|item| item.state.bytes()).sum());
        }
        let copying = Box::pin(self.copier.copy(&node.from, to, copied));
        Ok(broken | progress.copying(copying).await?)
    }

    /// Returns whether an entry of the source is not copied. Reports a placeholder.
    fn skips(&self, node: &SyncDirectory, item: &SyncItem) -> Result<bool> {
        // Skip the temporary files of incomplete downloads (partial files), which earlier versions used to
        // copy into the cluster.
        if self.options.leaves_out(&node.path, &item.name, item.state.is_directory())
            || is_partial(&item.name)
        {
            return Ok(true);
        }
        if item.is_placeholder
            && let ReadEnd::Cluster(_, directory) = &node.from
        {
            placeholders::report_left_out(&self.copier.transfer.run, directory.join(&item.name))?;
        }
        Ok(item.is_placeholder)
    }

    /// Copies the files among `items` that differ, and queues the directories.
    async fn copy_items(
        &self,
        node: &mut SyncDirectory,
        comparison: &DirectoryComparison,
        items: Vec<SyncItem>,
        entered: &mut Entered<SyncDirectory>,
    ) -> Result {
        let DirectoryComparison { to, there, known, .. } = comparison;
        let mut files = Vec::new();
        for item in items {
            if self.copier.transfer.run.is_refused(self.check_not_blocked(&node.path, comparison, &item))? {
                entered.broken = true;
            } else if item.state.is_directory() {
                entered.children.extend(self.child(node, to, there, known.as_ref(), item)?);
            } else if !self.is_planning_removals.load(Relaxed) {
                files.push(item);
            }
        }
        entered.broken |= self.page(node, to, there, files).await?;
        Ok(())
    }

    /// Reads the source directory, and copies the entries that differ.
    async fn copy_directory(
        &self,
        node: &mut SyncDirectory,
        comparison: &mut DirectoryComparison,
        entered: &mut Entered<SyncDirectory>,
    ) -> Result {
        if let Some(moves) = &self.moves {
            moves.note_directory(&node.from);
        }
        let mut local_names = self.local_names(node);
        let mut source = self.copier.read_source(&node.from);
        while let Some(page) = source.next().await? {
            entered.broken |= page.broken;
            for (path, lacks) in page.not_kept {
                self.copier.transfer.note_not_kept(path, lacks);
            }
            self.has_entries.fetch_or(!page.items.is_empty(), Relaxed);
            if let Some(moves) = &self.moves {
                moves.note_entries(&page.items);
            }
            let mut items = Vec::new();
            for item in page.items {
                if self.options.delete {
                    comparison.source_names.insert(&item.name, item.state.is_directory());
                }
                if !self.skips(node, &item)? {
                    items.push(item);
                } else if let Some(names) = &mut local_names {
                    names.skip(&item.name);
                }
            }
            if let Some(names) = &mut local_names {
                items = names.admit(items)?;
            }
            self.copy_items(node, comparison, items, entered).await?;
        }
        let Some(names) = local_names else { return Ok(()) };
        let items = self.settle_spellings(node, comparison, names, &mut entered.broken)?;
        Box::pin(self.copy_items(node, comparison, items, entered)).await
    }

    /// Collects the destination entries that the source directory does not have.
    async fn note_removals(&self, node: &SyncDirectory, comparison: &DirectoryComparison) -> Result {
        let DirectoryComparison { to, there, source_names, .. } = comparison;
        let Some(mut reader) = self.copier.read(to) else { return Ok(()) };
        let mut files = Vec::new();
        let mut directories = Vec::new();
        while let Some(page) = reader.next().await? {
            for SyncItem { name, state, .. } in page.items {
                let is_directory = state.is_directory();
                // A local file system may list a new copy in a different spelling than it was given.
                let is_new = matches!(to, WriteEnd::Local(_)) && !there.has_entry(&name, is_directory);
                if is_new
                    || source_names.contains(&name, is_directory)
                    || self.keeps(to, &node.path, &name, is_directory)
                {
                    continue;
                }
                if is_directory { &mut directories } else { &mut files }.push(name);
            }
        }
        if !files.is_empty() || !directories.is_empty() {
            let SyncDirectory { from, path, state, .. } = node.clone();
            self.removals.lock().push(SyncRemoval { from, to: to.clone(), path, state, files, directories });
        }
        Ok(())
    }
}

impl Visitor for SyncTree {
    type Node = SyncDirectory;

    async fn enter(&self, node: &mut SyncDirectory, entered: &mut Entered<SyncDirectory>) -> Result {
        // Equal attributes do not prove that the destination directory is the original one, unless the walk
        // that preceded the removals has already visited it.
        let was_visited = node.is_same && self.has_removed.load(Relaxed);
        if self.is_rollback && !was_visited && !self.options.dry_run {
            let run = &self.copier.transfer.run;
            rollback::bring_back(run, &self.options, &node.from, &node.to, &node.path).await?;
        }
        let to =
            self.copier.open_destination(&node.to, (!self.options.dry_run).then_some(&node.state)).await?;
        // Exempt the root of the sync from the file system check, because the source path may be a symlink
        // into the file system that is being copied.
        if node.path.name().is_some() && matches!(&node.from, ReadEnd::Local(path) if self.is_elsewhere(path))
        {
            return Ok(());
        }
        let mut known = self.known(node, &to).await?;
        if let Some(unchanged) = known.take_if(|known| !known.is_changed) {
            entered.children = self.changed_children(node, &to, unchanged).await?;
            return Ok(());
        }
        let there = self.copier.list(&to).await?.below_respelled(node.is_respelled);
        let mut comparison = DirectoryComparison { to, there, known, source_names: NameSet::default() };
        self.copy_directory(node, &mut comparison, entered).await?;
        if self.options.delete && !entered.broken {
            self.note_removals(node, &comparison).await?;
        }
        Ok(())
    }

    /// Sets the attributes last, because adding files changes the modification time.
    async fn leave(&self, node: &SyncDirectory, _: bool) -> Result {
        if self.options.dry_run || node.is_same {
            return Ok(());
        }
        self.copier.finish(&node.to, &node.state).await
    }
}
