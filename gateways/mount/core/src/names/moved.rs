//! Names to which another host has just moved something.
//!
//! rename(2) succeeds without a request if the kernel finds the same node under both names. It looks the new
//! name up, but believes what it knows of the old one. So two hosts that take a job by the same rename would
//! both get it. Therefore a look-up that finds a node under a new name is refused with ESTALE. The kernel
//! looks both names up again, and the rename gets ENOENT.
//!
//! Only look-ups of renames are refused, which the shell finds out: mkdir(2) would pass the error on to the
//! program, and open(2) needs its second try for new versions.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Decision, Names, Next, Outcome};
use crate::attributes::{Attributes, View};
use crate::errno::Errno;
use crate::numbers::NodeId;
use crate::request::{Answer, Call, NameInDir, Reply};

/// How long the look-ups of one system call may take.
const CALL_MAX: Duration = Duration::from_secs(5);
/// If more nodes were moved at once, the others are not noticed.
const NODES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Moved {
    /// When nodes were found under a new name that the kernel does not have yet.
    nodes: BTreeMap<NodeId, Duration>,
    /// By thread: when a look-up was refused. The kernel repeats a rename only once.
    refused: BTreeMap<u32, Duration>,
}

impl Moved {
    /// The rename of this thread has got past its look-ups, or has met a missing name, which is the last one
    /// that it looks up.
    pub fn have_passed(&mut self, thread: u32) {
        self.refused.remove(&thread);
    }
}

impl Names {
    /// Whether a look-up that has found this must be refused if it is that of a rename.
    pub(super) fn may_fool_rename(&mut self, thread: u32, place: &NameInDir, found: &Attributes) -> bool {
        // A file with hard links has many names, and the kernel believes none.
        let Some(id) = self.nodes.of_inode(View::Now, found.inode).filter(|_| found.links.is_none()) else {
            return false;
        };
        let moved = &mut self.moved;
        let now = self.now;
        moved.nodes.retain(|_, at| now < *at + CALL_MAX);
        moved.refused.retain(|_, at| now < *at + CALL_MAX);
        let former = self.nodes.get(id).and_then(|node| node.place.as_ref());
        if former.is_some_and(|former| former != place) && moved.nodes.len() < NODES_MAX {
            moved.nodes.insert(id, now);
        }
        // The kernel ignores errors while it checks a name that it knows. Another node makes it ask again.
        if !moved.nodes.contains_key(&id) || self.nodes.at(View::Now, place).is_some_and(|there| there != id)
        {
            return false;
        }
        if moved.refused.contains_key(&thread) {
            moved.nodes.remove(&id);
        }
        moved.nodes.contains_key(&id)
    }

    /// The shell has looked at the thread whose look-up has found a moved node.
    pub(super) fn have_seen_thread(&mut self, call: &Call, answer: &Outcome) -> Decision {
        let Call::IsRenaming { thread, entry } = call else { return Err(Errno::IO) };
        let node = entry.shown.node;
        if *answer != Ok(Answer::IsRenaming(true)) {
            self.moved.nodes.remove(&node);
            return Ok(Next::Reply(Reply::Entry(*entry)));
        }
        self.moved.refused.insert(*thread, self.now);
        self.nodes.forget(node, 1);
        Err(Errno::STALE)
    }
}
