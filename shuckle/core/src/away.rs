//! Offline disks: their last known location, and when their repair begins.
//!
//! The active (chosen) janitor decides when a repair begins (ADR 0024), and reports this in its heartbeats.

use std::collections::BTreeMap;

use eggs_proto::text::duration;
use eggs_proto::{BlockServiceId, address, flags, pb};
use eggs_rules::doubt::DestructiveWork;

use crate::health::Health;

/// A janitor's latest reports of when the repair of each offline disk begins (outlooks), by disk.
#[derive(Debug, Default)]
pub(crate) struct Outlooks {
    boot: u64,
    disks: BTreeMap<u64, pb::RepairOutlook>,
}

impl Health {
    /// Records the repair forecasts (outlooks) in a valid janitor heartbeat. Only the active janitor sends
    /// any.
    pub(crate) fn note_outlooks(&mut self, op: &pb::RegisterJanitor) {
        if !op.outlooks.is_empty() || op.boot == self.outlooks.boot {
            let disks = op.outlooks.iter().map(|outlook| (outlook.block_service, *outlook)).collect();
            self.outlooks = Outlooks { boot: op.boot, disks };
        }
    }

    /// Adds repair forecasts (outlooks) to the offline disks in `map`, as long as the janitor that reported
    /// them is alive and still the active one.
    pub(crate) fn add_outlooks(&self, map: &mut pb::ClusterMapReply) {
        if map.janitor.as_ref().is_some_and(|janitor| janitor.alive && janitor.boot == self.outlooks.boot) {
            for info in map.block_services.iter_mut().filter(|info| is_away(info)) {
                info.repair = self.outlooks.disks.get(&info.id).copied();
            }
        }
    }
}

/// Returns whether the disk is stale or lost but not written off, so that it may still come back.
pub fn is_away(info: &pb::BlockServiceInfo) -> bool {
    info.flags & (flags::STALE | flags::LOST) != 0 && info.flags & flags::DECOMMISSIONED == 0
}

/// Returns the host of a disk. Older daemons report only their address.
pub fn host(info: &pb::BlockServiceInfo) -> &str {
    if info.host.is_empty() { address::host(&info.address) } else { &info.host }
}

/// Formats the location of a disk, as in `eggs3:/disks/0`.
pub fn place(info: &pb::BlockServiceInfo) -> String {
    if flags::is_bucket(info.flags) {
        return info.path.clone();
    }
    let path = if info.path.is_empty() { BlockServiceId(info.id).to_string() } else { info.path.clone() };
    format!("{}:{path}", host(info))
}

/// Returns whether the janitor has reported that it will not write off this disk automatically.
pub fn awaits_decision(info: &pb::BlockServiceInfo) -> bool {
    info.repair.is_some_and(|outlook| outlook.hold() != pb::RepairHold::None)
}

/// Describes when the repair of these disks begins, or why it does not. Returns `None` if none of them is
/// offline, or if the janitor has not reported yet.
pub fn outlook(map: &pb::ClusterMapReply, disks: &[&pb::BlockServiceInfo]) -> Option<String> {
    if !disks.iter().any(|info| is_away(info) && !flags::is_bucket(info.flags)) || map.listening {
        return None;
    }
    if !map.janitor.as_ref().is_some_and(|janitor| janitor.alive) {
        return Some("repair cannot begin: no janitor is running".to_owned());
    }
    let outlooks = || disks.iter().filter_map(|info| info.repair);
    let why = outlooks().find_map(|outlook| match outlook.hold() {
        pb::RepairHold::None | pb::RepairHold::NothingToRebuild => None,
        pb::RepairHold::TooMany => Some("too many disks are down"),
        pb::RepairHold::Manual if DestructiveWork::WriteOff.waits(map) => {
            Some("the cluster keeps waiting for offline disks until you run `eggsctl gc run`")
        }
        pb::RepairHold::Manual => Some("automatic removal of disks is turned off"),
    });
    if let Some(why) = why {
        return Some(format!("repair will not begin until you run `eggsctl disk remove`: {why}"));
    }
    let can_be_rebuilt = |outlook: &pb::RepairOutlook| outlook.hold() != pb::RepairHold::NothingToRebuild;
    if outlooks().next().is_some() && !outlooks().any(|outlook| can_be_rebuilt(&outlook)) {
        return Some(
            "nothing can be rebuilt on the other drives, so the cluster waits for a drive to return or be added"
                .to_owned(),
        );
    }
    let seconds = || outlooks().filter(can_be_rebuilt).map(|outlook| outlook.seconds_left);
    let first = duration(seconds().min()?);
    let last = duration(seconds().max()?);
    Some(if first == last {
        format!("repair begins in {first}")
    } else {
        format!("repair begins in {first} to {last}")
    })
}
