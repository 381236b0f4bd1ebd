//! Removes deleted entries permanently.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use eggs_client::upkeep::Upkeep;
use eggs_client::{ClientError, Death, Deaths, ListOptions, Metadata, Refusal};
use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::error::unless_missing;
use crate::options::options;
use crate::run::Run;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Hint, Operation, Result, TreePath, Trees};

/// Names in one request.
const NAMES_AT_ONCE: usize = 256;
/// Purged files that are gathered before the shards are asked which of them stay.
const UNASKED_MAX: usize = 4096;

options! {
    /// Options of [`Trees::purge`]. Without any, it purges all that was deleted, however recently.
    pub struct PurgeOptions {
        /// Purges only what was deleted longer ago than this. The cluster's time counts, so a wrong clock here purges nothing younger.
        older_than: Option<Duration>,
        /// Purges only what was deleted before this instant.
        before: Option<Time>,
        /// Required if the path is a directory, and other entries with its name were deleted.
        only: Option<PurgeOnly>,
        /// Counts what would be purged, and changes nothing.
        dry_run: bool,
    }
}

/// One of the two things that a path can mean to [`Trees::purge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PurgeOnly {
    /// What was deleted under the name.
    Name,
    /// What was deleted in the directory that has the name now, and below it.
    Below,
}

/// What [`Trees::purge`] has purged, or would purge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Purged {
    /// Everything but directories.
    pub files: u64,
    /// What those files store themselves, without redundancy. It becomes free, but for `shared_bytes`.
    pub bytes: u64,
    pub directories: u64,
    /// Old names whose inode still has another name, or is purged under another one.
    pub names: u64,
    /// Entries that stay, for example because a snapshot keeps them.
    pub refused: u64,
    /// Purged files that stay stored while others share their contents, and their bytes. A dry run does not count them.
    pub shared_files: u64,
    pub shared_bytes: u64,
}

impl Trees {
    /// Removes deleted entries permanently: they disappear from history, and their space becomes free.
    ///
    /// If `path` is a deleted name, this purges all that was deleted under it, with the contents of directories. If it is a directory
    /// that exists, this purges all that was deleted in it and below. What exists now and what a snapshot keeps is not touched.
    ///
    /// A file with several names loses its old versions only if `path` is one of them, since the others may be anywhere.
    pub fn purge<'a>(&'a self, path: &'a ClusterPath, options: &'a PurgeOptions) -> Operation<'a, Purged> {
        Box::pin(async move {
            let (run, mut purged) = (Run::new(self), Purged::default());
            let result = purge(&run, path, options, &mut purged).await;
            if !options.dry_run && purged.files + purged.directories + purged.names > 0 {
                // Shards log each name. This is the summary, and the purge has happened even if it is lost.
                let _ = self
                    .client
                    .note_in_audit_log(
                        "purge",
                        &format!("{path} (files: {}, bytes: {})", purged.files, purged.bytes),
                    )
                    .await;
            }
            run.finish(result, purged)
        })
    }
}

async fn purge(run: &Run, path: &ClusterPath, options: &PurgeOptions, purged: &mut Purged) -> Result {
    let living = unless_missing(run.client().stat(path).await).about(path)?;
    // The answer of the path's shard has just brought the cluster's time up to date.
    let ago = |age: Duration| {
        Time(run.client().now().0.saturating_sub(u64::try_from(age.as_nanos()).unwrap_or(u64::MAX)))
    };
    let visitor = Arc::new(PurgeTree {
        run: run.clone(),
        until: options.older_than.map(ago).into_iter().chain(options.before).min(),
        dry_run: options.dry_run,
        purged: Mutex::default(),
        unasked: Mutex::default(),
        shared: Mutex::default(),
        links_left: Mutex::default(),
        is_denied: AtomicBool::new(false),
    });
    let result =
        async { walk::visit(visitor.clone(), visitor.roots(path, living, options.only).await?, run).await };
    let result = result.await;
    *purged = *visitor.purged.lock();
    result?;
    // The borrowers of a file may have been purged after it.
    let files = [&visitor.unasked, &visitor.shared].map(|files| std::mem::take(&mut *files.lock())).concat();
    for (_, bytes) in Upkeep::new(run.client()).nameless(files).await.about(path)? {
        purged.shared_files += 1;
        purged.shared_bytes = purged.shared_bytes.saturating_add(bytes);
    }
    Ok(())
}

struct PurgeTree {
    run: Run,
    /// Only what was deleted before this is purged.
    until: Option<Time>,
    dry_run: bool,
    purged: Mutex<Purged>,
    /// Purged files that may still be stored, and those that were when their shards were asked.
    unasked: Mutex<Vec<InodeId>>,
    shared: Mutex<Vec<InodeId>>,
    /// How many links of each anchor have not been met.
    links_left: Mutex<HashMap<Option<InodeId>, u64>>,
    /// It was reported that this user may not purge.
    is_denied: AtomicBool,
}

