//! Keeps the link count of open files current while other hosts add and remove their names.
//!
//! A file that is only read, and may still grow, gets its link count together with its newest version
//! ([`super::following`]). Any other open file is not looked for in the cluster, so a `stat` does that here.

use std::time::Duration;

use super::{Decision, Names, Outcome, RequestStep};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, Question};

/// Minimum time between two counts. Programs that write a file may call `stat` very often.
const COUNT_INTERVAL_MIN: Duration = Duration::from_secs(1);

impl Names {
    /// Returns when a link count that was current just now expires.
    pub(super) fn next_link_count(&self) -> Duration {
        self.now + self.settings.believed.max(COUNT_INTERVAL_MIN)
    }

    /// Handles a `stat`, and first asks for the file's links if their count has expired.
    pub(super) fn count_links(&mut self, id: NodeId) -> Decision {
        let next = self.next_link_count();
        let now = self.now;
        let may_grow = self.may_grow(id);
        let following = self.nodes.get_mut(id).and_then(|node| node.following.as_mut());
        if let Some(following) = following.filter(|following| !may_grow && following.count_links_at <= now) {
            following.count_links_at = next;
            if let Some(open) = self.open_version(id) {
                return Ok(RequestStep::Ask(Call::Named { place: open.place }));
            }
        }
        self.attributes(id)
    }

    /// Continues a `stat`. If the cluster has not answered, the previous count stays.
    pub(super) fn have_counted_links(
        &mut self,
        id: NodeId,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let Call::Named { place } = &question.call else { return Err(Errno::IO) };
        let is_current = self.changed_names.is_as_asked(place, question.asked);
        let node = self.nodes.get_mut(id).ok_or(Errno::STALE)?;
        match answer {
            Ok(Answer::Found(found)) if is_current && node.is_same_file(&found.attributes) => {
                node.learn_links(&found.attributes, question.asked);
                self.note_whether_named(id, true);
            }
            Err(Errno::NOENT) if is_current => self.note_whether_named(id, false),
            _ => {}
        }
        self.attributes(id)
    }

    /// Records whether the cluster has a name for an open file. This affects only the link count.
    pub fn note_whether_named(&mut self, id: NodeId, is_named: bool) {
        if let Some(following) = self.nodes.get_mut(id).and_then(|node| node.following.as_mut()) {
            following.is_unlinked = !is_named;
        }
    }
}
