//! New files that a mount has not published yet (SH-23). They look empty, whatever was written to them.
//!
//! A copy of a tree leaves them out, as a snapshot does, and keeps what the destination has under their names. A move that copies is
//! refused, because it would take their names from their writers.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use eggs_client::{ListOptions, View};
use eggs_proto::{InodeId, Time};

use crate::error::unless_missing;
use crate::run::Run;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, Result, TreePath, Trees};

pub(crate) fn report_left_out(run: &Run, path: impl Display) -> Result {
    run.report(Event::Skipped(&Error::refused(path, "it is left out: a mount has not finished writing it")))
}

/// Returns a placeholder at or below `path`.
pub(crate) async fn find(trees: &Trees, path: &ClusterPath) -> Result<Option<TreePath>> {
    let client = trees.client();
    let top = client.stat(path).await.about(path)?;
    if top.is_directory() {
        let run = Run::new(trees);
        let search = Arc::new(Search { view: client.at(Time::ZERO), found: OnceLock::new() });
        let visited = walk::visit(search.clone(), vec![(top.inode, path.into())], &run).await;
        return Ok(run.finish(visited, search.found.get().cloned())?);
    }
    if top.size > 0 {
        return Ok(None);
    }
    let parent = client.directory(path.parent()).await.about(path)?;
    let prefix = Bytes::copy_from_slice(path.name().unwrap_or_default());
    let mut listing = parent.list(ListOptions { prefix, page: 1, ..ListOptions::default() });
    listing.next_page().await.about(path)?;
    Ok(listing.is_placeholder(top.inode).then(|| path.into()))
}

struct Search {
    view: View,
    found: OnceLock<TreePath>,
}

impl Visitor for Search {
    type Node = (InodeId, TreePath);

    async fn enter(&self, (directory, path): &mut Self::Node, entered: &mut Entered<Self::Node>) -> Result {
        let mut listing = self.view.list_inode(*directory, ListOptions::default());
        while self.found.get().is_none()
            && let Some(page) = unless_missing(listing.next_page().await).about(&*path)?.flatten()
        {
            for entry in
                page.into_iter().filter(|entry| !is_uploads(&entry.name, entry.target.is_directory()))
            {
                if entry.target.is_directory() {
                    entered.children.push((entry.target, path.join(&entry.name)));
                } else if listing.is_placeholder(entry.target) {
                    self.found.get_or_init(|| path.join(&entry.name));
                }
            }
        }
        Ok(())
    }
}

/// Whether this is the directory with the parts of unfinished S3 uploads. No copy reads, writes or removes it.
pub(crate) fn is_uploads(name: &[u8], is_directory: bool) -> bool {
    is_directory && name == eggs_s3_core::key::UPLOADS.as_bytes()
}
