//! Restores the contents of a directory.
//!
//! Entries that were deleted under their original name are restored first, top-down. The remaining entries
//! were moved to other names. They are searched for afterwards, because they may have been deleted there.
//! Then their contents are restored, and so on.
//!
//! A dry run takes the same steps, but changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use eggs_client::{ClientError, Death, Entry, ListOptions, Metadata, Refusal, Replace};
use eggs_proto::names::ANCHORED;
use eggs_proto::settings::Setting;
use eggs_proto::{InodeId, Time};
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::search::{leads_to, search};
use super::{Undeleted, UndeletedContents as Contents};
use crate::copy::CopyTree;
use crate::error::unless_missing;
use crate::remove::remove_tree;
use crate::run::OperationRun;
use crate::transfer::Transfer;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, Hint, Removed, Result, TreePath};

/// Maximum number of names in one request.
const NAMES_AT_ONCE: usize = 256;
/// Maximum number of subdirectories of one directory that are restored concurrently. Each needs a coordinator
/// transaction, which syncs logs to disk four times in a row. Concurrent transactions share those syncs.
const DIRECTORIES_AT_ONCE: usize = 32;
/// Maximum number of entries read when searching the whole cluster for entries that were moved out of the
/// tree. Reading this many takes a few seconds.
pub(super) const ENTRIES_MAX: usize = 1_000_000;

pub(super) struct UndeleteTree {
    pub(super) run: OperationRun,
    pub(super) contents: Contents,
    /// Whether to delete existing entries whose names are needed.
    pub(super) replace: bool,
    /// Copies back entries that have been moved elsewhere. If `None`, they are only reported.
    pub(super) copier: Option<Arc<CopyTree>>,
    pub(super) dry_run: bool,
    pub(super) done: Mutex<Undeleted>,
    pub(super) moved: Mutex<Vec<UndeleteTarget>>,
}

/// An entry to restore, with its former location.
pub(super) struct UndeleteTarget {
    /// The former parent directory.
    pub(super) directory: InodeId,
    pub(super) inode: InodeId,
    /// The full former path.
    pub(super) path: TreePath,
}

impl UndeleteTarget {
    fn name(&self) -> &[u8] {
        self.path.name().unwrap_or_default()
    }

    /// Builds the entry that a copier needs to make a copy at this location.
    fn entry(&self, metadata: Metadata) -> Entry {
        Entry {
            name: Bytes::copy_from_slice(self.name()),
            target: self.inode,
            created_at: Time::ZERO,
            died_at: None,
            owned: true,
            metadata: Some(metadata),
        }
    }

    /// Returns the former location of an entry that was deleted from this directory.
    fn below(&self, death: &Death) -> UndeleteTarget {
        UndeleteTarget { directory: self.inode, inode: death.target, path: self.path.join(&death.name) }
    }
}

impl UndeleteTree {
    /// Restores the former contents of an existing directory, recursively.
    pub(super) async fn all(self: &Arc<Self>, root: UndeleteTarget) -> Result {
        let top = (root.inode, root.path.clone());
        let mut directories = vec![root];
        let mut moved = Vec::new();
        let mut broken = false;
        while !directories.is_empty() || !moved.is_empty() {
            broken |= self.run.is_refused(walk::visit(self.clone(), directories, &self.run).await)?;
            moved.append(&mut self.moved.lock());
            let mut wanted: BTreeSet<InodeId> = moved.iter().map(|node| node.inode).collect();
            let look =
                |top, wanted, entries_max| search(&self.run, top, self.contents.since(), wanted, entries_max);
            let mut here = look((top.0, &top.1), wanted.clone(), usize::MAX).await?;
            wanted.retain(|inode| !here.deaths.contains_key(inode) && !here.living.contains_key(inode));
            let whole = (InodeId::ROOT, &TreePath::from(&ClusterPath::root()));
            let mut elsewhere = look(whole, wanted, ENTRIES_MAX).await?;
            let died = |node: &UndeleteTarget| {
                here.deaths.contains_key(&node.inode) || elsewhere.deaths.contains_key(&node.inode)
            };
            // If `replace` is set, restoring the deleted entries may displace the inodes of the entries that
            // were only moved, so the moved entries are searched for again afterwards.
            let (dead, others): (Vec<_>, Vec<_>) = moved.into_iter().partition(died);
            let (now, later) = if self.replace && !dead.is_empty() {
                (dead, others)
            } else {
                (dead.into_iter().chain(others).collect(), Vec::new())
            };
            (directories, moved) = (Vec::new(), later);
            for node in now {
                let death = here.deaths.remove(&node.inode).or_else(|| elsewhere.deaths.remove(&node.inode));
                let back = match death {
                    Some(death) => self.one(&death, &node).await.map(|_| Some(node)),
                    None => {
                        let lives = here.living.get(&node.inode);
                        let named = self.elsewhere(&node, lives.or(elsewhere.living.get(&node.inode))).await;
                        // If the moved entry is still in this tree, restore its contents at its current
                        // location. If it was copied back instead, the copy already has those contents.
                        let lives = lives.filter(|_| self.copier.is_none());
                        named.map(|()| lives.map(|path| UndeleteTarget { path: path.clone(), ..node }))
                    }
                };
                match back {
                    Ok(back) => directories.extend(back.filter(|node| node.inode.is_directory())),
                    Err(error) => {
                        self.note(error)?;
                        broken = true;
                    }
                }
            }
        }
        if broken { Err(Error::incomplete()) } else { Ok(()) }
    }

