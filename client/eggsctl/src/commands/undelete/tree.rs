//! Brings back the contents of a directory.
//!
//! Entries that died under the name that they had come back first, from the top down. Others were moved to other names
//! before. They are searched for afterwards, since they may have died there. Then their contents come back, and so on.
//!
//! A dry run does the same, but changes nothing ([`Plan`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use eggs_client::{Client, ClientError, Death, Entry, ListOptions, Refusal};
use eggs_proto::{InodeId, Time};
use futures_util::future::join_all;

use super::search::search;
use super::{Counts, What, explained};
use crate::commands::rm::remove_tree;
use crate::context::failure;
use crate::failure::{Failure, Outcome};
use crate::output::Out;
use crate::paths::ClusterPath;
use crate::tree::{self, Entered, Visitor};
use eggs_trees::TreePath;

/// Names in one request.
const NAMES_AT_ONCE: usize = 256;
/// Directories of one directory that come back at the same time. Each takes a transaction of the coordinator, which syncs logs
/// four times in a row. Those that run together share the syncs.
const DIRECTORIES_AT_ONCE: usize = 32;
/// The search for entries that were moved out of the tree reads at most this many entries of the cluster, which takes
/// some seconds.
pub const ENTRIES_MAX: usize = 1_000_000;

pub struct UndeleteTree {
    pub command: &'static str,
    pub client: Client,
    pub what: What,
    /// Delete what has a name that is needed.
    pub replace: bool,
    /// Copies what lives elsewhere. `None`: it is only named.
    pub copier: Option<(eggs_trees::Trees, eggs_trees::CopyOptions)>,
    /// Set in a dry run.
    pub plan: Option<Plan>,
    pub counts: Arc<Counts>,
    pub moved: Mutex<Vec<Node>>,
}

/// An entry at its former place.
pub struct Node {
    /// The directory …
    pub directory: InodeId,
    pub inode: InodeId,
    /// … and the whole path.
    pub path: TreePath,
}

impl Node {
    fn name(&self) -> &[u8] {
        self.path.name().unwrap_or_default()
    }

    /// The former place of something that died in this directory.
    fn below(&self, death: &Death) -> Node {
        Node { directory: self.inode, inode: death.target, path: self.path.join(&death.name) }
    }
}

/// Prints what would be done.
pub struct Plan(Mutex<Out>);

impl Plan {
    pub fn new(out: Out) -> Plan {
        Plan(Mutex::new(out))
    }

    fn say(&self, mark: &str, node: &Node) -> Outcome {
        let mut out = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let after = if node.inode.is_directory() { b"/".as_slice() } else { b"" };
        out.named_line(mark, &node.path.to_bytes(), None, after)
    }
}

impl UndeleteTree {
    /// Brings back everything that was in a living directory.
    pub async fn run(self: &Arc<Self>, root: Node) -> Outcome {
        let top = (root.inode, root.path.clone());
        let (mut directories, mut moved, mut broken) = (vec![root], Vec::new(), false);
        while !directories.is_empty() || !moved.is_empty() {
            match tree::visit(self.clone(), directories, self.command).await {
                Err(failure) if failure.is_final() => return Err(failure),
                visited => broken |= visited.is_err(),
            }
            moved.append(&mut self.moved.lock().unwrap_or_else(PoisonError::into_inner));
            let mut wanted: BTreeSet<InodeId> = moved.iter().map(|node| node.inode).collect();
            let look = |top, wanted, entries_max| {
                search(&self.client, top, self.what.since(), wanted, entries_max, self.command)
            };
            let mut here = look((top.0, &top.1), wanted.clone(), usize::MAX).await?;
            wanted.retain(|inode| !here.deaths.contains_key(inode) && !here.living.contains_key(inode));
            let whole = (InodeId::ROOT, &TreePath::from(&ClusterPath::root()));
            let mut elsewhere = look(whole, wanted, ENTRIES_MAX).await?;
            let died = |node: &Node| {
                here.deaths.contains_key(&node.inode) || elsewhere.deaths.contains_key(&node.inode)
            };
            // These may replace what others lead to, so the others are searched for once more.
            let (dead, others): (Vec<_>, Vec<_>) = moved.into_iter().partition(died);
            let (now, later) = match self.replace && !dead.is_empty() {
                true => (dead, others),
                false => (dead.into_iter().chain(others).collect(), Vec::new()),
            };
            (directories, moved) = (Vec::new(), later);
            for node in now {
                let death = here.deaths.remove(&node.inode).or_else(|| elsewhere.deaths.remove(&node.inode));
                let back = match death {
                    Some(death) => self.one(&death, &node).await.map(|()| Some(node)),
                    None => {
                        let lives = here.living.get(&node.inode);
                        let named = self.elsewhere(&node, lives.or(elsewhere.living.get(&node.inode))).await;
                        // It lives in this tree, so its contents come back at its present place. A copy has them already.
                        let lives = lives.filter(|_| self.copier.is_none());
                        named.map(|()| lives.map(|path| Node { path: path.clone(), ..node }))
                    }
                };
                match back {
                    Ok(back) => directories.extend(back.filter(|node| node.inode.is_directory())),
                    Err(failure) => {
                        self.note(failure)?;
                        broken = true;
                    }
                }
            }
        }
        if broken { Err(Failure::Reported) } else { Ok(()) }
    }

