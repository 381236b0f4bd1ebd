//! The space on the disk of a store, as `eggs-consensus` looks after it. The files are only numbers here.

use eggs_consensus_core::space::{Disk, Freeing, Remedy};
use eggs_machine::Machine;

use super::Store;
use crate::bug::Bug;
use crate::kernel::{Kernel, MILLISECOND};
use crate::nodes::Me;

/// So small that the writes of a run can use up the ballast.
const CAPACITY: u64 = 256 << 10;
/// What is free while no other program takes it.
const PLENTY: u64 = 1 << 40;
/// Time between steps that free space.
const STEP_INTERVAL: u64 = 100 * MILLISECOND;

#[derive(Debug, Default)]
pub(super) struct Space {
    /// All that another program leaves to the store, with its files and its ballast.
    left: Option<u64>,
    ballast: u64,
    log: u64,
    state: u64,
    /// The bytes of the log that were needed at the last look.
    needed: u64,
    disk: Disk,
    freeing: Freeing,
    step_at: u64,
}

impl<M: Machine + Clone + 'static> Store<M> {
    /// Another program takes every free byte of the disk, or gives all back.
    pub fn take_disk(&mut self, takes: bool, kernel: &mut Kernel, me: &Me) {
        self.look_at_disk();
        self.space.left = takes.then_some(self.space.disk.stored + self.space.ballast);
        self.look_at_disk();
        if !takes && let Some(replicas) = &mut self.replicas {
            replicas.retry_snapshots();
            self.go_on(kernel, me);
        }
    }

    /// Holds or gives up the ballast, and lets the writes fail that would find no room.
    pub(super) fn look_at_disk(&mut self) {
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
            // Only the first is a reason to stop (CO-13).
            let why =
                if space.ballast == 0 { "no space left on device" } else { "only its ballast is in the way" };
            replicas.log().fail_next(why);
        }
    }

    /// Takes the next step that frees space. To rebuild its state, the store stops.
    pub(super) fn free_space(&mut self, kernel: &mut Kernel, me: &Me) -> Result<(), String> {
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
