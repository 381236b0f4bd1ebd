//! Files that are made without a name (`O_TMPFILE`).
//!
//! Such a file is a node without a place, like an open file whose name was removed. The cluster knows nothing
//! of it, so its identity is a number that this mount has taken. linkat(2) is its first publication: other
//! hosts see all of it or nothing.

use bytes::Bytes;

use super::make::new_inode;
use super::{Decision, Names, Next, Outcome};
use crate::attributes::{UNPUBLISHED, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, NameInDir, New, Question, Reply, Request, Writable};

impl Names {
    /// The file has got its number. Then it is opened.
    pub(super) fn have_created_unnamed(&mut self, question: &Question, answer: Outcome) -> Decision {
        let Request::CreateUnnamed { parent, by, how } = question.request else {
            return Err(Errno::IO);
        };
        if let Call::Write { file, .. } = &question.call {
            // The reply has one link, which the kernel takes away by itself.
            let created = self.have_created(parent, how, question, answer)?;
            self.nodes.get_mut(file.node).ok_or(Errno::STALE)?.removed = true;
            return Ok(created);
        }
        let Answer::Number(identity, at) = answer? else { return Err(Errno::IO) };
        // Its task needs a directory, for policies.
        let place = Some(self.place_to_change(parent, &Bytes::new())?);
        let mut found = new_inode(UNPUBLISHED, &New::File, self.inherit(parent, &New::File, by)?, at);
        found.attributes.identity = identity;
        let node = self.nodes.unnamed(found);
        let handle = self.next_handle();
        self.begin_open(node, handle, true);
        let file = Writable { place, ..self.nodes.writable(node).ok_or(Errno::STALE)? };
        Ok(Next::Ask(Call::Write { file, handle, how, is_new: true }))
    }

    pub(super) fn is_unnamed(&self, id: NodeId) -> bool {
        self.nodes.get(id).is_some_and(|node| node.inode() == UNPUBLISHED)
    }

    /// The task of the file has published it under the name.
    pub(super) fn have_given_name(
        &mut self,
        id: NodeId,
        place: &NameInDir,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let Request::Link { parent, .. } = question.request else { return Err(Errno::IO) };
        answer?;
        self.has_changed(parent, place, None);
        let found = self.nodes.get(id).ok_or(Errno::STALE)?.info();
        Ok(Next::Reply(Reply::Entry(self.entry((View::Now, place.clone()), found, self.changes))))
    }
}
