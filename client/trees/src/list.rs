//! Lists the current or former (dead) entries of a path, as `ls` does. Works page by page, so that a
//! directory with millions of entries is not held in memory.

use std::cmp::Reverse;
use std::sync::Arc;

use eggs_client::{Census, ClientError, Entry, ListOptions, View, system_time};
use eggs_proto::{InodeId, Time};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::error::unless_missing;
use crate::options::options;
use crate::run::OperationRun;
use crate::trash::{DirectoryWithDeletions, subdirectories_with_deletions};
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, ListedEntry, Operation, Result, Totals, TreePath, Trees};

/// Maximum number of symbolic links read concurrently.
const LINKS_AT_ONCE: usize = 16;

options! {
    /// Options of [`Trees::list`]. All are off by default.
    pub struct ListingOptions {
        /// Lists a directory itself instead of its contents.
        itself: bool,
        /// If the path is a link to a directory, lists that directory. A path that ends with `/` always does.
        follow_link: bool,
        /// After a directory, lists each directory in it. A listing of former (dead) entries also enters deleted
        /// directories, and skips the trees in which nothing was ever deleted.
        recursive: bool,
        /// Fills in [`Entry::metadata`] and [`ListedEntry::link`].
        details: bool,
        /// Lists entries that were deleted, replaced or moved away. If the path is not currently a directory,
        /// lists the former versions of that name.
        dead: bool,
        /// Restricts a listing of former (dead) entries to those that can be undeleted.
        only_deleted: bool,
        /// Restricts a listing of former (dead) entries to those that were deleted, replaced or moved at this
        /// time or later.
        died_since: Option<Time>,
        /// Restricts a listing of former (dead) entries to those that were deleted, replaced or moved before
        /// this time.
        died_before: Option<Time>,
        /// The order within each directory.
        order: Order,
        /// Reverses the order, which requires holding a whole directory in memory.
        reverse: bool,
    }
}

/// The order of a listing. Every order except the default holds a whole directory in memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Order {
    /// Bytewise order of names.
    #[default]
    Name,
    LargestFirst,
    LastModifiedFirst,
}

impl ListingOptions {
    fn wants(&self, entry: &Entry) -> bool {
        let since = self.died_since;
        let until = self.died_before;
        let is_then = |at| since.is_none_or(|since| since <= at) && until.is_none_or(|until| at < until);
        (entry.owned || !self.only_deleted) && entry.died_at.is_none_or(is_then)
    }
}

impl Trees {
    /// Reports [`Event::Listing`] for a directory and then its pages as [`Event::Listed`]. For any other path
    /// it reports one page.
    pub fn list<'a>(
        &'a self,
        view: &'a View,
        path: &'a ClusterPath,
        options: &'a ListingOptions,
    ) -> Operation<'a, Totals> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let view = view.clone();
            let options = options.clone();
            let lister = Arc::new(TreeLister {
                run,
                view,
                options,
                totals: Mutex::default(),
                census: OnceCell::new(),
            });
            lister.run.finish(lister.path(path).await, *lister.totals.lock())
        })
    }
}

struct TreeLister {
    run: OperationRun,
    view: View,
    options: ListingOptions,
    totals: Mutex<Totals>,
    census: OnceCell<Census>,
}

type Node = (TreePath, InodeId);

impl Visitor for TreeLister {
    type Node = Node;
    const IN_ORDER: bool = true;

    async fn enter(&self, (path, inode): &mut Node, entered: &mut Entered<Node>) -> Result {
        if self.options.dead && self.options.recursive {
            let below = subdirectories_with_deletions(self.census().await?, *inode).await.about(&*path)?;
            entered.children.extend(below.into_iter().map(|(name, inode, _)| (path.join(&name), inode)));
            // A user may not list a directory that only leads to the granted ones.
            if !self.view.client().reads_all_of(*inode).await.about(&*path)? {
                return Ok(());
            }
        }
        self.run.report(Event::Listing(path))?;
        // Subdirectories found before a refusal are still listed.
        self.directory(path, *inode, &mut entered.children).await.or_else(|error| self.run.tolerate(error))
    }
}

impl TreeLister {
    async fn census(&self) -> Result<&Census> {
        self.census.get_or_try_init(|| self.view.client().census_within(Census::PATIENCE)).await.about("")
    }

