//! The simulated world: its nodes, its faults, and the event loop that runs until the clients finish and the
//! cluster settles.

mod build;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::mpsc::{Receiver, channel};

use eggs_consensus_core::{GroupId, GroupStatus};
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::{ShardId, StoreId, pb};
use rand::RngExt;

use crate::Report;
use crate::client::Client;
use crate::client::port::Port;
use crate::client::workload::Common;
use crate::faults::Fault;
use crate::faults::disaster::Disasters;
use crate::kernel::{Event, Kernel, MILLISECOND, NetworkConditions, NodeId, Rpc, SECOND, Timer};
use crate::nodes::blocks::{BlockHost, Disk};
use crate::nodes::coordinator::Coordinator;
use crate::nodes::registry::Registry;
use crate::nodes::relay::ForwardedRequest;
use crate::nodes::shards::ShardStore;
use crate::nodes::{Cluster, NodeContext, Process};
use crate::violation::{Check, Violation};

/// Baseline network conditions when no network fault is active.
pub(crate) const FAIR: NetworkConditions = NetworkConditions { lost: 5, duplicated: 10, slow: 10, broken: 1 };
/// A run that has not finished by this time is considered hung.
const CHAOS_MAX: u64 = 3600 * SECOND;
const EVENTS_MAX: u64 = 8_000_000;

pub(crate) enum Node {
    Registry(Box<Registry>),
    Shards(Box<ShardStore>),
    Coordinator(Box<Coordinator>),
    Blocks(Box<BlockHost>),
    Client(Box<Client>),
}

impl Node {
    fn process(&mut self) -> &mut dyn Process {
        match self {
            Node::Registry(node) => &mut **node,
            Node::Shards(node) => &mut **node,
            Node::Coordinator(node) => &mut **node,
            Node::Blocks(node) => &mut **node,
            Node::Client(node) => &mut **node,
        }
    }

    /// Returns the kind of the node's store, if it has one.
    pub fn kind(&self) -> Option<pb::StoreKind> {
        match self {
            Node::Registry(_) => Some(pb::StoreKind::StoreShuckle),
            Node::Shards(_) => Some(pb::StoreKind::StoreShard),
            Node::Coordinator(_) => Some(pb::StoreKind::StoreCrossdir),
            Node::Blocks(_) | Node::Client(_) => None,
        }
    }

    pub fn is_store(&self) -> bool {
        self.kind().is_some()
    }

    /// Whether faults have damaged the log of its store.
    pub fn is_spoiled(&self) -> bool {
        with_store!(self, |host| host.store.spoiled) == Some(true)
    }

    pub fn me(&mut self) -> &mut NodeContext {
        match self {
            Node::Registry(node) => &mut node.me,
            Node::Shards(node) => &mut node.me,
            Node::Coordinator(node) => &mut node.me,
            Node::Blocks(node) => &mut node.me,
            Node::Client(node) => &mut node.me,
        }
    }
}

/// Evaluates an expression with a node that has a store, whatever its kind. Other nodes give `None`.
macro_rules! with_store {
    ($node:expr, |$host:ident| $body:expr) => {
        match $node {
            $crate::world::Node::Registry($host) => Some($body),
            $crate::world::Node::Shards($host) => Some($body),
            $crate::world::Node::Coordinator($host) => Some($body),
            $crate::world::Node::Blocks(_) | $crate::world::Node::Client(_) => None,
        }
    };
}
pub(crate) use with_store;

/// How far one client's clock runs ahead. This must have no effect on the rest of the cluster.
pub(crate) const CLIENT_AHEAD: i64 = 50 * SECOND as i64;

pub(crate) struct World {
    pub kernel: Kernel,
    pub nodes: Vec<Node>,
    pub(crate) up: Vec<bool>,
    pub common: Rc<Common>,
    /// Statistics that faults and checks update during the run.
    pub report: Report,
    /// The nodes that run janitors.
    pub(crate) janitors: Vec<NodeId>,
    /// Nodes that will crash in the middle of their work, with the number of events left until the crash.
    pub(crate) armed: BTreeMap<NodeId, u32>,
    /// Stalled nodes, and the time at which each resumes unaware of the stall.
    pub(crate) paused: BTreeMap<NodeId, u64>,
    /// Requests that stores are forwarding, by store and tag.
    pub(crate) passing: BTreeMap<(NodeId, u64), ForwardedRequest>,
    /// The nodes whose requests were forwarded.
    pub(crate) passed_for: BTreeSet<NodeId>,
    /// Whether the next elected leader will be isolated, and its voters crashed.
    pub(crate) ambush: bool,
    /// Nodes that start later in the run.
    pub(crate) late: Vec<NodeId>,
    /// Time of the next check of whether all shards have the new level.
    levels_at: u64,
    /// Time of the last request that forced a group below the cluster's target number of voters.
    pub(crate) forced_at: u64,
    /// Machines whose stores are being drained.
    pub(crate) drained: BTreeSet<usize>,
    /// Each machine's baseline clock skew, without any clock jumps.
    pub(crate) skews: Vec<i64>,
    /// The skew and drift of each machine's clock.
    pub(crate) clocks: Vec<(i64, i64)>,
    pub(crate) cluster: Cluster,
    /// Maximum skew of the wall clocks of clients and block hosts.
    skew_max: i64,
    pub(crate) disasters: Disasters,
    pub(crate) chaos: bool,
    pub(crate) faults: bool,
    pub seed: u64,
}