/// A directory whose deleted entries are purged.
struct Node {
    inode: InodeId,
    /// Set for a deleted directory that is purged, too.
    death: Option<Death>,
    lives: bool,
    path: TreePath,
}

impl Node {
    /// The anchor of a file that has or had hard links.
    fn of_versions(file: &Metadata, path: TreePath) -> Option<Node> {
        Some(Node { inode: file.anchor()?, death: None, lives: false, path })
    }
}

impl Visitor for PurgeTree {
    type Node = Node;

    async fn enter(&self, node: &mut Node, entered: &mut Entered<Node>) -> Result {
        if node.lives {
            self.living(node, entered).await?;
        }
        let mut listing =
            self.run.client().list_inode(node.inode, ListOptions { dead: true, ..ListOptions::default() });
        // An anchor goes with its last entry.
        while let Some(page) = unless_missing(listing.next_page().await).about(&node.path)?.flatten() {
            // A link in an anchor is on its way to a name.
            let entries = page.iter().filter(|entry| !(node.inode.is_anchor() && entry.target.is_link()));
            let deaths = entries.filter_map(|entry| Death::of(node.inode, entry)).collect();
            self.purge(node.inode, &node.path, deaths, entered).await?;
        }
        Ok(())
    }

    /// The contents are purged, so a deleted directory is purged itself.
    async fn leave(&self, node: &Node, broken: bool) -> Result {
        let Some(death) = node.death.as_ref().filter(|_| !broken) else { return Ok(()) };
        let purged = match self.dry_run {
            false => self.run.client().purge(death).await,
            true => self.run.client().check_purge(std::slice::from_ref(death)).await.into_iter().collect(),
        };
        self.note(death, || node.path.clone(), purged)
    }
}

impl PurgeTree {
    /// Purges the deleted files and links of the name. Returns the directories to visit: deleted ones, and that of `found`, which has the
    /// name now.
    async fn roots(
        &self,
        path: &ClusterPath,
        found: Option<Metadata>,
        only: Option<PurgeOnly>,
    ) -> Result<Vec<Node>> {
        let versions = found
            .as_ref()
            .filter(|_| only != Some(PurgeOnly::Below))
            .and_then(|file| Node::of_versions(file, path.into()));
        let mut living = found.map(|found| found.inode).filter(|inode| inode.is_directory());
        let mut listing = None;
        if !path.is_root() {
            let deaths = self.run.client().list_deaths(path.as_bytes(), Time::ZERO).await;
            listing = Some(deaths.about(path)?);
        }
        let mut deaths = self.due(path, &mut listing).await?;
        match only {
            Some(PurgeOnly::Name) => living = None,
            Some(PurgeOnly::Below) => deaths.clear(),
            None if living.is_some() && !deaths.is_empty() => {
                let reason = "is a directory, and also the name of deleted entries";
                return Err(Error::refused(path, reason).with_hint(Hint::PurgeOnly));
            }
            None => {}
        }
        if deaths.is_empty() && living.is_none() && versions.is_none() {
            let reason = match self.until {
                None => "nothing to purge: nothing of that name was deleted",
                Some(_) => "nothing to purge: nothing of that name was deleted before then",
            };
            return Err(Error::refused(path, reason));
        }
        let there = living.map(|inode| Node { inode, death: None, lives: true, path: path.into() });
        let mut roots = Entered { children: there.or(versions).into_iter().collect(), ..Entered::new() };
        let above = TreePath::from(&path.parent());
        while let Some(parent) = deaths.first().map(|death| death.directory) {
            self.purge(parent, &above, deaths, &mut roots).await?;
            deaths = self.due(path, &mut listing).await?;
        }
        Ok(roots.children)
    }

    fn is_due(&self, death: &Death) -> bool {
        self.until.is_none_or(|until| death.died_at < until)
    }

