//! Namespace support for [locks](crate::locks).
//!
//! A lock often protects other files besides the locked one. Opens always ask the cluster, and missing names
//! are never cached. That leaves the names and attributes that the kernel has cached: after the cluster
//! grants a lock, all of them are looked up again (MT-14).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::InodeId;

use super::Names;
use super::dot_eggs::is_special;
use super::nodes::KernelNode;
use crate::attributes::{InodeInfo, View};
use crate::locks::family::Family;
use crate::numbers::NodeId;
use crate::request::{HandleId, NameInDir};

#[derive(Debug, Default)]
pub(super) struct Locked {
    /// Whether the kernel forwards lock calls to the mount.
    pub is_on: bool,
    /// The mount's change counter when the cluster last granted a lock. Answers to requests sent before that
    /// are not cached.
    pub granted: u64,
}

/// The properties of a file that locking needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lockable {
    pub identity: u64,
    /// The version that the node has now.
    pub inode: InodeId,
    /// Whether the file is in the current view. Locks on historical files apply to this host only.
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

/// A name that the kernel has cached, and that the mount must look up on the kernel's behalf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BelievedName {
    pub parent: NodeId,
    pub place: NameInDir,
    pub node: NodeId,
    is_directory: bool,
    /// The mount's change counter before the lookup.
    asked: u64,
}

impl KernelNode {
    /// Returns the name that an open file had until a lookup found another version or nothing there.
    fn former_place(&self) -> Option<&NameInDir> {
        let is_displaced = self.place.is_none() && !self.removed && self.view == View::Now;
        self.last_place.as_deref().filter(|_| is_displaced)
    }
}

impl Names {
    /// Enables locks. From now on the mount is notified of every close, because any close ends fcntl(2)
    /// locks.
    pub fn keep_locks(&mut self) {
        self.locked.is_on = true;
    }

    pub fn lockable(&self, id: NodeId) -> Option<Lockable> {
        let node = self.nodes.get(id)?;
        let is_present = node.view == View::Now;
        // A historical file is locked by its node number, which never collides with the identity of a current
        // file.
        let identity = if is_present { node.attributes.identity } else { id.0 };
        let name = node.name().or_else(|| node.former_place());
        Some(Lockable {
            identity,
            inode: node.inode(),
            is_present,
            family: name.filter(|_| is_present).map(Family::of),
        })
    }

    /// Returns the lockable file behind a handle. For a file with hard links, the name by which the handle
    /// was opened determines which related files (its family) the lock also covers.
    pub fn lockable_through(&self, id: NodeId, handle: HandleId) -> Option<Lockable> {
        let file = self.lockable(id)?;
        let link = self.opened.get(&handle).and_then(|open| open.link.as_ref());
        Some(Lockable { family: file.family.map(|family| link.map_or(family, Family::of)), ..file })
    }

    pub fn is_reading(&self, handle: HandleId) -> bool {
        self.opened.get(&handle).is_some_and(|open| !open.writes)
    }

    /// Returns the files in a group of related files (a family) that are open or not yet published.
    pub fn open_members(&self, family: &Family) -> Vec<NodeId> {
        let nodes = family.members().filter_map(|place| self.nodes.called(&place));
        let displaced = self.open_files().filter(|id| {
            self.nodes
                .get(*id)
                .and_then(KernelNode::former_place)
                .is_some_and(|place| Family::of(place) == *family)
        });
        nodes
            .chain(displaced)
            .filter(|id| {
                self.nodes.get(*id).is_some_and(|node| node.handles > 0 && node.attributes.is_file())
            })
            .collect()
    }

    /// Returns the most recently allocated handle. Later opens get higher handle numbers.
    pub fn last_handle(&self) -> HandleId {
        HandleId(self.last_handle)
    }

    /// Returns whether a file is open for writing, and already was when `last` was the most recently
    /// allocated handle.
    pub fn is_written_since(&self, id: NodeId, last: HandleId) -> bool {
        self.nodes.get(id).and_then(|node| node.written).is_some_and(|first| first <= last)
    }

