//! Disks that are away: where they were, and when their repair begins.
//!
//! The chosen janitor decides that (ADR 0024), and reports it with its heartbeats.

use std::collections::BTreeMap;

use eggs_proto::text::duration;
use eggs_proto::{BlockServiceId, address, flags, pb};
use eggs_rules::doubt::DestructiveWork;

use crate::health::Health;

/// The last outlooks of a janitor, by disk.
#[derive(Debug, Default)]
pub(crate) struct Outlooks {
    boot: u64,
    disks: BTreeMap<u64, pb::RepairOutlook>,
}

impl Health {
    /// Takes in a valid heartbeat of a janitor. Only the chosen one has outlooks.
    pub(crate) fn note_outlooks(&mut self, op: &pb::RegisterJanitor) {
        if !op.outlooks.is_empty() || op.boot == self.outlooks.boot {
            let disks = op.outlooks.iter().map(|outlook| (outlook.block_service, *outlook)).collect();
            self.outlooks = Outlooks { boot: op.boot, disks };
        }
    }

    /// Gives the disks that are away their outlooks, while the janitor that has reported them is alive and
    /// chosen.
    pub(crate) fn add_outlooks(&self, map: &mut pb::ClusterMapReply) {
        if map.janitor.as_ref().is_some_and(|janitor| janitor.alive && janitor.boot == self.outlooks.boot) {
            for info in map.block_services.iter_mut().filter(|info| is_away(info)) {
                info.repair = self.outlooks.disks.get(&info.id).copied();
            }
        }
    }
}

/// Whether the disk is silent or lost, and was not given up: it may come back.
pub fn is_away(info: &pb::BlockServiceInfo) -> bool {
    info.flags & (flags::STALE | flags::LOST) != 0 && info.flags & flags::DECOMMISSIONED == 0
}

/// The machine of a disk. Daemons of earlier versions report only their address.
pub fn host(info: &pb::BlockServiceInfo) -> &str {
    if info.host.is_empty() { address::host(&info.address) } else { &info.host }
}

/// `eggs3:/disks/0`.
pub fn place(info: &pb::BlockServiceInfo) -> String {
    if flags::is_bucket(info.flags) {
        return info.path.clone();
    }
    let path = if info.path.is_empty() { BlockServiceId(info.id).to_string() } else { info.path.clone() };
    format!("{}:{path}", host(info))
}

/// Whether the janitor has said that it will not give up this disk by itself.
pub fn awaits_decision(info: &pb::BlockServiceInfo) -> bool {
    info.repair.is_some_and(|outlook| outlook.hold() != pb::RepairHold::None)
}

/// When the repair of these disks begins, or why it does not. `None` if none of them is away, and until the
/// janitor has reported.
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
            Some("disks are waited for until `eggsctl gc run`")
        }
        pb::RepairHold::Manual => Some("automatic removal of disks is turned off"),
    });
    if let Some(why) = why {
        return Some(format!("repair begins only with `eggsctl disk remove`: {why}"));
    }
    let can_be_rebuilt = |outlook: &pb::RepairOutlook| outlook.hold() != pb::RepairHold::NothingToRebuild;
    if outlooks().next().is_some() && !outlooks().any(|outlook| can_be_rebuilt(&outlook)) {
        return Some(
            "nothing can be rebuilt on the other drives, so the cluster waits for a return or a new drive"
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
