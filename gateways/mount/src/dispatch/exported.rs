//! Finds the nodes of file handles again, before the requests of an exported mount (MT-24).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use eggs_client::ClientError;
use eggs_client::internal::Internal;
use eggs_mount_core::names::{FileObservation, HandleCheck};
use eggs_mount_core::numbers::number;
use eggs_mount_core::{Errno, Event, NodeId, Request};
use eggs_proto::InodeId;
use parking_lot::Mutex;

use crate::backend::errors::errno;
use crate::backend::{found, is_out_of_reach};
use crate::dispatch::RunningMount;
use crate::dispatch::reopened::ReopenedFiles;
use crate::handle_locations::HandleLocationStore;
use crate::kernel::Responder;
use crate::resumable::ResumableHandles;

/// Maximum number of cached directories. At the limit, all are dropped.
const DIRECTORIES_MAX: usize = 16_384;

#[derive(Debug)]
pub(crate) struct NfsExport {
    pub observations: HandleLocationStore,
    pub resumable: ResumableHandles,
    pub(super) reopened: ReopenedFiles,
    /// When directories were last seen below the root.
    inside: Mutex<BTreeMap<InodeId, Instant>>,
}

impl NfsExport {
    pub fn new(observations: HandleLocationStore) -> NfsExport {
        NfsExport {
            observations,
            resumable: ResumableHandles::default(),
            reopened: ReopenedFiles::default(),
            inside: Mutex::default(),
        }
    }

    /// Returns whether a directory is below the mount's root. The hidden directory of a hard-linked file
    /// (anchor) does not count, because it does not say where the file's names are.
    pub async fn has(&self, mount: &RunningMount, directory: InodeId) -> Result<bool, ClientError> {
        let root = mount.names().directory_for_space(NodeId::ROOT);
        let believed = mount.names().believed();
        if root == InodeId::ROOT
            || self.inside.lock().get(&directory).is_some_and(|at| at.elapsed() < believed)
        {
            return Ok(true);
        }
        let asked_at = Instant::now();
        if directory.is_anchor()
            || Internal(&mount.cluster.client).lineage(directory, root).await?.end() != root
        {
            return Ok(false);
        }
        let mut inside = self.inside.lock();
        if inside.len() >= DIRECTORIES_MAX {
            inside.clear();
        }
        inside.insert(directory, asked_at);
        Ok(true)
    }
}

fn stale_if_gone(error: &ClientError) -> Errno {
    if is_out_of_reach(error) { Errno::STALE } else { errno(error) }
}

/// Finds the nodes of one request.
struct HandleResolver<'a> {
    mount: &'a RunningMount,
    export: &'a NfsExport,
    /// Whether the kernel has asked for a node that it does not know. The kernel then counts only the one
    /// lookup in the reply.
    is_new_to_kernel: bool,
    /// False during a truncation, when the kernel cannot drop pages.
    may_drop_pages: bool,
    /// Nodes with an extra lookup count that keeps them alive until the request has started.
    borrowed: Vec<NodeId>,
}

impl RunningMount {
    /// Like [`RunningMount::ask`], but first finds the request's nodes again.
    pub fn ask_exported(self: &Arc<Self>, export: Arc<NfsExport>, request: Request, responder: Responder) {
        let (what, Some((node, name))) = request.about() else { return self.ask(request, responder) };
        let is_new_to_kernel = name.is_some_and(|name| name == "." || name == "..");
        let id = self.wait(responder, (what, node), self.data_patience());
        let mount = Arc::clone(self);
        self.spawn(async move {
            let mut search = HandleResolver {
                mount: &mount,
                export: &export,
                is_new_to_kernel,
                may_drop_pages: !matches!(request, Request::Truncate { .. }),
                borrowed: Vec::new(),
            };
            match Box::pin(search.prepare(node, request)).await {
                Ok(request) => mount.report(Event::Asked { id, request }),
                Err(errno) => mount.respond(id, Err(errno)),
            }
            for node in search.borrowed {
                mount.report(Event::Forgotten { node, count: 1 });
            }
        });
    }
}

