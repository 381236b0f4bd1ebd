//! A mount that an NFS server exports (MT-24). The kernel then names nodes by file handles, long after it has
//! forgotten them.
//!
//! A handle is the number of a node. That of a directory gives its inode. That of a file does not, so the
//! shell stores where each file was seen. Before a request, the shell finds its nodes again, because no
//! look-up of a path does that.

use std::time::Duration;

use eggs_proto::InodeId;

use super::dot_eggs::is_special;
use super::{Decision, Names, Next};
use crate::request::{Entry, NameInDir, Reply};
use crate::{Errno, InodeInfo, NodeId, View};

/// Where a file was last seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sighting {
    pub node: NodeId,
    pub identity: u64,
    pub name: NameInDir,
}

/// What the shell must check before a request about a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandleCheck {
    Nothing,
    /// The file is being written in this directory, which must be below the root.
    Inside(InodeId),
    /// It must be below the root, and have a node.
    Directory(InodeId),
    /// The same, and its node must stand for its newest version. `None`: only the shell knows where it was.
    File(Option<Sighting>),
}

impl Names {
    /// Must come before the first step. `generation` tells this cluster's handles from those of others.
    pub fn export(&mut self, generation: u16) {
        self.exported_generation = Some(generation);
        self.nodes.sightings = Some(Vec::new());
    }

    /// The files that have got another name since the last call.
    pub fn take_sightings(&mut self) -> Vec<Sighting> {
        self.nodes.sightings.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// A request that `opens` the node trusts no earlier answer.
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
        HandleCheck::File(node.name().map(|name| Sighting { node: id, identity, name: name.clone() }))
    }

    /// Counts a look-up, so that the node stays if the kernel forgets it now. False: there is no such node.
    pub fn borrow_node(&mut self, id: NodeId) -> bool {
        self.nodes.count_lookup(id);
        self.nodes.get(id).is_some()
    }

    /// The number of changes so far, for [`Names::found_again`].
    pub fn changes(&self) -> u64 {
        self.changes
    }

    pub fn version(&self, id: NodeId) -> Option<InodeId> {
        self.nodes.get(id).map(super::nodes::Node::inode)
    }

    /// Takes in where the file of a handle is, as a look-up that began after `asked` changes. Returns the
    /// node that it has, with one more look-up.
    pub fn found_again(&mut self, id: NodeId, name: NameInDir, found: InodeInfo, asked: u64) -> NodeId {
        if found.attributes.links.is_none() && self.is_as_asked(View::Now, &name, asked) {
            self.nodes.put(id, Some(name.clone()));
        }
        let id = self.seen((View::Now, name), found, asked, self.now).shown.node;
        if let Some(node) = self.nodes.get_mut(id) {
            // An open by a handle is not repeated after ESTALE.
            node.has_news = false;
        }
        id
    }

    /// The kernel looks `.` up in the node of a handle.
    pub(super) fn lookup_itself(&mut self, id: NodeId) -> Decision {
        let attributes = self.nodes.get(id).ok_or(Errno::STALE)?.attributes;
        self.nodes.count_lookup(id);
        let shown = self.show(id, attributes, Duration::ZERO);
        Ok(Next::Reply(Reply::Entry(Entry { shown, believed: Duration::ZERO })))
    }
}
