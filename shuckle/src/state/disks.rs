//! Disks, which the API calls block services.

use eggs_proto::policy::class_name;
use eggs_proto::{BlockServiceId, flags, pb};
use eggs_shuckle_core::away;
use serde::Serialize;

use super::{Known, MILLISECOND};

#[derive(Debug, Default, Serialize)]
pub struct BlockServiceCounts {
    pub total: usize,
    pub ok: usize,
    pub failing: usize,
    pub restricted: usize,
    pub stale: usize,
    pub lost: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskState {
    Ok,
    /// It has a flag that people have set, or is read-only.
    Restricted,
    /// It works, but with errors.
    Failing,
    Stale,
    Lost,
}

#[derive(Debug, Serialize)]
pub struct BlockService {
    pub id: String,
    pub state: DiskState,
    pub storage_class: u32,
    pub class_name: String,
    pub failure_domain: String,
    pub host: String,
    pub address: String,
    pub path: String,
    pub flags: Vec<&'static str>,
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    pub used_bytes: u64,
    pub blocks: u64,
    pub last_seen_ms_ago: Option<u64>,
    pub registered_at_ns: u64,
    pub registered_at_ms: u64,
    pub io_errors: u64,
    pub reported_blocks: u64,
    /// Its host reports that it takes no writes.
    pub read_only: bool,
    /// The space of erased blocks that is not free yet.
    pub dead_bytes: u64,
    pub problem: String,
    /// Of a disk that is away: when its repair begins, or why it does not.
    pub repair: Option<String>,
}

impl Known {
    pub fn block_services(&self) -> Vec<BlockService> {
        let info = |disk: &pb::BlockServiceInfo| BlockService {
            id: BlockServiceId(disk.id).to_string(),
            state: disk_state(disk),
            storage_class: disk.storage_class,
            class_name: class_name(disk.storage_class),
            failure_domain: disk.failure_domain.clone(),
            host: away::host(disk).to_owned(),
            address: disk.address.clone(),
            path: disk.path.clone(),
            flags: flags::names(disk.flags),
            capacity_bytes: disk.capacity_bytes,
            available_bytes: disk.available_bytes,
            used_bytes: disk.used_bytes,
            blocks: disk.blocks,
            last_seen_ms_ago: self.age(disk.last_seen),
            registered_at_ns: disk.registered_at,
            registered_at_ms: disk.registered_at / MILLISECOND,
            io_errors: disk.io_errors,
            reported_blocks: disk.reported_blocks,
            read_only: disk.read_only,
            dead_bytes: disk.dead_bytes,
            problem: disk.problem.clone(),
            repair: away::outlook(&self.map, &[disk]),
        };
        self.map.block_services.iter().map(info).collect()
    }

    pub(super) fn block_service_counts(&self) -> BlockServiceCounts {
        let mut counts =
            BlockServiceCounts { total: self.map.block_services.len(), ..BlockServiceCounts::default() };
        for disk in &self.map.block_services {
            match disk_state(disk) {
                DiskState::Ok => counts.ok += 1,
                DiskState::Restricted => counts.restricted += 1,
                DiskState::Failing => counts.failing += 1,
                DiskState::Stale => counts.stale += 1,
                DiskState::Lost => counts.lost += 1,
            }
        }
        counts
    }
}

fn disk_state(disk: &pb::BlockServiceInfo) -> DiskState {
    if disk.flags & flags::LOST != 0 {
        DiskState::Lost
    } else if disk.flags & flags::STALE != 0 {
        DiskState::Stale
    } else if disk.io_errors > 0 || disk.reported_blocks > 0 || !disk.problem.is_empty() {
        DiskState::Failing
    } else if disk.flags & flags::SETTABLE != 0 || disk.read_only {
        DiskState::Restricted
    } else {
        DiskState::Ok
    }
}
