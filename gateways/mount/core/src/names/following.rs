//! Moves open files to a newer version, because another host has appended to them or because a program has
//! taken a lock (MT-17).
//!
//! The I/O shell (`gateways/mount/src/follow.rs`) queries how the file is open, finds the newest version,
//! switches the handles to it, and drops the kernel's pages. Only then does the node move to that version. If
//! the kernel learned the new size earlier, it would expose the zeros with which it padded the last page.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::InodeId;

use super::Names;
use super::nodes::KernelNode;
use crate::attributes::{Attributes, InodeInfo, View};
use crate::numbers::NodeId;
use crate::request::{HandleId, NameInDir, Output};

/// How often to ask the cluster whether a file has grown, if the file is also open for writing.
const WRITTEN_FOLLOWED_EVERY: Duration = Duration::from_secs(1);

/// State that a node needs to follow newer versions of its file while it is open.
#[derive(Debug, Default)]
pub(super) struct Following {
    /// The read-only handles.
    pub readers: BTreeSet<HandleId>,
    /// The handle that was opened last.
    pub last_opened: Option<HandleId>,
    /// A version that cannot grow any more, because the file has since been rewritten or removed.
    superseded: Option<InodeId>,
    ask_at: Duration,
    /// When the link count expires ([`super::link_count`]).
    pub count_links_at: Duration,
    /// Whether the file had no name when the cluster was last asked.
    pub is_unlinked: bool,
}

/// The version of a file that is open, and the handles that have it open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenVersion {
    pub attributes: Attributes,
    /// Where the file was seen last.
    pub place: NameInDir,
    pub readers: Vec<HandleId>,
    /// Whether the file is open for writing, in which case its writer task serves all handles.
    pub is_written: bool,
    last_opened: Option<HandleId>,
}

impl KernelNode {
    /// Whether the file was rewritten or removed after the version that is open.
    pub fn is_superseded(&self) -> bool {
        self.following.as_ref().is_some_and(|following| following.superseded == Some(self.inode()))
    }

    fn follows_growth(&self) -> bool {
        let is_read = self.following.as_ref().is_some_and(|following| !following.readers.is_empty());
        is_read && self.view == View::Now && !self.removed && !self.is_superseded()
    }
}

impl Names {
    /// Returns a node's open version and its handles, or `None` if the node is not open or cannot have newer
    /// versions.
    pub fn open_version(&self, id: NodeId) -> Option<OpenVersion> {
        let node = self.nodes.get(id).filter(|node| node.view == View::Now && !node.removed)?;
        let following = node.following.as_ref()?;
        Some(OpenVersion {
            attributes: node.attributes,
            place: node.place.as_ref().or(node.last_place.as_deref())?.clone(),
            readers: following.readers.iter().copied().collect(),
            is_written: node.written.is_some(),
            last_opened: following.last_opened,
        })
    }

    /// Whether the node is open for reading only, and its file may still grow.
    pub fn may_grow(&self, id: NodeId) -> bool {
        self.nodes.get(id).is_some_and(|node| node.follows_growth() && node.written.is_none())
    }

    /// Returns the node at `place` if its file may have grown into the version that was found there.
    pub fn may_have_grown(&self, place: &NameInDir, found: &Attributes) -> Option<NodeId> {
        let anchored = found.links.and_then(|links| self.nodes.at(View::Now, &links.place()));
        let id = self
            .nodes
            .exported_as(View::Now, found)
            .or(anchored)
            .or_else(|| self.nodes.at(View::Now, place))
            .filter(|&id| self.may_grow(id))?;
        let open = &self.nodes.get(id)?.attributes;
        (found.is_file() && open.identity == found.identity && open.inode != found.inode).then_some(id)
    }

    /// Records that the file was rewritten or removed after `version`, so that the cluster is not asked about
    /// its growth again.
    pub fn supersede(&mut self, id: NodeId, version: InodeId) {
        if let Some(following) = self.nodes.get_mut(id).and_then(|node| node.following.as_mut()) {
            following.superseded = Some(version);
        }
    }

    /// Records that another host has renamed the file that was open as `from`.
    pub fn found_elsewhere(&mut self, id: NodeId, from: &OpenVersion, place: NameInDir) {
        if self.nodes.at(View::Now, &from.place) == Some(id) {
            // The kernel still has the node under the old name. A lookup corrects both the kernel and the
            // node.
            return;
        }
        if let Some(node) = self.nodes.get_mut(id) {
            node.last_place = Some(Box::new(place));
        }
    }

    /// Records that the readers of `from` now read the version `to`, and that the kernel has no pages that
    /// differ from it. Returns false, and leaves the node at its version, if the file was opened again or
    /// closed in the meantime.
    pub fn move_on(&mut self, id: NodeId, from: &OpenVersion, to: InodeInfo) -> bool {
        let Some(node) = self.nodes.get_mut(id) else { return false };
        let last_opened = node.following.as_ref().and_then(|following| following.last_opened);
        if last_opened != from.last_opened || node.inode() != from.attributes.inode {
            node.pages = None;
            return false;
        }
        node.has_news = true;
        self.changes += 1;
        self.nodes.written(id, to, self.changes);
        true
    }

    /// Starts a background check for a newer version of a file that is open for writing. The check runs in
    /// the background because `stat` of such a file never waits for the cluster.
    pub(super) fn follow_written(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(id).filter(|node| node.written.is_some() && node.follows_growth());
        if let Some(following) = node.and_then(|node| node.following.as_mut())
            && following.ask_at <= self.now
        {
            following.ask_at = self.now + WRITTEN_FOLLOWED_EVERY;
            self.outputs.push(Output::Follow { node: id });
        }
    }
}
