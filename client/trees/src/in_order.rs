//! Visits a tree in the order of its names, one entry after the other.
//!
//! This needs one page for each directory above the entry. To restore the order after the parallel walker would take the whole tree.

use eggs_client::{Entry, ListOptions, Listing, View};
use futures_util::future::BoxFuture;

use crate::options::options;
use crate::path::behind_links;
use crate::run::Run;
use crate::{ClusterPath, Error, Event, Failed, Result, Totals, TreePath, Trees};

options! {
    /// Options of [`Trees::walk`]. All are off at first.
    pub struct WalkOptions {
        /// Reports and counts nothing but directories.
        only_directories: bool,
        /// Fills in [`Entry::metadata`] and [`Totals::bytes`].
        attributes: bool,
        /// Enters no directory that is this far below the path.
        max_depth: Option<u32>,
    }
}

impl Trees {
    /// Reports [`Event::Listing`] for the directory at `path`, and then everything below it as [`Event::Walked`]: depth first, in the
    /// order of names. [`Trees::find`] is faster.
    pub fn walk<'a>(
        &'a self,
        view: &'a View,
        path: &'a ClusterPath,
        options: &'a WalkOptions,
    ) -> BoxFuture<'a, Result<Totals, Failed<Totals>>> {
        Box::pin(async move {
            let (run, mut totals) = (Run::new(self), Totals::default());
            let result = walk(&run, view, path, options, &mut totals).await;
            run.finish(result, totals)
        })
    }
}

/// A directory above the entry that is reported.
struct Level {
    listing: Listing,
    path: TreePath,
    /// One entry is read ahead, to know which is the last.
    next: Option<Entry>,
}

async fn walk(
    run: &Run,
    view: &View,
    path: &ClusterPath,
    options: &WalkOptions,
    totals: &mut Totals,
) -> Result {
    let real = behind_links(view, path).await?;
    let root = view.directory(real.as_bytes()).await.map_err(|error| Error::of(path, error))?;
    run.report(Event::Listing(&path.into()))?;
    let (mut levels, mut has_more) = (Vec::new(), Vec::new());
    let mut entering = Some((root.inode(), TreePath::from(path)));
    loop {
        if let Some((inode, path)) = entering.take() {
            let listing = view
                .list_inode(inode, ListOptions { attributes: options.attributes, ..ListOptions::default() });
            let mut level = Level { listing, path, next: None };
            level.read_ahead(run, options).await?;
            levels.push(level);
        }
        let depth = levels.len();
        let Some(level) = levels.last_mut() else { return Ok(()) };
        let Some(entry) = level.next.take() else {
            levels.pop();
            continue;
        };
        level.read_ahead(run, options).await?;
        has_more.truncate(depth - 1);
        has_more.push(level.next.is_some());
        let path = level.path.join(&entry.name);
        totals.count(entry.target, entry.metadata.as_ref());
        run.report(Event::Walked { path: &path, entry: &entry, has_more: &has_more })?;
        if entry.target.is_directory() && options.max_depth.is_none_or(|max| depth < max as usize) {
            entering = Some((entry.target, path));
        }
    }
}

impl Level {
    /// A refusal ends this directory, and no other. The past may lack names whose old versions were collected.
    async fn read_ahead(&mut self, run: &Run, options: &WalkOptions) -> Result {
        while self.next.is_none() {
            match self.listing.next().await {
                Ok(Some(entry)) if options.only_directories && !entry.target.is_directory() => {}
                Ok(None) => break,
                Ok(next) => self.next = next,
                Err(error) => return run.tolerate(Error::of(&self.path, error)),
            }
        }
        Ok(())
    }
}
