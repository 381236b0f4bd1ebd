//! Extended attributes. They are fetched together with the other attributes, so the request that `ls -l`
//! makes right after a stat needs no call to the cluster.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::properties::RECORD;
use eggs_proto::{Time, acl, xattr_alias};

use super::nodes::KernelNode;
use super::{Decision, Names, Outcome, RequestStep};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Call, Question, Reply, Request, When};

/// Prefix of the attributes that the kernel interprets. Only the POSIX ACLs among them are supported, in
/// `acls`.
const NOT_STORED: &[u8] = b"system.";
/// Namespaces that are shown in listings, because other file systems support them too. The cluster stores
/// internal directory metadata under its own names.
const SHOWN: [&[u8]; 5] = [b"user.", b"trusted.", b"security.", acl::ACCESS, acl::DEFAULT];

impl Names {
    pub(super) fn xattrs(&mut self, id: NodeId, request: &Request) -> Decision {
        if let Request::Xattr { name, .. } = request {
            check(name)?;
        }
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        if self.now < node.known_until || node.written.is_some() {
            return of(node, request);
        }
        Ok(RequestStep::Ask(Call::Stat { view: node.view, inode: node.inode() }))
    }

    pub(super) fn have_xattrs(&mut self, id: NodeId, question: &Question, answer: Outcome) -> Decision {
        self.learn(id, question, answer)?;
        of(self.nodes.get(id).ok_or(Errno::STALE)?, &question.request)
    }

    pub(super) fn set_xattr(&mut self, id: NodeId, name: &Bytes, value: &Bytes, when: When) -> Decision {
        check(name)?;
        let inode = self.to_change(id)?;
        let name = xattr_alias::stored_name(name);
        let mut value = value.clone();
        if name == RECORD {
            xattr_alias::confirm(&mut value, self.nodes.get(id).and_then(file_mtime));
        }
        Ok(RequestStep::Ask(Call::SetXattr { inode, name, value, when }))
    }

    pub(super) fn remove_xattr(&mut self, id: NodeId, name: &Bytes) -> Decision {
        check(name)?;
        Ok(RequestStep::Ask(Call::RemoveXattr {
            inode: self.to_change(id)?,
            name: xattr_alias::stored_name(name),
        }))
    }

    pub(super) fn have_changed_xattrs(&mut self, id: NodeId, answer: Outcome) -> Decision {
        // Oversized attributes must be reported as ENOSPC. EFBIG is the error for oversized files.
        answer.map_err(|errno| if errno == Errno::FBIG { Errno::NOSPC } else { errno })?;
        self.changes += 1;
        if let Some(node) = self.nodes.get_mut(id) {
            (node.changed, node.known_until) = (self.changes, Duration::ZERO);
        }
        Ok(RequestStep::Reply(Reply::Done))
    }
}

fn check(name: &[u8]) -> Result<(), Errno> {
    if name.starts_with(NOT_STORED) { Err(Errno::OPNOTSUPP) } else { Ok(()) }
}

fn file_mtime(node: &KernelNode) -> Option<Time> {
    (!node.attributes.is_directory()).then_some(node.attributes.mtime)
}

fn of(node: &KernelNode, request: &Request) -> Decision {
    let mut xattrs = node.xattrs.clone();
    xattr_alias::settle(&mut xattrs, file_mtime(node));
    let (value, room) = match request {
        Request::Xattr { name, room, .. } => {
            let name = xattr_alias::stored_name(name);
            let (_, value) = xattrs.iter().find(|(known, _)| *known == name).ok_or(Errno::NODATA)?;
            (xattr_alias::shown_value(&name, value, file_mtime(node)), *room)
        }
        Request::Xattrs { room, .. } => (names(&xattrs).into(), *room),
        _ => return Err(Errno::IO),
    };
    reply_with(value, room)
}

/// Replies with `value`, or only with its length if the program passed a buffer size of 0.
pub(super) fn reply_with(value: Bytes, room: u32) -> Decision {
    let length = u32::try_from(value.len()).map_err(|_| Errno::RANGE)?;
    match room {
        0 => Ok(RequestStep::Reply(Reply::Length(length))),
        room if room < length => Err(Errno::RANGE),
        _ => Ok(RequestStep::Reply(Reply::Data(value))),
    }
}

/// Returns the attribute names, each terminated by a zero byte.
fn names(xattrs: &[(Bytes, Bytes)]) -> Vec<u8> {
    // Skip attributes that an earlier release stored under the literal name of an alias, because they cannot
    // be read under that name.
    let stored = xattrs.iter().map(|(name, _)| name).filter(|name| xattr_alias::stored_name(name) == **name);
    let shown = stored.map(|name| xattr_alias::alias_of(name).unwrap_or(name));
    let shown = shown.filter(|name| SHOWN.iter().any(|space| name.starts_with(space)));
    shown.flat_map(|name| name.iter().copied().chain([0])).collect()
}
