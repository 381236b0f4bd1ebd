//! `purge`: removes deleted entries for good.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use clap::{Args, ValueEnum};
use eggs_client::{Client, ClientError, Death, Deaths, ListOptions, Refusal};
use eggs_proto::{InodeId, Time};
use serde::Serialize;

use crate::cli::JsonFlag;
use crate::context::{Context, failure};
use crate::failure::{Failure, Outcome};
use crate::moment::Moment;
use crate::output::JsonPath;
use crate::paths::ClusterPath;
use crate::progress;
use crate::times;
use crate::tree::{self, Entered, Visitor};
use eggs_trees::TreePath;

/// Names purged at once.
const NAMES_AT_ONCE: usize = 256;

/// Remove deleted files and directories for good
///
/// If PATH is a deleted name, everything that was deleted under that name is purged, with everything deleted in it. If
/// PATH is a directory that exists, everything that was deleted in it and below is purged. Nothing that exists now is
/// touched, and nothing that a snapshot keeps.
///
/// Purged names disappear from the past, too, and nothing brings them back. Their space becomes free.
///
/// Without --yes, the command only counts what would be purged.
#[derive(Debug, Args)]
#[command(after_help = format!("Times are {}.", times::FORMS))]
pub struct Purge {
    /// Only what was deleted longer ago than this: 30d, 12h
    #[arg(long, value_name = "AGE", value_parser = times::typed_age, conflicts_with = "before")]
    older_than: Option<Duration>,
    /// Only what was deleted before this time
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    before: Option<Moment>,
    /// What to purge if PATH exists, and others with this name were deleted
    #[arg(long, value_name = "WHAT")]
    only: Option<Only>,
    /// Purge, instead of counting only
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// A deleted name, or a directory
    #[arg(value_name = "PATH", value_parser = crate::paths::parser())]
    path: ClusterPath,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Only {
    /// What was deleted under the name
    Name,
    /// What was deleted in the directory that exists now, and below it
    Below,
}

#[derive(Debug, Serialize)]
struct JsonReport {
    #[serde(flatten)]
    path: JsonPath,
    /// False if they were only counted.
    done: bool,
    /// Names whose inode still has another name, or is purged under another one.
    names: u64,
    files: u64,
    directories: u64,
    refused: u64,
}

impl Purge {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let living = self.living(client).await?;
        let counts = Arc::new(Counts::default());
        let visitor = PurgeTree {
            command: context.command,
            client: client.clone(),
            // The answer of the path's shard has just brought the cluster's time up to date.
            until: self.until(client).await?,
            counts: counts.clone(),
            yes: self.yes,
            is_denied: AtomicBool::new(false),
        };
        let Entered { children: nodes, broken } = self.roots(client, living, &visitor).await?;
        let outcome =
            progress::beside(|| so_far(&counts), tree::visit(Arc::new(visitor), nodes, context.command))
                .await;
        let count = |counter: &AtomicU64| counter.load(Relaxed);
        let (names, files) = (count(&counts.names), count(&counts.files));
        let directories = count(&counts.directories);
        let mut out = context.out();
        if self.json.json {
            out.json(&JsonReport {
                path: JsonPath::of(self.path.as_bytes()),
                done: self.yes,
                names,
                files,
                directories,
                refused: count(&counts.refused),
            })?;
        } else if self.yes {
            out.line(format_args!(
                "{}: {files} files, {directories} directories and {names} other dead names are gone",
                self.path
            ))?;
        }
        out.finish()?;
        match outcome {
            // Some entries stay. The rest was counted all the same.
            Err(Failure::Reported) if !self.yes => {}
            outcome => outcome?,
        }
        if self.yes {
            return if broken { Err(Failure::Reported) } else { Ok(()) };
        }
        let reason = format!(
            "{files} files, {directories} directories and {names} other dead names would be gone for good; --yes does it"
        );
        Err(Failure::refused(&self.path, reason))
    }

    /// The end of what is purged; unset for everything. Ages are counted by the cluster's time, so a wrong clock here
    /// purges nothing younger.
    async fn until(&self, client: &Client) -> Outcome<Time> {
        match (self.older_than, &self.before) {
            (Some(age), _) => {
                let age = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
                // An unset time would mean everything.
                Ok(Time(client.now().0.saturating_sub(age).max(1)))
            }
            (None, Some(before)) => before.limit(client, std::slice::from_ref(&self.path)).await,
            (None, None) => Ok(Time::ZERO),
        }
    }

