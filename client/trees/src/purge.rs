//! Removes deleted entries permanently.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use eggs_client::upkeep::Upkeep;
use eggs_client::{ClientError, Death, Deaths, Entry, ListOptions, Metadata, OnLock, Refusal};
use eggs_janitor_core::history_space::{SharedHistory, is_shared};
use eggs_janitor_core::needs::{Need, is_replaced_name};
use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, Time, pb};
use parking_lot::Mutex;

use crate::deleted_path::{self, is_absent};
use crate::error::unless_missing;
use crate::options::options;
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, ErrorKind, Event, Hint, Operation, Result, TreePath, Trees};

/// Maximum number of names in one request.
const NAMES_AT_ONCE: usize = 256;

options! {
    /// Options of [`Trees::purge`]. By default, everything that was deleted is purged, however recently.
    pub struct PurgeOptions {
        /// Purges only entries deleted longer ago than this. Age is measured by the cluster's time, so a
        /// wrong local clock cannot purge anything more recent.
        older_than: Option<Duration>,
        /// Purges only what was deleted before this instant.
        before: Option<Time>,
        /// Selects whether to purge the deleted entries that had this name, or those below the directory.
        /// Required if the path is a directory and other entries with its name were deleted.
        only: Option<PurgeOnly>,
        /// Counts what would be purged, and changes nothing.
        dry_run: bool,
        /// Purges files even if they have an object lock or a legal hold. The client needs the cluster
        /// secret.
        break_locks: bool,
    }
}

/// Selects which of the two possible meanings of a path [`Trees::purge`] uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PurgeOnly {
    /// The deleted entries that had this name.
    Name,
    /// The deleted entries in and below the directory that currently has this name.
    Below,
}

/// Summary of what [`Trees::purge`] has purged, or would purge in a dry run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Purged {
    /// Number of purged entries other than directories.
    pub files: u64,
    /// Bytes that the purged files store themselves or keep alive, without redundancy. All of this is freed
    /// except `shared_bytes`.
    pub bytes: u64,
    pub directories: u64,
    /// Number of purged former names whose inode still has another name, or is purged under another one.
    pub names: u64,
    /// Number of entries that could not be purged, for example because a snapshot retains them.
    pub refused: u64,
    /// Number of purged files whose data stays stored while other files share it. `shared_bytes` is their
    /// size.
    pub shared_files: u64,
    pub shared_bytes: u64,
    /// Number of spared entries per reason, in the order of [`Need::ALL`].
    spared: [u64; Need::ALL.len()],
}

/// The entries that a purge has spared for one reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Spared {
    /// The machine-readable reason: `snapshot`, `in_use`, `old_name`, `hard_link` or `object_lock`. Later
    /// versions may add more.
    pub need: &'static str,
    /// The human-readable reason, which completes the phrase "kept by".
    pub keeper: &'static str,
    pub entries: u64,
}

impl Purged {
    /// Returns the number of entries that were spared because they are still needed, grouped by reason.
    pub fn spared(&self) -> Vec<Spared> {
        let counted = Need::ALL.into_iter().zip(self.spared).filter(|&(_, entries)| entries > 0);
        counted.map(|(need, entries)| Spared { need: need.name(), keeper: need.keeper(), entries }).collect()
    }
}

