//! The summary that `status` prints on a terminal.

use eggs_proto::{flags, pb};
use eggs_report::{CanStore, Status};
use eggs_trees::path::escape;

use crate::output::count;
use crate::tables::{close_advice, disk_state, hosts_with_problems};
use crate::terminal::Facts;

/// Only this many hosts and this many disks with problems are named.
const NAMED_MAX: usize = 8;

pub fn facts(status: &Status, map: &pb::ClusterMapReply, shuckle: &[String]) -> Facts {
    let mut facts = Facts::default();
    facts.add("health", status.health);
    status.reasons.iter().for_each(|reason| facts.add("", &reason.text));
    status.warnings.iter().for_each(|warning| facts.add("warning", warning));
    facts.add("can lose", &status.can_lose.text);
    CanStore::of(map).iter().for_each(|room| facts.add("can store", &room.text));
    status
        .backups
        .iter()
        .for_each(|backups| facts.add("backups", format_args!("of the metadata only, {}", backups.text)));
    let disks = map.block_services.iter().filter(|disk| !flags::is_bucket(disk.flags)).count();
    let hosts = count(status.hosts.len() as u64, "host", "hosts");
    facts.add(
        "cluster",
        format_args!("{hosts} and {}, at {}", count(disks as u64, "disk", "disks"), shuckle.join(", ")),
    );
    for (host, state) in hosts_with_problems(map).into_iter().take(NAMED_MAX) {
        facts.add("", format_args!("host {host}: {state}"));
    }
    let states = map.block_services.iter().map(|disk| (disk, disk_state(disk)));
    for (disk, state) in states.filter(|(_, state)| state != "ok").take(NAMED_MAX) {
        facts.add("", format_args!("disk {} on {}: {state}", escape(disk.path.as_bytes()), disk.host));
    }
    if !status.access.closed {
        facts.add("access", close_advice(shuckle));
    }
    if status.collection.paused || status.collection.old_policies_total > 0 {
        facts.add("warning", "some deleted files are never removed; `eggsctl gc status` says why");
    }
    let doctor = if status.reasons.is_empty() { "" } else { "`eggsctl doctor` says what to do, and " };
    facts.add("more", format_args!("{doctor}`eggsctl status --all` lists all hosts and disks"));
    facts
}
