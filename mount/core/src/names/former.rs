//! What the kernel still has of former processes of the mount (MT-19).
//!
//! The number of a directory tells its inode, so it stays valid. Files do not: a program may have read half of a version, or written
//! what is lost now. They get their usual numbers again, but with another generation, by which the kernel tells them from the former
//! ones. Handles and the mount's own numbers are never given out again.

use eggs_proto::InodeId;

use super::Names;
use crate::attributes::{Found, View};
use crate::numbers::{Life, NodeId};
use crate::request::Request;

impl Names {
    /// Must come before the first step.
    pub fn begin_life(&mut self, life: Life) {
        (self.life, self.last_handle) = (life, life.first());
        self.nodes.begin_life(life);
    }

    /// The directories of a request that only a former process has known. The shell should [`adopt`](Names::adopt) them first.
    pub fn unknown_directories(&self, request: &Request) -> Vec<(NodeId, View, InodeId)> {
        let target = if let Request::Rename { to, .. } = request { Some(to.0) } else { None };
        let nodes = request.about().1.map(|(node, _)| node).into_iter().chain(target);
        let unknown = nodes.filter(|node| self.nodes.get(*node).is_none());
        unknown.filter_map(|node| Some((node, self.settings.view, node.directory()?))).collect()
    }

    /// Takes in what the cluster says of such a directory.
    pub fn adopt(&mut self, node: NodeId, found: Found) {
        self.nodes.adopt(node, found);
    }
}
