//! The durable part of a simulated world: the real state machines with their tables, and functions that
//! inspect them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_crossdir_core::{CrossdirMachine, Received};
use eggs_machine::group::{self, Applied};
use eggs_machine::hash::StateHash;
use eggs_machine::{Machine, MemoryTable, Table, Tx};
use eggs_proto::limits::LEVEL;
use eggs_proto::{InodeId, ShardId, Time, pb};
use eggs_shard_core::{Cluster, ShardMachine};
use prost::Message;

/// A replicated group, without the replication.
#[derive(Debug, Clone)]
pub struct Group<M> {
    machine: M,
    pub table: MemoryTable,
}

pub type Shards = BTreeMap<u8, Group<ShardMachine>>;

impl<M: Machine> Group<M> {
    pub fn new(machine: M) -> Self {
        let mut table = MemoryTable::default();
        let mut tx = Tx::new(&table, StateHash::default());
        machine.genesis(&mut tx).unwrap();
        let (batch, _) = tx.finish();
        table.apply(batch);
        Group { machine, table }
    }

    pub fn apply(&mut self, now: u64, session: u64, sequence: u64, command: Vec<u8>) -> Applied<M::Effect> {
        let entry = pb::LogEntry { time: now, session, sequence, command: command.into() };
        let mut tx = Tx::new(&self.table, StateHash::default());
        let applied = group::apply(&self.machine, &mut tx, &entry.encode_to_vec()).unwrap();
        let (batch, _) = tx.finish();
        self.table.apply(batch);
        applied
    }

    /// The latest time at which a command was applied.
    pub fn clock(&self) -> u64 {
        group::clock(&self.table).unwrap().0
    }
}

impl Group<ShardMachine> {
    /// Raises the group to this build's protocol level, as its leader does.
    pub fn raise(&mut self) {
        let switched = Cluster::from_map(&pb::ClusterMapReply { level: LEVEL, ..Default::default() });
        if let Some(command) = eggs_shard_core::level::due(&self.table, &switched).unwrap() {
            self.apply(self.clock() + 1, 0, 0, command.encode_to_vec());
        }
    }

    /// Runs one write immediately.
    pub fn write(&mut self, now: u64, op: pb::WriteOp, entropy: &mut dyn FnMut() -> u64) -> pb::WriteResult {
        let now = now.max(self.clock() + 1);
        let write = pb::Write { ops: vec![op], ..Default::default() };
        let cluster = Cluster::from_map(&pb::ClusterMapReply::default());
        let shard = self.machine.shard;
        let command =
            eggs_shard_core::prepare(shard, &self.table, write, true, Time(now), entropy, &cluster).unwrap();
        let Applied::Ran(outcome) = self.apply(now, 0, 0, command.encode_to_vec()) else {
            panic!("no session, so it runs")
        };
        pb::WriteReply::decode(outcome.reply).unwrap().results.remove(0)
    }

    pub fn stat(&self, inode: InodeId, now: u64) -> Received<pb::StatReply> {
        let op = pb::shard_request::Op::Stat(pb::Stat { inode: inode.0, ..Default::default() });
        match eggs_shard_core::read(self.machine.shard, &self.table, &op, Time(now)).unwrap() {
            pb::shard_reply::Result::Stat(reply) => Received::Answer(reply),
            pb::shard_reply::Result::Error(error) => Received::Refused(error),
            other => panic!("{other:?}"),
        }
    }
}

/// All living edges of all shards: (directory, name) → row.
pub fn edges(shards: &Shards) -> BTreeMap<(u64, Bytes), pb::EdgeRow> {
    let mut edges = BTreeMap::new();
    for group in shards.values() {
        for (key, value) in group.table.iter().filter(|(key, _)| key[0] == b'L') {
            let directory = u64::from_be_bytes(key[1..9].try_into().unwrap());
            edges.insert((directory, key.slice(9..)), pb::EdgeRow::decode(value.clone()).unwrap());
        }
    }
    edges
}

/// All dead edges of all shards: (directory, name, died_at) → row.
pub fn dead(shards: &Shards) -> BTreeMap<(u64, Bytes, u64), pb::DeadEdgeRow> {
    let mut dead = BTreeMap::new();
    for group in shards.values() {
        for (key, value) in group.table.iter().filter(|(key, _)| key[0] == b'X') {
            let directory = u64::from_be_bytes(key[1..9].try_into().unwrap());
            let name = key.slice(9..key.len() - 9);
            let died_at = u64::from_be_bytes(key[key.len() - 8..].try_into().unwrap());
            dead.insert((directory, name, died_at), pb::DeadEdgeRow::decode(value.clone()).unwrap());
        }
    }
    dead
}

