//! Placeholders are new files that a mount has not published yet (SH-23). They look empty regardless of what
//! has been written to them.
//!
//! A tree copy skips them, as a snapshot does, and keeps whatever the destination has under their names. A
//! copy of the single file is refused. So is a move by copying, which would take the names away from their
//! writers.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, ListOptions, Metadata, View};
use eggs_proto::{InodeId, Time, pb};

use crate::error::{unless_missing, unless_refused};
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, Result, TreePath, Trees};

const UNFINISHED: &str = "skipped: a mount has not finished writing it";

pub(crate) fn report_left_out(run: &OperationRun, path: impl Display) -> Result {
    run.report(Event::Skipped(&Error::refused(path, UNFINISHED)))
}

/// Fails if `file`, which `view` has at `path`, is a placeholder.
pub(crate) async fn refuse_named(view: &View, path: &ClusterPath, file: &Metadata) -> Result {
    let may_be_one = view.time().is_unset() && file.is_file() && file.size == 0;
    // A user who may read the file is not always allowed to list its directory.
    if may_be_one
        && unless_refused(is_placeholder(view.client(), path, file.inode).await).about(path)? == Some(true)
    {
        return Err(Error::refused(path, UNFINISHED));
    }
    Ok(())
}

async fn is_placeholder(client: &Client, path: &ClusterPath, file: InodeId) -> eggs_client::Result<bool> {
    let parent = client.directory(path.parent()).await?;
    let prefix = Bytes::copy_from_slice(path.name().unwrap_or_default());
    let mut listing = parent.list(ListOptions { prefix, page: 1, ..ListOptions::default() });
    listing.next_page().await?;
    Ok(listing.is_placeholder(file))
}

/// Finds a placeholder (a new file that a mount has not published yet) at or below `path`, and returns its
/// path.
pub(crate) async fn find(trees: &Trees, path: &ClusterPath) -> Result<Option<TreePath>> {
    let client = trees.client();
    let top = client.stat(path).await.about(path)?;
    if top.is_directory() {
        let run = OperationRun::new(trees);
        let search = Arc::new(PlaceholderSearch { view: client.at(Time::ZERO), found: OnceLock::new() });
        let visited = walk::visit(search.clone(), vec![(top.inode, path.into())], &run).await;
        return Ok(run.finish(visited, search.found.get().cloned())?);
    }
    if is_written(client, top.inode, None).await.about(path)? {
        return Ok(Some(path.into()));
    }
    if top.size > 0 {
        return Ok(None);
    }
    Ok(is_placeholder(client, path, top.inode).await.about(path)?.then(|| path.into()))
}

/// Returns whether a mount has reported that it is changing the file.
async fn is_written(
    client: &Client,
    file: InodeId,
    listed: Option<pb::Attributes>,
) -> eggs_client::Result<bool> {
    let found = match listed {
        None => Upkeep::new(client).attributes_of(file).await?,
        listed => listed,
    };
    Ok(found.is_some_and(|found| found.written_until > client.now().0))
}

struct PlaceholderSearch {
    view: View,
    found: OnceLock<TreePath>,
}

impl Visitor for PlaceholderSearch {
    type Node = (InodeId, TreePath);

    async fn enter(&self, (directory, path): &mut Self::Node, entered: &mut Entered<Self::Node>) -> Result {
        let mut listing =
            self.view.list_inode(*directory, ListOptions { attributes: true, ..ListOptions::default() });
        while self.found.get().is_none()
            && !listing.has_ended()
            && let Some(page) = unless_missing(listing.next_entries().await).about(&*path)?
        {
            for entry in page {
                let target = InodeId(entry.target);
                if target.is_directory() {
                    entered
                        .children
                        .extend((!is_uploads(&entry.name, true)).then(|| (target, path.join(&entry.name))));
                } else if entry.placeholder
                    || is_written(self.view.client(), target, entry.attributes).await.about(&*path)?
                {
                    self.found.get_or_init(|| path.join(&entry.name));
                }
            }
        }
        Ok(())
    }
}

/// Returns whether this is the directory that holds the parts of unfinished S3 uploads. Copies never read,
/// write or remove it.
pub(crate) fn is_uploads(name: &[u8], is_directory: bool) -> bool {
    is_directory && name == eggs_s3_core::key::UPLOADS.as_bytes()
}