impl Trees {
    /// Removes deleted entries permanently: they disappear from history, and their space is freed.
    ///
    /// If `path` is a deleted name, this purges everything that was deleted under it, including the contents
    /// of directories. If it is an existing directory, this purges everything that was deleted in and below
    /// it. If the parent of `path` does not exist, the name is purged in the deleted directories that had the
    /// parent's path. Those directories stay in history.
    ///
    /// The following are spared:
    ///
    /// - entries that a snapshot or an object lock keeps;
    /// - files that another client has open;
    /// - files that retention keeps under a former name outside the user's grants;
    /// - trees that `publish` has replaced outside `path`, while retention keeps them there;
    /// - old versions of a file with a hard link outside `path`.
    ///
    /// Each of these is reported as refused. When purging an existing directory, all but the first kind are
    /// only [counted](Purged::spared).
    pub fn purge<'a>(&'a self, path: &'a ClusterPath, options: &'a PurgeOptions) -> Operation<'a, Purged> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let mut purged = Purged::default();
            let result = purge(&run, path, options, &mut purged).await;
            if !options.dry_run && purged.files + purged.directories + purged.names > 0 {
                let locks = if options.break_locks { ", with --break-locks" } else { "" };
                let summary = format!("{path} (files: {}, bytes: {}{locks})", purged.files, purged.bytes);
                self.client.note_unless_recorded("purge", &summary).await;
            }
            run.finish(result, purged)
        })
    }
}

async fn purge(
    run: &OperationRun,
    path: &ClusterPath,
    options: &PurgeOptions,
    purged: &mut Purged,
) -> Result {
    let living = match run.client().stat(path).await {
        Err(error) if is_absent(error.refusal()) => None,
        found => Some(found.about(path)?),
    };
    // The reply from the path's shard has just updated the client's view of the cluster's time.
    let ago = |age: Duration| run.client().instant_at(run.client().date().saturating_sub(age));
    let visitor = Arc::new(PurgeTree {
        run: run.clone(),
        began: Instant::now(),
        until: options.older_than.map(ago).into_iter().chain(options.before).min(),
        dry_run: options.dry_run,
        on_lock: if options.break_locks { OnLock::Break } else { OnLock::Spare },
        purged: Mutex::default(),
        shared: Mutex::default(),
        still_stored: Mutex::default(),
        links_left: Mutex::default(),
        linked: Mutex::default(),
        staying: Mutex::default(),
        is_denied: AtomicBool::new(false),
        has_met_replaced: AtomicBool::new(false),
    });
    let result = visitor.all(path, living, options.only).await;
    *purged = *visitor.purged.lock();
    let shared = std::mem::take(&mut *visitor.shared.lock());
    count_shared(shared, purged);
    result?;
    // Check these files again, because the files that shared their contents may have been purged later.
    let still_stored = std::mem::take(&mut *visitor.still_stored.lock());
    for (_, bytes) in Upkeep::new(run.client()).nameless(still_stored).await.about(path)? {
        purged.shared_files += 1;
        purged.shared_bytes = purged.shared_bytes.saturating_add(bytes);
    }
    Ok(())
}

/// Adds the files that share data to a summary.
fn count_shared(shared: SharedHistory<()>, purged: &mut Purged) {
    for (file, label) in shared.files() {
        if label.is_some() {
            purged.bytes = purged.bytes.saturating_add(file.own_size);
            purged.shared_files += 1;
            purged.shared_bytes = purged.shared_bytes.saturating_add(file.own_size);
        }
    }
    shared.resolve(
        |(), ()| (),
        |file, ()| {
            if file.nameless {
                purged.bytes = purged.bytes.saturating_add(file.own_size);
            } else {
                purged.shared_files -= 1;
                purged.shared_bytes = purged.shared_bytes.saturating_sub(file.own_size);
            }
        },
    );
}

struct PurgeTree {
    run: OperationRun,
    began: Instant,
    /// Only entries deleted before this instant are purged.
    until: Option<Time>,
    dry_run: bool,
    on_lock: OnLock,
    purged: Mutex<Purged>,
    /// The purged files that share data. They are added to `purged` at the end.
    shared: Mutex<SharedHistory<()>>,
    /// The purged files that seemed to share no data, but were still stored afterwards. Shards below level 6 do not
    /// report shared data, and a recovered shard keeps purged files until its loans have been checked.
    still_stored: Mutex<Vec<InodeId>>,
    /// For each hard-linked file, the number of links that the walk has not visited yet. Keyed by the file's
    /// hidden directory (anchor).
    links_left: Mutex<HashMap<Option<InodeId>, u64>>,
    /// The hard-linked files that the walk has visited, keyed by each file's hidden directory (anchor).
    linked: Mutex<HashMap<InodeId, HardLinkedFile>>,
    /// Deleted directories that must be kept because they contain an open file at some depth. Each is tracked
    /// until the walk leaves it.
    staying: Mutex<HashSet<InodeId>>,
    /// Whether "permission denied" has already been reported.
    is_denied: AtomicBool,
    /// Whether the hint on purging trees that `publish` replaced has already been reported.
    has_met_replaced: AtomicBool,
}