    /// Restores one deleted entry under its former name. Returns the inode that now has that name.
    pub(super) async fn one(&self, death: &Death, node: &UndeleteTarget) -> Result<InodeId> {
        if self.is_version_elsewhere(death, node).await? {
            return Box::pin(self.copy_version(node)).await;
        }
        let undeleted = match self.undelete(death, node).await {
            Err(error) if error.is_exists() && self.replace => {
                self.remove(node).await?;
                if self.dry_run { Ok(()) } else { self.undelete(death, node).await }
            }
            undeleted => undeleted,
        };
        undeleted.about(&node.path)?;
        self.note_restored(node)?;
        Ok(node.inode)
    }

    async fn is_version_elsewhere(&self, death: &Death, node: &UndeleteTarget) -> Result<bool> {
        // Hard links are not copied, because the copy would no longer be the same link.
        if !death.target.is_file() || death.target.is_link() {
            return Ok(false);
        }
        let policies = self.run.client().versioned_elsewhere(death, node.directory, node.name()).await;
        Ok(policies.about(&node.path)?.is_some()
            || self.would_be_twin(death, node).await.about(&node.path)?)
    }

    /// Returns whether a newer version of the file still has its original name. The restored file would then
    /// have the same identity, which mounts use for inode numbers and locks.
    async fn would_be_twin(&self, death: &Death, node: &UndeleteTarget) -> eggs_client::Result<bool> {
        if death.directory == node.directory && death.name == node.name() {
            return Ok(false);
        }
        let client = self.run.client();
        match client.names_in(death.directory, "")?.lookup(&death.name).await {
            Err(error) if error.refusal().is_some() => Ok(false),
            living => Ok(living?.metadata.identity == client.stat_inode(death.target).await?.identity),
        }
    }

    /// Restores a deleted file as a copy, so that the original remains a version of its own S3 object key.
    /// Returns the copy's inode.
    async fn copy_version(&self, node: &UndeleteTarget) -> Result<InodeId> {
        let client = self.run.client();
        let metadata = client.stat_inode(node.inode).await.about(&node.path)?;
        match self.look(node).await {
            Err(error) if error.is_exists() && self.replace => self.make_way_for_copy(node).await?,
            looked => looked.about(&node.path)?,
        }
        let mut copy = node.inode;
        if !self.dry_run {
            let into = client.directory_inode(node.directory).await.about(&node.path)?;
            let replace = if self.replace { Replace::File } else { Replace::Refuse };
            let copier = CopyTree::exact(Transfer::new(&self.run), &client.at(Time::ZERO), replace);
            Arc::new(copier).copy_into(into.clone(), node.entry(metadata), node.path.clone()).await?;
            copy = into.lookup(node.name()).await.about(&node.path)?.inode;
        }
        self.note_restored(node)?;
        Ok(copy)
    }

    /// Removes the existing entry whose name a copy needs, but only if that entry is a directory. An existing
    /// file stays until the copy replaces it, so that a failed copy deletes nothing.
    async fn make_way_for_copy(&self, node: &UndeleteTarget) -> Result {
        let directory = self.run.client().names_in(node.directory, "").about(&node.path)?;
        let there = directory.lookup(node.name()).await.about(&node.path)?;
        if there.inode.is_directory() {
            return self.remove(node).await;
        }
        self.run.report(Event::Displaced { path: &node.path, inode: node.inode })
    }

