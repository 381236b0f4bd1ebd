//! Extended attributes. They come with all others, and `ls -l` asks for them right after these: no call is made for them then.

use std::time::Duration;

use bytes::Bytes;

use super::{Decision, Names, Next, Outcome};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Call, Question, Reply, Request, When};

/// Access control lists are there, among others. The kernel would have to know them to check them.
const NOT_STORED: &[u8] = b"system.";
/// Names that other file systems know too. The cluster notes things about directories under names of its own.
const SHOWN: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];

impl Names {
    pub(super) fn xattrs(&mut self, id: NodeId, request: &Request) -> Decision {
        if let Request::Xattr { name, .. } = request {
            check(name)?;
        }
        let node = self.nodes.get(id).ok_or(Errno::STALE)?;
        if self.now < node.known_until || node.written.is_some() {
            return of(&node.xattrs, request);
        }
        Ok(Next::Ask(Call::Stat { view: node.view, inode: node.inode() }))
    }

    pub(super) fn have_xattrs(&mut self, id: NodeId, question: &Question, answer: Outcome) -> Decision {
        self.learn(id, question, answer)?;
        of(&self.nodes.get(id).ok_or(Errno::STALE)?.xattrs, &question.request)
    }

    pub(super) fn set_xattr(&mut self, id: NodeId, name: &Bytes, value: &Bytes, when: When) -> Decision {
        check(name)?;
        let (inode, name, value) = (self.to_change(id)?, name.clone(), value.clone());
        Ok(Next::Ask(Call::SetXattr { inode, name, value, when }))
    }

    pub(super) fn remove_xattr(&mut self, id: NodeId, name: &Bytes) -> Decision {
        check(name)?;
        Ok(Next::Ask(Call::RemoveXattr { inode: self.to_change(id)?, name: name.clone() }))
    }

    pub(super) fn have_changed_xattrs(&mut self, id: NodeId, answer: Outcome) -> Decision {
        // For files, too large is another error than for their attributes.
        answer.map_err(|errno| if errno == Errno::FBIG { Errno::NOSPC } else { errno })?;
        self.changes += 1;
        if let Some(node) = self.nodes.get_mut(id) {
            (node.changed, node.known_until) = (self.changes, Duration::ZERO);
        }
        Ok(Next::Reply(Reply::Done))
    }
}

fn check(name: &[u8]) -> Result<(), Errno> {
    if name.starts_with(NOT_STORED) { Err(Errno::OPNOTSUPP) } else { Ok(()) }
}

fn of(xattrs: &[(Bytes, Bytes)], request: &Request) -> Decision {
    let (value, room) = match request {
        Request::Xattr { name, room, .. } => {
            let found = xattrs.iter().find(|(known, _)| known == name);
            (found.map(|(_, value)| value.clone()).ok_or(Errno::NODATA)?, *room)
        }
        Request::Xattrs { room, .. } => (names(xattrs).into(), *room),
        _ => return Err(Errno::IO),
    };
    let length = u32::try_from(value.len()).map_err(|_| Errno::RANGE)?;
    match room {
        0 => Ok(Next::Reply(Reply::Length(length))),
        room if room < length => Err(Errno::RANGE),
        _ => Ok(Next::Reply(Reply::Data(value))),
    }
}

/// The names, each with a zero behind it.
fn names(xattrs: &[(Bytes, Bytes)]) -> Vec<u8> {
    let shown = xattrs.iter().filter(|(name, _)| SHOWN.iter().any(|space| name.starts_with(space)));
    shown.flat_map(|(name, _)| name.iter().copied().chain([0])).collect()
}