    async fn path(self: &Arc<Self>, path: &ClusterPath) -> Result {
        let found = self.view.lookup(path.as_bytes()).await;
        let is_gone = found.as_ref().is_err_and(ClientError::is_not_found);
        let is_parent_gone =
            async || self.view.directory(path.parent()).await.is_err_and(|error| error.is_not_found());
        if self.options.dead && is_gone && (self.options.recursive || is_parent_gone().await) {
            // The path may be a deleted file instead.
            if let Ok(deleted) =
                DirectoryWithDeletions::at(self.view.client(), self.census().await?, path).await
            {
                let roots = deleted.into_iter().map(|directory| (directory.path, directory.inode));
                return walk::visit(self.clone(), roots.collect(), &self.run).await;
            }
        }
        if self.options.dead && is_gone && self.deaths(path).await? {
            return Ok(());
        }
        let found = found.about(path)?;
        let mut inode = found.inode;
        if inode.is_symlink() && (path.means_directory() || self.options.follow_link) {
            inode = self.view.directory(path.as_bytes()).await.map_or(inode, |directory| directory.inode());
        }
        if self.options.dead && !inode.is_directory() {
            return self.deaths(path).await.map(drop);
        }
        if path.means_directory() && !inode.is_directory() {
            return Err(Error::refused(path, "not a directory"));
        }
        if self.options.itself || !inode.is_directory() {
            let entry = Entry {
                name: path.name().unwrap_or(b"/").to_vec().into(),
                target: found.inode,
                created_at: found.created_at,
                died_at: None,
                owned: true,
                metadata: Some(found.metadata),
            };
            return self.report(vec![itself(path, (entry, None))]).await;
        }
        walk::visit(self.clone(), vec![(path.into(), inode)], &self.run).await
    }

    /// Lists one directory, and adds to `below` the subdirectories that must be listed next.
    async fn directory(&self, path: &TreePath, inode: InodeId, below: &mut Vec<Node>) -> Result {
        let ListingOptions { dead, died_since, died_before, details, order, reverse, recursive, .. } =
            self.options;
        let since = died_since.unwrap_or_default();
        let until = died_before.unwrap_or_default();
        let attributes = details || order != Order::Name;
        let options = ListOptions { dead, since, until, attributes, ..ListOptions::default() };
        let mut listing = self.view.list_inode(inode, options);
        let mut all = Vec::new();
        let end = loop {
            let page = match listing.next_page_with_logins().await.about(path) {
                Ok(Some(page)) => page,
                Ok(None) => break Ok(()),
                // For some names, the version at the requested instant is no longer retained. Report the
                // other names before the error.
                Err(error) if listing.has_ended() && !error.is_final() => break Err(error),
                Err(error) => return Err(error),
            };
            for (entry, ended_by) in page.into_iter().filter(|(entry, _)| self.options.wants(entry)) {
                let path = path.join(&entry.name);
                if recursive && !dead && entry.target.is_directory() {
                    below.push((path.clone(), entry.target));
                }
                all.push(ListedEntry { path, entry, link: None, is_itself: false, ended_by });
            }
            if order == Order::Name && !reverse {
                self.report(std::mem::take(&mut all)).await?;
            }
        };
        let keys = |listed: &ListedEntry| {
            listed.entry.metadata.as_ref().map_or((0, None), |found| (found.size, system_time(found.mtime)))
        };
        match order {
            Order::Name => {}
            Order::LargestFirst => all.sort_by_key(|listed| Reverse(keys(listed).0)),
            Order::LastModifiedFirst => all.sort_by_key(|listed| Reverse(keys(listed).1)),
        }
        if reverse {
            all.reverse();
        }
        self.report(all).await.and(end)
    }

    /// Lists the former versions of one name. Returns false if there are none.
    async fn deaths(&self, path: &ClusterPath) -> Result<bool> {
        let Some(name) = path.name() else { return Ok(false) };
        // Filter by period on the client, so that a name that was removed outside the period is not reported
        // as missing.
        let prefix = name.to_vec().into();
        let attributes = self.options.details;
        let options = ListOptions { dead: true, prefix, attributes, ..ListOptions::default() };
        let mut listing = self.view.list(path.parent().as_bytes(), options).await.about(path)?;
        let mut has_died = false;
        while let Some(page) = listing.next_page_with_logins().await.about(path)? {
            // The listing is by prefix, and entries with exactly this name sort before longer names.
            let count = page.iter().take_while(|(entry, _)| entry.name[..] == *name).count();
            let is_last = count < page.len();
            has_died |= count > 0;
            let wanted = page.into_iter().take(count).filter(|(entry, _)| self.options.wants(entry));
            let wanted = wanted.map(|entry| itself(path, entry)).collect();
            self.report(wanted).await?;
            if is_last {
                break;
            }
        }
        Ok(has_died)
    }

    async fn report(&self, mut page: Vec<ListedEntry>) -> Result {
        let mut reads = Vec::new();
        for listed in &mut page {
            self.totals.lock().count(listed.entry.target, listed.entry.metadata.as_ref());
            if self.options.details && listed.entry.target.is_symlink() {
                reads.push(read_link(&self.view, listed));
            }
        }
        stream::iter(reads).buffer_unordered(LINKS_AT_ONCE).try_collect::<()>().await?;
        if page.is_empty() { Ok(()) } else { self.run.report(Event::Listed(&page)) }
    }
}

fn itself(path: &ClusterPath, (entry, ended_by): (Entry, Option<String>)) -> ListedEntry {
    ListedEntry { path: path.into(), entry, link: None, is_itself: true, ended_by }
}

async fn read_link(view: &View, listed: &mut ListedEntry) -> Result {
    let target = view.client().read_link_inode(listed.entry.target).await;
    // The link may have been removed after it was listed.
    listed.link = unless_missing(target).about(&listed.path)?;
    Ok(())
}
