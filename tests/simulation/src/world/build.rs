//! Builds the cluster for a run, determined entirely by the seed and the options.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use eggs_proto::ClusterId;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};

use super::{CLIENT_AHEAD, FAIR, Node, World};
use crate::bug::Bug;
use crate::client::port::Port;
use crate::client::workload::Common;
use crate::client::{Client, Task, access, janitor, workload};
use crate::faults::Fault;
use crate::faults::disaster::Disasters;
use crate::kernel::{Event, Kernel, MILLISECOND, NodeId, SECOND};
use crate::nodes::blocks::{BlockHost, new_identity};
use crate::nodes::bucket::Bucket;
use crate::nodes::coordinator::Coordinator;
use crate::nodes::registry::Registry;
use crate::nodes::shards::ShardStore;
use crate::nodes::{Cluster, NodeContext};
use crate::release::Release;
use crate::trace::Trace;
use crate::violation::{Check, Violation};
use crate::{Options, Report, WorkloadKind};

/// Number of janitors, which share the repair and scrub work.
const JANITORS: usize = 3;
const BLOCK_HOSTS: usize = 5;
/// Number of block hosts that also serve the bucket.
const BUCKET_HOSTS: usize = 2;
/// Disks on one host.
const DISKS_PER_HOST: usize = 2;

/// Returns the release that founded the cluster, and the release that its shard stores start with.
fn releases(kernel: &mut Kernel, options: &Options) -> (Release, Release) {
    if options.workload.has_backups() {
        return (Release::Today, Release::Today);
    }
    if options.workload == WorkloadKind::Drives {
        let may_upgrade = options.faults && options.bug.is_none();
        let release = if may_upgrade && kernel.chance(300) {
            Release::V0_4
        } else if may_upgrade && kernel.chance(400) {
            Release::V0_5
        } else {
            Release::Today
        };
        return (release, release);
    }
    // All programs were upgraded at the same time, as with `eggsctl up`. The cluster switches to the current
    // level in its first few seconds.
    let at_once = (Release::V0_1, Release::Today);
    // Clients change directories without the coordinator only after that switch.
    if !options.faults || options.bug.is_some_and(Bug::is_local_directory_bug) {
        return at_once;
    }
    // These workloads need the current level, so most of their runs start with it.
    if matches!(options.workload, WorkloadKind::Needs | WorkloadKind::Versions)
        || (options.workload != WorkloadKind::Names && kernel.chance(800))
    {
        return (Release::Today, Release::Today);
    }
    match kernel.rng.random_range(0..4) {
        0 => (Release::V0_1, Release::V0_1),
        1 => (Release::V0_3, Release::V0_3),
        2 => (Release::V0_2, Release::V0_2),
        _ => at_once,
    }
}