    /// The inode that has the name now.
    async fn living(&self, client: &Client) -> Outcome<Option<InodeId>> {
        match client.resolve(self.path.as_bytes()).await {
            Ok(inode) => Ok(Some(inode)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(failure(&self.path, error)),
        }
    }

    /// Purges the deleted files and links of the name. Returns the directories to visit: deleted ones, and the one that
    /// has the name now.
    async fn roots(
        &self,
        client: &Client,
        living: Option<InodeId>,
        visitor: &PurgeTree,
    ) -> Outcome<Entered<Node>> {
        let path = &self.path;
        let mut listing = None;
        if !path.is_root() {
            let deaths = client.list_deaths(path.as_bytes(), Time::ZERO).await;
            listing = Some(deaths.map_err(|error| failure(path, error))?);
        }
        let mut deaths = visitor.due(path, &mut listing).await?;
        let mut directory = living.filter(|inode| inode.is_directory());
        match self.only {
            Some(Only::Name) => directory = None,
            Some(Only::Below) => deaths.clear(),
            None if directory.is_some() && !deaths.is_empty() => {
                let reason = "a directory is there, and others of its name died: say which of them with --only name \
                              (those that died) or --only below (what died in the one that is there)";
                return Err(Failure::refused(path, reason));
            }
            None => {}
        }
        if deaths.is_empty() && directory.is_none() {
            let reason = if visitor.until.is_unset() {
                "nothing of that name is dead"
            } else {
                "nothing of that name died before then"
            };
            return Err(Failure::refused(path, reason));
        }
        let there = directory.map(|inode| Node { inode, death: None, lives: true, path: path.into() });
        let mut roots = Entered { children: there.into_iter().collect(), broken: false };
        let above = TreePath::from(&path.parent());
        while let Some(parent) = deaths.first().map(|death| death.directory) {
            visitor.purge(parent, &above, deaths, &mut roots).await?;
            deaths = visitor.due(path, &mut listing).await?;
        }
        Ok(roots)
    }
}

#[derive(Debug, Default)]
struct Counts {
    names: AtomicU64,
    files: AtomicU64,
    directories: AtomicU64,
    refused: AtomicU64,
}

impl Counts {
    fn count(&self, death: &Death) {
        let counter = match (death.owned, death.target.is_directory()) {
            (false, _) => &self.names,
            (true, false) => &self.files,
            (true, true) => &self.directories,
        };
        counter.fetch_add(1, Relaxed);
    }
}

/// The progress in words.
fn so_far(counts: &Counts) -> String {
    let count = |counter: &AtomicU64| counter.load(Relaxed);
    let (names, files, directories) =
        (count(&counts.names), count(&counts.files), count(&counts.directories));
    format!("{files} files, {directories} directories and {names} other dead names so far")
}

struct PurgeTree {
    command: &'static str,
    client: Client,
    /// Only what was deleted before this is purged; unset for everything.
    until: Time,
    counts: Arc<Counts>,
    yes: bool,
    /// It was said that this user may not purge.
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

impl Visitor for PurgeTree {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let mut entered = Entered { children: Vec::new(), broken: false };
        if node.lives {
            self.living(node, &mut entered).await?;
        }
        let mut listing =
            self.client.list_inode(node.inode, ListOptions { dead: true, ..ListOptions::default() });
        while let Some(page) = listing.next_page().await.map_err(|error| failure(&node.path, error))? {
            let deaths = page.iter().filter_map(|entry| Death::of(node.inode, entry)).collect();
            self.purge(node.inode, &node.path, deaths, &mut entered).await?;
        }
        Ok(entered)
    }

    /// The contents are purged, so a deleted directory is purged itself.
    async fn leave(&self, node: &Node, broken: bool) -> Outcome {
        let Some(death) = node.death.as_ref().filter(|_| !broken) else { return Ok(()) };
        let purged = match self.yes {
            true => self.client.purge(death).await,
            false => self.client.check_purge(std::slice::from_ref(death)).await.into_iter().collect(),
        };
        match purged {
            Ok(()) => self.counts.count(death),
            // Another command was faster.
            Err(error) if is_over(&error) => {}
            Err(error) => {
                self.counts.refused.fetch_add(1, Relaxed);
                return Err(self.refused(&node.path, error));
            }
        }
        Ok(())
    }
}

/// Whether it was purged already, or undeleted.
fn is_over(error: &ClientError) -> bool {
    matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotOwned))
}

impl PurgeTree {
    fn is_due(&self, death: &Death) -> bool {
        self.until.is_unset() || death.died_at < self.until
    }

    /// The refusal of an entry. Who may not purge reads that once, and not for every name.
    fn refused(&self, path: &TreePath, error: ClientError) -> Failure {
        let is_denied = error.refusal() == Some(Refusal::PermissionDenied);
        if is_denied && self.is_denied.swap(true, Relaxed) {
            return Failure::Reported;
        }
        failure(path, error)
    }

    /// The next deleted entries with the name that was typed.
    async fn due(&self, path: &ClusterPath, listing: &mut Option<Deaths>) -> Outcome<Vec<Death>> {
        let mut due = Vec::new();
        while let Some(deaths) = listing.as_mut().filter(|_| due.len() < NAMES_AT_ONCE) {
            match deaths.next().await.map_err(|error| failure(path, error))? {
                Some(death) => due.extend(Some(death).filter(|death| self.is_due(death))),
                None => *listing = None,
            }
        }
        Ok(due)
    }

    async fn living(&self, node: &Node, entered: &mut Entered<Node>) -> Outcome {
        let mut listing = self.client.list_inode(node.inode, ListOptions::default());
        while let Some(page) = listing.next_page().await.map_err(|error| failure(&node.path, error))? {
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
    ) -> Outcome {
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
            let purged = match self.yes {
                true => self.client.purge_many(directory, deaths).await,
                false => self.client.check_purge(deaths).await,
            };
            for (death, purged) in deaths.iter().zip(purged) {
                match purged {
                    Ok(()) => self.counts.count(death),
                    Err(error) if is_over(&error) => {}
                    Err(error) => self.note(entered, self.refused(&path.join(&death.name), error))?,
                }
            }
        }
        Ok(())
    }

    fn note(&self, entered: &mut Entered<Node>, failure: Failure) -> Outcome {
        if failure.is_final() {
            return Err(failure);
        }
        failure.print(self.command);
        self.counts.refused.fetch_add(1, Relaxed);
        entered.broken = true;
        Ok(())
    }
}