impl HandleResolver<'_> {
    /// Finds a request's nodes. A lookup of `..` becomes a lookup of `.` in the parent.
    async fn prepare(&mut self, node: NodeId, request: Request) -> Result<Request, Errno> {
        match request {
            Request::Lookup { name, thread, .. } if name == ".." => {
                let parent = self.parent_of(node).await?;
                self.find(parent, false).await?;
                return Ok(Request::Lookup { parent, name: ".".into(), thread });
            }
            Request::Rename { to: (other, _), .. } | Request::Link { node: other, .. } => {
                self.find(other, false).await?;
            }
            _ => {}
        }
        self.find(node, matches!(request, Request::Open { .. } | Request::Truncate { .. })).await?;
        Ok(request)
    }

    async fn parent_of(&self, node: NodeId) -> Result<NodeId, Errno> {
        let described = self.mount.cluster.client.stat_inode(node.directory().ok_or(Errno::STALE)?).await;
        let parent = described.map_err(|error| stale_if_gone(&error))?.parent.ok_or(Errno::STALE)?;
        Ok(self.mount.names().node_of(parent).unwrap_or(number(parent, 0)))
    }

    async fn find(&mut self, node: NodeId, opens: bool) -> Result<(), Errno> {
        if self.mount.names().borrow_node(node) {
            self.borrowed.push(node);
        }
        let check = self.mount.names().handle_check(node, opens, self.mount.started.elapsed());
        match check {
            HandleCheck::Nothing => Ok(()),
            HandleCheck::Inside(directory) => self.check_inside(directory).await,
            HandleCheck::Directory(inode) => self.find_directory(node, inode).await,
            HandleCheck::File(Some(seen)) => self.find_file(seen).await,
            HandleCheck::File(None) => {
                let seen = self.export.observations.find(node).await.map_err(|_| Errno::IO)?;
                self.find_file(seen.ok_or(Errno::STALE)?).await
            }
        }
    }

    async fn find_directory(&mut self, node: NodeId, inode: InodeId) -> Result<(), Errno> {
        self.check_inside(inode).await?;
        if self.mount.names().knows(inode) {
            return Ok(());
        }
        let described =
            self.mount.cluster.client.stat_inode(inode).await.map_err(|error| stale_if_gone(&error))?;
        let is_living = described.parent.is_some_and(|parent| !parent.is_null()) && !inode.is_anchor();
        let mut names = self.mount.names();
        if is_living && !names.knows(inode) {
            names.adopt(found(described), None);
            if self.is_new_to_kernel {
                self.borrowed.push(node);
            }
        }
        Ok(())
    }

    async fn find_file(
        &mut self,
        FileObservation { node, identity, name }: FileObservation,
    ) -> Result<(), Errno> {
        let mount = self.mount;
        let asked = mount.names().changes();
        let newest = mount.cluster.locate(name, identity).await.map_err(|error| stale_if_gone(&error))?;
        let (described, name) = newest.ok_or(Errno::STALE)?;
        self.check_inside(name.directory).await?;
        let before = mount.names().version(node);
        let has_changed = self.may_drop_pages && before.is_some_and(|before| before != described.inode);
        if has_changed {
            mount.refresh(node).await?;
        }
        let now = mount.names().found_again(node, name, found(described), asked);
        // Record the extra lookup count so that it is released later. The exception is a node that the kernel
        // got from an earlier mount process: the kernel will forget that lookup itself.
        if self.is_new_to_kernel || before.is_some() || now != node {
            self.borrowed.push(now);
        }
        if has_changed {
            mount.notices.drop_pages(node, None).await;
        }
        if now == node { Ok(()) } else { Err(Errno::STALE) }
    }

    async fn check_inside(&self, directory: InodeId) -> Result<(), Errno> {
        let is_inside =
            self.export.has(self.mount, directory).await.map_err(|error| stale_if_gone(&error))?;
        if is_inside { Ok(()) } else { Err(Errno::STALE) }
    }
}
