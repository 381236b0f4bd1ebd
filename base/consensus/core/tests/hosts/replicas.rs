//! A test harness with several hosts on a simulated network. The tests are in the submodules.

mod behind;
mod elections;
mod logs;
mod members;
mod reads;
mod rest;
mod restoring;
mod syncs;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use eggs_consensus_core::memory::{MemoryLog, MemorySnapshots, MemoryState, rows};
use eggs_consensus_core::{
    GroupId, Now, PeerBatch, Proposal, ProposalId, ReadTicket, Replicas, ReplicasOptions, Role, TICK, Wanted,
};
use eggs_machine::group::Applied;
use eggs_machine::{Machine, Outcome, Table, TableError, Tx};
use eggs_proto::{SessionId, StoreId, Time, pb};

/// A test state machine. The command `key=value` stores a row and replies with the old value.
struct KeyValue;

impl Machine for KeyValue {
    type Effect = ();

    fn genesis<T: Table + ?Sized>(&self, tx: &mut Tx<'_, T>) -> Result<(), TableError> {
        tx.put(&b"born"[..], &b"yes"[..])
    }

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        _time: Time,
        command: &[u8],
    ) -> Result<Outcome<()>, TableError> {
        let at = command.iter().position(|&byte| byte == b'=').unwrap_or(command.len());
        let key = command[..at].to_vec();
        let value = command[at..].to_vec();
        let old = tx.get(&key)?.unwrap_or_default();
        tx.put(key, value)?;
        Ok(Outcome { reply: old, effects: Vec::new() })
    }
}

type TestReplicas = Replicas<KeyValue, MemoryLog, MemoryState, MemorySnapshots>;

const GROUP: GroupId = GroupId(3);

/// A simulated network: the hosts, keyed by store id, and the messages in flight between them.
struct Net {
    hosts: BTreeMap<u64, TestReplicas>,
    stores: BTreeMap<u64, (MemoryLog, MemoryState, MemorySnapshots)>,
    in_flight: VecDeque<(u64, u64, PeerBatch)>,
    /// Pairs (from, to) whose messages are lost.
    cut: BTreeSet<(u64, u64)>,
    now: u64,
    skew: BTreeMap<u64, i64>,
    boots: u64,
    lease: bool,
    answered: BTreeMap<(u64, ProposalId), Applied<()>>,
    dropped: BTreeSet<(u64, ProposalId)>,
    confirmed: BTreeSet<(u64, ReadTicket)>,
    lost: BTreeSet<(u64, ReadTicket)>,
    log_replies: BTreeMap<(u64, ReadTicket), Option<pb::ReadLogReply>>,
    sent: u64,
    /// Number of turns that deleted or stored rows while a group's state was being removed or replaced.
    steps: u64,
    /// When `steps` reaches this value, the host that ran the turn is killed. It then restarts and trusts its
    /// stored rows.
    kill_at: Option<u64>,
}

fn stores(ids: &[u64]) -> Vec<StoreId> {
    ids.iter().copied().map(StoreId).collect()
}

impl Net {
    fn new(ids: &[u64], groups: &[GroupId], lease: bool) -> Net {
        let mut net = Net {
            hosts: BTreeMap::new(),
            stores: BTreeMap::new(),
            in_flight: VecDeque::new(),
            cut: BTreeSet::new(),
            now: 1_000,
            skew: BTreeMap::new(),
            boots: 0,
            lease,
            answered: BTreeMap::new(),
            dropped: BTreeSet::new(),
            confirmed: BTreeSet::new(),
            lost: BTreeSet::new(),
            log_replies: BTreeMap::new(),
            sent: 0,
            steps: 0,
            kill_at: None,
        };
        for &id in ids {
            net.start(id);
            let groups: Vec<_> = groups.iter().map(|&group| (group, stores(ids))).collect();
            net.hosts.get_mut(&id).unwrap().found(&groups).unwrap();
        }
        net
    }

    fn start(&mut self, id: u64) {
        self.boots += 1;
        let (log, state, snapshots) = self.stores.remove(&id).unwrap_or_default();
        let seed = self.boots * 77;
        let options = ReplicasOptions {
            store: StoreId(id),
            seed,
            lease: self.lease,
            snapshot_bytes_per_second: 64 << 20,
        };
        self.hosts.insert(id, Replicas::open(options, |_| Some(KeyValue), log, state, snapshots).unwrap());
        self.host(id).state_mut().take_restored_rows();
    }

    fn crash(&mut self, id: u64) {
        let (log, state, snapshots) = self.hosts.remove(&id).unwrap().into_stores();
        self.stores.insert(id, (log.crashed(), state.crashed(), snapshots.crashed()));
        self.in_flight.retain(|&(from, to, _)| from != id && to != id);
    }

    fn clock(&self, id: u64) -> Now {
        let wall = (self.now as i64 + 1_000_000_000_000 + self.skew.get(&id).copied().unwrap_or(0)) as u64;
        Now { monotonic: std::time::Duration::from_nanos(self.now), wall: Time(wall) }
    }