impl World {
    // ---- starts and crashes ----

    pub(crate) fn start(&mut self, id: NodeId) -> Result<(), Violation> {
        if std::mem::replace(&mut self.up[id.0], true) {
            return Ok(());
        }
        let node = &mut self.nodes[id.0];
        node.me().life += 1;
        let life = node.me().life;
        self.kernel.note(format_args!("start {id} (life {life})"));
        node.process()
            .start(&mut self.kernel)
            .map_err(|why| Check::Daemons.violated(format!("{id} does not start: {why}")))
    }

    pub(crate) fn crash(&mut self, id: NodeId) {
        if !std::mem::replace(&mut self.up[id.0], false) {
            return;
        }
        self.report.crashes += 1;
        self.kernel.note(format_args!("crash {id}"));
        self.kernel.break_links(id);
        self.paused.remove(&id);
        // Invalidate the node's pending timers.
        self.nodes[id.0].me().life += 1;
        self.nodes[id.0].process().crash(&mut self.kernel);
    }

    /// Crashes a node now, or after it has handled a few more events.
    pub(crate) fn crash_soon(&mut self, id: NodeId) {
        if self.kernel.chance(300) {
            return self.crash_for(id);
        }
        let events = self.kernel.rng.random_range(1..12);
        self.armed.insert(id, events);
    }

    pub(crate) fn crash_for(&mut self, id: NodeId) {
        self.crash(id);
        let down = match self.kernel.rng.random_range(0..4) {
            0 => SECOND..8 * SECOND,
            _ => MILLISECOND..SECOND,
        };
        self.kernel.fault_after(down, Fault::Restart(id));
    }

    // ---- events ----

    pub(crate) fn turn(&mut self) -> Result<bool, Violation> {
        let Some(event) = self.kernel.next() else { return Ok(false) };
        let to = match &event {
            Event::Deliver(envelope) => Some(envelope.to),
            Event::Peer(envelope) => Some(envelope.to),
            Event::Timer { node, .. } => Some(*node),
            Event::Fault(_) => None,
        };
        if let Some(to) = to
            && let Some(&until) = self.paused.get(&to)
        {
            if until > self.kernel.now {
                self.kernel.at(until, event);
                return Ok(true);
            }
            self.paused.remove(&to);
        }
        let elections = self.kernel.oracle.elections();
        match to.filter(|to| self.nodes[to.0].is_spoiled()) {
            Some(node) => self.dispatch_to_spoiled(node, event)?,
            None => self.dispatch(event)?,
        }
        self.look_at_levels();
        crate::check::readers::watch(self)?;
        if self.cluster.workload.has_backups() && !self.disasters.has_gone_back {
            crate::check::backups::watch(self)?;
        }
        if self.ambush && self.kernel.oracle.elections() > elections {
            self.spring_ambush();
        }
        if let Some(failure) = self.kernel.oracle.failures.first() {
            return Err(failure.clone());
        }
        Ok(true)
    }

    /// Records the time at which all shards have reached level 2, after which they all keep history.
    fn look_at_levels(&mut self) {
        if self.common.raised_at.get().is_some() || self.kernel.now < self.levels_at {
            return;
        }
        self.levels_at = self.kernel.now + 100 * MILLISECOND;
        let is_raised = |shard| self.shard_host(shard).is_some_and(|host| host.level(shard) >= LEVEL_PAST);
        if self.cluster.shards().all(is_raised) {
            self.common.raised_at.set(Some(self.kernel.now));
        }
    }

