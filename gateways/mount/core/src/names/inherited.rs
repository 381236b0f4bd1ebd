//! What the kernel still has of former processes of the mount (MT-19).
//!
//! The number of a directory tells its inode, so it stays valid. Files do not: a program may have read half
//! of a version, or written what is lost now. They get their usual numbers again, but with another
//! generation, by which the kernel tells them from the former ones. Handles and the mount's own numbers are
//! never given out again.

use eggs_proto::InodeId;

use super::Names;
use crate::attributes::{InodeInfo, View};
use crate::numbers::{Incarnation, NodeId, number};
use crate::request::{NameInDir, Request};

impl Names {
    /// Must come before the first step.
    pub fn begin_incarnation(&mut self, incarnation: Incarnation) {
        (self.incarnation, self.last_handle) = (incarnation, incarnation.first());
        self.nodes.begin_incarnation(incarnation);
    }

    /// The mounted path leads nowhere, so the root stands for no directory until it does. Must come before
    /// the first step.
    pub fn begin_without_root(&mut self) {
        self.nodes.set_inode(NodeId::ROOT, InodeId::NULL);
    }

    /// The directories of a request that only a former process has known. The shell should
    /// [`adopt`](Names::adopt) them first.
    pub fn unknown_directories(&self, request: &Request) -> Vec<(NodeId, View, InodeId)> {
        let target = if let Request::Rename { to, .. } = request { Some(to.0) } else { None };
        let nodes = request.about().1.map(|(node, _)| node).into_iter().chain(target);
        let unknown = nodes.filter(|node| self.nodes.get(*node).is_none());
        unknown.filter_map(|node| Some((node, self.settings.view, node.directory()?))).collect()
    }

    /// Notes a request about a file that only a former process has known. It is refused, and the kernel looks
    /// its name up again.
    pub(super) fn note_former_file(&mut self, request: &Request) {
        let is_former = |node: &NodeId| self.nodes.get(*node).is_none() && node.directory().is_none();
        if self.incarnation != Incarnation::default() {
            self.former_files.extend(request.about().1.map(|(node, _)| node).filter(is_former));
        }
    }

    /// The kernel has let go of look-ups. It names no generation, and of those of a former file only the last
    /// one came from this process. Counting them all could drop the node that has the number now, before the
    /// kernel has opened it.
    pub(super) fn forgotten(&mut self, node: NodeId, count: u64) {
        let count = if self.former_files.remove(&node) { 1 } else { count };
        self.nodes.forget(node, count);
    }

    /// Whether a directory of the present has a node.
    pub fn knows(&self, directory: InodeId) -> bool {
        self.nodes.of_inode(View::Now, directory).is_some()
    }

    /// Takes in what the cluster says of such a directory, or of one above it. `place`: where it is, if that
    /// is known.
    pub fn adopt(&mut self, found: InodeInfo, place: Option<NameInDir>) {
        self.nodes.adopt(number(found.attributes.inode, 0), found, place);
    }
}
