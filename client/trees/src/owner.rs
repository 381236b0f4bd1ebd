//! Changes the owner and group of files and whole directories.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_client::{AttributeChanges, Entry, Metadata};
use eggs_proto::Time;

use crate::error::unless_missing;
use crate::options::options;
use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::path::stat_behind_links;
use crate::run::OperationRun;
use crate::{About, ClusterPath, Operation, Result, Trees};

const SET_USER: u32 = 0o4000;
/// The set-group-id bit together with the group execute bit. Set-group-id applies to programs only if both
/// are set.
const SET_GROUP: u32 = 0o2010;

options! {
    /// Options of [`Trees::chown`]. An id that is not set stays as it is.
    pub struct ChownOptions {
        /// The new owner.
        uid: Option<u32>,
        /// The new group.
        gid: Option<u32>,
        /// Changes a directory recursively. Links in it are changed themselves, and not followed.
        recursive: bool,
    }
}

impl Trees {
    /// Changes the owner or group of a path, following links, and returns the number of entries changed. As
    /// on Linux, a program loses its set-user-id and set-group-id bits.
    pub fn chown<'a>(&'a self, path: &'a ClusterPath, options: &'a ChownOptions) -> Operation<'a, u64> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let chown = Arc::new(Chown { run: run.clone(), options: options.clone(), changed: 0.into() });
            let result = async {
                let view = self.client.at(Time::ZERO);
                let found = stat_behind_links(&view, path).await?;
                chown.change(&found).await.about(path)?;
                if options.recursive && found.is_directory() {
                    let root = PagedDirectory::root(found.inode, path.into(), ());
                    pages::visit(chown.clone(), &view, vec![root], &run).await?;
                }
                Ok(())
            };
            run.finish(result.await, chown.changed.load(Relaxed))
        })
    }
}

struct Chown {
    run: OperationRun,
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

impl PageVisitor for Chown {
    type State = ();
    const NEEDS_EVERY_DIRECTORY: bool = false;

    fn below(&self, _: &PagedDirectory, entry: &Entry) -> Option<()> {
        entry.metadata.is_some().then_some(())
    }

    /// Changes the entries of a page, skipping any that are removed concurrently.
    async fn page(&self, node: &PagedDirectory, entries: Vec<Entry>) -> Result<bool> {
        let change = |entry: Entry| async move {
            let Some(found) = &entry.metadata else { return Ok(()) };
            unless_missing(self.change(found).await).map(drop).about(node.path.join(&entry.name))
        };
        self.run.each(entries, change).await
    }
}
