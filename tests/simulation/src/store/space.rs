//! Manages the space on a store's disk as `eggs-consensus` does. Files are modelled only by their sizes.

use eggs_consensus_core::space::{Disk, Freeing, Remedy};
use eggs_machine::Machine;

use super::Store;
use crate::bug::Bug;
use crate::kernel::{Kernel, MILLISECOND};
use crate::nodes::NodeContext;

/// Disk capacity, small enough that the writes of a run can use up the ballast.
const CAPACITY: u64 = 256 << 10;
/// Free space while no other program fills the disk.
const PLENTY: u64 = 1 << 40;
/// Time between steps that free space.
const STEP_INTERVAL: u64 = 100 * MILLISECOND;

#[derive(Debug, Default)]
pub(super) struct Space {
    /// Total space that another program leaves for the store, including the store's files and ballast.
    left: Option<u64>,
    ballast: u64,
    log: u64,
    state: u64,
    /// Number of log bytes that were needed at the last check.
    needed: u64,
    disk: Disk,
    freeing: Freeing,
    step_at: u64,
}

impl<M: Machine + Clone + 'static> Store<M> {
    /// Simulates another program filling all free space on the disk, or releasing it again.
    pub fn take_disk(&mut self, takes: bool, kernel: &mut Kernel, me: &NodeContext) {
        self.update_disk_space();
        self.space.left = takes.then_some(self.space.disk.stored + self.space.ballast);
        self.update_disk_space();
        if !takes && let Some(replicas) = &mut self.replicas {
            replicas.retry_snapshots();
            self.go_on(kernel, me);
        }
    }

    /// Keeps or releases the ballast, and makes writes fail if they would not fit.
    pub(super) fn update_disk_space(&mut self) {
        let (Some(replicas), space) = (&mut self.replicas, &mut self.space) else { return };
        let needs = replicas.needs();
        space.log += needs.log_bytes.saturating_sub(std::mem::replace(&mut space.needed, needs.log_bytes));
        let grown = (2 * (needs.snapshot_bytes + needs.log_bytes)).saturating_sub(space.state);
        space.state += if space.disk.has_room(grown, false) { grown } else { 0 };
        let stored = space.log + space.state + needs.snapshot_bytes;
        let free = space.left.map_or(PLENTY, |left| left.saturating_sub(stored));
        space.disk = Disk { capacity: CAPACITY, free, stored };
        self.is_almost_full = space.disk.is_full(self.is_almost_full);
        if !self.is_almost_full {
            space.ballast = space.disk.ballast();
        } else if self.bug != Some(Bug::KeepBallast) {
            space.ballast = 0;
        }
        replicas.snapshots_mut().set_full(!space.disk.has_room(0, true));
        if free <= space.ballast {
            // Only the first case is a valid reason for the store to stop (CO-13).
            let why =
                if space.ballast == 0 { "no space left on device" } else { "only its ballast is in the way" };
            replicas.log().fail_next(why);
        }
    }

    /// Takes the next step to free space. Rebuilding the state requires the store to stop.
    pub(super) fn free_space(&mut self, kernel: &mut Kernel, me: &NodeContext) -> Result<(), String> {
        let (Some(replicas), space) = (&mut self.replicas, &mut self.space) else { return Ok(()) };
        let is_freeing = space.disk.is_tight() || space.freeing.goes_on();
        replicas.hold_at_most(if is_freeing { 0 } else { CAPACITY }, me.now(kernel).monotonic);
        if kernel.now < space.step_at {
            return Ok(());
        }
        space.step_at = kernel.now + STEP_INTERVAL;
        let needs = replicas.needs();
        let Some(step) = space.freeing.next(space.disk, needs, space.log, space.state) else { return Ok(()) };
        kernel.note(format_args!("{} frees space: {step:?}", me.id));
        match step {
            Remedy::RenewSnapshots => _ = replicas.renew_snapshots(),
            Remedy::RetrySnapshots => replicas.retry_snapshots(),
            Remedy::RewriteLog => space.log = needs.log_bytes,
            Remedy::CopyState => space.state = 0,
            Remedy::RebuildState => {
                space.state = 0;
                return Err("no space left for a copy of the state".to_owned());
            }
        }
        Ok(())
    }
}
