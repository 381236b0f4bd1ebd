//! Lock files, which several hosts make, empty and remove many times a second.
//!
//! The kernel repeats an open only once after ESTALE ([`super::open`]), and such a name may have changed again by then. An empty file
//! has no contents that could be outdated, so its second open is not refused.

use super::{Decision, Names, Next, Outcome};
use crate::attributes::View;
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, NameInDir, Opening, Question, Request};

const OWNER_READS_AND_WRITES: u32 = 0o600;

impl Names {
    /// Opens an empty file for writing, as if the open had come right after the look-up that found it at `place`.
    pub(super) fn open_empty(&mut self, id: NodeId, place: &NameInDir, how: Opening) -> Decision {
        let handle = self.next_handle();
        self.begin_open(id, handle, true);
        let mut file = self.nodes.writable(id).ok_or(Errno::STALE)?;
        if file.first == handle {
            file.place.get_or_insert_with(|| place.clone());
        }
        Ok(Next::Ask(Call::Write { file, handle, how, is_new: false }))
    }

    /// Another host was faster to make a file. The first time, the kernel looks again, and sees whether this file may be opened.
    pub(super) fn create_existing(&mut self, place: &NameInDir, thread: u32) -> Decision {
        if !self.is_opened_again(thread, place) {
            return Err(self.refuse_open(thread, place.clone()));
        }
        Ok(Next::Ask(Call::Lookup { view: View::Now, place: place.clone(), open: None }))
    }

    /// The kernel checks no permissions of a file that it takes for new, so only the caller's own is opened.
    pub(super) fn have_found_existing(&mut self, question: &Question, answer: Outcome) -> Decision {
        let (Request::Create { owner, how, .. }, Call::Lookup { place, .. }) =
            (&question.request, &question.call)
        else {
            return Err(Errno::IO);
        };
        if answer == Err(Errno::NOENT) && self.is_opened_again(how.thread, place) {
            return self.begin(&question.request);
        }
        self.refused.remove(&how.thread);
        let Answer::Found(found) = answer? else { return Err(Errno::IO) };
        let shown = self.entry((View::Now, place.clone()), found, question.asked).shown;
        let file = shown.attributes;
        let is_own = file.uid == owner.uid && file.mode & OWNER_READS_AND_WRITES == OWNER_READS_AND_WRITES;
        if is_own && file.is_file() && file.size == 0 {
            return self.open_empty(shown.node, place, *how);
        }
        self.nodes.forget(shown.node, 1);
        Err(Errno::STALE)
    }
}