    /// Counts what has become of an entry. A user who may not purge reads that once, and not for every name.
    fn note(&self, death: &Death, path: impl Fn() -> TreePath, purged: eggs_client::Result<()>) -> Result {
        let Err(error) = purged else {
            self.count(death);
            return Ok(());
        };
        // Another program has purged or undeleted it.
        if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotOwned)) {
            return Ok(());
        }
        self.purged.lock().refused += u64::from(!matches!(error, ClientError::Unreachable { .. }));
        if error.refusal() == Some(Refusal::PermissionDenied) && self.is_denied.swap(true, Relaxed) {
            return Err(Error::incomplete());
        }
        Err(Error::of(path(), error))
    }

    /// The next deleted entries with the name of `path`.
    async fn due(&self, path: &ClusterPath, listing: &mut Option<Deaths>) -> Result<Vec<Death>> {
        let mut due = Vec::new();
        while let Some(deaths) = listing.as_mut().filter(|_| due.len() < NAMES_AT_ONCE) {
            match deaths.next().await.about(path)? {
                Some(death) => due.extend(Some(death).filter(|death| self.is_due(death))),
                None => *listing = None,
            }
        }
        Ok(due)
    }

    async fn living(&self, node: &Node, entered: &mut Entered<Node>) -> Result {
        let mut listing = self.run.client().list_inode(node.inode, ListOptions::default());
        while let Some(page) = listing.next_page().await.about(&node.path)? {
            entered.children.extend(page.iter().filter_map(|entry| {
                let file = entry.metadata.as_ref().filter(|file| file.links() == 1)?;
                Node::of_versions(file, node.path.join(&entry.name))
            }));
            let directories = page.into_iter().filter(|entry| entry.target.is_directory());
            entered.children.extend(directories.map(|entry| Node {
                inode: entry.target,
                death: None,
                lives: true,
                path: node.path.join(&entry.name),
            }));
        }
        Ok(())
    }

    /// Purges files and links. Deleted directories are visited first, also those that stay because they are too young.
    async fn purge(
        &self,
        directory: InodeId,
        path: &TreePath,
        deaths: Vec<Death>,
        entered: &mut Entered<Node>,
    ) -> Result {
        let (below, others): (Vec<_>, Vec<_>) =
            deaths.into_iter().partition(|death| death.owned && death.target.is_directory());
        for death in below {
            let path = path.join(&death.name);
            let inode = death.target;
            let death = Some(death).filter(|death| self.is_due(death));
            entered.children.push(Node { inode, death, lives: false, path });
        }
        let due: Vec<Death> = others.into_iter().filter(|death| self.is_due(death)).collect();
        for deaths in due.chunks(NAMES_AT_ONCE) {
            let linked = self.linked(deaths, path).await?;
            let sizes = self.sizes(deaths).await.about(path)?;
            let purged = match self.dry_run {
                false => self.run.client().purge_many(directory, deaths).await,
                true => self.run.client().check_purge(deaths).await,
            };
            for (death, purged) in deaths.iter().zip(purged) {
                if purged.is_ok() && death.owned {
                    let bytes = &mut self.purged.lock().bytes;
                    *bytes = bytes.saturating_add(sizes.get(&death.target).copied().unwrap_or(0));
                }
                let path = || if directory.is_anchor() { path.clone() } else { path.join(&death.name) };
                entered.broken |= self.run.is_refused(self.note(death, path, purged))?;
            }
            // The shard leaves versions to the collector if they are many, or a reader holds them.
            for node in linked {
                let anchor = self.run.client().names_in(node.inode, "").about(path)?;
                if unless_missing(anchor.lookup(ANCHORED).await).about(path)?.is_none() {
                    entered.children.push(node);
                }
            }
            if self.unasked.lock().len() >= UNASKED_MAX {
                let files = std::mem::take(&mut *self.unasked.lock());
                let shared = Upkeep::new(self.run.client()).nameless(files).await.about(path)?;
                self.shared.lock().extend(shared.into_iter().map(|(file, _)| file));
            }
        }
        Ok(())
    }

    /// The bytes that go with each entry.
    async fn sizes(&self, deaths: &[Death]) -> eggs_client::Result<HashMap<InodeId, u64>> {
        let files =
            deaths.iter().filter(|death| death.owned && death.target.is_file()).map(|death| death.target);
        let (upkeep, (links, files)) =
            (Upkeep::new(self.run.client()), files.partition::<Vec<_>, _>(|file| file.is_link()));
        let mut sizes = HashMap::from_iter(upkeep.own_sizes(files, |_| true).await?);
        // At an instant, the number of a file's links includes the deleted ones. Its bytes go with the last of them.
        let view = self.run.client().at(self.run.client().now());
        for link in links {
            let Some(file) = unless_missing(view.stat_inode(link).await)? else { continue };
            let mut links_left = self.links_left.lock();
            let left = links_left.entry(file.anchor()).or_insert(file.links().into());
            *left = left.saturating_sub(1);
            sizes.extend((*left == 0).then_some((link, file.size)));
        }
        Ok(sizes)
    }

    /// The anchors of the files that may lose their last hard link with these entries of the directory at `path`.
    async fn linked(&self, deaths: &[Death], path: &TreePath) -> Result<Vec<Node>> {
        let mut anchors = Vec::new();
        for death in deaths.iter().filter(|death| death.owned && death.target.is_link() && !self.dry_run) {
            let file = unless_missing(self.run.client().stat_inode(death.target).await).about(path)?;
            anchors.extend(file.and_then(|file| Node::of_versions(&file, path.join(&death.name))));
        }
        Ok(anchors)
    }

    fn count(&self, death: &Death) {
        let mut purged = self.purged.lock();
        match (death.owned, death.target.is_directory()) {
            (false, _) => purged.names += 1,
            (true, false) => purged.files += 1,
            (true, true) => purged.directories += 1,
        }
        if death.owned && death.target.is_file() && !self.dry_run {
            self.unasked.lock().push(death.target);
        }
        self.run.progress().files(1);
    }
}
