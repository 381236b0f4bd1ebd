//! Network partitions of all kinds.

use rand::RngExt;
use rand::seq::SliceRandom;

use super::Fault;
use crate::kernel::{Event, MILLISECOND, NodeId, SECOND};
use crate::world::{Node, World};

/// The sender and receiver pairs between which messages are dropped.
#[derive(Debug, Clone)]
pub(crate) struct Partition {
    pairs: Vec<(NodeId, NodeId)>,
    /// Whether only traffic between stores is dropped.
    peers: bool,
}

impl Partition {
    /// Drops all messages from `left` to `right`, and in the other direction too if `both` is set.
    pub fn between(left: &[NodeId], right: &[NodeId], both: bool) -> Partition {
        let pairs = left.iter().flat_map(|&a| right.iter().map(move |&b| (a, b))).filter(|(a, b)| a != b);
        let pairs = pairs.flat_map(|(a, b)| [(a, b), (b, a)].into_iter().take(1 + usize::from(both)));
        Partition { pairs: pairs.collect(), peers: false }
    }
}

impl World {
    pub(crate) fn cut(&mut self, partition: &Partition) {
        let set = if partition.peers { &mut self.kernel.peers_cut } else { &mut self.kernel.cut };
        set.extend(partition.pairs.iter().copied());
    }

    pub(crate) fn heal(&mut self, partition: &Partition) {
        let set = if partition.peers { &mut self.kernel.peers_cut } else { &mut self.kernel.cut };
        for pair in &partition.pairs {
            set.remove(pair);
        }
    }

    /// Cuts a node off from all others, in both directions, until the given time.
    pub(super) fn isolate(&mut self, id: NodeId, until: u64, peers: bool) {
        let others = (0..self.nodes.len()).map(NodeId).filter(|&other| other != id);
        let pairs = others.flat_map(|other| [(id, other), (other, id)]).collect();
        let partition = Partition { pairs, peers };
        self.cut(&partition);
        self.kernel.at(until, Event::Fault(Fault::Heal(partition)));
    }

    /// Returns a random partition: between two nodes, between one machine and the rest, between two halves of
    /// the machines, or between a machine and a client or another machine. It is one-way or two-way, and
    /// affects either all traffic or only traffic between stores.
    fn random_partition(&mut self) -> Partition {
        let nodes: Vec<NodeId> = (0..self.nodes.len()).map(NodeId).collect();
        let (left, right): (Vec<NodeId>, Vec<NodeId>) = match self.kernel.rng.random_range(0..5) {
            0 => (vec![self.random_node(|_| true)], vec![self.random_node(|_| true)]),
            3 => {
                let machine = self.random_machine();
                (vec![self.random_node(|node| matches!(node, Node::Client(_)))], self.on_machine(machine))
            }
            4 => {
                let one = self.random_machine();
                let other = self.random_machine();
                (self.on_machine(one), self.on_machine(other))
            }
            shape => {
                let mut machines: Vec<usize> = (0..self.machines()).collect();
                machines.shuffle(&mut self.kernel.rng);
                machines.truncate(if shape == 1 { 1 } else { self.machines() / 2 });
                let inside: Vec<NodeId> =
                    machines.into_iter().flat_map(|machine| self.on_machine(machine)).collect();
                let outside = nodes.iter().copied().filter(|node| !inside.contains(node));
                let outside: Vec<NodeId> = outside.collect();
                (inside, outside)
            }
        };
        let both = self.kernel.chance(500);
        let mut pairs = Partition::between(&left, &right, both).pairs;
        if !both && self.kernel.chance(500) {
            pairs.iter_mut().for_each(|(a, b)| std::mem::swap(a, b));
        }
        Partition { pairs, peers: self.kernel.chance(500) }
    }

    pub(super) fn partition(&mut self) {
        let partition = self.random_partition();
        self.report.fault(if partition.peers { "partition of stores" } else { "partition" });
        let pairs = partition.pairs.len();
        let peers = partition.peers;
        self.kernel.note(format_args!("cut {pairs} ways, from {:?}; peers {peers}", partition.pairs.first()));
        self.cut(&partition);
        self.kernel.fault_after(50 * MILLISECOND..5 * SECOND, Fault::Heal(partition));
    }

    pub(super) fn flap(&mut self) {
        self.report.fault("flapping partition");
        let partition = self.random_partition();
        let times = self.kernel.rng.random_range(3..10);
        self.kernel.at(self.kernel.now, Event::Fault(Fault::Flap(partition, times * 2 - 1)));
    }
}