impl World {
    pub fn new(seed: u64, options: &Options, trace: Trace) -> Result<World, Violation> {
        let mut kernel = Kernel::new(seed, trace);
        let mut id = [0; 16];
        kernel.rng.fill_bytes(&mut id);
        id[0] |= 1;
        let skews = [MILLISECOND, 20 * MILLISECOND, 3 * SECOND];
        let skew_max = skews.choose(&mut kernel.rng).map_or(0, |&skew| skew as i64);
        let mut secret = vec![0; 32];
        kernel.rng.fill_bytes(&mut secret);
        let chosen = [1, 3, 3, 3, 3, 3, 3, 5].choose(&mut kernel.rng).copied().unwrap_or(3);
        let replicas = options.replicas.unwrap_or(chosen);
        // Scaled down so that a simulated minute stands for an hour.
        let grace = if kernel.chance(750) { 3 * SECOND } else { 120 * SECOND };
        let keep = [0, 2 * SECOND, 10 * SECOND, 30 * SECOND].choose(&mut kernel.rng).copied().unwrap_or(0);
        let steps_lost = if options.bug.is_some_and(Bug::is_local_directory_bug) {
            300
        } else if options.faults && (options.workload == WorkloadKind::Needs || kernel.chance(200)) {
            150
        } else {
            0
        };
        let (founder, first) = releases(&mut kernel, options);
        let cluster = Cluster {
            id: ClusterId(id),
            secret: Bytes::from(secret),
            registries: Vec::new(),
            replicas,
            shards: options.shards,
            lease: options.lease.unwrap_or_else(|| kernel.chance(500)),
            grace,
            keep,
            steps_lost,
            bug: options.bug,
            workload: options.workload,
            has_waiting: seed >= crate::WAITING_SEEDS_FROM,
            founder,
            restores: 0,
        };
        let has_bucket = matches!(options.workload, WorkloadKind::Tiers | WorkloadKind::Offsite)
            || (options.workload == WorkloadKind::Backups && seed.is_multiple_of(3));
        let common = Rc::new(Common {
            seed,
            bucket: has_bucket.then(|| Bucket::new(new_identity(&mut kernel, &cluster, String::new()))),
            shards: options.shards,
            left: options.operations.into(),
            ..Common::default()
        });
        let mut world = World {
            kernel,
            nodes: Vec::new(),
            up: Vec::new(),
            common,
            report: Report::default(),
            janitors: Vec::new(),
            armed: BTreeMap::new(),
            paused: BTreeMap::new(),
            passing: BTreeMap::new(),
            passed_for: BTreeSet::new(),
            ambush: false,
            late: Vec::new(),
            drained: BTreeSet::new(),
            levels_at: 0,
            forced_at: 0,
            clocks: Vec::new(),
            skews: Vec::new(),
            cluster,
            skew_max,
            disasters: Disasters::plan(seed, options),
            chaos: true,
            faults: options.faults,
            seed,
        };
        world.build(options, first)?;
        Ok(world)
    }

    /// Sets up the machines' clocks. They are close together, except that in some runs a minority is far off.
    fn set_clocks(&mut self, machines: usize) {
        let replicas = self.cluster.replicas as usize;
        let drift_max = [100, 10_000, 40_000].choose(&mut self.kernel.rng).copied().unwrap_or(100);
        for _ in 0..machines {
            let skew = self.kernel.rng.random_range(-100 * MILLISECOND as i64..=100 * MILLISECOND as i64);
            self.clocks.push((skew, self.kernel.rng.random_range(-drift_max..=drift_max)));
        }
        if self.faults && replicas >= 3 && !self.cluster.has_near_clocks() && self.kernel.chance(700) {
            let far = self.kernel.rng.random_range(700 * MILLISECOND..5 * SECOND) as i64;
            self.clocks[machines - 1].0 = if self.kernel.chance(500) { far } else { -far };
        }
        self.skews = self.clocks.iter().map(|(skew, _)| *skew).collect();
    }