    /// Undoes a death, under the name that the entry had.
    pub async fn one(&self, death: &Death, node: &Node) -> Outcome {
        let undeleted = match self.undelete(death, node).await {
            Err(error) if error.is_exists() && self.replace => {
                self.remove(node).await?;
                if self.plan.is_some() { Ok(()) } else { self.undelete(death, node).await }
            }
            undeleted => undeleted,
        };
        undeleted.map_err(|error| failure(&node.path, error))?;
        self.is_back(node)
    }

    /// A dry run only looks.
    async fn undelete(&self, death: &Death, node: &Node) -> eggs_client::Result<()> {
        match &self.plan {
            Some(_) => self.look(node).await,
            None => self.client.undelete(death, node.directory, node.name()).await.map(drop),
        }
    }

    fn is_back(&self, node: &Node) -> Outcome {
        let counts = &self.counts;
        if node.inode.is_directory() { &counts.directories } else { &counts.files }.fetch_add(1, Relaxed);
        self.plan.as_ref().map_or(Ok(()), |plan| plan.say("+ ", node))
    }

    /// For a dry run: checks whether the name is free, with the errors of the cluster.
    async fn look(&self, node: &Node) -> eggs_client::Result<()> {
        let prefix = Bytes::copy_from_slice(node.name());
        let options = ListOptions { prefix, page: 1, ..ListOptions::default() };
        match self.client.list_inode(node.directory, options).next().await {
            Ok(Some(entry)) if entry.name == node.name() => Err(ClientError::Refused {
                kind: Refusal::Exists,
                reason: "file exists".to_owned(),
                path: node.path.to_string(),
            }),
            // Nothing lives in a dead directory.
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes what has the name now.
    async fn remove(&self, node: &Node) -> Outcome {
        if let Some(plan) = &self.plan {
            return plan.say("- ", node);
        }
        let failed = |error: ClientError| failure(&node.path, error);
        let directory = self.client.directory_inode(node.directory).await.map_err(failed)?;
        match directory.unlink(node.name()).await {
            Err(error) if error.refusal() == Some(Refusal::IsDirectory) => {
                remove_tree(&self.client, node.path.clone(), self.command).await
            }
            removed => removed.map_err(failed),
        }
    }

    /// Handles an entry that lives under another name, and stays there.
    pub async fn elsewhere(&self, node: &Node, lives: Option<&TreePath>) -> Outcome {
        let failed = |error: ClientError| failure(&node.path, error);
        let metadata = match self.client.stat_inode(node.inode).await {
            Err(error) if error.is_not_found() => {
                return Err(Failure::refused(&node.path, "it cannot be had any more: it was purged"));
            }
            found => found.map_err(failed)?,
        };
        let Some(copier) = &self.copier else {
            let Some(lives) = lives else {
                let words = "was moved away since, and was not found; --copy puts a copy here";
                return Err(Failure::refused(&node.path, words));
            };
            self.counts.elsewhere.fetch_add(1, Relaxed);
            let words = match node.inode.is_directory() {
                true => format!(
                    "was moved to {lives} since, and stays there as it is now; --copy puts a copy here, as it was then"
                ),
                false => format!("was moved to {lives} since, and stays there; --copy puts a copy here"),
            };
            Failure::refused(&node.path, words).print(self.command);
            return Ok(());
        };
        let into = self.client.directory_inode(node.directory).await.map_err(failed)?;
        // The copier replaces files by files only.
        let there = into.lookup(node.name()).await.ok().map(|there| there.inode);
        if there.is_some_and(|there| there.is_directory() || node.inode.is_directory()) {
            if !self.replace {
                return Err(Failure::refused(&node.path, "file exists"));
            }
            self.remove(node).await?;
        }
        let entry = Entry {
            name: Bytes::copy_from_slice(node.name()),
            target: node.inode,
            created_at: Time::ZERO,
            died_at: None,
            owned: true,
            metadata: Some(metadata),
        };
        match &self.plan {
            Some(plan) => {
                let looked = self.look(node).await;
                if !self.replace {
                    looked.map_err(failed)?;
                }
                plan.say("+ ", node)?;
            }
            None => copier.0.copy_past_entry(into, entry, node.path.clone(), &copier.1).await?,
        }
        self.counts.copied.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Brings back what died in a directory: files many in one request, directories many at the same time.
    async fn many(&self, node: &Node, deaths: Vec<Death>, entered: &mut Entered<Node>) -> Outcome {
        let (directories, files): (Vec<_>, Vec<_>) =
            deaths.into_iter().partition(|death| death.target.is_directory());
        for deaths in files.chunks(NAMES_AT_ONCE) {
            let undeleted = match &self.plan {
                Some(_) => self.each(node, deaths).await,
                None => self.client.undelete_many(node.inode, deaths).await,
            };
            self.are_back(node, deaths, undeleted, entered).await?;
        }
        for deaths in directories.chunks(DIRECTORIES_AT_ONCE) {
            let undeleted = self.each(node, deaths).await;
            self.are_back(node, deaths, undeleted, entered).await?;
        }
        Ok(())
    }

    /// Undoes deaths with a request for each, all at the same time. The results are in the order of the deaths.
    async fn each(&self, node: &Node, deaths: &[Death]) -> Vec<eggs_client::Result<()>> {
        let undeletes = deaths.iter().cloned().map(|death| async move {
            let place = node.below(&death);
            self.undelete(&death, &place).await
        });
        join_all(undeletes).await
    }

    /// Counts what is back, and names what is not. Continues in the directories that are back.
    async fn are_back(
        &self,
        node: &Node,
        deaths: &[Death],
        undeleted: Vec<eggs_client::Result<()>>,
        entered: &mut Entered<Node>,
    ) -> Outcome {
        for (death, undeleted) in deaths.iter().zip(undeleted) {
            let place = node.below(death);
            let back = match undeleted {
                Ok(()) => self.is_back(&place),
                Err(error) if error.is_exists() && self.replace => self.one(death, &place).await,
                Err(error) => Err(failure(&place.path, error)),
            };
            match back {
                Ok(()) if place.inode.is_directory() => entered.children.push(place),
                Ok(()) => {}
                Err(failure) => {
                    self.note(failure)?;
                    entered.broken = true;
                }
            }
        }
        Ok(())
    }

    /// Says if the past lacks names that the directory had at that instant. What is left of them comes back all the same.
    async fn check_whole(&self, node: &Node, at: Time, entered: &mut Entered<Node>) -> Outcome {
        // A directory is refused at the first page, and single names are missing at the last one.
        let mut listing = self.client.list_inode(node.inode, ListOptions { at, ..ListOptions::default() });
        loop {
            match listing.next_page().await {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(()),
                Err(error) => return self.lacks(node, error, entered),
            }
        }
    }

    /// Says if names that the removal took were purged or collected since. What was deleted before it does not matter.
    async fn check_removed(
        &self,
        node: &Node,
        since: Time,
        until: Time,
        entered: &mut Entered<Node>,
    ) -> Outcome {
        match self.client.check_deaths(node.inode, since, until).await {
            Ok(()) => Ok(()),
            Err(error) => self.lacks(node, error, entered),
        }
    }

    fn lacks(&self, node: &Node, error: ClientError, entered: &mut Entered<Node>) -> Outcome {
        entered.broken = true;
        let is_not_kept = error.is_not_kept();
        let failure = failure(&node.path, error);
        self.note(if is_not_kept { explained(failure, "only the rest comes back") } else { failure })
    }

    /// Continues in the directories that existed then and exist now, or that were brought back. Returns the part of
    /// `moved` that is left, which has other names now.
    async fn living(
        &self,
        node: &Node,
        at: Time,
        mut moved: BTreeMap<Bytes, InodeId>,
        entered: &mut Entered<Node>,
    ) -> Outcome<Vec<Node>> {
        let place = |name: &[u8], inode| Node { directory: node.inode, inode, path: node.path.join(name) };
        let mut listing = self.client.list_inode(node.inode, ListOptions::default());
        loop {
            let page = match listing.next_page().await {
                Ok(Some(page)) => page,
                Ok(None) => break,
                // In a dry run the directory is still dead, so nothing lives in it.
                Err(error) if error.is_not_found() && self.plan.is_some() => break,
                Err(error) => return Err(failure(&node.path, error)),
            };
            for entry in page {
                let back = moved.get(&entry.name) == Some(&entry.target);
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

    fn note(&self, failure: Failure) -> Outcome {
        if failure.is_final() {
            return Err(failure);
        }
        failure.print(self.command);
        self.counts.refused.fetch_add(1, Relaxed);
        Ok(())
    }
}

impl Visitor for UndeleteTree {
    type Node = Node;

    /// Brings back the files and then the directories. Continues in these, and in those that were not deleted.
    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let (mut entered, mut moved) = (Entered { children: Vec::new(), broken: false }, BTreeMap::new());
        let (since, until) = (self.what.since(), self.what.until());
        let options = ListOptions { dead: true, since, until, ..ListOptions::default() };
        let mut listing = self.client.list_inode(node.inode, options);
        let mut deaths = Deaths { directory: node.inode, what: self.what, found: None };
        loop {
            let page = listing.next_page().await.map_err(|error| failure(&node.path, error))?;
            let ended = page.is_none();
            let mut found: Vec<Death> =
                page.unwrap_or_default().iter().filter_map(|entry| deaths.next(entry)).collect();
            found.extend(if ended { deaths.found.take() } else { None });
            let (dead, others): (Vec<_>, Vec<_>) = found.into_iter().partition(|death| death.owned);
            moved.extend(others.into_iter().map(|death| (death.name, death.target)));
            self.many(node, dead, &mut entered).await?;
            if ended {
                break;
            }
        }
        match self.what {
            What::AsOf(at) => {
                self.check_whole(node, at, &mut entered).await?;
                let moved = self.living(node, at, moved, &mut entered).await?;
                self.moved.lock().unwrap_or_else(PoisonError::into_inner).extend(moved);
            }
            What::Removed { since, until } => {
                self.check_removed(node, since, until, &mut entered).await?;
                // An earlier undelete may have brought back only a part.
                if !moved.is_empty() {
                    self.living(node, Time::ZERO, moved, &mut entered).await?;
                }
            }
        }
        Ok(entered)
    }

    async fn leave(&self, _node: &Node, _broken: bool) -> Outcome {
        Ok(())
    }
}

/// Finds the death to undo for each name in a listing of the dead.
struct Deaths {
    directory: InodeId,
    what: What,
    found: Option<Death>,
}

impl Deaths {
    /// Returns the death of the previous name, once an entry has another name.
    fn next(&mut self, entry: &Entry) -> Option<Death> {
        let before = self.found.take_if(|found| found.name != entry.name);
        let death = Death::of(self.directory, entry)?;
        // The deaths of a name come in order. Here an inode returned to its name and died once more.
        let again = |found: &Death| !found.owned && death.owned && found.target == death.target;
        let is_it = match self.what {
            What::AsOf(at) => death.was_there(at) || self.found.as_ref().is_some_and(again),
            What::Removed { .. } => true,
        };
        if is_it {
            self.found = Some(death);
        }
        before
    }
}
