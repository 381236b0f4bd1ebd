//! Handling of lock files, which several hosts create, truncate and remove many times a second.
//!
//! The kernel retries an open only once after ESTALE ([`super::open`]), and such a name may have changed
//! again by then. An empty file has no contents that could be stale, so its second open is not refused.

use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::View;
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, NameInDir, Opening, Question, Request};

const OWNER_READS_AND_WRITES: u32 = 0o600;

impl Names {
    pub(super) fn note_stale_open(&mut self, request: &Request, next: &Decision) {
        if let (Request::Open { how, .. } | Request::Create { how, .. }, Err(Errno::STALE)) = (request, next)
            && self.refused_at(how.thread).is_none()
        {
            self.note_refusal(how.thread, self.opened_name(request));
        }
    }

    fn opened_name(&self, request: &Request) -> Option<NameInDir> {
        let (id, name) = request.about().1?;
        let node = self.nodes.get(id)?;
        match name {
            Some(name) => Some(NameInDir { directory: node.inode(), name: name.clone() }),
            None => node.name().or(node.last_place.as_deref()).cloned(),
        }
    }

    /// Handles the retried open of an empty file. Returns `None` for any other open.
    pub(super) fn open_empty_again(&mut self, id: NodeId, how: Opening) -> Option<Decision> {
        self.nodes.get(id).filter(|node| node.attributes.size == 0)?;
        let place = self.found_since(how.thread, id, self.refused_at(how.thread)?)?;
        self.refused.remove(&how.thread);
        Some(self.open_empty(id, &place, how))
    }

    /// Opens an empty file for writing, as if the open had come right after the look-up that found it at
    /// `place`.
    fn open_empty(&mut self, id: NodeId, place: &NameInDir, how: Opening) -> Decision {
        let handle = self.next_handle();
        self.begin_open(id, handle, true);
        let mut file = self.nodes.writable(id).ok_or(Errno::STALE)?;
        if file.first == handle {
            // The file's writer task needs a name, even one that the file has just lost.
            file.place.get_or_insert_with(|| place.clone());
        }
        Ok(RequestStep::Ask(Call::Write { file, handle, how, is_new: false }))
    }

    /// Handles a create that lost the race against another host. The first time, ESTALE makes the kernel look
    /// the name up again and check whether that file may be opened.
    pub(super) fn create_existing(&mut self, place: &NameInDir, thread: u32) -> Decision {
        if self.refused_at(thread).is_none() {
            return Err(Errno::STALE);
        }
        Ok(RequestStep::Ask(Call::Lookup { view: View::Now, place: place.clone(), open: None }))
    }

    /// Opens the existing file that a create has found, but only if it belongs to the caller. The kernel does
    /// not check permissions on a file that it considers new.
    pub(super) fn have_found_existing(&mut self, question: &Question, answer: Outcome) -> Decision {
        let (Request::Create { by, how, .. }, Call::Lookup { place, .. }) =
            (&question.request, &question.call)
        else {
            return Err(Errno::IO);
        };
        if answer == Err(Errno::NOENT) && self.refused_at(how.thread).is_some() {
            return self.begin(&question.request);
        }
        self.refused.remove(&how.thread);
        let Answer::Found(found) = answer? else { return Err(Errno::IO) };
        let shown = self.entry((View::Now, place.clone()), found, question.asked).shown;
        let file = shown.attributes;
        let is_own = file.uid == by.owner.uid && file.mode & OWNER_READS_AND_WRITES == OWNER_READS_AND_WRITES;
        if is_own && file.is_file() && file.size == 0 {
            return self.open_empty(shown.node, place, *how);
        }
        self.nodes.forget(shown.node, 1);
        Err(Errno::STALE)
    }
}
