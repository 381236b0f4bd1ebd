//! The real registry for a [`Rack`](super::rack::Rack). Logged commands are applied immediately.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::hash::StateHash;
use eggs_machine::{Machine, MemoryTable, Tx};
use eggs_proto::limits::LEVEL;
use eggs_proto::pb::registry_command::Command;
use eggs_proto::pb::registry_reply::Result as Reply;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{Time, flags, pb};
use eggs_shuckle_core::{Health, RegistryMachine, Step};
use prost::Message;

pub struct Registry {
    table: MemoryTable,
    health: Health,
    now: Time,
    /// The boot number that all block services report.
    boot: u64,
    pub counters: BTreeMap<u64, pb::DiskCounter>,
}

impl Registry {
    pub fn new() -> Registry {
        let now = Time(1_000_000_000_000);
        let health = Health::new(now, Duration::ZERO);
        let mut registry =
            Registry { table: MemoryTable::default(), health, now, boot: 1, counters: BTreeMap::new() };
        let found = pb::FoundCluster {
            cluster_id: vec![1; 16].into(),
            replicas: 1,
            level: LEVEL,
            ..Default::default()
        };
        registry.apply(&pb::RegistryCommand { command: Some(Command::Found(found)), ..Default::default() });
        registry
    }

    /// Restarts the registry and all block services.
    pub fn restart(&mut self) {
        self.health = Health::new(self.now, Duration::ZERO);
        self.boot += 1;
        for counter in self.counters.values_mut() {
            *counter =
                pb::DiskCounter { opening: counter.opening + 1, at_opening: counter.value, ..*counter };
        }
    }

    /// Sends the heartbeats of all hosts, and returns the map. A disk with the flag LOST reports a problem.
    pub fn send_heartbeats(&mut self, disks: &[pb::BlockServiceInfo]) -> pb::ClusterMapReply {
        let mut hosts = BTreeMap::<&str, Vec<pb::BlockServiceReport>>::new();
        for disk in disks {
            let is_lost = disk.flags & flags::LOST != 0;
            hosts.entry(&disk.host).or_default().push(pb::BlockServiceReport {
                id: disk.id,
                key: disk.key.clone(),
                storage_class: disk.storage_class,
                failure_domain: disk.failure_domain.clone(),
                path: format!("/disks/{}", disk.id),
                capacity_bytes: disk.capacity_bytes,
                available_bytes: disk.available_bytes,
                used_bytes: disk.used_bytes,
                blocks: u64::from(disk.used_bytes > 0),
                device: disk.device,
                problem: if is_lost { "it is unplugged".to_owned() } else { String::new() },
                read_only: disk.read_only,
                counter: self.counters.get(&disk.id).copied().filter(|_| !is_lost),
                ..Default::default()
            });
        }
        for (host, block_services) in hosts {
            let heartbeat = pb::RegisterBlockServices {
                address: format!("{host}:5003"),
                failure_domain: host.to_owned(),
                host: host.to_owned(),
                block_services,
                boot: self.boot,
                level: LEVEL,
                ..Default::default()
            };
            self.request(Op::RegisterBlockServices(heartbeat)).unwrap();
        }
        self.health.map(&self.table, self.now, true).unwrap()
    }

    /// Sends a request. Returns the error message if it is refused.
    pub fn request(&mut self, op: Op) -> Result<Reply, String> {
        let reply = match self.health.request(&self.table, &op, self.now).unwrap() {
            Step::Answer(reply) => reply,
            Step::Log(command) => self.apply(&command),
        };
        match reply {
            Reply::Error(error) => Err(error.message),
            reply => Ok(reply),
        }
    }

    fn apply(&mut self, command: &pb::RegistryCommand) -> Reply {
        self.now.0 += 1;
        let mut tx = Tx::new(&self.table, StateHash::default());
        let outcome = RegistryMachine.apply(&mut tx, self.now, &command.encode_to_vec()).unwrap();
        let (batch, _) = tx.finish();
        self.table.apply(batch);
        pb::RegistryReply::decode(outcome.reply).unwrap().result.unwrap()
    }
}
