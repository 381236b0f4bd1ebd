//! State shared by all parts of the simulation: the virtual clock, the single random number generator, the
//! event queue and the network.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::PeerBatch;
use eggs_proto::{StoreId, Time};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::faults::Fault;
use crate::oracle::Oracle;
use crate::trace::Trace;

pub(crate) const MICROSECOND: u64 = 1_000;
pub(crate) const MILLISECOND: u64 = 1_000_000;
pub(crate) const SECOND: u64 = 1_000_000_000;
/// Wall time at the start of a run, a day in 2026.
const WALL_START: u64 = 1_780_000_000 * SECOND;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeId(pub usize);

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The service and method that a message belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rpc {
    Shard,
    Crossdir,
    Registry,
    WriteBlock,
    FetchBlock,
    EraseBlocks,
    CheckBlocks,
    /// Operations on backup files.
    Backup,
    /// A reachability check, which every running node answers.
    Probe,
}

/// A request or reply in flight. A stream has several encoded parts.
#[derive(Debug, Clone)]
pub(crate) struct Envelope {
    pub from: NodeId,
    pub to: NodeId,
    /// Request id chosen by the caller and echoed in the reply.
    pub tag: u64,
    pub rpc: Rpc,
    pub reply: bool,
    pub parts: Vec<Bytes>,
}

/// A batch of messages on the stream from one store to another.
#[derive(Debug, Clone)]
pub(crate) struct PeerEnvelope {
    pub from: NodeId,
    pub to: NodeId,
    pub from_store: StoreId,
    pub to_store: StoreId,
    /// The stream that carries the batch. Batches in flight are lost when their stream breaks.
    stream: u64,
    pub batch: PeerBatch,
}

impl PeerEnvelope {
    /// Returns a human-readable description of each message.
    pub fn says(&self) -> Vec<String> {
        use eggs_consensus_core::PeerMessage;
        let describe = self.batch.messages.iter().map(|(group, message)| {
            let kind = match message {
                PeerMessage::Raft(raft) => format!(
                    "{:?} of term {} at {} ({} entries, commit {}, log term {}{})",
                    raft.get_msg_type(),
                    raft.term,
                    raft.index,
                    raft.entries.len(),
                    raft.commit,
                    raft.log_term,
                    if raft.reject { ", rejected" } else { "" }
                ),
                PeerMessage::Sleep { term, index, .. } => format!("sleeps in term {term} at {index}"),
                PeerMessage::Want { index, offset, .. } => {
                    format!("wants the snapshot at {index} from {offset}")
                }
                PeerMessage::Piece { index, offset, total, bytes, .. } => {
                    format!("{} bytes from {offset} of {total} of the snapshot at {index}", bytes.len())
                }
            };
            format!("{group}: {kind}")
        });
        describe.collect()
    }

    /// Returns a checksum of the messages, for the trace.
    pub fn fingerprint(&self) -> u32 {
        use eggs_consensus_core::PeerMessage;
        let mut hash = crc32fast::Hasher::new();
        for (group, message) in &self.batch.messages {
            let numbers = match message {
                PeerMessage::Raft(raft) => {
                    let kind = raft.get_msg_type() as u64;
                    raft.entries.iter().for_each(|entry| hash.update(&entry.data));
                    [kind, raft.term, raft.index, raft.commit, u64::from(raft.reject), raft.log_term]
                }
                PeerMessage::Sleep { term, index, .. } => [100, *term, *index, 0, 0, 0],
                PeerMessage::Want { index, term, offset } => [101, *term, *index, *offset, 0, 0],
                PeerMessage::Piece { index, term, offset, total, bytes } => {
                    hash.update(bytes);
                    [102, *term, *index, *offset, *total, 0]
                }
            };
            hash.update(&group.0.to_le_bytes());
            numbers.iter().for_each(|number| hash.update(&number.to_le_bytes()));
        }
        hash.finalize()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timer {
    /// A replica's next turn.
    Turn,
    /// A Raft tick, with the reading of the node's own clock.
    RaftTick(Duration),
    /// A general tick, used for the coordinator's driver, the registry's health checks, and instants that a
    /// shard waits for.
    Tick,
    /// A daemon's heartbeat.
    Heartbeat,
    /// A call has timed out, or a client's sleep has ended.
    Expired(u64),
    /// The next step of a disk write.
    Disk(u64),
}

#[derive(Debug, Clone)]
pub(crate) enum Event {
    Deliver(Envelope),
    Peer(PeerEnvelope),
    /// A timer that fires only if the node has not restarted since it was set.
    Timer {
        node: NodeId,
        life: u64,
        timer: Timer,
    },
    Fault(Fault),
}

/// Network fault rates, in parts per thousand.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NetworkConditions {
    pub lost: u32,
    pub duplicated: u32,
    pub slow: u32,
    /// Rate at which sending a message breaks a stream between stores.
    pub broken: u32,
}

/// The stream from one node's store to another's. Messages arrive in order until the stream breaks.
#[derive(Debug, Clone, Copy, Default)]
struct Link {
    stream: u64,
    last_arrival: u64,
    /// Time until which the link is disconnected.
    down_until: u64,
    /// Time since which sent messages have not been arriving.
    silent_since: Option<u64>,
}

/// Keep-alive timeout: how long a partitioned stream still appears connected to the sender.
const KEEP_ALIVE: u64 = SECOND;

pub(crate) struct Kernel {
    /// Nanoseconds since the run began.
    pub now: u64,
    pub rng: ChaCha8Rng,
    pub trace: Trace,
    pub weather: NetworkConditions,
    /// Sender and receiver pairs between which all messages are dropped.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// Sender and receiver pairs between which only store-to-store messages are dropped.
    pub peers_cut: BTreeSet<(NodeId, NodeId)>,
    /// Nodes with a slow disk, and the time until which it stays slow.
    pub slow_disks: BTreeMap<NodeId, u64>,
    /// Observations of consensus across the whole cluster.
    pub oracle: Oracle,
    links: BTreeMap<(NodeId, NodeId), Link>,
    queue: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    next_tag: u64,
}

impl Kernel {
    pub fn new(seed: u64, trace: Trace) -> Kernel {
        Kernel {
            now: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
            trace,
            weather: NetworkConditions::default(),
            cut: BTreeSet::new(),
            peers_cut: BTreeSet::new(),
            slow_disks: BTreeMap::new(),
            oracle: Oracle::default(),
            links: BTreeMap::new(),
            queue: BTreeMap::new(),
            sequence: 0,
            next_tag: 1,
        }
    }

