//! Files that are open for writing: how they are opened, and the updates that the I/O shell reports about
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::{InodeInfo, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{
    Call, Entry, HandleId, NameInDir, Notice, Opened, Opening, Output, Question, Reply, Request,
};

impl Names {
    /// Opens an empty file after it has been created.
    pub(super) fn have_created(
        &mut self,
        parent: NodeId,
        how: Opening,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        if let Call::Write { file, handle, is_new, .. } = &question.call {
            let opened = self.have_opened_for_writing(*handle, answer);
            // On failure, the kernel does not receive the entry, so undo the increment of its lookup count.
            let opened = opened.inspect_err(|_| self.nodes.forget(file.node, 1))?;
            let node = self.nodes.get(file.node).ok_or(Errno::STALE)?;
            // Let the kernel cache the name only if the file is new. An existing name may belong to another
            // host, which may have removed it since.
            let is_current = *is_new && node.named_at.is_some() && question.asked >= self.locked.granted;
            let believed = if is_current { self.ttl_for(View::Now) } else { Duration::ZERO };
            let entry = Entry { shown: self.show(file.node, node.attributes, believed), believed };
            self.believe(&entry);
            return Ok(RequestStep::Reply(Reply::Created(entry, opened)));
        }
        match &question.call {
            Call::Lookup { .. } => return self.have_found_existing(question, answer),
            Call::Make { place, .. } if answer == Err(Errno::EXIST) && !how.new => {
                return self.create_existing(place, how.thread);
            }
            _ => self.refused.remove(&how.thread),
        };
        let node = self.made(parent, question, answer)?.shown.node;
        if let Some(made) = self.nodes.get_mut(node).filter(|_| question.asked < self.locked.granted) {
            // The previous holder of the lock may have removed the file while the answer was in flight.
            made.named_at = None;
        }
        let handle = self.next_handle();
        self.begin_open(node, handle, true);
        let file = self.nodes.writable(node).ok_or(Errno::STALE)?;
        Ok(RequestStep::Ask(Call::Write { file, handle, how, is_new: true }))
    }

    pub(super) fn have_opened_for_writing(
        &mut self,
        handle: HandleId,
        answer: Outcome,
    ) -> Result<Opened, Errno> {
        let node = self.opened.get(&handle).ok_or(Errno::IO)?.node;
        answer.inspect_err(|_| self.let_go(handle))?;
        Ok(self.opened(node, handle, true))
    }

    pub(super) fn truncate(&mut self, id: NodeId, thread: u32) -> Decision {
        self.refuse_lost_name(id, thread)?;
        self.to_change(id)?;
        self.ask_for_newest(id)
    }

    /// Continues a truncation: the file is opened, resized and published, and then gets the other attribute
    /// changes.
    pub(super) fn have_truncated(&mut self, id: NodeId, question: &Question, answer: Outcome) -> Decision {
        let Request::Truncate { changes, thread, .. } = &question.request else {
            return Err(Errno::IO);
        };
        match &question.call {
            Call::Truncate { handle, .. } => {
                self.let_go(*handle);
                answer?;
                self.set_attributes(id, *changes)
            }
            Call::Open { .. } | Call::Follow { .. } => {
                let how = Opening { write: true, thread: *thread, ..Opening::default() };
                self.open_newest(id, how, question, answer)
            }
            _ => self.have_set_attributes(id, question, answer),
        }
    }

    /// Stores the current state of a file that is open for writing.
    pub(super) fn written(
        &mut self,
        (id, first): (NodeId, HandleId),
        found: InodeInfo,
        is_named: bool,
        must_reread: bool,
    ) {
        let Some(node) = self.nodes.get_mut(id).filter(|node| node.written == Some(first)) else { return };
        if must_reread {
            (node.pages, node.has_news) = (None, true);
            self.outputs.push(Output::Notice(Notice::Reread { node: id }));
        }
        let lost = node.place.clone().filter(|_| !is_named);
        node.has_lost_name |= lost.is_some();
        self.changes += 1;
        self.nodes.written(id, found, self.changes);
        let Some(place) = lost else { return };
        self.changed_names.note(self.changes, place.clone());
        self.nodes.remove(View::Now, &place);
        // Do not notify the kernel if a local program removed the name, because the kernel then knows that
        // the name is gone.
        let parent = self.nodes.of_inode(View::Now, place.directory).filter(|_| must_reread);
        if let Some(parent) = parent {
            self.outputs.push(Output::Notice(Notice::Forget { parent, name: place.name }));
        }
    }

    /// Returns the `files` that all writers have closed but whose last changes are not yet published. Readers
    /// are ignored.
    pub fn being_stored(&self, files: Vec<NodeId>) -> BTreeSet<NodeId> {
        let mut files: BTreeMap<NodeId, u64> =
            files.into_iter().filter_map(|id| Some((id, self.nodes.get(id)?.handles))).collect();
        // Handles that a node still counts but that are no longer open are waiting for their publication.
        for open in self.opened.values() {
            if let Some(closed) = files.get_mut(&open.node) {
                *closed = if open.writes { 0 } else { closed.saturating_sub(1) };
            }
        }
        files.into_iter().filter(|(_, closed)| *closed > 0).map(|(id, _)| id).collect()
    }

    /// Returns the file with this name, if it is open for writing.
    pub fn written_at(&self, place: &NameInDir) -> Option<NodeId> {
        let id = self.nodes.called(place)?;
        self.nodes.get(id)?.written.map(|_| id)
    }
}
