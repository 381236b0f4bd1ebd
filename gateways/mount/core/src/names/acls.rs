//! POSIX ACLs. The kernel checks them, and the mount keeps them consistent with the mode (ADR 0060).

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::acl::{self, ACCESS, PosixAcl, SETGID};

use super::xattrs::reply_with;
use super::{Decision, Names, Outcome, RequestStep, stale_if_gone};
use crate::attributes::Attributes;
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{AclChange, Answer, Call, Groups, Question, Reply};

impl Names {
    /// Replies with a node's cached ACL. This never asks the cluster, because the kernel wants the ACL that
    /// matches the attributes it has just received.
    pub(super) fn acl(&self, id: NodeId, name: &Bytes, room: u32) -> Decision {
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        let (_, stored) = node.xattrs.iter().find(|(known, _)| known == name).ok_or(Errno::NODATA)?;
        reply_with(acl::current(name, stored, node.attributes.mode), room)
    }

    /// Sets an ACL, or removes it if `value` is `None`. `cp -p` sets one on every file, so an ACL that only
    /// restates the mode is made as cheap as `chmod`.
    pub(super) fn set_acl(
        &self,
        id: NodeId,
        name: &Bytes,
        value: Option<&Bytes>,
        groups: &Groups,
    ) -> Decision {
        let inode = self.to_change(id)?;
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        let parsed = value.map(|value| PosixAcl::parse(value).ok_or(Errno::INVAL)).transpose()?;
        let access = parsed.as_ref().filter(|_| name == ACCESS);
        let stored = value.filter(|_| access.is_none_or(PosixAcl::is_extended));
        let is_there = node.xattrs.iter().any(|(known, _)| known == name);
        if value.is_none() && !is_there {
            return Ok(RequestStep::Reply(Reply::Done));
        }
        let change = AclChange {
            mode: access.map(|acl| acl.applied_to(self.mode_kept_by(groups, &node.attributes))),
            set: stored.map(|value| (name.clone(), value.clone())),
            remove: (stored.is_none() && is_there).then(|| name.clone()),
        };
        Ok(RequestStep::Ask(Call::SetAcl { inode, change }))
    }

    /// Returns the inode's mode after an ACL change. As with `chmod`, the setgid bit is kept only if the
    /// caller is a member of the inode's group.
    fn mode_kept_by(&self, groups: &Groups, attributes: &Attributes) -> u32 {
        let keeps_setgid = match groups {
            Groups::All => true,
            Groups::Only(groups) => groups.contains(&self.settings.gid.unwrap_or(attributes.gid)),
            // On a directory, the setgid bit gives no program additional rights.
            Groups::Unknown => attributes.is_directory(),
        };
        if keeps_setgid { attributes.mode } else { attributes.mode & !SETGID }
    }

    pub(super) fn have_set_acl(&mut self, id: NodeId, question: &Question, answer: Outcome) -> Decision {
        let Call::SetAcl { inode, change } = &question.call else { return Err(Errno::IO) };
        let answer = answer.map_err(|errno| if errno == Errno::FBIG { Errno::NOSPC } else { errno });
        let Answer::Done(_) = answer.map_err(stale_if_gone)? else { return Err(Errno::IO) };
        self.changes += 1;
        let node = self.nodes.get_mut(id).ok_or(Errno::STALE)?;
        if node.inode() != *inode {
            // Repeat the change on the node's version, which differs: either the file was saved in the
            // meantime, or programs have its previous version open.
            return Ok(RequestStep::Ask(Call::SetAcl { inode: node.inode(), change: change.clone() }));
        }
        // If the file is open for writing, its writer task has already reported the change.
        if node.written.is_none() {
            let changed = change.set.as_ref().map(|(name, _)| name).or(change.remove.as_ref());
            node.xattrs.retain(|(name, _)| Some(name) != changed);
            node.xattrs.extend(change.set.clone());
            node.xattrs.sort();
            node.attributes.mode = change.mode.unwrap_or(node.attributes.mode);
            node.changed = self.changes;
            node.known_until = Duration::ZERO;
        }
        Ok(RequestStep::Reply(Reply::Done))
    }
}
