//! Files that are created without a name (`O_TMPFILE`).
//!
//! Such a file is a node without a place, like an open file whose name was removed. The cluster does not know
//! about it, so its identity is a number that this mount has reserved. linkat(2) is its first publication, so
//! other hosts see either all of it or nothing.

use bytes::Bytes;

use super::make::new_inode;
use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::{UNPUBLISHED, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, NameInDir, New, Question, Reply, Request, Writable};

impl Names {
    /// Opens a new unnamed file once an identity has been reserved for it.
    pub(super) fn have_created_unnamed(&mut self, question: &Question, answer: Outcome) -> Decision {
        let Request::CreateUnnamed { parent, by, how } = question.request else {
            return Err(Errno::IO);
        };
        if let Call::Write { file, .. } = &question.call {
            // The reply reports one link, which the kernel subtracts by itself.
            let created = self.have_created(parent, how, question, answer)?;
            self.nodes.get_mut(file.node).ok_or(Errno::STALE)?.removed = true;
            return Ok(created);
        }
        let Answer::Number(identity, at) = answer? else { return Err(Errno::IO) };
        // The file's writer task needs a directory in which to look up policies.
        let place = Some(self.place_to_change(parent, &Bytes::new())?);
        let mut found = new_inode(UNPUBLISHED, &New::File, self.inherit(parent, &New::File, by)?, at);
        found.attributes.identity = identity;
        let node = self.nodes.unnamed(found);
        let handle = self.next_handle();
        self.begin_open(node, handle, true);
        let file = Writable { place, ..self.nodes.writable(node).ok_or(Errno::STALE)? };
        Ok(RequestStep::Ask(Call::Write { file, handle, how, is_new: true }))
    }

    pub(super) fn is_unnamed(&self, id: NodeId) -> bool {
        self.nodes.get(id).is_some_and(|node| node.inode() == UNPUBLISHED)
    }

    /// Completes a link request for an unnamed file, after the file's writer task has published it under the
    /// new name.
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
        Ok(RequestStep::Reply(Reply::Entry(self.entry((View::Now, place.clone()), found, self.changes))))
    }
}
