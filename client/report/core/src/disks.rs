//! Disks, which the API calls block services.

use std::collections::BTreeMap;

use eggs_proto::limits::SHARDS;
use eggs_proto::policy::class_name;
use eggs_proto::{BlockServiceId, flags, pb};
use eggs_shuckle_core::away;
use eggs_shuckle_core::repairs::{Emptying, emptying};
use serde::Serialize;

use crate::{MILLISECOND, age, time_text};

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
    /// The disk has a flag that an admin has set, or is read-only.
    Restricted,
    /// The disk works, but has errors.
    Failing,
    Stale,
    Lost,
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Disk {
    pub id: String,
    /// Same as `id`, under the name that is used in descriptions of blocks.
    pub block_service: String,
    pub state: DiskState,
    pub storage_class: u32,
    pub class: String,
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
    /// Maximum number of blocks that the disk accepts. Null for a bucket, or if the disk's host has not
    /// reported a limit.
    pub blocks_max: Option<u64>,
    pub last_seen_ns: u64,
    pub last_seen_ms: u64,
    pub last_seen: Option<String>,
    pub last_seen_ms_ago: Option<u64>,
    pub registered_at_ns: u64,
    pub registered_at_ms: u64,
    pub registered_at: Option<String>,
    pub io_errors: u64,
    pub reported_blocks: u64,
    /// Whether the disk's host reports that the disk accepts no writes.
    pub read_only: bool,
    /// Bytes of erased blocks whose space has not been freed yet.
    pub dead_bytes: u64,
    pub problem: String,
    /// The error of the disk's last failed write. Cleared when a trial write succeeds.
    pub write_error: Option<String>,
    /// Human-readable progress of a scrub of this disk.
    pub scrub: Option<String>,
    /// For a disk that is down, a description of when its repair begins, or why it does not.
    pub repair: Option<String>,
    /// Seconds until the repair of this disk begins. Null if the janitor will not begin by itself, or has not
    /// reported.
    pub repair_in_seconds: Option<u64>,
    /// The state of a disk that is drained or removed: "empty", "going" or "waiting". Omitted for other
    /// disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub emptying: Option<&'static str>,
    /// Human-readable description of `emptying`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
}

impl Disk {
    /// Returns all disks, in the order of the cluster map.
    pub fn all(map: &pb::ClusterMapReply) -> Vec<Disk> {
        let states: BTreeMap<u64, Emptying<'_>> =
            emptying(map).into_iter().map(|(disk, state)| (disk.id, state)).collect();
        let info = |disk: &pb::BlockServiceInfo| Disk {
            id: BlockServiceId(disk.id).to_string(),
            block_service: BlockServiceId(disk.id).to_string(),
            state: disk_state(disk),
            storage_class: disk.storage_class,
            class: class_name(disk.storage_class),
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
            blocks_max: (disk.blocks_max > 0).then_some(disk.blocks_max),
            last_seen_ns: disk.last_seen,
            last_seen_ms: disk.last_seen / MILLISECOND,
            last_seen: time_text(disk.last_seen),
            last_seen_ms_ago: age(map, disk.last_seen),
            registered_at_ns: disk.registered_at,
            registered_at_ms: disk.registered_at / MILLISECOND,
            registered_at: time_text(disk.registered_at),
            io_errors: disk.io_errors,
            reported_blocks: disk.reported_blocks,
            read_only: disk.read_only,
            dead_bytes: disk.dead_bytes,
            problem: disk.problem.clone(),
            write_error: Some(disk.write_error.clone()).filter(|error| !error.is_empty()),
            scrub: scrub_progress(disk),
            repair: away::outlook(map, &[disk]),
            repair_in_seconds: disk
                .repair
                .filter(|_| !away::awaits_decision(disk))
                .map(|repair| repair.seconds_left),
            emptying: states.get(&disk.id).map(|state| match state {
                Emptying::Empty => "empty",
                Emptying::Going(_) => "going",
                Emptying::Waiting => "waiting",
            }),
            progress: states.get(&disk.id).map(|state| drain_progress(disk, state)),
        };
        map.block_services.iter().map(info).collect()
    }
}

impl BlockServiceCounts {
    pub(crate) fn of(map: &pb::ClusterMapReply) -> BlockServiceCounts {
        let mut counts =
            BlockServiceCounts { total: map.block_services.len(), ..BlockServiceCounts::default() };
        for disk in &map.block_services {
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
    } else if disk.open_errors() > 0
        || disk.is_unverified()
        || disk.reported_blocks > 0
        || !disk.problem.is_empty()
    {
        DiskState::Failing
    } else if disk.flags & flags::SETTABLE != 0 || disk.read_only {
        DiskState::Restricted
    } else {
        DiskState::Ok
    }
}

/// Describes the progress of the scrub of a single disk. Returns `None` if the disk is not being scrubbed.
pub fn scrub_progress(disk: &pb::BlockServiceInfo) -> Option<String> {
    let scrub = disk.scrub?;
    let step = if scrub.is_checked() {
        format!("checked; unneeded blocks are erased for {} of {SHARDS} shards", scrub.shards_swept)
    } else {
        format!("{} of {SHARDS} shards are checked", scrub.shards_checked)
    };
    let waits = if flags::readable(disk.flags) { "" } else { "; waiting for the disk" };
    Some(format!("{step}{waits}"))
}

fn drain_progress(info: &pb::BlockServiceInfo, state: &Emptying<'_>) -> String {
    match state {
        Emptying::Empty if info.flags & (flags::STALE | flags::LOST) != 0 => {
            "down, and no file needs it: `eggsctl disk forget` removes it from this list".to_owned()
        }
        state => state.words(),
    }
}

/// Total space of all disks of one storage class, as `eggsctl df` prints it. Only disks that accept new
/// blocks count towards the available space.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ClassSpace {
    pub storage_class: u32,
    pub class: String,
    pub disks: u64,
    /// Number of disks that accept new blocks.
    pub disks_writable: u64,
    pub capacity_bytes: u64,
    pub used_bytes: u64,
    pub available_bytes: u64,
    pub blocks: u64,
}

impl ClassSpace {
    pub fn all(disks: &[pb::BlockServiceInfo]) -> Vec<ClassSpace> {
        let mut classes = BTreeMap::<u32, ClassSpace>::new();
        for disk in disks {
            let class = classes.entry(disk.storage_class).or_insert_with(|| ClassSpace {
                storage_class: disk.storage_class,
                class: class_name(disk.storage_class),
                ..ClassSpace::default()
            });
            class.disks += 1;
            if flags::writable(disk.flags) {
                class.disks_writable += 1;
                class.available_bytes = class.available_bytes.saturating_add(disk.available_bytes);
            }
            class.capacity_bytes = class.capacity_bytes.saturating_add(disk.capacity_bytes);
            class.used_bytes = class.used_bytes.saturating_add(disk.used_bytes);
            class.blocks = class.blocks.saturating_add(disk.blocks);
        }
        classes.into_values().collect()
    }
}