    fn build(&mut self, options: &Options, release: Release) -> Result<(), Violation> {
        let replicas = self.cluster.replicas as usize;
        let spare = match replicas {
            1 => 1,
            _ => usize::from(self.faults && self.kernel.chance(600)),
        };
        let machines = replicas + spare;
        self.set_clocks(machines);
        self.cluster.registries = (0..machines).map(NodeId).collect();
        let cluster = self.cluster.clone();
        for machine in 0..machines {
            let me = self.me_on(machine);
            let registry = Registry::new(&mut self.kernel, me, cluster.clone());
            self.add(Node::Registry(Box::new(registry)));
        }
        if let Node::Registry(first) = &mut self.nodes[0] {
            first.found(&mut self.kernel).map_err(|why| Check::Daemons.violated(why))?;
        }
        for machine in 0..machines {
            let me = self.me_on(machine);
            let host = ShardStore::new(&mut self.kernel, me, cluster.clone(), release);
            self.add(Node::Shards(Box::new(host)));
        }
        for machine in 0..machines {
            let me = self.me_on(machine);
            let coordinator = Coordinator::new(&mut self.kernel, me, cluster.clone());
            self.add(Node::Coordinator(Box::new(coordinator)));
        }
        // The `drives` workload has no spare disks, so every disk that is lost or added changes the layouts.
        let block_hosts = if options.workload == WorkloadKind::Drives { 3 } else { BLOCK_HOSTS };
        for n in 0..block_hosts {
            let me = self.me(machines + n);
            let mut host = BlockHost::new(me, cluster.clone(), DISKS_PER_HOST, &mut self.kernel);
            host.bucket = self.common.bucket.clone().filter(|_| n < BUCKET_HOSTS);
            host.folders = Rc::clone(&self.common.backups.borrow().folders);
            self.add(Node::Blocks(Box::new(host)));
        }
        let first = machines + block_hosts;
        self.add_janitor(first, 0);
        for n in 1..=options.clients {
            let id = self.add_client(first + n, |me, port, common| {
                Box::pin(workload::run(me.id.0, me.life, port, common))
            });
            if n == 1 {
                // This client's clock is wrong, but not by enough for servers to reject it.
                self.nodes[id.0].me().skew = CLIENT_AHEAD;
            }
        }
        let keeper = first + options.clients + 1;
        for n in 1..JANITORS {
            self.add_janitor(keeper + n, n);
        }
        self.add_client(keeper, |me, port, common| Box::pin(access::run(me.life, port, common)));
        // The spare machine may join later.
        let joins_late = spare > 0 && self.faults && self.kernel.chance(500);
        for at in 0..self.nodes.len() {
            let is_late = self.nodes[at].is_store() && self.nodes[at].me().machine == replicas;
            if joins_late && is_late {
                self.late.push(NodeId(at));
            } else {
                self.start(NodeId(at))?;
            }
        }
        if options.faults {
            self.kernel.weather = FAIR;
            self.kernel.at(2 * SECOND, Event::Fault(Fault::Next));
            let late = self.kernel.rng.random_range(2 * SECOND..15 * SECOND);
            self.kernel.at(late, Event::Fault(Fault::Join));
            let upgrade = self.kernel.rng.random_range(2 * SECOND..10 * SECOND);
            self.kernel.at(upgrade, Event::Fault(Fault::Upgrade));
            if options.workload == WorkloadKind::Readers {
                self.kernel.at(3 * SECOND, Event::Fault(Fault::Readers));
            }
            if self.common.bucket.is_some() {
                self.kernel.at(3 * SECOND, Event::Fault(Fault::Tiers));
            }
        }
        Ok(())
    }

    fn me(&mut self, machine: usize) -> NodeContext {
        let skew = self.kernel.rng.random_range(-self.skew_max..=self.skew_max);
        NodeContext { id: NodeId(self.nodes.len()), life: 0, skew, drift: 0, machine }
    }

    fn me_on(&mut self, machine: usize) -> NodeContext {
        let (skew, drift) = self.clocks[machine];
        NodeContext { id: NodeId(self.nodes.len()), life: 0, skew, drift, machine }
    }

    fn add_janitor(&mut self, machine: usize, number: usize) {
        let id =
            self.add_client(machine, move |_, port, common| Box::pin(janitor::run(number, port, common)));
        self.janitors.push(id);
    }

    fn add_client(
        &mut self,
        machine: usize,
        task: impl Fn(&NodeContext, Port, Rc<Common>) -> Task + 'static,
    ) -> NodeId {
        let me = self.me(machine);
        let common = Rc::clone(&self.common);
        let program = Rc::new(move |me: &NodeContext, port| task(me, port, Rc::clone(&common)));
        self.add(Node::Client(Box::new(Client::new(me, self.cluster.clone(), program))));
        NodeId(self.nodes.len() - 1)
    }

    fn add(&mut self, node: Node) {
        self.nodes.push(node);
        self.up.push(false);
    }
}