    pub fn handles_of(&self, node: NodeId) -> BTreeSet<HandleId> {
        self.opened.iter().filter(|(_, open)| open.node == node).map(|(handle, _)| *handle).collect()
    }

    /// Returns the version that had this name when this mount last looked it up or published it.
    pub fn version_at(&self, place: &NameInDir) -> Option<InodeId> {
        Some(self.nodes.get(self.nodes.called(place)?)?.inode())
    }

    /// Records that another host has removed an open file. Programs that acquire a lock on the file read
    /// `st_nlink` to detect such a removal.
    pub fn found_nowhere(&mut self, id: NodeId) {
        self.changes += 1;
        if let Some(node) = self.nodes.get_mut(id) {
            node.lose_last_name(self.changes);
        }
    }

    /// Returns the identities of the open files that are at `place`, or were there until a lookup found
    /// something else.
    pub fn open_identities(&self, place: &NameInDir) -> BTreeSet<u64> {
        let open = self.open_files().filter_map(|id| self.nodes.get(id));
        open.filter(|node| node.name().or_else(|| node.former_place()) == Some(place))
            .map(|node| node.attributes.identity)
            .collect()
    }

    /// Invalidates cached metadata after the cluster has granted a lock. Returns the names that the kernel
    /// has cached, and the time after which it would revalidate them by itself.
    pub fn doubt_all(&mut self) -> (Vec<Doubted>, Duration) {
        self.changes += 1;
        self.locked.granted = self.changes;
        self.walk.interrupt();
        let named = std::mem::take(&mut self.nodes.named);
        let believed = self.settings.believed;
        let doubt = |id| {
            let node = self.nodes.get_mut(id).filter(|node| node.view == View::Now)?;
            node.known_until = Duration::ZERO;
            // Allow twice the timeout, because the kernel's cache timeout starts only when it receives the
            // reply.
            node.named_at.filter(|named_at| self.now < *named_at + 2 * believed)?;
            let (NameInDir { directory, name }, is_directory) =
                (node.place.clone()?, node.attributes.is_directory());
            Some(Doubted { parent: self.nodes.of_inode(View::Now, directory)?, name, is_directory })
        };
        (named.into_iter().filter_map(doubt).collect(), believed)
    }

    /// Records that the kernel keeps an invalidated name cached, so that the next lock grant invalidates it
    /// again. Returns `None` for the virtual directories of `.eggs`.
    pub fn keep_believing(&mut self, doubted: &Doubted) -> Option<BelievedName> {
        let &Doubted { parent, is_directory, .. } = doubted;
        let (_, directory) = self.directory(parent).ok()?;
        let place = NameInDir { directory, name: doubted.name.clone() };
        let node = self.nodes.at(View::Now, &place)?;
        self.nodes.get(node).filter(|node| !is_special(node.inode()))?;
        self.nodes.named.insert(node);
        Some(BelievedName { parent, place, node, is_directory, asked: self.changes })
    }

    /// Applies the result of a lookup on the kernel's behalf. Returns whether the kernel may keep the name.
    pub fn confirm_name(&mut self, name: &BelievedName, found: Option<InodeInfo>) -> bool {
        if self.nodes.at(View::Now, &name.place) != Some(name.node) {
            // The mount has meanwhile learned that the node lost its name. The kernel may already have
            // another directory under that name, which programs may be using.
            return name.is_directory;
        }
        let Some((found, node)) = found.zip(self.nodes.get(name.node)) else { return false };
        // Only a file that is closed can move on to its next version.
        let may_move_on = !name.is_directory && node.handles == 0;
        if node.inode() != found.attributes.inode && !may_move_on {
            return false;
        }
        let current = self.seen((View::Now, name.place.clone()), found, name.asked).shown.node;
        // The kernel does not see this lookup, so it will never release it.
        self.nodes.forget(current, 1);
        current == name.node
    }
}