/// All directories, living and removed, and all published files.
pub fn inodes(shards: &Shards) -> BTreeSet<u64> {
    let mut inodes = BTreeSet::new();
    for group in shards.values() {
        for (key, _) in group.table.iter().filter(|(key, _)| matches!(key[0], b'D' | b'F')) {
            inodes.insert(u64::from_be_bytes(key[1..9].try_into().unwrap()));
        }
    }
    inodes
}

/// Checks SH-16: every inode is owned by one edge, living or dead, and every owning edge points to an inode.
/// No message may be in flight.
fn check_owned(shards: &Shards) {
    let living = edges(shards).into_values().map(|edge| edge.target);
    let dead = dead(shards).into_iter().map(|((_, name, died_at), row)| {
        assert_eq!(row.transaction, 0, "{name:?}, dead at {died_at}, is locked for ever");
        row
    });
    let mut owning: Vec<u64> =
        living.chain(dead.filter(|row| row.owned).map(|row| row.target)).chain([InodeId::ROOT.0]).collect();
    owning.sort_unstable();
    let inodes: Vec<u64> = inodes(shards).into_iter().collect();
    assert_eq!(owning, inodes, "SH-16: the inodes that edges own, and those there are");
}

/// The owner of each directory, 0 if it is removed.
pub fn owners(shards: &Shards) -> BTreeMap<u64, u64> {
    let mut owners = BTreeMap::new();
    for group in shards.values() {
        for (key, value) in group.table.iter().filter(|(key, _)| key[0] == b'D') {
            let directory = u64::from_be_bytes(key[1..9].try_into().unwrap());
            owners.insert(directory, pb::DirectoryRow::decode(value.clone()).unwrap().owner);
        }
    }
    owners
}

/// The transactions that have locked a directory to remove it.
pub fn removing(shards: &Shards) -> BTreeSet<u64> {
    let mut transactions = BTreeSet::new();
    for group in shards.values() {
        for (_, value) in group.table.iter().filter(|(key, _)| key[0] == b'D') {
            transactions.insert(pb::DirectoryRow::decode(value.clone()).unwrap().transaction);
        }
    }
    transactions.remove(&0);
    transactions
}

/// Checks XD-11 from outside. Every living directory must have one name, in its owner, and be connected to
/// the root. Nothing may be locked or remembered, and the shards' `check` must find nothing. No message may
/// be in flight.
pub fn check(coordinator: &Group<CrossdirMachine>, shards: &Shards) {
    let edges = edges(shards);
    let owners = owners(shards);
    let mut names: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for ((directory, name), edge) in &edges {
        assert_eq!(edge.transaction, 0, "{name:?} is locked for ever");
        names.entry(edge.target).or_default().push(*directory);
    }
    for (&inode, directories) in &names {
        assert_eq!(directories.len(), 1, "{} has several names", InodeId(inode));
    }
    for (&directory, &owner) in owners.iter().filter(|&(&directory, _)| directory != InodeId::ROOT.0) {
        let named = names.get(&directory).map(|directories| directories[0]);
        let expected = (owner != 0).then_some(owner);
        assert_eq!(named, expected, "owner and name of {}", InodeId(directory));
        let mut at = directory;
        for _ in 0..=owners.len() {
            at = if at == 0 { 0 } else { owners[&at] };
        }
        assert!(at == 0 || at == InodeId::ROOT.0, "{} is in a loop", InodeId(directory));
    }
    assert_eq!(removing(shards), BTreeSet::new(), "directories are locked for ever");
    check_owned(shards);
    for (&shard, group) in shards {
        let remembered = group.table.iter().filter(|(key, _)| key[0] == b'T').count();
        assert_eq!(remembered, 0, "shard {shard} remembers transactions that are retired");
        let reply = eggs_shard_core::check(ShardId(shard), &group.table, &pb::Check::default()).unwrap();
        assert_eq!(reply.findings, [], "shard {shard}");
    }
    assert_eq!(coordinator.table.page(b"T", b"U", 10).unwrap(), [], "all are retired");
}