    /// Undeletes one entry. A dry run only checks whether that would succeed.
    async fn undelete(&self, death: &Death, node: &UndeleteTarget) -> eggs_client::Result<()> {
        let client = self.run.client();
        if self.dry_run {
            client.check_may_undelete(death, node.directory, node.name()).await?;
            return self.look(node).await;
        }
        client.undelete(death, node.directory, node.name()).await.map(drop)
    }

    fn note_restored(&self, node: &UndeleteTarget) -> Result {
        if node.inode.is_directory() {
            self.done.lock().directories += 1;
        } else {
            self.done.lock().files += 1;
        }
        self.run.progress().files(1);
        self.run.report(Event::Undeleted { path: &node.path, inode: node.inode })
    }

    /// Checks whether the name is free, returning the errors that the cluster would return. Used for dry
    /// runs.
    async fn look(&self, node: &UndeleteTarget) -> eggs_client::Result<()> {
        let prefix = Bytes::copy_from_slice(node.name());
        let options = ListOptions { prefix, page: 1, ..ListOptions::default() };
        match self.run.client().list_inode(node.directory, options).next().await {
            Ok(Some(entry)) if entry.name == node.name() => Err(ClientError::Refused {
                kind: Refusal::Exists,
                reason: "file exists".to_owned(),
                path: node.path.to_string(),
            }),
            // "Not found" means that the name is free, because a deleted directory has no current entries.
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Refuses to displace a directory whose settings would be lost with it (ADR 0058).
    async fn check_settings(&self, node: &UndeleteTarget) -> Result {
        let client = self.run.client();
        let there = client.names_in(node.directory, "").about(&node.path)?.lookup(node.name()).await;
        let there = unless_missing(there).about(&node.path)?;
        let Some(there) = there.filter(|there| there.inode.is_directory()) else { return Ok(()) };
        let would_end = |setting: &Setting| match setting {
            // When the tree being restored is one that `publish` replaced, it still has its own quota and
            // policies, so these are not lost.
            Setting::Quota | Setting::Policies => !there.metadata.replaces(node.inode),
            Setting::Grants | Setting::Export | Setting::AccessKeyRoot | Setting::Keys => true,
            // Snapshots and mounts are not lost, because they are also found by path.
            Setting::Snapshots | Setting::Mount => false,
            // Any reader can create a share link, so a share link must not stop a writer from replacing the
            // directory.
            Setting::ShareLinks => false,
        };
        let settings = client.settings_in_tree(there.inode).await.about(&node.path)?;
        let Some(ended) = settings.into_iter().find(would_end).map(Setting::name) else { return Ok(()) };
        let why = format!(
            "replacing it would remove the {ended} of a directory; undelete to another path, and publish that"
        );
        Err(Error::refused(&node.path, why))
    }

    /// Removes the entry that currently has the name.
    async fn remove(&self, node: &UndeleteTarget) -> Result {
        self.check_settings(node).await?;
        self.run.report(Event::Displaced { path: &node.path, inode: node.inode })?;
        if self.dry_run {
            return Ok(());
        }
        let directory = self.run.client().directory_inode(node.directory).await.about(&node.path)?;
        match directory.unlink(node.name()).await {
            Err(error) if error.refusal() == Some(Refusal::IsDirectory) => {
                remove_tree(&self.run, directory, node.path.clone(), true, &mut Removed::default()).await
            }
            removed => removed.about(&node.path),
        }
    }

    /// Handles an entry to be restored that was moved to another name and still exists there. The entry is
    /// not moved back.
    pub(super) async fn elsewhere(&self, node: &UndeleteTarget, lives: Option<&TreePath>) -> Result {
        let metadata = unless_missing(self.run.client().stat_inode(node.inode).await).about(&node.path)?;
        let metadata =
            metadata.ok_or_else(|| Error::refused(&node.path, "cannot be restored: it was purged"))?;
        let Some(copier) = &self.copier else {
            let Some(now) = lives else {
                let words = "was moved elsewhere and could not be found";
                return Err(Error::refused(&node.path, words).with_hint(Hint::CopyMoved));
            };
            self.done.lock().elsewhere += 1;
            return self.run.report(Event::StaysElsewhere { path: &node.path, inode: node.inode, now });
        };
        let into = self.run.client().directory_inode(node.directory).await.about(&node.path)?;
        // The copier can only replace a file with a file, so remove the existing entry first if either is a
        // directory.
        let there = into.lookup(node.name()).await.ok().map(|there| there.inode);
        if there.is_some_and(|there| there.is_directory() || node.inode.is_directory()) {
            if !self.replace {
                return Err(Error::refused(&node.path, "file exists"));
            }
            self.remove(node).await?;
        }
        if !self.dry_run {
            copier.copy_into(into, node.entry(metadata), node.path.clone()).await?;
        } else if !self.replace {
            self.look(node).await.about(&node.path)?;
        }
        self.done.lock().copied += 1;
        self.run.report(Event::Undeleted { path: &node.path, inode: node.inode })
    }

    /// Restores the deleted entries of a directory. Files are batched into requests, and directories are
    /// restored concurrently.
    async fn many(
        &self,
        node: &UndeleteTarget,
        deaths: Vec<Death>,
        entered: &mut Entered<UndeleteTarget>,
    ) -> Result {
        let (directories, files): (Vec<_>, Vec<_>) =
            deaths.into_iter().partition(|death| death.target.is_directory());
        for deaths in files.chunks(NAMES_AT_ONCE).chain(directories.chunks(DIRECTORIES_AT_ONCE)) {
            let undeleted = if self.dry_run || deaths[0].target.is_directory() {
                self.each(node, deaths).await
            } else {
                self.run.client().undelete_many(node.inode, deaths).await
            };
            self.note_all_restored(node, deaths, undeleted, entered).await?;
        }
        Ok(())
    }

    /// Restores entries concurrently, with one request each. The results are in the order of `deaths`.
    async fn each(&self, node: &UndeleteTarget, deaths: &[Death]) -> Vec<eggs_client::Result<()>> {
        let undeletes = deaths.iter().cloned().map(|death| async move {
            let place = node.below(&death);
            self.undelete(&death, &place).await
        });
        join_all(undeletes).await
    }

    /// Counts the restored entries and reports the failed ones. Queues the restored directories for visiting.
    async fn note_all_restored(
        &self,
        node: &UndeleteTarget,
        deaths: &[Death],
        undeleted: Vec<eggs_client::Result<()>>,
        entered: &mut Entered<UndeleteTarget>,
    ) -> Result {
        for (death, undeleted) in deaths.iter().zip(undeleted) {
            let place = node.below(death);
            let back = match undeleted {
                Ok(()) => self.note_restored(&place),
                Err(error) if error.is_exists() && self.replace => self.one(death, &place).await.map(drop),
                Err(error) => Err(Error::of(&place.path, error)),
            };
            match back {
                Ok(()) if place.inode.is_directory() => entered.children.push(place),
                Ok(()) => {}
                Err(error) => {
                    self.note(error)?;
                    entered.broken = true;
                }
            }
        }
        Ok(())
    }

    /// Fails for a hard-linked file that has been written since the version `then`, because all its names
    /// point to the current version.
    pub(super) async fn check_unwritten(&self, then: &Metadata, path: &TreePath) -> Result {
        let Some(anchor) = then.anchor() else { return Ok(()) };
        let now = self.run.client().names_in(anchor, "").about(path)?.lookup(ANCHORED).await.about(path)?;
        if now.inode == then.inode {
            Ok(())
        } else {
            Err(Error::refused(
                path,
                "has hard links and has since been modified, so the old contents can only be restored by copying them from history",
            ))
        }
    }

    /// Reports an error if history lacks some of the names to restore: those that the directory had at the
    /// requested instant, or those that the recursive removal deleted. The remaining names are still
    /// restored.
    async fn check_whole(&self, node: &UndeleteTarget, entered: &mut Entered<UndeleteTarget>) -> Result {
        let client = self.run.client();
        let checked = match self.contents {
            Contents::Removed { since, until } => client.check_deaths(node.inode, since, until).await,
            Contents::AsOf(at) => {
                // Read all pages: an incomplete directory is refused at the first page, but individual
                // missing names are reported at the last.
                let mut listing = client.list_inode(node.inode, ListOptions { at, ..ListOptions::default() });
                loop {
                    match listing.next_page().await {
                        Ok(Some(page)) => {
                            for entry in page {
                                if let Some(then) = &entry.metadata
                                    && let Err(error) =
                                        self.check_unwritten(then, &node.path.join(&entry.name)).await
                                {
                                    entered.broken = true;
                                    self.note(error)?;
                                }
                            }
                        }
                        end => break end.map(drop),
                    }
                }
            }
        };
        let Err(error) = checked else { return Ok(()) };
        entered.broken = true;
        let rest = if error.is_not_kept() { "; only the remaining entries are restored" } else { "" };
        self.note(Error::of(&node.path, error).reworded(|reason| format!("{reason}{rest}")))
    }

    /// Queues the subdirectories that existed at `at` and still exist, or that were restored. Returns the
    /// entries of `moved` that are not back under their former names.
    async fn living(
        &self,
        node: &UndeleteTarget,
        at: Time,
        mut moved: BTreeMap<Bytes, InodeId>,
        entered: &mut Entered<UndeleteTarget>,
    ) -> Result<Vec<UndeleteTarget>> {
        let place =
            |name: &[u8], inode| UndeleteTarget { directory: node.inode, inode, path: node.path.join(name) };
        let mut listing = self.run.client().list_inode(node.inode, ListOptions::default()).with_links();
        loop {
            let page = match listing.next_page().await {
                Ok(Some(page)) => page,
                Ok(None) => break,
                // In a dry run the directory is still deleted, so it has no current entries.
                Err(error) if error.is_not_found() && self.dry_run => break,
                Err(error) => return Err(Error::of(&node.path, error)),
            };
            for entry in page {
                let back = leads_to(&entry).any(|inode| moved.get(&entry.name) == Some(&inode));
                if back {
                    moved.remove(&entry.name);
                }
                if entry.target.is_directory() && (back || entry.created_at <= at) {
                    entered.children.push(place(&entry.name, entry.target));
                }
            }
        }
        Ok(moved.into_iter().map(|(name, inode)| place(&name, inode)).collect())
    }

    fn note(&self, error: Error) -> Result {
        self.done.lock().refused += u64::from(!error.is_final());
        self.run.tolerate(error)
    }
}

impl Visitor for UndeleteTree {
    type Node = UndeleteTarget;

    /// Restores the files and then the directories. Queues both the restored directories and those that were
    /// never deleted.
    async fn enter(&self, node: &mut UndeleteTarget, entered: &mut Entered<UndeleteTarget>) -> Result {
        let mut moved = BTreeMap::new();
        let since = self.contents.since();
        let until = self.contents.until();
        let options = ListOptions { dead: true, since, until, ..ListOptions::default() };
        let mut listing = self.run.client().list_inode(node.inode, options);
        let mut deaths = DeathFinder { directory: node.inode, contents: self.contents, found: None };
        loop {
            let page = listing.next_page().await.about(&node.path)?;
            let ended = page.is_none();
            let mut found: Vec<Death> =
                page.unwrap_or_default().iter().filter_map(|entry| deaths.next(entry)).collect();
            found.extend(if ended { deaths.found.take() } else { None });
            let (dead, others): (Vec<_>, Vec<_>) = found.into_iter().partition(|death| death.owned);
            moved.extend(others.into_iter().map(|death| (death.name, death.target)));
            self.many(node, dead, entered).await?;
            if ended {
                break;
            }
        }
        self.check_whole(node, entered).await?;
        if let Contents::AsOf(at) = self.contents {
            let moved = self.living(node, at, moved, entered).await?;
            self.moved.lock().extend(moved);
        } else if !moved.is_empty() {
            // An earlier undelete may have restored only some of the entries.
            self.living(node, Time::ZERO, moved, entered).await?;
        }
        Ok(())
    }
}

/// Selects the entry to restore for each name in a listing of deleted entries.
struct DeathFinder {
    directory: InodeId,
    contents: Contents,
    found: Option<Death>,
}

impl DeathFinder {
    /// Processes the next listed entry. When the name changes, returns the deleted entry selected for the
    /// previous name.
    fn next(&mut self, entry: &Entry) -> Option<Death> {
        let before = self.found.take_if(|found| found.name != entry.name);
        let death = Death::of(self.directory, entry)?;
        // A name's former entries are listed in order. Detect an inode that was moved away, returned to its
        // name, and was then deleted.
        let again =
            |found: &Death| !found.owned && death.owned && leads_to(entry).any(|inode| inode == found.target);
        let is_it = match self.contents {
            Contents::AsOf(at) => death.was_there(at) || self.found.as_ref().is_some_and(again),
            Contents::Removed { .. } => true,
        };
        if is_it {
            self.found = Some(death);
        }
        before
    }
}
