//! Tests [`Health`]. This module provides a registry that applies logged commands immediately, and helpers
//! that build its heartbeats. The sibling files contain the tests, by subject.

mod away;
mod backups;
mod buckets;
mod cuts;
mod devices;
mod disks;
mod findings;
mod history;
mod hostile;
mod level;
mod maps;
mod members;
mod restored;
mod safety;
mod stores;
mod summary;
mod targets;

use eggs_machine::MemoryTable;
use eggs_proto::limits::LEVEL;
use pb::StoreKind::{self, StoreCrossdir, StoreShard, StoreShuckle};

use super::*;
use crate::machine::tests::{apply, founded, report};
use crate::plan;

const SECOND: u64 = 1_000_000_000;
const START: u64 = 1_000 * SECOND;

/// A registry that applies logged commands immediately.
pub(crate) struct TestRegistry {
    pub table: MemoryTable,
    pub health: Health,
    pub now: u64,
    pub logged: usize,
    /// The feature level that the stores of [`TestRegistry::beat_three`] report.
    level: u32,
    closed_below: u32,
}

impl TestRegistry {
    pub fn new(patience: Duration) -> TestRegistry {
        TestRegistry::with_replicas(patience, 1)
    }

    fn with_replicas(patience: Duration, replicas: u32) -> TestRegistry {
        let mut table = MemoryTable::default();
        apply(&mut table, 1, founded(1, replicas));
        let health = Health::new(Time(START), patience);
        TestRegistry { table, health, now: START, logged: 0, level: 0, closed_below: 0 }
    }

    pub fn restart(&mut self, patience: Duration) {
        self.health = Health::new(Time(self.now), patience);
    }

    pub fn request(&mut self, op: &Op) -> Reply {
        match self.health.request(&self.table, op, Time(self.now)).unwrap() {
            Step::Answer(reply) => reply,
            Step::Log(command) => {
                self.logged += 1;
                self.now += 1;
                apply(&mut self.table, self.now, command.command.unwrap())
            }
        }
    }

    pub fn ok(&mut self, op: &Op) {
        let reply = self.request(op);
        assert_eq!(reply, Reply::Registered(pb::Registered::default()), "{op:?}");
    }

    fn code(&mut self, op: &Op) -> u32 {
        crate::machine::tests::code(&self.request(op))
    }

    /// Asserts that `op` is refused with `error` and a one-line message that contains `words`.
    pub fn refused(&mut self, op: &Op, error: RegistryError, words: &str) {
        match self.request(op) {
            Reply::Error(refusal) => {
                assert_eq!(refusal.code, error.code(), "{}", refusal.message);
                assert!(
                    refusal.message.contains(words) && !refusal.message.contains('\n'),
                    "{}",
                    refusal.message
                );
            }
            other => panic!("{op:?} is answered with {other:?}"),
        }
    }

    fn plan(&mut self) -> usize {
        let groups = plan(&self.table, &self.health, Time(self.now)).unwrap();
        let planned = groups.len();
        if planned > 0 {
            let reply = apply(&mut self.table, self.now, Command::PutGroups(pb::PutGroups { groups }));
            assert_eq!(reply, Reply::Registered(pb::Registered::default()));
        }
        planned
    }

    pub fn pass(&mut self, duration: Duration) {
        self.now = Time(self.now).saturating_add(duration).0;
    }

    pub fn map(&self) -> pb::ClusterMapReply {
        self.health.map(&self.table, Time(self.now), false).unwrap()
    }

    fn place(&self, group: u32) -> pb::GroupPlace {
        self.map().groups.into_iter().find(|place| place.group == group).unwrap()
    }

    pub fn summary(&self) -> crate::Summary {
        self.health.summary(&self.table, Time(self.now)).unwrap()
    }

    fn texts(&self) -> Vec<String> {
        self.summary().reasons.into_iter().map(|reason| reason.text).collect()
    }

