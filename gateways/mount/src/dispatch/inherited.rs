//! Directories that the kernel got from an earlier mount process: working directories, and the roots of bind
//! mounts.
//!
//! The kernel never looks these up again, so the first request about one waits until its metadata has arrived
//! from the cluster. Its name and its ancestors' names are searched for in their parents, because
//! human-readable paths and MT-20 need them.

use std::sync::Arc;
use std::time::Duration;

use eggs_client::{ClientError, Metadata};
use eggs_mount_core::request::NameInDir;
use eggs_mount_core::{Errno, Event, NodeId, Request, View};
use eggs_proto::InodeId;
use eggs_proto::lineage::Lineage;

use crate::backend::errors::errno;
use crate::backend::{found, instant};
use crate::dispatch::RunningMount;
use crate::kernel::Responder;

/// How long a program waits while the names of its directory's ancestors are searched for. Parents may have
/// millions of entries, and the request works without the names.
const PATH_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

impl RunningMount {
    /// Like [`RunningMount::ask`], for a process that has taken over a connection.
    pub fn ask_after_others(self: &Arc<Self>, request: Request, responder: Responder) {
        let unknown = self.names().unknown_directories(&request);
        let Some(&(node, ..)) = unknown.first() else { return self.ask(request, responder) };
        let id = self.wait(responder, (request.about().0, node), self.data_patience());
        let mount = Arc::clone(self);
        self.spawn(async move {
            match mount.adopt(unknown).await {
                Ok(()) => mount.report(Event::Asked { id, request }),
                Err(errno) => mount.respond(id, Err(errno)),
            }
        });
    }

    async fn adopt(&self, directories: Vec<(NodeId, View, InodeId)>) -> Result<(), Errno> {
        for (_, view, inode) in directories {
            let described = self.cluster.client.at(instant(view)).stat_inode(inode).await;
            let described = described.map_err(|error| match errno(&error) {
                Errno::NOENT => Errno::STALE,
                errno => errno,
            })?;
            if view == View::Now {
                let searched =
                    tokio::time::timeout(PATH_SEARCH_TIMEOUT, self.adopt_in_place(described.clone())).await;
                if !matches!(searched, Ok(Ok(()))) {
                    tracing::warn!(%inode, ?searched, "cannot find the path of a directory that is in use");
                }
            }
            self.names().adopt(found(described), None);
        }
        Ok(())
    }

    /// Creates nodes for a directory and its ancestors, from the top down. Creates none if the directory was
    /// removed or is no longer below the mounted directory.
    async fn adopt_in_place(&self, mut here: Metadata) -> Result<(), ClientError> {
        let client = &self.cluster.client;
        let mut lineage = Lineage::of(here.inode);
        let mut way = Vec::new();
        loop {
            lineage.add(here.parent.unwrap_or_default());
            let Some(parent) = lineage.missing() else { return Ok(()) };
            way.push((here, parent));
            if self.names().knows(parent) {
                break;
            }
            here = client.stat_inode(parent).await?;
        }
        for (below, directory) in way.into_iter().rev() {
            let entry = client.entry_of(directory, below.inode).await?;
            self.names().adopt(found(below), entry.map(|entry| NameInDir { directory, name: entry.name }));
        }
        Ok(())
    }
}
