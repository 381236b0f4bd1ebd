//! Support for exporting a mount through an NFS server (MT-24). The kernel then refers to nodes by file
//! handle, long after it has forgotten them.
//!
//! A handle is a node number. A directory's number determines its inode. A file's number does not, so the I/O
//! shell stores where each file was seen. Before a request, the shell finds the request's nodes again,
//! because no path lookup does that.

use std::time::Duration;

use eggs_proto::InodeId;

use super::dot_eggs::is_special;
use super::{Decision, Names, RequestStep};
use crate::request::{Entry, NameInDir, Reply};
use crate::{Errno, InodeInfo, NodeId, View};

/// Where a file was last seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileObservation {
    pub node: NodeId,
    pub identity: u64,
    pub name: NameInDir,
}

/// The check that the I/O shell must make before a request about a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandleCheck {
    Nothing,
    /// The file is being written in this directory. Check that the directory is below the mount's root.
    Inside(InodeId),
    /// Check that the directory is below the mount's root and has a node.
    Directory(InodeId),
    /// Check that the file is below the mount's root and has a node for its newest version. `None` means that
    /// only the I/O shell knows where the file was last seen.
    File(Option<FileObservation>),
}

impl Names {
    /// Enables export mode. Must be called before the first step. `generation` distinguishes this cluster's
    /// handles from other clusters' handles.
    pub fn export(&mut self, generation: u16) {
        self.exported_generation = Some(generation);
        self.nodes.observations = Some(Vec::new());
    }

    /// Returns the files that were seen under a new name since the last call.
    pub fn take_observations(&mut self) -> Vec<FileObservation> {
        self.nodes.observations.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the check needed before a request about a node. A request that `opens` the node does not trust
    /// earlier answers.
    pub fn handle_check(&self, id: NodeId, opens: bool, now: Duration) -> HandleCheck {
        let Some(node) = self.nodes.get(id) else {
            return id.directory().map_or(HandleCheck::File(None), HandleCheck::Directory);
        };
        if id == NodeId::ROOT || node.view != View::Now || is_special(node.inode()) || node.removed {
            return HandleCheck::Nothing;
        }
        if node.attributes.is_directory() {
            return HandleCheck::Directory(node.inode());
        }
        if !opens && (node.handles > 0 || now < node.known_until) {
            return HandleCheck::Nothing;
        }
        if node.written.is_some() {
            let name = node.name().filter(|name| !name.directory.is_anchor());
            return name.map_or(HandleCheck::Nothing, |name| HandleCheck::Inside(name.directory));
        }
        let identity = node.attributes.identity;
        HandleCheck::File(node.name().map(|name| FileObservation { node: id, identity, name: name.clone() }))
    }

    /// Increments a node's lookup count, so that the node survives if the kernel forgets it now. Returns
    /// false if the node does not exist.
    pub fn borrow_node(&mut self, id: NodeId) -> bool {
        self.nodes.count_lookup(id);
        self.nodes.get(id).is_some()
    }

    /// Returns the number of changes made through this mount so far, for [`Names::found_again`].
    pub fn changes(&self) -> u64 {
        self.changes
    }

    pub fn version(&self, id: NodeId) -> Option<InodeId> {
        self.nodes.get(id).map(super::nodes::KernelNode::inode)
    }

    /// Records where the file of an NFS handle was found, like a lookup that started when the mount's change
    /// counter was `asked`. Returns the file's node, with its lookup count incremented.
    pub fn found_again(&mut self, id: NodeId, name: NameInDir, found: InodeInfo, asked: u64) -> NodeId {
        if found.attributes.links.is_none() && self.is_as_asked(View::Now, &name, asked) {
            self.nodes.put(id, Some(name.clone()));
        }
        let id = self.seen((View::Now, name), found, asked).shown.node;
        if let Some(node) = self.nodes.get_mut(id) {
            // Avoid refusing the next open with ESTALE, because the kernel does not retry an open by handle.
            node.has_news = false;
        }
        id
    }

    /// Handles the kernel's lookup of `.` in the node of a file handle.
    pub(super) fn lookup_itself(&mut self, id: NodeId) -> Decision {
        let attributes = self.nodes.get(id).ok_or(Errno::STALE)?.attributes;
        self.nodes.count_lookup(id);
        let shown = self.show(id, attributes, Duration::ZERO);
        Ok(RequestStep::Reply(Reply::Entry(Entry { shown, believed: Duration::ZERO })))
    }
}
