//! Handles names to which another host has just moved something.
//!
//! rename(2) succeeds without a request if the kernel finds the same node under both names. The kernel looks
//! up the new name, but trusts its cache for the old one. Two hosts that claim a job with the same rename
//! would therefore both succeed. To prevent this, a lookup that finds a node under a new name is refused with
//! ESTALE. The kernel then looks up both names again, and the rename gets ENOENT.
//!
//! Only lookups made for a rename are refused, which the I/O shell detects: mkdir(2) would pass the error on
//! to the program, and open(2) needs its one retry for new versions.
//!
//! During a rename, the kernel also cannot take a directory that is in use away from its old parent. The
//! repeated lookup of a moved directory therefore gets a *stand-in*: a second node, whose name the kernel may
//! not cache. The next lookup finds the real node, and the kernel can then move it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::{Attributes, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, Entry, NameInDir, Reply};

/// How long the look-ups of one system call may take.
const CALL_MAX: Duration = Duration::from_secs(5);
/// Maximum number of moved nodes tracked at a time. Further moves go unnoticed.
const NODES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct RemoteRenameTracker {
    /// For each node that was found under a new name that the kernel does not know yet, the time at which it
    /// was found.
    nodes: BTreeMap<NodeId, Duration>,
    /// When a lookup was refused, by thread. The kernel retries a rename only once.
    refused: BTreeMap<u32, Duration>,
}

impl RemoteRenameTracker {
    /// Records that this thread's rename will make no more lookups, because it has finished them or has hit a
    /// missing name.
    pub fn have_passed(&mut self, thread: u32) {
        self.refused.remove(&thread);
    }
}

impl Names {
    /// Returns whether a lookup with this result must be refused if it was made for a rename.
    pub(super) fn may_fool_rename(&mut self, thread: u32, place: &NameInDir, found: &Attributes) -> bool {
        // A file with hard links has several names, and the kernel caches none of them.
        let Some(id) = self.nodes.of_inode(View::Now, found.inode).filter(|_| found.links.is_none()) else {
            return false;
        };
        let moved = &mut self.moved;
        let now = self.now;
        moved.nodes.retain(|_, at| now < *at + CALL_MAX);
        moved.refused.retain(|_, at| now < *at + CALL_MAX);
        // A directory that is in use stays under its old parent even after that name was found missing.
        let former = self.nodes.get(id).and_then(|node| {
            node.place.as_ref().or(node.last_place.as_deref().filter(|_| found.is_directory()))
        });
        if former.is_some_and(|former| former != place) && moved.nodes.len() < NODES_MAX {
            moved.nodes.insert(id, now);
        }
        // The kernel ignores errors while it revalidates a cached name. Returning a different node makes it
        // ask again.
        if !moved.nodes.contains_key(&id) || self.nodes.at(View::Now, place).is_some_and(|there| there != id)
        {
            return false;
        }
        if moved.refused.contains_key(&thread) && !found.is_directory() {
            moved.nodes.remove(&id);
        }
        moved.nodes.contains_key(&id)
    }

    /// Continues a lookup that found a moved node, once the shell has checked whether its thread is renaming.
    pub(super) fn have_seen_thread(&mut self, call: &Call, answer: &Outcome) -> Decision {
        let Call::IsRenaming { thread, entry } = call else { return Err(Errno::IO) };
        let node = entry.shown.node;
        if *answer != Ok(Answer::IsRenaming(true)) {
            self.moved.nodes.remove(&node);
            return Ok(RequestStep::Reply(Reply::Entry(*entry)));
        }
        if entry.shown.attributes.is_directory() && self.moved.refused.contains_key(thread) {
            return self.with_stand_in(*entry);
        }
        self.moved.refused.insert(*thread, self.now);
        self.nodes.forget(node, 1);
        Err(Errno::STALE)
    }

    /// Replies to the lookup of a directory with a stand-in for the node in `entry`.
    fn with_stand_in(&mut self, entry: Entry) -> Decision {
        let found = self.nodes.get(entry.shown.node).ok_or(Errno::STALE)?.info();
        let attributes = found.attributes;
        let stand_in = self.nodes.stand_in(found);
        self.nodes.forget(entry.shown.node, 1);
        let shown = self.show(stand_in, attributes, Duration::ZERO);
        Ok(RequestStep::Reply(Reply::Entry(Entry { shown, believed: Duration::ZERO })))
    }

    /// Replaces a subdirectory of a stand-in with a stand-in too, because the kernel has the subdirectory's
    /// node under the real parent.
    pub(super) fn below_stand_in(&mut self, parent: NodeId, next: Decision) -> Decision {
        let is_stand_in = self.nodes.get(parent).is_some_and(|node| node.is_stand_in);
        match next? {
            RequestStep::Reply(Reply::Entry(entry))
                if is_stand_in && entry.shown.attributes.is_directory() =>
            {
                self.with_stand_in(entry)
            }
            step => Ok(step),
        }
    }
}