/// A directory whose deleted entries are purged.
struct PurgeDirectory {
    inode: InodeId,
    /// The directory's own deleted entry. Set only for a deleted directory that is itself being purged.
    death: Option<Death>,
    lives: bool,
    path: TreePath,
    scope: PurgeScope,
}

/// The extent of the purge request.
#[derive(Clone, Copy)]
struct PurgeScope {
    /// Whether the requested path is an existing directory.
    is_tree: bool,
    /// When the hidden directory (anchor) of a hard-linked file is purged, the number of that file's names
    /// that the purge covers.
    links: u32,
    /// The existing or deleted directory at the requested path, as in `Client::purge_within`.
    top: Option<InodeId>,
}

impl PurgeScope {
    const NAME: PurgeScope = PurgeScope { is_tree: false, links: 0, top: None };

    fn tree(top: InodeId) -> PurgeScope {
        PurgeScope { is_tree: true, links: 0, top: Some(top) }
    }

    /// Returns the scope for purging the deleted entries that had the last component of `path` as their name.
    /// A tree that `publish` has replaced is covered only if `path` names it directly.
    fn name(path: &ClusterPath) -> PurgeScope {
        PurgeScope { top: (!is_replaced_name(path.as_bytes())).then_some(InodeId::NULL), ..PurgeScope::NAME }
    }

    /// Returns the scope for the entries of a deleted directory.
    fn below(self, directory: InodeId) -> PurgeScope {
        let top = self.top.filter(|top| !top.is_null()).unwrap_or(directory);
        PurgeScope { top: Some(top), ..self }
    }
}

impl PurgeDirectory {
    /// Creates a walk node for a directory that is not itself purged, and in which only deleted entries are
    /// visited.
    fn new(inode: InodeId, path: TreePath, scope: PurgeScope) -> PurgeDirectory {
        PurgeDirectory { inode, death: None, lives: false, path, scope }
    }
}

/// A file that has or had hard links.
#[derive(Default)]
struct HardLinkedFile {
    /// The walk node for the hidden directory (anchor) that holds the file's versions. Set if the walk has
    /// found a current name of the file.
    versions: Option<PurgeDirectory>,
    /// Number of the file's current names that the walk has found, plus its deleted names that a dry run
    /// would have purged.
    links: u32,
}

impl Visitor for PurgeTree {
    type Node = PurgeDirectory;

    async fn enter(&self, node: &mut PurgeDirectory, entered: &mut Entered<PurgeDirectory>) -> Result {
        if node.lives {
            self.living(node, entered).await?;
        }
        let dead = ListOptions { dead: true, ..ListOptions::default() };
        let mut listing = self.run.client().list_inode(node.inode, dead).with_markers();
        // The hidden directory (anchor) of a hard-linked file is removed together with its last entry, so it
        // may vanish during the listing.
        while let Some(page) = unless_missing(listing.next_page().await).about(&node.path)?.flatten() {
            // Skip hard links in a hard-linked file's hidden directory (anchor), because they are about to be
            // given a name.
            let entries = page.iter().filter(|entry| !(node.inode.is_anchor() && entry.target.is_link()));
            let deaths = entries.filter_map(|entry| Death::of(node.inode, entry)).collect();
            self.purge(node, deaths, entered).await?;
        }
        Ok(())
    }