    pub fn tag(&mut self) -> u64 {
        self.next_tag += 1;
        self.next_tag
    }

    pub fn note(&self, line: fmt::Arguments<'_>) {
        self.trace.event(self.now, line, &[]);
    }

    pub fn at(&mut self, when: u64, event: Event) {
        self.sequence += 1;
        self.queue.insert((when.max(self.now), self.sequence), event);
    }

    /// Schedules a fault after a random delay.
    pub fn fault_after(&mut self, delays: Range<u64>, fault: Fault) {
        let delay = self.rng.random_range(delays);
        self.at(self.now + delay, Event::Fault(fault));
    }

    pub fn timer(&mut self, node: NodeId, life: u64, delay: u64, timer: Timer) {
        self.at(self.now + delay, Event::Timer { node, life, timer });
    }

    /// Returns the time of the next event.
    pub fn next_at(&self) -> Option<u64> {
        self.queue.first_key_value().map(|((when, _), _)| *when)
    }

    /// Pops the next event and advances the clock to it.
    pub fn next(&mut self) -> Option<Event> {
        let ((when, _), event) = self.queue.pop_first()?;
        self.now = self.now.max(when);
        Some(event)
    }

    pub fn chance(&mut self, permille: u32) -> bool {
        permille > 0 && self.rng.random_range(0..1000) < permille
    }

    /// Advances the clock without running any events. Events that were due in the meantime fire late.
    pub fn jump(&mut self, duration: u64) {
        self.now += duration;
    }

    /// Sends a message over the network, which may delay, duplicate, drop or reorder it.
    pub fn send(&mut self, envelope: Envelope) {
        if self.cut.contains(&(envelope.from, envelope.to)) || self.chance(self.weather.lost) {
            self.note(format_args!(
                "lost {} -> {} {:?} #{}",
                envelope.from, envelope.to, envelope.rpc, envelope.tag
            ));
            return;
        }
        if self.chance(self.weather.duplicated) {
            let delay = self.delay() + self.rng.random_range(0..2 * SECOND);
            self.at(self.now + delay, Event::Deliver(envelope.clone()));
        }
        let delay = self.delay();
        self.at(self.now + delay, Event::Deliver(envelope));
    }

    /// Sends a batch on the stream between two stores. Returns false if the sender can tell immediately that
    /// the stream is down.
    pub fn send_peer(
        &mut self,
        (from, from_store): (NodeId, StoreId),
        (to, to_store): (NodeId, StoreId),
        batch: PeerBatch,
    ) -> bool {
        let cut = self.cut.contains(&(from, to)) || self.peers_cut.contains(&(from, to));
        let now = self.now;
        let breaks = self.chance(self.weather.broken);
        let delay = self.delay();
        let again = self.rng.random_range(MILLISECOND..300 * MILLISECOND);
        let link = self.links.entry((from, to)).or_default();
        if cut {
            let since = *link.silent_since.get_or_insert(now);
            link.stream += u64::from(since == now);
            return now - since < KEEP_ALIVE;
        }
        if link.silent_since.take().is_some() || breaks {
            link.stream += 1;
            link.down_until = now + again;
        }
        if now < link.down_until {
            return false;
        }
        link.last_arrival = link.last_arrival.max(now + delay);
        let when = link.last_arrival;
        let stream = link.stream;
        self.at(when, Event::Peer(PeerEnvelope { from, to, from_store, to_store, stream, batch }));
        true
    }

    /// Returns whether the stream on which the envelope was sent is still connected.
    pub fn connected(&self, envelope: &PeerEnvelope) -> bool {
        self.links.get(&(envelope.from, envelope.to)).is_some_and(|link| link.stream == envelope.stream)
    }

    /// Breaks all streams to and from a node that has gone down.
    pub fn break_links(&mut self, node: NodeId) {
        for ((from, to), link) in &mut self.links {
            if *from == node || *to == node {
                link.stream += 1;
                link.last_arrival = 0;
            }
        }
    }

    fn delay(&mut self) -> u64 {
        if self.chance(self.weather.slow) {
            return self.rng.random_range(MILLISECOND..800 * MILLISECOND);
        }
        self.rng.random_range(20 * MICROSECOND..200 * MICROSECOND)
    }
}

/// Returns the wall clock time of a node whose clock is off by `skew` nanoseconds.
pub(crate) fn wall(now: u64, skew: i64) -> Time {
    Time((WALL_START + now).saturating_add_signed(skew))
}
