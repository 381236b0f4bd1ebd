//! Faults on a store's disk. [`crate::faults`] decides when they happen.

use eggs_consensus_core::GroupId;
use eggs_consensus_core::memory::MemoryLog;
use eggs_machine::Machine;
use rand::RngExt;

use super::Store;
use crate::bug::Bug;
use crate::kernel::Kernel;
use crate::nodes::NodeContext;

impl<M: Machine + Clone + 'static> Store<M> {
    /// Handles space being freed on the store's full disk.
    pub fn has_room(&mut self, kernel: &mut Kernel, me: &NodeContext) {
        self.set_full(false);
        if let Some(replicas) = &mut self.replicas {
            replicas.retry_snapshots();
        }
        self.go_on(kernel, me);
    }

    /// Flips a bit in one of the last entries of a group's log while the store is open. Picks a random group
    /// if `group` is `None`.
    pub fn flip_log(&mut self, kernel: &mut Kernel, me: &NodeContext, group: Option<GroupId>) -> bool {
        let Some(replicas) = &self.replicas else { return false };
        let groups = replicas.log().groups_with_entries();
        if groups.is_empty() {
            return false;
        }
        let group = group.unwrap_or_else(|| groups[kernel.rng.random_range(0..groups.len())]);
        let from_end = kernel.rng.random_range(0..4);
        let bit = kernel.rng.random_range(0..1 << 12);
        let flipped = replicas.log().flip(group, from_end, bit);
        if flipped {
            kernel.note(format_args!("{} a bit of the log of {group} flips", me.id));
            self.spoiled = true;
        }
        flipped
    }

    /// Removes a log file from a stopped store. Returns whether a file was removed.
    pub fn lose_log_file(&mut self, kernel: &mut Kernel, me: &NodeContext) -> bool {
        let Some((log, ..)) = &self.stores else { return false };
        let mut files = log.files();
        if !files.lose(kernel.rng.random_range(0..3)) {
            return false;
        }
        log.set_files(files);
        kernel.note(format_args!("{} has lost a file of its log", me.id));
        // The planted bug requires the store to start as if nothing were wrong.
        self.spoiled = self.bug != Some(Bug::LossIsGap);
        true
    }

    /// Marks the store's disk as full or not full.
    pub fn set_full(&mut self, full: bool) {
        if let Some(replicas) = &mut self.replicas {
            replicas.log().set_full(full);
        }
    }

    /// Makes the next log write fail after writing none, some or all of its data.
    pub fn fail_next_write(&mut self, kernel: &mut Kernel) {
        let fail = [MemoryLog::fail_next, MemoryLog::fail_within_next, MemoryLog::fail_after_next];
        let fail = fail[kernel.rng.random_range(0..fail.len())];
        if let Some(replicas) = &self.replicas {
            fail(replicas.log(), "input/output error");
        }
    }
}