    /// Purges a deleted directory itself, now that its contents have been purged.
    async fn leave(&self, node: &PurgeDirectory, broken: bool) -> Result {
        let stays = self.staying.lock().remove(&node.inode);
        let Some(death) = node.death.as_ref().filter(|_| !broken) else { return Ok(()) };
        if stays {
            self.staying.lock().insert(death.directory);
            return Ok(());
        }
        // Omit the check against the requested path, because `spares_tree` has already compared the
        // directory's former location with that path.
        let scope = PurgeScope { top: None, ..node.scope };
        for outcome in self.remove(death.directory, std::slice::from_ref(death), scope).await {
            self.note(node, death, || node.path.clone(), outcome).await?;
        }
        Ok(())
    }
}

impl PurgeTree {
    /// Runs the whole purge. Old versions of hard-linked files are handled last, once it is known how many of
    /// their names the purge covers.
    async fn all(
        self: &Arc<Self>,
        path: &ClusterPath,
        found: Option<Metadata>,
        only: Option<PurgeOnly>,
    ) -> Result {
        let names = walk::visit(self.clone(), self.roots(path, found, only).await?, &self.run).await;
        if names.as_ref().is_err_and(|error| error.kind() != ErrorKind::Incomplete) {
            return names;
        }
        let anchor = |HardLinkedFile { versions, links }| {
            versions.map(|node| PurgeDirectory { scope: PurgeScope { links, ..node.scope }, ..node })
        };
        let anchors = std::mem::take(&mut *self.linked.lock()).into_values().filter_map(anchor).collect();
        walk::visit(self.clone(), anchors, &self.run).await.and(names)
    }

    /// Counts one name of a hard-linked file. For a current name, `versions` is the walk node of the file's
    /// hidden directory (anchor).
    fn meet_link(&self, anchor: InodeId, versions: Option<PurgeDirectory>) {
        let mut all = self.linked.lock();
        let linked = all.entry(anchor).or_default();
        linked.links = linked.links.saturating_add(1);
        linked.versions = linked.versions.take().or(versions);
    }

    async fn remove(
        &self,
        directory: InodeId,
        deaths: &[Death],
        scope: PurgeScope,
    ) -> Vec<eggs_client::Result<Option<pb::Spared>>> {
        let client = self.run.client();
        let PurgeScope { links, top, .. } = scope;
        if self.dry_run {
            client.check_purge_within(deaths, links, top, self.began, self.on_lock).await
        } else {
            client.purge_within(directory, deaths, links, top, self.began, self.on_lock).await
        }
    }

    /// Returns whether a subdirectory of `node` is spared together with everything below it. Such a tree
    /// counts as one entry.
    async fn spares_tree(
        &self,
        node: &PurgeDirectory,
        death: &Death,
        entered: &mut Entered<PurgeDirectory>,
    ) -> Result<bool> {
        // Only trees replaced by `publish` need to be checked with the cluster, because the history of any
        // other directory moves along with that directory.
        if !is_replaced_name(&death.name) {
            return Ok(false);
        }
        let path = || node.path.join(&death.name);
        let deaths = std::slice::from_ref(death);
        let mut outcomes =
            self.run.client().check_purge_within(deaths, 0, node.scope.top, self.began, self.on_lock).await;
        let spared = outcomes.pop().unwrap_or(Ok(None)).about(path())?;
        let Some(spared) = spared.filter(|spared| spared.need == Need::OldName.name()) else {
            return Ok(false);
        };
        entered.broken |= self.run.is_refused(self.note(node, death, path, Ok(Some(spared))).await)?;
        Ok(true)
    }

