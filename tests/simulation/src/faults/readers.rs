//! Faults for the `readers` workload: a client is stalled or cut off, often for longer than its lease.

use rand::RngExt;

use super::{Fault, Partition};
use crate::kernel::{Event, MILLISECOND, SECOND};
use crate::world::{Node, World};

impl World {
    pub(super) fn disturb_reader(&mut self) {
        if !self.chaos {
            return;
        }
        let id = self.random_node(|node| matches!(node, Node::Client(_)));
        let until = self.kernel.now + self.kernel.rng.random_range(100 * MILLISECOND..10 * SECOND);
        let kind = self.kernel.rng.random_range(0..3);
        if kind == 0 {
            self.report.fault("paused client");
            self.kernel.note(format_args!("{id} stands still"));
            self.paused.insert(id, until);
        } else if kind == 1 {
            // The reply to a renewal still comes, and the next renewal is lost.
            self.report.fault("unheard client");
            self.kernel.note(format_args!("{id} is not heard"));
            let partition = Partition::between(&[id], &self.select(Node::is_store), false);
            self.cut(&partition);
            self.kernel.at(until, Event::Fault(Fault::Heal(partition)));
        } else {
            self.report.fault("isolated client");
            self.kernel.note(format_args!("{id} is cut off"));
            self.isolate(id, until, false);
        }
        self.kernel.fault_after(SECOND..8 * SECOND, Fault::Readers);
    }
}