    /// Registers one host that runs all services.
    fn whole(&mut self) {
        self.ok(&Beat::new(10, StoreShard, "a").op());
        self.ok(&Beat::new(20, StoreCrossdir, "a").op());
        self.ok(&Beat::new(30, StoreShuckle, "a").led(&[257], 1, &[30]).op());
        self.plan();
        self.beat();
        self.beat();
        self.ok(&disks("b:1", (1..=8).map(report).collect()));
    }

    /// Sends heartbeats in which all stores of the single host lead their groups.
    fn beat(&mut self) {
        let shards: Vec<u32> = (0..256).collect();
        self.ok(&Beat::new(10, StoreShard, "a").led(&shards, 1, &[10]).op());
        self.ok(&Beat::new(20, StoreCrossdir, "a").led(&[256], 1, &[20]).op());
        self.ok(&Beat::new(30, StoreShuckle, "a").led(&[257], 1, &[30]).op());
    }

    /// Creates hosts a, b and c, with shard stores 11, 12, 13, coordinators 21, 22, 23 and registries 31,
    /// 32, 33. The stores on a lead all groups.
    fn three(patience: Duration) -> TestRegistry {
        let mut registry = TestRegistry::with_replicas(patience, 3);
        registry.beat_three(&["a", "b", "c"]);
        registry.plan();
        registry.beat_three(&["a", "b", "c"]);
        registry.beat_three(&["a", "b", "c"]);
        registry.ok(&disks("b:1", (1..=8).map(report).collect()));
        registry.logged = 0;
        registry
    }

    fn beat_three(&mut self, hosts: &[&str]) {
        for host in hosts {
            let n = 1 + u64::from(host.as_bytes()[0] - b'a');
            for (kind, base) in [(StoreShard, 10), (StoreCrossdir, 20), (StoreShuckle, 30)] {
                let mut beat = Beat::new(base + n, kind, host);
                let founded = schema::groups(&self.table).unwrap().len() > 1;
                if *host == "a" && (founded || kind == StoreShuckle) {
                    let groups: Vec<u32> = crate::groups_of(kind).map(|group| u32::from(group.0)).collect();
                    beat = beat.led(&groups, 1, &[base + 1, base + 2, base + 3]);
                }
                (beat.0.level, beat.0.closed_below) = (self.level, self.closed_below);
                self.ok(&beat.op());
            }
        }
    }
}

/// A heartbeat of a store.
#[derive(Clone)]
struct Beat(pb::RegisterStore);

impl Beat {
    fn new(id: u64, kind: StoreKind, host: &str) -> Beat {
        let address = format!("{host}:{}", 5000 + kind as i32);
        Beat(pb::RegisterStore {
            id,
            kind: kind.into(),
            host: host.into(),
            address,
            boot: id,
            ..Default::default()
        })
    }

    fn at(mut self, address: &str) -> Beat {
        self.0.address = address.into();
        self
    }

    fn boot(mut self, boot: u64) -> Beat {
        self.0.boot = boot;
        self
    }

    fn led(mut self, groups: &[u32], term: u64, voters: &[u64]) -> Beat {
        let led = |&group| pb::LedGroup {
            group,
            term,
            applied_index: 7,
            log_bytes: 8,
            voters: voters.to_vec(),
            ..Default::default()
        };
        self.0.led = groups.iter().map(led).collect();
        self.0.transactions = 3;
        self
    }

    fn op(self) -> Op {
        Op::RegisterStore(self.0)
    }
}

pub(crate) fn disks(address: &str, block_services: Vec<pb::BlockServiceReport>) -> Op {
    disks_of(0, address, block_services)
}

pub(crate) fn set_flags(ids: &[u64], set: u32) -> Op {
    Op::SetFlags(pb::SetFlags { block_services: ids.to_vec(), set, clear: 0, ..Default::default() })
}

/// Builds a disk heartbeat from the daemon with the boot id `boot`.
fn disks_of(boot: u64, address: &str, block_services: Vec<pb::BlockServiceReport>) -> Op {
    let address = address.into();
    let failure_domain = "rack".into();
    let level = LEVEL;
    Op::RegisterBlockServices(pb::RegisterBlockServices {
        address,
        failure_domain,
        block_services,
        boot,
        level,
        ..Default::default()
    })
}