    /// Purges the deleted files and links with this name. Returns the directories to visit: the deleted ones,
    /// and `found` if a directory currently has the name.
    async fn roots(
        &self,
        path: &ClusterPath,
        found: Option<Metadata>,
        only: Option<PurgeOnly>,
    ) -> Result<Vec<PurgeDirectory>> {
        let anchor = found.as_ref().filter(|_| only != Some(PurgeOnly::Below)).and_then(Metadata::anchor);
        let mut living = found.map(|found| found.inode).filter(|inode| inode.is_directory());
        let client = self.run.client();
        let listings = if path.is_root() {
            Vec::new()
        } else {
            match client.list_deaths(path.as_bytes(), Time::ZERO).await {
                // A purge cannot be undone, so it looks into deleted directories only if the path can have no
                // other meaning.
                Err(error) if is_absent(error.refusal()) => {
                    deleted_path::list_deaths(client, path).await.about(path)?
                }
                current => vec![current.about(path)?],
            }
        };
        let mut listings = listings.into_iter().map(Deaths::with_markers).collect();
        let mut deaths = self.due(path, &mut listings).await?;
        match only {
            Some(PurgeOnly::Name) => living = None,
            Some(PurgeOnly::Below) => deaths.clear(),
            None if living.is_some() && !deaths.is_empty() => {
                let reason = "is a directory, and also the name of deleted entries";
                return Err(Error::refused(path, reason).with_hint(Hint::PurgeOnly));
            }
            None => {}
        }
        if deaths.is_empty() && living.is_none() && anchor.is_none() {
            let reason = match self.until {
                None => "nothing to purge: no entry with that name was deleted",
                Some(_) => "nothing to purge: no entry with that name was deleted before then",
            };
            return Err(Error::refused(path, reason));
        }
        if let Some(anchor) = anchor {
            self.meet_link(anchor, Some(PurgeDirectory::new(anchor, path.into(), PurgeScope::NAME)));
        }
        let there = living.map(|inode| PurgeDirectory {
            lives: true,
            ..PurgeDirectory::new(inode, path.into(), PurgeScope::tree(inode))
        });
        let mut roots = Entered { children: there.into_iter().collect(), ..Entered::new() };
        while let Some(parent) = deaths.first().map(|death| death.directory) {
            let above = PurgeDirectory::new(parent, TreePath::from(&path.parent()), PurgeScope::name(path));
            self.purge(&above, deaths, &mut roots).await?;
            deaths = self.due(path, &mut listings).await?;
        }
        Ok(roots.children)
    }

    fn is_due(&self, death: &Death) -> bool {
        self.until.is_none_or(|until| death.died_at < until)
    }

