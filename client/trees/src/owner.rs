//! Changes the owner and group of files and whole directories.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_client::{AttributeChanges, Metadata};
use eggs_proto::{InodeId, Time};

use crate::error::unless_missing;
use crate::options::options;
use crate::path::stat_behind_links;
use crate::run::Run;
use crate::walk::{self, Entered, Visitor, with_attributes};
use crate::{About, ClusterPath, Operation, Result, TreePath, Trees};

const SET_USER: u32 = 0o4000;
/// The set-group-id bit, with the permission without which it does not apply to programs.
const SET_GROUP: u32 = 0o2010;

options! {
    /// Options of [`Trees::chown`]. An id that is not set stays as it is.
    pub struct ChownOptions {
        /// The new owner.
        uid: Option<u32>,
        /// The new group.
        gid: Option<u32>,
        /// Changes a directory with everything in it. Links in it are changed themselves, and not followed.
        recursive: bool,
    }
}

impl Trees {
    /// Changes the owner or group of what a path leads to, and returns the number of entries changed. As on Linux, a program loses its
    /// set-user-id and set-group-id bits.
    pub fn chown<'a>(&'a self, path: &'a ClusterPath, options: &'a ChownOptions) -> Operation<'a, u64> {
        Box::pin(async move {
            let run = Run::new(self);
            let chown = Arc::new(Chown { run: run.clone(), options: options.clone(), changed: 0.into() });
            let result = async {
                let found = stat_behind_links(&self.client.at(Time::ZERO), path).await?;
                chown.change(&found).await.about(path)?;
                if options.recursive && found.is_directory() {
                    walk::visit(chown.clone(), vec![(found.inode, path.into())], &run).await?;
                }
                Ok(())
            };
            run.finish(result.await, chown.changed.load(Relaxed))
        })
    }
}

struct Chown {
    run: Run,
    options: ChownOptions,
    changed: AtomicU64,
}

impl Chown {
    async fn change(&self, found: &Metadata) -> eggs_client::Result<()> {
        let set_ids = if found.mode & SET_GROUP == SET_GROUP { 0o6000 } else { SET_USER };
        let mode = (!found.is_directory() && found.mode & set_ids != 0).then_some(found.mode & !set_ids);
        let ChownOptions { uid, gid, .. } = self.options;
        let changes = AttributeChanges { mode, uid, gid, ..AttributeChanges::default() };
        self.run.client().set_attributes_inode(found.inode, changes).await?;
        self.changed.fetch_add(1, Relaxed);
        Ok(())
    }
}

impl Visitor for Chown {
    type Node = (InodeId, TreePath);

    /// Changes the entries of a directory. Those that another program removes meanwhile are left out.
    async fn enter(&self, (inode, path): &mut Self::Node, entered: &mut Entered<Self::Node>) -> Result {
        let (path, mut listing) = (&*path, self.run.client().list_inode(*inode, with_attributes()));
        while let Some(page) = unless_missing(listing.next_page().await).about(path)?.flatten() {
            let found: Vec<(TreePath, Metadata)> = page
                .into_iter()
                .filter_map(|entry| Some((path.join(&entry.name), entry.metadata?)))
                .collect();
            let below = found.iter().filter(|(_, found)| found.is_directory());
            entered.children.extend(below.map(|(path, found)| (found.inode, path.clone())));
            let change = |(path, found): (TreePath, Metadata)| async move {
                unless_missing(self.change(&found).await).map(drop).about(&path)
            };
            entered.broken |= self.run.each(found, change).await?;
        }
        Ok(())
    }
}