    fn dispatch_to_spoiled(&mut self, node: NodeId, event: Event) -> Result<(), Violation> {
        // Raft panics on data that it cannot read. Treat that as a crash of the process.
        let attempt = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.dispatch(event)));
        attempt.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            self.kernel.note(format_args!("{node} panics: {text}"));
            self.crash_for(node);
            Ok(())
        })
    }

    fn dispatch(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Deliver(envelope) => {
                let to = envelope.to;
                if !self.up[to.0] {
                    return Ok(());
                }
                let payload = envelope.parts.first().cloned().unwrap_or_default();
                let kind = if envelope.reply { "reply" } else { "request" };
                let line =
                    format_args!("{} -> {to} {:?} {kind} #{}", envelope.from, envelope.rpc, envelope.tag);
                self.kernel.trace.event(self.kernel.now, line, &payload);
                if envelope.rpc == Rpc::Probe && !envelope.reply {
                    let me = self.nodes[to.0].me();
                    me.reply(&mut self.kernel, envelope.from, envelope.tag, Rpc::Probe, Vec::new());
                    return Ok(());
                }
                let Some(envelope) = self.relay(envelope) else { return Ok(()) };
                let process = self.nodes[to.0].process();
                let result = if envelope.reply {
                    process.on_reply(&mut self.kernel, envelope.tag, Some(envelope.parts))
                } else {
                    process.on_request(&mut self.kernel, envelope)
                };
                crate::check::clock(&mut self.nodes[to.0], &self.kernel)?;
                self.stopped(to, result)?;
            }
            Event::Peer(envelope) => {
                let to = envelope.to;
                if !self.up[to.0] || !self.kernel.connected(&envelope) {
                    return Ok(());
                }
                let hash = envelope.fingerprint();
                let count = envelope.batch.messages.len();
                let line = format_args!("{} -> {to} {count} of peers {hash:08x}", envelope.from);
                self.kernel.trace.event(self.kernel.now, line, &[]);
                if self.kernel.trace.prints() {
                    envelope.says().iter().for_each(|text| self.kernel.trace.more(text));
                }
                let kernel = &mut self.kernel;
                let result =
                    with_store!(&mut self.nodes[to.0], |host| host.store.receive(kernel, &host.me, envelope));
                self.stopped(to, result.unwrap_or(Ok(())))?;
            }
            Event::Timer { node: id, life, timer } => {
                if !self.up[id.0] || self.nodes[id.0].me().life != life {
                    return Ok(());
                }
                if matches!(timer, Timer::RaftTick(_)) {
                    self.cancel_stale_forwards(id);
                }
                let result = self.nodes[id.0].process().on_timer(&mut self.kernel, timer);
                self.stopped(id, result)?;
            }
            Event::Fault(fault) => self.fault(fault)?,
        }
        Ok(())
    }

    /// Handles the result of an event. Crashes and restarts the daemon if its storage failed, or if its
    /// scheduled crash is due.
    fn stopped(&mut self, id: NodeId, result: Result<(), String>) -> Result<(), Violation> {
        let Err(why) = result else {
            let Some(left) = self.armed.get_mut(&id) else { return Ok(()) };
            *left = left.saturating_sub(1);
            if *left == 0 {
                self.armed.remove(&id);
                self.crash_for(id);
            }
            return Ok(());
        };
        self.kernel.note(format_args!("{id} stops: {why}"));
        let expected = why.contains("input/output error") || why.contains("no space left");
        if expected || (self.nodes[id.0].is_spoiled() && why.contains("damaged")) {
            self.crash_for(id);
            return Ok(());
        }
        Err(Check::Daemons.violated(format!("{id} stopped: {why}")))
    }

    // ---- the run ----

    /// Runs until every client has finished.
    pub fn run_clients(&mut self) -> Result<(), Violation> {
        let mut watch_at = 0;
        loop {
            if self.kernel.now >= watch_at {
                watch_at = self.kernel.now + 100 * MILLISECOND;
                crate::check::tiers::watch(self).map_err(|why| Check::Tiers.violated(why))?;
                self.strike_if_due()?;
            }
            let done = |(at, (node, up)): (usize, (&Node, &bool))| match node {
                Node::Client(client) => self.janitors.contains(&NodeId(at)) || (*up && client.is_done()),
                _ => true,
            };
            if self.common.left.get() == 0 && self.nodes.iter().zip(&self.up).enumerate().all(done) {
                return Ok(());
            }
            if !self.turn()? || self.kernel.now > CHAOS_MAX || self.kernel.trace.events() > EVENTS_MAX {
                return Err(Check::Progress.violated("the clients do not come to an end"));
            }
            // A run with a planted bug continues past other violations, so that it reaches the bug's own
            // check.
            let expected = self.cluster.bug.map(crate::Bug::check);
            let ends_run = |failure: &&Violation| expected.is_none_or(|check| check == failure.check);
            if let Some(failure) = self.common.history.borrow().failures.iter().find(ends_run) {
                return Err(failure.clone());
            }
        }
    }

    // ---- inspection ----

    /// Returns the nodes that match the predicate `is`.
    pub fn select(&self, is: impl Fn(&Node) -> bool) -> Vec<NodeId> {
        (0..self.nodes.len()).filter(|&at| is(&self.nodes[at])).map(NodeId).collect()
    }

    pub fn store_of(&self, id: NodeId) -> Option<StoreId> {
        with_store!(&self.nodes[id.0], |host| host.store.id)
    }

    pub fn node_of(&self, store: StoreId) -> Option<NodeId> {
        (0..self.nodes.len()).map(NodeId).find(|&id| self.store_of(id) == Some(store))
    }

    /// Returns the number of stores that were discarded and came back with a new id.
    pub fn put_aside(&self) -> usize {
        self.nodes.iter().filter_map(|node| with_store!(node, |host| host.store.put_aside)).sum()
    }

    /// Returns the status of a group on a node.
    pub fn status(&self, id: NodeId, group: GroupId) -> Option<GroupStatus> {
        with_store!(&self.nodes[id.0], |host| host.store.replicas()?.status(group))?
    }

    /// Returns the nodes that host the voters of a group.
    pub fn voters(&self, status: &GroupStatus) -> Vec<NodeId> {
        let voters = &status.membership.voters;
        self.select(|node| with_store!(node, |host| voters.contains(&host.store.id)) == Some(true))
    }

    /// Returns a group's leader: the replica with the highest term among those that believe they lead.
    pub fn leading(&self, group: GroupId) -> Option<(NodeId, GroupStatus)> {
        let all = (0..self.nodes.len()).map(NodeId);
        let leading = all.filter_map(|id| Some((id, self.status(id, group).filter(|status| status.leader)?)));
        leading.max_by_key(|(_, status)| status.term)
    }

    /// Returns the cluster map of the registry's leader.
    pub fn map(&self) -> Option<pb::ClusterMapReply> {
        let (id, _) = self.leading(GroupId::SHUCKLE)?;
        match &self.nodes[id.0] {
            Node::Registry(node) => node.map(&self.kernel),
            _ => None,
        }
    }

    /// Returns the host that leads a shard.
    pub fn shard_host(&self, shard: ShardId) -> Option<&ShardStore> {
        let (id, _) = self.leading(shard.into())?;
        match &self.nodes[id.0] {
            Node::Shards(host) => Some(host),
            _ => None,
        }
    }

    pub fn coordinator(&self) -> Option<&Coordinator> {
        let (id, _) = self.leading(GroupId::CROSSDIR)?;
        match &self.nodes[id.0] {
            Node::Coordinator(node) => Some(node),
            _ => None,
        }
    }

    /// Returns all disks, including lost ones.
    pub fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.nodes.iter().flat_map(|node| match node {
            Node::Blocks(host) => &host.disks[..],
            _ => &[],
        })
    }

    /// Runs the simulation for `duration` nanoseconds.
    pub fn run_for(&mut self, duration: u64) -> Result<(), Violation> {
        let until = self.kernel.now + duration;
        while self.kernel.next_at().is_some_and(|at| at <= until) {
            self.turn()?;
        }
        self.kernel.now = self.kernel.now.max(until);
        Ok(())
    }

    /// Returns the node and status of every replica that is awake.
    pub fn awake(&self) -> Vec<(NodeId, GroupStatus)> {
        let nodes = (0..self.nodes.len()).map(NodeId);
        let groups = |id| {
            let all = self.map().map(|map| map.groups).unwrap_or_default();
            let ids = all.into_iter().filter_map(|place| u16::try_from(place.group).ok());
            ids.filter_map(move |group| Some((id, self.status(id, GroupId(group))?))).collect::<Vec<_>>()
        };
        nodes.flat_map(groups).filter(|(_, status)| !status.asleep).collect()
    }

    /// Starts an extra task on a client node. [`World::end_task`] waits for its result.
    pub fn begin_task<T: 'static>(
        &mut self,
        task: impl AsyncFnOnce(Port) -> T + 'static,
    ) -> Result<Receiver<T>, Violation> {
        let (id, (sender, result)) = (self.nodes.len() - 1, channel());
        let Node::Client(client) = &mut self.nodes[id] else {
            return Err(Check::Progress.violated("no client"));
        };
        client.me.life += 1;
        self.up[id] = true;
        client.begin(&mut self.kernel, |port| Box::pin(async move { _ = sender.send(task(port).await) }));
        Ok(result)
    }

    /// Runs the simulation until the started task completes.
    pub fn end_task<T>(&mut self, result: &Receiver<T>) -> Result<T, Violation> {
        loop {
            if let Ok(result) = result.try_recv() {
                return Ok(result);
            }
            if !self.turn()? || self.kernel.trace.events() > EVENTS_MAX {
                return Err(Check::Progress.violated("the audit does not come to an end"));
            }
        }
    }

    /// Runs an extra task to completion on a client node.
    pub fn run_task<T: 'static>(
        &mut self,
        task: impl AsyncFnOnce(Port) -> T + 'static,
    ) -> Result<T, Violation> {
        let result = self.begin_task(task)?;
        self.end_task(&result)
    }
}