    /// Records the outcome of purging an entry. "Permission denied" is reported only once, not for every
    /// name.
    async fn note(
        &self,
        node: &PurgeDirectory,
        death: &Death,
        path: impl Fn() -> TreePath,
        outcome: eggs_client::Result<Option<pb::Spared>>,
    ) -> Result {
        let error = match outcome {
            Ok(None) => {
                self.count(death);
                return Ok(());
            }
            Ok(Some(spared)) => {
                if let Some(index) = Need::ALL.iter().position(|need| need.name() == spared.need) {
                    self.purged.lock().spared[index] += 1;
                }
                // The history of a file that has a name elsewhere does not belong to this tree.
                let is_elsewhere =
                    [Need::HardLink, Need::OldName].iter().any(|need| need.name() == spared.need);
                if is_elsewhere && node.scope.is_tree && node.death.is_none() {
                    if is_replaced_name(&death.name) && !self.has_met_replaced.swap(true, Relaxed) {
                        self.run.report(Event::Skipped(&Error::refused(path(), spared.message)))?;
                    }
                    return Ok(());
                }
                // An open file that cannot be purged is not an error, because scripts purge trees that
                // running programs are using.
                if node.scope.is_tree && spared.need == Need::InUse.name() {
                    self.staying.lock().insert(node.inode);
                    return Ok(());
                }
                let reason = spared.message;
                ClientError::Refused { kind: Refusal::Other, reason, path: path().to_string() }
            }
            Err(error) => error,
        };
        // Another program has purged or undeleted the entry.
        if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotOwned)) {
            return Ok(());
        }
        self.purged.lock().refused += u64::from(!matches!(error, ClientError::Unreachable { .. }));
        if error.refusal() == Some(Refusal::PermissionDenied) && self.is_denied.swap(true, Relaxed) {
            return Err(Error::incomplete());
        }
        Err(Error::of(path(), error))
    }

    /// Returns the next batch of deleted entries that had the name of `path` and are old enough to purge.
    /// The entries of a batch are all in the same directory.
    async fn due(&self, path: &ClusterPath, listings: &mut Vec<Deaths>) -> Result<Vec<Death>> {
        let mut due = Vec::new();
        while let Some(deaths) = listings.last_mut().filter(|_| due.len() < NAMES_AT_ONCE) {
            match deaths.next().await.about(path)? {
                Some(death) => due.extend(Some(death).filter(|death| self.is_due(death))),
                None => {
                    listings.pop();
                    if !due.is_empty() {
                        break;
                    }
                }
            }
        }
        Ok(due)
    }

    async fn living(&self, node: &PurgeDirectory, entered: &mut Entered<PurgeDirectory>) -> Result {
        let mut listing = self.run.client().list_inode(node.inode, ListOptions::default());
        while let Some(page) = listing.next_page().await.about(&node.path)? {
            for entry in &page {
                if let Some(anchor) = entry.metadata.as_ref().and_then(Metadata::anchor) {
                    self.meet_link(
                        anchor,
                        Some(PurgeDirectory::new(anchor, node.path.join(&entry.name), node.scope)),
                    );
                }
            }
            for Entry { name, target, created_at, .. } in
                page.into_iter().filter(|entry| entry.target.is_directory())
            {
                // The directory may be an old tree that `publish` is removing, or was removing when it was
                // interrupted.
                let entry = Death {
                    directory: node.inode,
                    name,
                    target,
                    created_at,
                    died_at: Time::ZERO,
                    owned: false,
                };
                if !self.spares_tree(node, &entry, entered).await? {
                    let path = node.path.join(&entry.name);
                    entered.children.push(PurgeDirectory {
                        lives: true,
                        ..PurgeDirectory::new(target, path, node.scope)
                    });
                }
            }
        }
        Ok(())
    }

    /// Purges files and links, and queues deleted directories to be visited first. This includes directories
    /// that were deleted too recently to be purged themselves.
    async fn purge(
        &self,
        node: &PurgeDirectory,
        deaths: Vec<Death>,
        entered: &mut Entered<PurgeDirectory>,
    ) -> Result {
        let &PurgeDirectory { inode: directory, ref path, scope, .. } = node;
        let (below, others): (Vec<_>, Vec<_>) =
            deaths.into_iter().partition(|death| death.owned && death.target.is_directory());
        for death in below {
            if self.spares_tree(node, &death, entered).await? {
                continue;
            }
            let path = path.join(&death.name);
            let inode = death.target;
            let death = Some(death).filter(|death| self.is_due(death));
            entered
                .children
                .push(PurgeDirectory { death, ..PurgeDirectory::new(inode, path, scope.below(inode)) });
        }
        let due: Vec<Death> = others.into_iter().filter(|death| self.is_due(death)).collect();
        for deaths in due.chunks(NAMES_AT_ONCE) {
            let anchors = self.anchors(deaths).await.about(path)?;
            let mut files = self.files(deaths).await.about(path)?;
            let mut unshared = Vec::new();
            for (death, outcome) in deaths.iter().zip(self.remove(directory, deaths, scope).await) {
                let is_gone = death.owned && matches!(outcome, Ok(None));
                if let Some(file) = files.remove(&death.target).filter(|_| is_gone) {
                    unshared.extend((!is_shared(&file)).then_some(InodeId(file.file)));
                    self.count_space(file);
                }
                let path = || if directory.is_anchor() { path.clone() } else { path.join(&death.name) };
                entered.broken |= self.run.is_refused(self.note(node, death, path, outcome).await)?;
                if let Some(&anchor) = anchors.get(&death.target).filter(|_| is_gone) {
                    entered
                        .children
                        .extend(self.after_link(PurgeDirectory::new(anchor, path(), scope)).await?);
                }
            }
            if !self.dry_run {
                let stored = Upkeep::new(self.run.client()).nameless(unshared).await.about(path)?;
                self.still_stored.lock().extend(stored.into_iter().map(|(file, _)| file));
            }
        }
        Ok(())
    }

    /// Returns the file whose space each entry holds, and looks up the nameless files that these keep alive.
    async fn files(&self, deaths: &[Death]) -> eggs_client::Result<HashMap<InodeId, pb::FileSharing>> {
        let upkeep = Upkeep::new(self.run.client());
        let mut versions = Vec::new();
        for death in deaths.iter().filter(|death| death.owned && death.target.is_file()) {
            let version = if death.target.is_link() {
                self.freed_by_link(death.target).await?
            } else {
                Some(death.target)
            };
            versions.extend(version.map(|version| (death.target, version)));
        }
        let mut sharing = upkeep.sharing(versions.iter().map(|&(_, version)| version).collect()).await?;
        sharing.values().for_each(|file| self.shared.lock().note_lenders(file));
        upkeep.find_lenders(&self.shared).await?;
        Ok(versions
            .into_iter()
            .filter_map(|(target, version)| Some((target, sharing.remove(&version)?)))
            .collect())
    }

    /// Returns the last version of a hard-linked file if `link` is the last of its links to be visited.
    async fn freed_by_link(&self, link: InodeId) -> eggs_client::Result<Option<InodeId>> {
        let client = self.run.client();
        // A historical link count includes deleted hard links.
        let Some(file) = unless_missing(client.at(client.now()).stat_inode(link).await)? else {
            return Ok(None);
        };
        let is_last = {
            let mut links_left = self.links_left.lock();
            let left = links_left.entry(file.anchor()).or_insert(file.links().into());
            *left = left.saturating_sub(1);
            *left == 0
        };
        if !is_last {
            return Ok(None);
        }
        let attributes = Upkeep::new(client).attributes_of(link).await?;
        Ok(attributes.and_then(|file| file.linked).map(|linked| InodeId(linked.version)))
    }

    fn count_space(&self, file: pb::FileSharing) {
        if is_shared(&file) {
            self.shared.lock().add(file, Some(()));
        } else {
            let bytes = &mut self.purged.lock().bytes;
            *bytes = bytes.saturating_add(file.own_size);
        }
    }

    /// Returns, for each hard link among these entries, the hidden directory (anchor) of its file.
    async fn anchors(&self, deaths: &[Death]) -> eggs_client::Result<HashMap<InodeId, InodeId>> {
        let mut anchors = HashMap::new();
        for death in deaths.iter().filter(|death| death.owned && death.target.is_link()) {
            let file = unless_missing(self.run.client().stat_inode(death.target).await)?;
            anchors.extend(file.and_then(|file| Some((death.target, file.anchor()?))));
        }
        Ok(anchors)
    }

    /// Runs after one hard link of a file has been purged. If that was the last link, returns the file's
    /// hidden directory (`anchor`) so that its versions are purged too. This is needed because the shard
    /// leaves the versions to the garbage collector if there are many or a reader keeps them alive.
    async fn after_link(&self, anchor: PurgeDirectory) -> Result<Option<PurgeDirectory>> {
        if self.dry_run {
            self.meet_link(anchor.inode, None);
            return Ok(None);
        }
        let names = self.run.client().names_in(anchor.inode, "").about(&anchor.path)?;
        let present = unless_missing(names.lookup(ANCHORED).await).about(&anchor.path)?;
        Ok(present.is_none().then_some(anchor))
    }

    fn count(&self, death: &Death) {
        let mut purged = self.purged.lock();
        match (death.owned, death.target.is_directory()) {
            (false, _) => purged.names += 1,
            (true, false) => purged.files += 1,
            (true, true) => purged.directories += 1,
        }
        self.run.progress().files(1);
    }
}
