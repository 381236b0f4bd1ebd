//! Faults for runs with a bucket. They are scheduled separately from the other faults, so that runs without a
//! bucket behave the same for a given seed.

use rand::RngExt;

use super::Fault;
use crate::kernel::{MILLISECOND, SECOND};
use crate::world::{Node, World};

impl World {
    /// Ends the previous bucket fault, and starts a new one unless the run is settling.
    pub(super) fn spoil_tiers(&mut self) {
        let kind = self.chaos.then(|| self.kernel.rng.random_range(0..20));
        let lasts = match kind {
            // Longer than the janitor waits for a disk.
            Some(0) => 15 * SECOND..20 * SECOND,
            Some(1..7) => SECOND..6 * SECOND,
            _ => 500 * MILLISECOND..3 * SECOND * self.calm(),
        };
        let is_away = matches!(kind, Some(0..3));
        let are_full = matches!(kind, Some(3..7));
        self.kernel.note(format_args!("bucket away: {is_away}; all disks full: {are_full}"));
        self.common.bucket.iter().for_each(|bucket| bucket.borrow_mut().is_away = is_away);
        for node in &mut self.nodes {
            if let Node::Blocks(host) = node {
                host.disks.iter_mut().for_each(|disk| disk.full = are_full);
            }
        }
        match kind {
            None => return,
            _ if is_away => self.report.fault("bucket away"),
            _ if are_full => self.report.fault("all disks full"),
            Some(7..11) => self.crash_one(
                "crash of a bucket's host",
                |node| matches!(node, Node::Blocks(host) if host.bucket.is_some()),
            ),
            Some(_) => {}
        }
        self.kernel.fault_after(lasts, Fault::Tiers);
    }
}
