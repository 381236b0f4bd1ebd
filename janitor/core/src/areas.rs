//! Marks a tree as an area, or takes the marks off, in waves of requests that can all be sent at once (ADR 0055).
//!
//! A pass goes from the top down. An inode that is moved meanwhile can get from what is still to do into what is done, so passes follow each
//! other until one changes nothing. A janitor that ends leaves nothing but the marks, and the next one begins at the top.

use eggs_proto::limits::MARK_ITSELF;
use eggs_proto::pb;

/// Steps in one wave.
const WAVE: usize = 64;

/// The work on one area.
#[derive(Debug)]
pub struct Marking {
    top: pb::MarkArea,
    /// The last come first, so this grows with the depth of the tree and not with its size.
    steps: Vec<pb::MarkArea>,
    has_changed: bool,
}

impl Marking {
    pub fn new(area: &pb::Area) -> Marking {
        let clears = area.state() == pb::AreaState::Clearing;
        let top = pb::MarkArea { inode: area.directory, area: area.number, clears, ..Default::default() };
        Marking { top, steps: Vec::new(), has_changed: true }
    }

    /// The next steps; none at the end. All must be [`Marking::answered`], in order, before the next call.
    pub fn next_wave(&mut self) -> Vec<pb::MarkArea> {
        if self.steps.is_empty() && std::mem::take(&mut self.has_changed) {
            self.steps.push(self.top.clone());
        }
        // A directory is cleared only after the steps that were added after it, which are those below it.
        let above =
            self.steps.iter().rev().skip(1).take(WAVE - 1).take_while(|step| step.cursor != MARK_ITSELF);
        self.steps.split_off(self.steps.len().saturating_sub(1 + above.count()))
    }

    /// Without a reply, the step is repeated.
    pub fn answered(&mut self, step: pb::MarkArea, reply: Option<pb::MarkAreaReply>) {
        let Some(reply) = reply else { return self.steps.push(step) };
        self.has_changed |= reply.changed > 0;
        if !reply.cursor.is_empty() {
            self.steps.push(pb::MarkArea { cursor: reply.cursor, ..step });
        }
        self.steps.extend(reply.below.into_iter().map(|inode| pb::MarkArea { inode, ..self.top.clone() }));
    }
}
