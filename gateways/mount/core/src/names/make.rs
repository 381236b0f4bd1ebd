//! Creating, removing and renaming names.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{Device, InodeId, Time, acl};

use super::nodes::KernelNode;
use super::{Decision, Names, Outcome, RequestStep, stale_if_gone};
use crate::attributes::{Attributes, InodeInfo, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{
    Answer, Call, Creator, Entry, NameInDir, New, NewPermissions, Owner, Question, Renaming, Reply, Request,
};

impl Names {
    pub(super) fn make(&mut self, parent: NodeId, name: &Bytes, what: New, by: Creator) -> Decision {
        let place = self.place_to_change(parent, name)?;
        let permissions = self.inherit(parent, &what, by)?;
        Ok(RequestStep::Ask(Call::Make { place, what, permissions }))
    }

    /// Returns the permissions for a new entry in a directory. The directory's own permissions are current,
    /// because the kernel has just refreshed them for its access check.
    pub(super) fn inherit(&self, parent: NodeId, what: &New, by: Creator) -> Result<NewPermissions, Errno> {
        let KernelNode { attributes, xattrs, .. } = self.nodes.get(parent).ok_or(Errno::STALE)?;
        let parent = acl::ParentAttributes { mode: attributes.mode, gid: attributes.gid, xattrs };
        let owner = self.settings.owner.unwrap_or(by.owner);
        let creation = acl::Creation { kind: what.kind(), mode: by.mode, umask: by.umask, gid: owner.gid };
        let acl::Permissions { mode, gid, xattrs } = acl::of_new(parent, creation);
        Ok(NewPermissions { mode, owner: Owner { gid, ..owner }, acls: xattrs })
    }

    /// Returns the entry for a newly created inode. This counts as a lookup.
    pub(super) fn made(
        &mut self,
        parent: NodeId,
        question: &Question,
        answer: Outcome,
    ) -> Result<Entry, Errno> {
        let Call::Make { place, what, permissions } = &question.call else { return Err(Errno::IO) };
        // ENOENT means that the directory is gone. Another host may have created one with the same name,
        // which the kernel finds if it repeats the lookup.
        let answer = answer.map_err(stale_if_gone)?;
        let Answer::Made { inode, at, is_exact } = answer else { return Err(Errno::IO) };
        // If the creating program was killed, others may already have found the inode and changed its
        // attributes.
        let is_known = is_exact && self.nodes.of_inode(View::Now, inode).is_none();
        // If `is_exact` is set, a single write created the inode and its name, so the directory changed at
        // the same instant.
        self.has_changed(parent, place, is_exact.then_some(at));
        let found = new_inode(inode, what, permissions.clone(), at);
        let mut entry = self.entry((View::Now, place.clone()), found, self.changes);
        if !is_known {
            // The next stat asks the cluster.
            entry.shown.believed = Duration::ZERO;
            self.nodes.outdate(entry.shown.node);
        }
        Ok(entry)
    }

    pub(super) fn remove(&mut self, parent: NodeId, name: &Bytes, is_directory: bool) -> Decision {
        let place = self.place_to_change(parent, name)?;
        if let Some(node) = self.nodes.at(View::Now, &place) {
            self.removing.insert(place.clone(), node);
        }
        Ok(RequestStep::Ask(Call::Remove { place, is_directory }))
    }

    pub(super) fn have_removed(&mut self, parent: NodeId, question: &Question, answer: Outcome) -> Decision {
        let Call::Remove { place, .. } = &question.call else { return Err(Errno::IO) };
        let before = self.removing.remove(place);
        let Answer::Changed(changed_at) = answer? else { return Err(Errno::IO) };
        self.has_changed(parent, place, changed_at);
        self.nodes.recount(self.changes);
        self.nodes.take_link(place);
        if let Some(node) = before.and_then(|id| self.nodes.get_mut(id)) {
            // A lookup may have found the name missing, and so detached the node from it, before this answer
            // arrived.
            node.removed |= node.place.is_none();
        }
        self.nodes.remove(View::Now, place);
        Ok(RequestStep::Reply(Reply::Done))
    }

    pub(super) fn rename(
        &mut self,
        (from, name): &(NodeId, Bytes),
        (to, new_name): &(NodeId, Bytes),
        how: Renaming,
    ) -> Decision {
        let from = self.place_to_change(*from, name)?;
        let to = self.place_to_change(*to, new_name)?;
        let known =
            self.nodes.at(View::Now, &from).and_then(|node| self.nodes.get(node)).map(KernelNode::inode);
        Ok(RequestStep::Ask(Call::Rename { from, known, to, how }))
    }

    pub(super) fn have_renamed(
        &mut self,
        (parent, new_parent): (NodeId, NodeId),
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let Answer::Changed(changed_at) = answer? else { return Err(Errno::IO) };
        if let Call::Whiteout { place, .. } = &question.call {
            self.has_changed(parent, place, changed_at);
            return Ok(RequestStep::Reply(Reply::Done));
        }
        let Call::Rename { from, to, how, .. } = &question.call else { return Err(Errno::IO) };
        self.has_changed(parent, from, changed_at);
        self.has_changed(new_parent, to, changed_at);
        self.nodes.recount(self.changes);
        self.rename_links(from, to, *how);
        let moved = self.nodes.at(View::Now, from);
        let other = self.nodes.at(View::Now, to);
        for node in [moved, other].into_iter().flatten() {
            self.nodes.outdate(node);
        }
        match how {
            Renaming::Exchange => {
                // Detach both nodes from their names first. Otherwise the first node to move would displace
                // the second.
                [moved, other].into_iter().flatten().for_each(|node| self.nodes.put(node, None));
                other.into_iter().for_each(|node| self.nodes.put(node, Some(from.clone())));
            }
            Renaming::Replace | Renaming::Refuse => self.nodes.remove(View::Now, to),
        }
        moved.into_iter().for_each(|node| self.nodes.put(node, Some(to.clone())));
        Ok(match question.request {
            Request::Rename { whiteout: Some(owner), .. } => {
                let owner = self.settings.owner.unwrap_or(owner);
                RequestStep::Ask(Call::Whiteout { place: from.clone(), owner })
            }
            _ => RequestStep::Reply(Reply::Done),
        })
    }

    /// Records that a name was created, removed or renamed in a directory. `at` is the exact instant, if
    /// known. The kernel requests the directory's attributes after each such change, and the cluster need not
    /// be asked if only the times have changed.
    pub(super) fn has_changed(&mut self, directory: NodeId, place: &NameInDir, at: Option<Time>) {
        self.changes += 1;
        self.changed_names.note(self.changes, place.clone());
        self.kept.forget(place.directory);
        // The request may have come through a stand-in for the directory's node.
        let directory = self.node_of(place.directory).unwrap_or(directory);
        let Some(node) = self.nodes.get_mut(directory) else { return };
        node.changed = self.changes;
        match at {
            // Answers may arrive out of order, so never move the times backwards.
            Some(at) if at > node.attributes.changed_at => {
                (node.attributes.mtime, node.attributes.changed_at) = (at, at);
            }
            Some(_) => {}
            None => node.known_until = Duration::ZERO,
        }
    }
}

/// Returns the metadata that the cluster will report for an inode created at the instant `at`.
pub(super) fn new_inode(inode: InodeId, what: &New, permissions: NewPermissions, at: Time) -> InodeInfo {
    let NewPermissions { mode, owner, acls } = permissions;
    let size = if let New::Link(target) = what { target.len() as u64 } else { 0 };
    let device = if let New::SpecialFile(_, device) = what { *device } else { Device::default() };
    let attributes = Attributes {
        inode,
        identity: inode.0,
        kind: what.kind(),
        size,
        data_bytes: size,
        mode,
        uid: owner.uid,
        gid: owner.gid,
        mtime: at,
        atime: at,
        changed_at: at,
        born_at: at,
        device,
        links: None,
    };
    InodeInfo { attributes, xattrs: acls }
}
