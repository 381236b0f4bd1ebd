//! Decides which changes are acknowledged before they are durable (deferred). A client defers either all
//! changes, or those in the directories whose policy `durable` allows it.

use std::time::Duration;

use eggs_proto::InodeId;
use eggs_proto::pb::write_op::Op;

use super::{Holds, REMEMBERED_MAX, SharedState, scope};

/// How long a directory's policy is applied after it was last reported.
const POLICY_TTL: Duration = Duration::from_secs(10);

impl SharedState {
    pub(super) fn defers_in(&self, directory: InodeId, now: Duration) -> bool {
        self.defers || self.deferring.get(&directory).is_some_and(|&until| now < until)
    }
}

impl Holds {
    /// Reports whether the policies of a directory let its changes be acknowledged before they are durable.
    /// Call this before each change in the directory.
    pub fn set_defers_in(&mut self, directory: InodeId, defers: bool, now: Duration) {
        let deferring = &mut self.shared.deferring;
        if !defers {
            deferring.remove(&directory);
            return;
        }
        if deferring.len() >= REMEMBERED_MAX {
            deferring.clear();
        }
        deferring.insert(directory, now + POLICY_TTL);
        self.shared.has_deferred = true;
    }

    /// Returns whether any change may be, or may have been, acknowledged before it was durable.
    pub fn defers(&self) -> bool {
        self.shared.defers || self.shared.has_deferred
    }

    /// Returns whether changes in a directory are acknowledged before they are durable.
    pub fn defers_in(&self, directory: InodeId, now: Duration) -> bool {
        self.shared.defers_in(directory, now)
    }

    /// Returns whether all directories that `op` changes allow it to be deferred.
    pub(super) fn defers_change(&self, op: &Op, now: Duration) -> bool {
        if self.shared.defers || self.shared.deferring.is_empty() {
            return self.shared.defers;
        }
        let directory_of = |inode: InodeId| {
            if inode.is_directory() {
                return Some(inode);
            }
            self.holders.get(&inode.shard())?.known.inodes.get(&inode)?.directory
        };
        let defers_in = |directory| self.shared.defers_in(directory, now);
        let names = scope::of(op).into_names();
        match op {
            Op::SetAttributes(op) => directory_of(InodeId(op.inode)).is_some_and(defers_in),
            _ => {
                let mut directories = names.iter().filter(|(_, name)| !name.is_empty()).peekable();
                directories.peek().is_some() && directories.all(|(directory, _)| defers_in(*directory))
            }
        }
    }
}
