//! Handles kernel state left over from earlier processes of the same mount (MT-19).
//!
//! A directory's number determines its inode, so it stays valid. File nodes do not stay valid, because a
//! program may have read half of a version, or written data that is now lost. Files get their usual numbers
//! again, but with a different generation, by which the kernel tells them from the old nodes. Handles and the
//! mount's own numbers are never reused.

use eggs_proto::InodeId;

use super::Names;
use crate::attributes::{InodeInfo, View};
use crate::numbers::{Incarnation, NodeId, number};
use crate::request::{NameInDir, Request};

impl Names {
    /// Sets how many processes served this mount before this one (the incarnation). Must be called before the
    /// first step.
    pub fn begin_incarnation(&mut self, incarnation: Incarnation) {
        (self.incarnation, self.last_handle) = (incarnation, incarnation.first());
        self.nodes.begin_incarnation(incarnation);
    }

    /// Starts with a root that has no directory, because the mounted path does not exist yet. Must be called
    /// before the first step.
    pub fn begin_without_root(&mut self) {
        self.nodes.set_inode(NodeId::ROOT, InodeId::NULL);
    }

    /// Returns the directories in a request that only an earlier mount process knew. The I/O shell should
    /// [`adopt`](Names::adopt) them first.
    pub fn unknown_directories(&self, request: &Request) -> Vec<(NodeId, View, InodeId)> {
        let target = if let Request::Rename { to, .. } = request { Some(to.0) } else { None };
        let nodes = request.about().1.map(|(node, _)| node).into_iter().chain(target);
        let unknown = nodes.filter(|node| self.nodes.get(*node).is_none());
        unknown.filter_map(|node| Some((node, self.settings.view, node.directory()?))).collect()
    }

    /// Records a request about a file that only an earlier mount process knew. The request is refused, and
    /// the kernel looks the name up again.
    pub(super) fn note_former_file(&mut self, request: &Request) {
        let is_former = |node: &NodeId| self.nodes.get(*node).is_none() && node.directory().is_none();
        if self.incarnation != Incarnation::default() {
            self.former_files.extend(request.about().1.map(|(node, _)| node).filter(is_former));
        }
    }

    /// Handles the kernel's notice that it has forgotten `count` lookups of a node. The notice has no
    /// generation, and for a file from an earlier mount process, only the last lookup came from this process.
    /// Subtracting all the lookups could drop the node that now has the same number, before the kernel has
    /// opened it.
    pub(super) fn forgotten(&mut self, node: NodeId, count: u64) {
        let count = if self.former_files.remove(&node) { 1 } else { count };
        self.nodes.forget(node, count);
    }

    /// Returns whether a directory in the current view has a node.
    pub fn knows(&self, directory: InodeId) -> bool {
        self.nodes.of_inode(View::Now, directory).is_some()
    }

    /// Creates a node from the cluster's metadata for a directory that the kernel got from an earlier mount
    /// process, or for one of its ancestors. `place` is the directory's parent and name, if known.
    pub fn adopt(&mut self, found: InodeInfo, place: Option<NameInDir>) {
        self.nodes.adopt(number(found.attributes.inode, 0), found, place);
    }
}