    fn host(&mut self, id: u64) -> &mut TestReplicas {
        self.hosts.get_mut(&id).unwrap()
    }

    /// Runs turns and delivers messages until no host has work.
    fn settle(&mut self) {
        loop {
            let mut moved = false;
            for id in self.hosts.keys().copied().collect::<Vec<_>>() {
                while self.hosts[&id].has_work() {
                    moved = true;
                    self.turn(id);
                }
            }
            while let Some((from, to, batch)) = self.in_flight.pop_front() {
                self.now += 10_000;
                let now = self.clock(to);
                if !self.cut.contains(&(from, to))
                    && let Some(host) = self.hosts.get_mut(&to)
                {
                    host.receive(StoreId(from), batch, now).unwrap();
                    moved = true;
                }
            }
            if !moved {
                return;
            }
        }
    }

    fn turn(&mut self, id: u64) {
        let now = self.clock(id);
        let mut out = Vec::new();
        let turn = self.host(id).turn(now, &mut |to, batch| out.push((to, batch))).unwrap();
        let restored = self.host(id).state_mut().take_restored_rows();
        assert!(restored <= MemoryState::RESTORED_ROWS_MAX, "CO-14: {restored} rows in one turn");
        let read = self.host(id).answer_log_read(now).unwrap();
        self.log_replies.extend(read.map(|read| ((id, read.ticket), read.reply)));
        self.sent += out.len() as u64;
        self.in_flight.extend(out.into_iter().map(|(to, batch)| (id, to.0, batch)));
        let answers = turn.answers.into_iter();
        self.answered.extend(answers.filter_map(|answer| Some(((id, answer.proposal?), answer.applied))));
        self.dropped.extend(turn.dropped.into_iter().map(|proposal| (id, proposal)));
        self.confirmed.extend(turn.confirmed.into_iter().map(|ticket| (id, ticket)));
        self.lost.extend(turn.lost.into_iter().map(|ticket| (id, ticket)));
        self.steps += u64::from(restored > 0);
        if restored > 0 && self.kill_at == Some(self.steps) {
            self.crash(id);
            self.stores.entry(id).and_modify(|(_, state, _)| *state = state.clone().closed());
            self.start(id);
        }
    }

    fn tick(&mut self) {
        self.now += TICK.as_nanos() as u64;
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.host(id).tick().unwrap();
            self.turn(id);
        }
        self.settle();
    }

    fn ticks(&mut self, count: u32) {
        for _ in 0..count {
            self.tick();
        }
    }

    fn leader_of(&self, group: GroupId) -> Option<u64> {
        let mut leaders =
            self.hosts.iter().filter(|(_, host)| matches!(host.role(group), Role::Leader { .. }));
        leaders.next().map(|(&id, _)| id)
    }

    fn elect(&mut self) -> u64 {
        self.settle();
        for _ in 0..60 {
            if let Some(leader) = self.leader_of(GROUP) {
                return leader;
            }
            self.tick();
        }
        let all: Vec<_> = self.hosts.values().map(|host| host.status(GROUP)).collect();
        panic!("no leader within 6 s: {all:#?}");
    }

    fn propose(&mut self, id: u64, sequence: u64, command: &str) -> ProposalId {
        let command = Bytes::copy_from_slice(command.as_bytes());
        let proposal = Proposal { time: Time(sequence), session: SessionId(1), sequence, command };
        self.host(id).propose(GROUP, proposal).unwrap()
    }

    fn write(&mut self, id: u64, sequence: u64, command: &str) -> Bytes {
        let proposal = self.propose(id, sequence, command);
        self.settle();
        match self.answered.remove(&(id, proposal)) {
            Some(Applied::Ran(outcome)) => outcome.reply,
            Some(Applied::Repeated(reply)) => reply,
            other => panic!("{command}: {other:?}"),
        }
    }

    fn want(&mut self, group: GroupId, voters: &[u64], preferred: Option<u64>) {
        let wanted = Wanted {
            voters: stores(voters),
            preferred: preferred.map(StoreId),
            known: eggs_consensus_core::Membership::default(),
        };
        for host in self.hosts.values_mut() {
            host.want(group, wanted.clone()).unwrap();
        }
    }

    fn assert_replicas_equal(&self, ids: &[u64]) {
        let all: Vec<_> = ids.iter().map(|id| rows(self.hosts[id].local_view(GROUP).unwrap())).collect();
        assert!(all.windows(2).all(|pair| pair[0] == pair[1]));
        let status = self.hosts[&ids[0]].status(GROUP).unwrap();
        for id in ids {
            let other = self.hosts[id].status(GROUP).unwrap();
            assert_eq!((other.state_hash, other.applied_index), (status.state_hash, status.applied_index));
        }
    }
}

/// Returns a network with one idle group, the id of its leader, and the id of one of its followers.
fn group_with_leader() -> (Net, u64, u64) {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.write(leader, 1, "a=1");
    (net, leader, leader % 3 + 1)
}
