//! Names to which another host has just moved something.
//!
//! rename(2) succeeds without a request if the kernel finds the same node under both names. It looks the new name up, but believes what
//! it knows of the old one. So two hosts that take a job by the same rename would both get it. Therefore a look-up that finds a node
//! whose former name the kernel may believe is refused with ESTALE. The kernel looks all names up again, and the rename gets ENOENT.
//!
//! A look-up does not say what it is for, and the kernel repeats a system call only once. So a thread is not refused again until its
//! call has ended, as far as that can be seen from here.

use std::time::Duration;

use super::Names;
use crate::attributes::{Attributes, View};
use crate::numbers::NodeId;
use crate::request::{Entry, NameInDir, Request};

/// How long the look-ups of one system call may take.
const CALL_MAX: Duration = Duration::from_secs(1);
/// For this long a thread is not refused the same name again, however slow the host is.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);
/// More threads, and more nodes that were moved at once, are not refused.
const REMEMBERED_MAX: usize = 1024;

/// A system call that the kernel repeats because it has met a moved node.
#[derive(Debug)]
pub(super) struct Repeated {
    node: NodeId,
    place: NameInDir,
    at: Duration,
    has_ended: bool,
    /// How often the kernel has asked for the attributes since. It does so once for each stat(2) and open(2).
    stats: usize,
}

impl Names {
    /// Notes whether what a look-up has found had another name a moment ago. Returns whether the name was known to lead elsewhere.
    pub(super) fn note_moved(&mut self, place: &NameInDir, found: &Attributes, asked_at: Duration) -> bool {
        let Some(id) = self.nodes.of_inode(View::Now, found.inode) else { return false };
        // A file with hard links has many names, and the kernel believes none.
        let Some(node) = self.nodes.get(id).filter(|_| found.links.is_none()) else { return false };
        let believed_until = node.known_until.max(node.named_at.unwrap_or_default() + self.settings.believed);
        if node.place.as_ref().is_some_and(|former| former != place) && asked_at < believed_until + CALL_MAX {
            self.moved.retain(|_, until| self.now < *until);
            if self.moved.len() < REMEMBERED_MAX {
                self.moved.insert(id, believed_until.max(self.now) + CALL_MAX);
            }
        }
        self.nodes.at(View::Now, place).is_some_and(|there| there != id)
    }

    /// Whether a look-up is refused. `displaces`: the result of [`Names::note_moved`].
    pub(super) fn refuses_moved(
        &mut self,
        thread: u32,
        place: &NameInDir,
        entry: &Entry,
        displaces: bool,
    ) -> bool {
        let (node, now) = (entry.shown.node, self.now);
        // The kernel ignores errors while it checks a name that it knows. The other node makes it ask again.
        if !self.moved.contains_key(&node) || (displaces && !entry.shown.attributes.is_directory()) {
            return false;
        }
        let is_repeated = self.is_opened_again(thread, place)
            || self.repeated.get(&thread).is_some_and(|call| {
                (call.node == node && call.place == *place) || (!call.has_ended && now < call.at + CALL_MAX)
            });
        let refuses = !is_repeated && now < self.moved[&node] && self.repeated.len() < REMEMBERED_MAX;
        if refuses {
            self.repeated
                .insert(thread, Repeated { node, place: place.clone(), at: now, has_ended: false, stats: 0 });
        }
        // A directory that `publish` has put in the place of another one is often found by a call that is being repeated already.
        if !refuses || displaces {
            self.moved.remove(&node);
        }
        refuses && !displaces
    }

    /// Whether this is the look-up that follows a refused one. The kernel must not believe the answer: then a stat(2) shows its end.
    pub(super) fn follows_refusal(&self, thread: u32, place: &NameInDir) -> bool {
        self.repeated.get(&thread).is_some_and(|call| !call.has_ended && call.place == *place)
    }

    /// Whether an open has begun with such a look-up. It cannot be repeated again, and may take what that has found.
    pub(super) fn opens_after_refusal(&self, thread: u32, id: NodeId, place: &NameInDir) -> bool {
        let (Some(call), Some(node)) = (self.repeated.get(&thread), self.nodes.get(id)) else { return false };
        call.place == *place && call.stats <= 1 && node.named_at <= Some(call.at)
    }

    /// Whether the kernel must ask for attributes once more, so that an open by the former name is not taken for such an open.
    pub(super) fn awaits_second_stat(&self, id: NodeId) -> bool {
        self.repeated.values().any(|call| call.node == id && call.stats == 1)
    }

    /// A missing name is the last one that a system call looks up.
    pub(super) fn end_repeated(&mut self, thread: u32) {
        self.repeated.remove(&thread);
    }

    /// A request about a file comes after all look-ups of its system call.
    pub(super) fn end_repeated_by(&mut self, request: &Request) {
        self.repeated.retain(|_, call| self.now < call.at + REMEMBERED_FOR);
        for call in self.repeated.values_mut() {
            call.stats += usize::from(*request == Request::Attributes { node: call.node });
            call.has_ended |= match request {
                Request::Attributes { node } => {
                    *node == call.node && self.nodes.get(*node).is_some_and(|node| node.attributes.is_file())
                }
                Request::Remove { name, .. } => *name == call.place.name,
                Request::Rename { from, to, .. } => [&from.1, &to.1].contains(&&call.place.name),
                _ => false,
            };
        }
    }
}
