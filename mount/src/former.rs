//! Directories that the kernel got from a former process of the mount: working directories, and the roots of bind mounts.
//!
//! The kernel never looks these up again, so the first request about one waits until the cluster has described it.

use std::sync::Arc;

use eggs_mount_core::{Errno, Event, NodeId, Request, View};
use eggs_proto::InodeId;

use crate::cluster::{found, instant};
use crate::errors::Failure;
use crate::kernel::Respond;
use crate::turn::Mount;

impl Mount {
    /// As [`Mount::ask`], for a process that has taken over a connection.
    pub fn ask_after_others(self: &Arc<Self>, request: Request, respond: Respond, caller: u32) {
        let unknown = self.names().unknown_directories(&request);
        let Some(&(node, ..)) = unknown.first() else { return self.ask(request, respond, caller) };
        let id = self.wait(respond, caller, (request.about().0, node), self.data_patience());
        let mount = Arc::clone(self);
        self.spawn(async move {
            match mount.adopt(unknown).await {
                Ok(()) => mount.report(Event::Asked { id, request }),
                Err(errno) => {
                    mount.waiting.take(id).into_iter().for_each(|waiter| waiter.respond.send(Err(errno)))
                }
            }
        });
    }

    async fn adopt(&self, directories: Vec<(NodeId, View, InodeId)>) -> Result<(), Errno> {
        for (node, view, inode) in directories {
            let described = self.cluster.client.at(instant(view)).stat_inode(inode).await;
            let described = described.map_err(|error| match Failure::Cluster(error).errno() {
                Errno::NOENT => Errno::STALE,
                errno => errno,
            })?;
            self.names().adopt(node, found(described));
        }
        Ok(())
    }
}
