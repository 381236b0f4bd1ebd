//! What [locks](crate::locks) need of names.
//!
//! A lock often protects other files than its own. Opens always ask the cluster, and missing names are never
//! cached. That leaves the names that the kernel believes, with their attributes: after a grant by the
//! cluster, all of these are looked up again (MT-14).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::InodeId;

use super::Names;
use super::dot_eggs::is_special;
use super::nodes::Node;
use crate::attributes::View;
use crate::locks::family::Family;
use crate::numbers::NodeId;
use crate::request::{HandleId, NameInDir};

#[derive(Debug, Default)]
pub(super) struct Locked {
    /// The kernel leaves locks to the mount.
    pub is_on: bool,
    /// The change that stands for the last grant. What was asked before it is not believed.
    pub granted: u64,
}

/// A file as locks know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lockable {
    pub identity: u64,
    /// The version that the node has now.
    pub inode: InodeId,
    /// Locks on files of the past hold on this host only.
    pub is_present: bool,
    pub family: Option<Family>,
}

/// A name that the kernel must look up again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Doubted {
    pub parent: NodeId,
    pub name: Bytes,
    pub is_directory: bool,
}

/// A directory that the kernel has cached under a name, and that the mount must look up in the kernel's
/// place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BelievedDirectory {
    pub parent: NodeId,
    pub place: NameInDir,
    pub node: NodeId,
    pub inode: InodeId,
}

impl Node {
    /// Where an open file was, until a look-up found another version or nothing there.
    fn former_place(&self) -> Option<&NameInDir> {
        let is_displaced = self.place.is_none() && !self.removed && self.view == View::Now;
        self.last_place.as_deref().filter(|_| is_displaced)
    }
}

impl Names {
    /// From now on the mount hears of each close, because any close ends the locks of fcntl(2).
    pub fn keep_locks(&mut self) {
        self.locked.is_on = true;
    }

    pub fn lockable(&self, id: NodeId) -> Option<Lockable> {
        let node = self.nodes.get(id)?;
        let is_present = node.view == View::Now;
        // Nodes of the past have numbers that no identity has.
        let identity = if is_present { node.attributes.identity } else { id.0 };
        let name = node.name().or_else(|| node.former_place());
        Some(Lockable {
            identity,
            inode: node.inode(),
            is_present,
            family: name.filter(|_| is_present).map(Family::of),
        })
    }

    /// A file with hard links has the family of the name by which the handle was opened.
    pub fn lockable_through(&self, id: NodeId, handle: HandleId) -> Option<Lockable> {
        let file = self.lockable(id)?;
        let link = self.opened.get(&handle).and_then(|open| open.link.as_ref());
        Some(Lockable { family: file.family.map(|family| link.map_or(family, Family::of)), ..file })
    }

    pub fn is_reading(&self, handle: HandleId) -> bool {
        self.opened.get(&handle).is_some_and(|open| !open.writes)
    }

    /// The files of a family that are open, or not yet published.
    pub fn open_members(&self, family: &Family) -> Vec<NodeId> {
        let nodes = family.members().filter_map(|place| self.nodes.called(&place));
        let displaced = self.open_files().filter(|id| {
            self.nodes.get(*id).and_then(Node::former_place).is_some_and(|place| Family::of(place) == *family)
        });
        nodes
            .chain(displaced)
            .filter(|id| {
                self.nodes.get(*id).is_some_and(|node| node.handles > 0 && node.attributes.is_file())
            })
            .collect()
    }

    /// Later opens get higher handles.
    pub fn last_handle(&self) -> HandleId {
        HandleId(self.last_handle)
    }

    /// Whether a file is open for writing, and already was when `last` was the last handle.
    pub fn is_written_since(&self, id: NodeId, last: HandleId) -> bool {
        self.nodes.get(id).and_then(|node| node.written).is_some_and(|first| first <= last)
    }

    pub fn handles_of(&self, node: NodeId) -> BTreeSet<HandleId> {
        self.opened.iter().filter(|(_, open)| open.node == node).map(|(handle, _)| *handle).collect()
    }

    /// The version that had a name when this mount last looked or published.
    pub fn version_at(&self, place: &NameInDir) -> Option<InodeId> {
        Some(self.nodes.get(self.nodes.called(place)?)?.inode())
    }

    /// Another host has removed an open file. Programs that get its lock look for that in `st_nlink`.
    pub fn found_nowhere(&mut self, id: NodeId) {
        self.changes += 1;
        if let Some(node) = self.nodes.get_mut(id) {
            node.lose_last_name(self.changes);
        }
    }

    /// The identities of the open files that are at a place, or were there until a look-up found something
    /// else.
    pub fn open_identities(&self, place: &NameInDir) -> BTreeSet<u64> {
        let open = self.open_files().filter_map(|id| self.nodes.get(id));
        open.filter(|node| node.name().or_else(|| node.former_place()) == Some(place))
            .map(|node| node.attributes.identity)
            .collect()
    }

    /// The cluster has granted a lock. Returns the names that the kernel believes, and after how long it
    /// would ask by itself.
    pub fn doubt_all(&mut self) -> (Vec<Doubted>, Duration) {
        self.changes += 1;
        self.locked.granted = self.changes;
        self.nearby = super::Nearby::default();
        self.walk.interrupt();
        let named = std::mem::take(&mut self.nodes.named);
        let believed = self.settings.believed;
        let doubt = |id| {
            let node = self.nodes.get_mut(id).filter(|node| node.view == View::Now)?;
            node.known_until = Duration::ZERO;
            // The kernel counts from when it gets a reply.
            node.named_at.filter(|named_at| self.now < *named_at + 2 * believed)?;
            let (NameInDir { directory, name }, is_directory) =
                (node.place.clone()?, node.attributes.is_directory());
            Some(Doubted { parent: self.nodes.of_inode(View::Now, directory)?, name, is_directory })
        };
        (named.into_iter().filter_map(doubt).collect(), believed)
    }

    /// Notes that the kernel goes on believing a doubted directory, so that the next grant doubts it again.
    /// Returns `None` for the directories of `.eggs` that the cluster does not have.
    pub fn keep_believing(&mut self, doubted: &Doubted) -> Option<BelievedDirectory> {
        let (_, directory) = self.directory(doubted.parent).ok()?;
        let place = NameInDir { directory, name: doubted.name.clone() };
        let node = self.nodes.at(View::Now, &place)?;
        let inode = self.nodes.get(node).map(Node::inode).filter(|&inode| !is_special(inode))?;
        self.nodes.named.insert(node);
        Some(BelievedDirectory { parent: doubted.parent, place, node, inode })
    }

    /// Whether this mount has not moved or removed the directory since [`Names::keep_believing`], nor found
    /// that another host has.
    pub fn is_still_believed(&self, directory: &BelievedDirectory) -> bool {
        self.nodes.at(View::Now, &directory.place) == Some(directory.node)
    }
}
