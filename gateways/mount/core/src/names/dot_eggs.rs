//! The `.eggs` directory at the top of a mount: `.eggs/at/TIME` is the tree as it was at that time,
//! `.eggs/snapshots` lists the instants that snapshots keep, and `.eggs/dead` has deleted entries.
//!
//! These directories can be looked up but are never listed, because `find`, `du` and `grep -r` would
//! otherwise descend into every instant. They only stand in for names that the cluster does not have, so a
//! real `.eggs` works like any directory and also has the three names. The kernel does not say when a lookup
//! is for mkdir(2), so `.eggs` always exists. It becomes a real directory with the first change in it.

use bytes::Bytes;
use eggs_proto::InodeId;
use eggs_proto::acl::is_acl;

use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::{Attributes, InodeInfo, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, NameInDir, NewPermissions, Owner, Question, Reply, Request};

/// Ids of the virtual directories, which do not exist in the cluster. No shard allocates such ids.
const EGGS: InodeId = InodeId(u64::MAX);
const TIMES: InodeId = InodeId(u64::MAX - 1);
pub(super) const SNAPSHOTS: InodeId = InodeId(u64::MAX - 2);

pub const EGGS_NAME: &[u8] = b".eggs";

pub(super) fn is_special(inode: InodeId) -> bool {
    [EGGS, TIMES, SNAPSHOTS].contains(&inode)
}

impl Names {
    /// Handles a lookup in a virtual directory. Returns `None` if `directory` is not virtual.
    pub(super) fn lookup_special(
        &mut self,
        directory: InodeId,
        name: &Bytes,
        thread: u32,
    ) -> Option<Decision> {
        match directory {
            EGGS => Some(self.in_eggs(name).ok_or(Errno::NOENT)),
            TIMES => Some(self.lookup_past(Call::Root { time: name.clone() }, thread)),
            SNAPSHOTS => Some(self.lookup_past(Call::Snapshot { name: name.clone() }, thread)),
            _ => None,
        }
    }

    /// Returns the virtual entry, if any, for a name that the cluster does not have.
    pub(super) fn stand_in(&mut self, view: View, place: &NameInDir, asked: u64) -> Option<RequestStep> {
        let eggs = self.eggs_place();
        if view != self.settings.view {
            return None;
        }
        if *place == eggs {
            return Some(self.eggs(asked));
        }
        let real = self.nodes.get(self.nodes.at(view, &eggs)?)?.inode();
        if place.directory == real { self.in_eggs(&place.name) } else { None }
    }

    fn eggs_place(&self) -> NameInDir {
        NameInDir { directory: self.nodes.root_inode(), name: Bytes::from_static(EGGS_NAME) }
    }

    /// Replies with the virtual `.eggs` directory, which is used while no real one exists. The virtual
    /// directory has the permissions of the root, in which the real one would be created.
    pub(super) fn eggs(&mut self, asked: u64) -> RequestStep {
        let InodeInfo { attributes, mut xattrs } = self.nodes.root();
        xattrs.retain(|(name, _)| is_acl(name));
        let found = InodeInfo { xattrs, ..self.special(EGGS, attributes.mode) };
        RequestStep::Reply(Reply::Entry(self.entry((self.settings.view, self.eggs_place()), found, asked)))
    }

    fn in_eggs(&mut self, name: &[u8]) -> Option<RequestStep> {
        let (view, found) = match name {
            b"at" => (self.settings.view, self.special(TIMES, 0o555)),
            b"snapshots" => (self.settings.view, self.special(SNAPSHOTS, 0o555)),
            b"dead" => (View::Dead, self.nodes.root()),
            _ => return None,
        };
        Some(RequestStep::Reply(Reply::Entry(self.entry((view, top(&[name])), found, self.changes))))
    }

    fn special(&self, inode: InodeId, mode: u32) -> InodeInfo {
        let attributes = Attributes { inode, identity: inode.0, mode, ..self.nodes.root().attributes };
        InodeInfo { attributes, xattrs: Vec::new() }
    }

    /// Returns the node of the virtual `.eggs` if the request changes it or creates a name in it.
    fn changed_eggs(&self, request: &Request) -> Option<NodeId> {
        let (Request::Make { parent: id, .. }
        | Request::Create { parent: id, .. }
        | Request::Link { parent: id, .. }
        | Request::CreateUnnamed { parent: id, .. }
        | Request::Rename { to: (id, _), .. }
        | Request::SetAttributes { node: id, .. }
        | Request::SetAcl { node: id, .. }
        | Request::SetXattr { node: id, .. }) = request
        else {
            return None;
        };
        (self.nodes.get(*id)?.inode() == EGGS).then_some(*id)
    }

    /// Makes a real `.eggs` first, if the request needs one.
    pub(super) fn make_eggs(&self, request: &Request) -> Option<Decision> {
        let eggs = self.nodes.get(self.changed_eggs(request)?)?;
        let Attributes { mode, uid, gid, .. } = eggs.attributes;
        let permissions = NewPermissions { mode, owner: Owner { uid, gid }, acls: eggs.xattrs.clone() };
        let make = Call::MakeEggs { place: self.eggs_place(), permissions };
        Some(self.to_change(NodeId::ROOT).map(|_| RequestStep::Ask(make)))
    }

    /// Points the `.eggs` node at the newly created real directory, and restarts the request.
    pub(super) fn have_made_eggs(&mut self, question: &Question, answer: Outcome) -> Decision {
        // Another program created `.eggs` first, or the root is gone. ESTALE makes the kernel look the path
        // up again.
        let is_outdated = |errno| errno == Errno::EXIST || errno == Errno::NOENT;
        let answer = answer.map_err(|errno| if is_outdated(errno) { Errno::STALE } else { errno })?;
        let (Answer::Made { inode, .. }, Call::MakeEggs { place, .. }) = (answer, &question.call) else {
            return Err(Errno::IO);
        };
        self.changes += 1;
        self.changed_names.note(self.changes, place.clone());
        self.nodes.outdate(NodeId::ROOT);
        let id = self.changed_eggs(&question.request).ok_or(Errno::STALE)?;
        self.nodes.set_inode(id, inode);
        self.begin(&question.request)
    }

    /// Returns the location of a name that is about to be created, removed or renamed.
    pub(super) fn place_to_change(&self, parent: NodeId, name: &Bytes) -> Result<NameInDir, Errno> {
        self.directory(parent)?;
        Ok(NameInDir { directory: self.to_change(parent)?, name: name.clone() })
    }

    /// Returns the inode of a node that is about to be changed, or EROFS if the node is read-only.
    pub(super) fn to_change(&self, node: NodeId) -> Result<InodeId, Errno> {
        let node = self.nodes.get(node).ok_or(Errno::STALE)?;
        let is_fixed = self.settings.read_only || node.view != View::Now || is_special(node.inode());
        if is_fixed { Err(Errno::ROFS) } else { Ok(node.inode()) }
    }
}

/// Returns the location of an entry below `.eggs`. It has no parent inode, and its name is the human-readable
/// path.
pub(super) fn top(names: &[&[u8]]) -> NameInDir {
    NameInDir { directory: InodeId::NULL, name: [EGGS_NAME, &names.join(&b'/')].join(&b'/').into() }
}
