//! Findings about disks and buckets that are lost, down or failing.

use std::collections::BTreeSet;

use eggs_proto::address::{host, is_local};
use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply, ErasedBlocks, ScrubReason};
use eggs_proto::text::count;
use eggs_proto::{BlockServiceId, flags};

use super::janitor::{REBUILDS, WATCH};
use super::{Finding, NAMED_MAX, Severity};
use crate::away::{self, is_away};
use crate::{Capacity, Kind, State};

/// A host with fewer disks than this is not assumed to have been replaced, because it may have lost just one
/// disk.
const REPLACED_DISKS_MIN: usize = 2;

/// Advice for disks with loopback addresses. These most likely belong to `eggsctl up`, but separately started
/// daemons can listen on loopback too.
const RESTART_LOCAL: &str = "restart `eggsctl up` (or eggs-blockd, if you run that)";
const USED_AGAIN: &str = "they will be used again automatically";

pub(super) fn find(map: &ClusterMapReply) -> Vec<Finding> {
    let mut found = Vec::from_iter(none_usable(map));
    let mut rule = |select: fn(&BlockServiceInfo) -> bool, describe: fn(&[&BlockServiceInfo]) -> Finding| {
        let disks = map.block_services.iter().filter(|info| select(info)).collect::<Vec<_>>();
        if disks.is_empty() {
            return;
        }
        let mut finding = describe(&disks).on_disks(&disks);
        if let Some(outlook) = away::outlook(map, &disks) {
            finding.text.push_str(&format!("; {outlook}"));
            finding.next = Some(outlook);
        }
        found.push(finding);
    };
    // Removed disks are left out, because their repair has its own finding.
    rule(|info| is_missing_disk(info) && is_lost(info), |disks| missing(Kind::DisksLost, disks, "lost"));
    rule(|info| is_missing_disk(info) && !is_lost(info), |disks| missing(Kind::DisksDown, disks, "down"));
    rule(|info| is_away(info) && flags::is_bucket(info.flags), missing_buckets);
    rule(|info| is_in_use(info) && info.open_errors() > 0 && info.write_error.is_empty(), failing);
    rule(|info| is_in_use(info) && info.io_errors > 0 && info.open_errors() == 0, recovered);
    rule(|info| is_in_use(info) && !info.write_error.is_empty(), failing_writes);
    rule(|info| info.is_unverified() && flags::readable(info.flags), unverified);
    rule(|info| info.is_slow && flags::writable(info.flags), slow);
    rule(
        |info| is_read_only(info) && !flags::is_bucket(info.flags) && info.write_error.is_empty(),
        read_only,
    );
    rule(|info| is_read_only(info) && flags::is_bucket(info.flags), shared_buckets);
    rule(|info| info.erased_blocks() == ErasedBlocks::Kept, keeps_erased_blocks);
    rule(|info| info.erased_blocks() == ErasedBlocks::PerhapsKept, may_keep_erased_blocks);
    found.extend(bad_blocks(map));
    found.extend(replaced_hosts(map));
    found
}

fn is_missing_disk(info: &BlockServiceInfo) -> bool {
    is_away(info) && !flags::is_bucket(info.flags)
}

fn is_in_use(info: &BlockServiceInfo) -> bool {
    info.flags & (flags::LOST | flags::DECOMMISSIONED) == 0
}

fn is_read_only(info: &BlockServiceInfo) -> bool {
    info.read_only && flags::writable(info.flags)
}

fn is_lost(info: &BlockServiceInfo) -> bool {
    info.flags & flags::LOST != 0
}

fn none_usable(map: &ClusterMapReply) -> Option<Finding> {
    let total = Capacity::of_disks(map);
    let is_one_machine = map.stores.iter().all(|store| is_local(&store.address));
    let restore = format!("restore the disks' directories, and {RESTART_LOCAL}");
    if map.block_services.is_empty() {
        let text = "no disk has registered: only small files can be stored";
        let advice = if is_one_machine { &restore } else { "start eggs-blockd on the hosts that have disks" };
        Some(Finding::degraded(Kind::NoDisks, text, advice))
    } else if total.disks == 0 || total.disks_writable > 0 {
        // A cluster without disks keeps all contents in buckets.
        None
    } else if total.disks_alive == 0 {
        let text = "all disks are down: no data can be read or written";
        let advice = format!("{}: {USED_AGAIN}", how_to_bring_back(&Vec::from_iter(&map.block_services)));
        Some(Finding::critical(Kind::NoDisks, State::Unavailable, text, advice))
    } else {
        let command = "eggsctl disk ls";
        let advice =
            format!("`{command}` shows which are full, read-only or drained. Free up space, or add disks");
        Some(Finding::degraded(Kind::NoDisks, "no disk can be written to", advice).with_command(command))
    }
}

fn missing(kind: Kind, disks: &[&BlockServiceInfo], state: &str) -> Finding {
    let ids = ids(disks);
    let yes = if disks.len() > 1 { " --yes" } else { "" };
    let remove = format!("eggsctl disk remove{yes} --wait {ids}");
    let mut advice = format!("if the disks are intact, {}: {USED_AGAIN}\n", how_to_bring_back(disks));
    if disks.iter().all(|info| info.is_of_up) {
        advice.push_str("to replace a drive, start `eggsctl up` with the new one as another `--disk`\n");
    } else if disks.iter().all(|info| is_lost(info) && !is_local(&info.address)) {
        // `disk replace` changes the installed services of a running host, and a single-machine cluster has
        // none.
        let id = if disks.len() > 1 { "ID" } else { &ids };
        advice.push_str(&format!(
            "to replace a disk, mount the new one in its place, and run this on its host, as root:\n  \
             eggsctl disk replace{yes} {id}\n"
        ));
    }
    advice.push_str(&format!(
        "if they are gone permanently, files that cannot be read now are lost with them. Rebuild the other \
         blocks, and only then remove the disks from the list:\n  {remove}\n  eggsctl disk forget {ids}"
    ));
    Finding::degraded(kind, text(disks, state), advice).with_title(title(disks, state)).with_command(remove)
}

/// Returns advice on bringing disks back. A running service looks for its lost disks every second, so it
/// needs no restart.
pub(super) fn how_to_bring_back(disks: &[&BlockServiceInfo]) -> &'static str {
    if disks.iter().all(|info| is_lost(info)) {
        "mount them, or restore their directories"
    } else if disks.iter().all(|info| info.is_of_up) {
        "mount them and start `eggsctl up` on their host"
    } else {
        "mount them and start eggs-blockd on their host"
    }
}

fn missing_buckets(buckets: &[&BlockServiceInfo]) -> Finding {
    let advice = "check the provider and the credentials, and that a host has the bucket as a --disk. Do not remove it: it may hold the only copy of some files";
    Finding::degraded(Kind::DisksDown, text(buckets, "down"), advice)
        .with_title(title(buckets, "unreachable"))
}

fn failing(disks: &[&BlockServiceInfo]) -> Finding {
    let id = if disks.len() > 1 { "ID".to_owned() } else { ids(disks) };
    let command = format!("eggsctl disk drain {id} --wait");
    let advice = format!("replace them soon: `{command}` drains a disk that still works");
    Finding::degraded(Kind::DiskErrors, text(disks, "with input/output errors"), advice)
        .with_title(title(disks, "reporting input/output errors"))
        .with_command(command)
}

fn recovered(disks: &[&BlockServiceInfo]) -> Finding {
    let advice = "check the kernel's log, the drive and its cable. `eggsctl disk drain ID --wait` empties a drive that you do not trust";
    Finding::new(
        Kind::DiskErrors,
        Severity::Warning,
        text(disks, "working again after failed writes"),
        advice,
    )
    .with_title(title(disks, "working again after failed writes"))
}

fn failing_writes(disks: &[&BlockServiceInfo]) -> Finding {
    let id = if disks.len() > 1 { "ID".to_owned() } else { ids(disks) };
    let command = format!("eggsctl disk drain {id} --wait");
    let advice = format!(
        "check the kernel log on that host. After a file system error, unmount it, check it with fsck, and mount it again\nif the drive is failing, add another one, and move its blocks there:\n  {command}"
    );
    Finding::degraded(Kind::DisksReadOnly, text(disks, "read-only after a failed write"), advice)
        .with_title(title(disks, "failing writes"))
        .with_next("it gets no new blocks until a trial write succeeds")
        .with_command(command)
}

fn unverified(disks: &[&BlockServiceInfo]) -> Finding {
    let went_back =
        |info: &&BlockServiceInfo| info.scrub.is_some_and(|scrub| scrub.reason() == ScrubReason::WentBack);
    let state = if disks.iter().any(went_back) {
        "rolled back to an older state or missing segment files, and may lack blocks"
    } else {
        "damaged in more places than can be recorded"
    };
    let command = "eggsctl scrub";
    let advice = format!(
        "do not take other drives offline until the janitor has checked it: `{command}` shows the progress"
    );
    Finding::degraded(Kind::DiskUnverified, text(disks, state), advice)
        .with_title(title(disks, "being checked"))
        .with_next("the janitor checks all of its blocks, and rebuilds those that are missing")
        .with_command(command)
}

fn slow(disks: &[&BlockServiceInfo]) -> Finding {
    let millis = disks.iter().map(|info| info.write_micros / 1000).max().unwrap_or(0);
    let text = text(disks, &format!("slow, taking up to {millis} ms per write"));
    let advice =
        "check the drive, its cable, and what else uses it. `eggsctl disk drain ID --wait` empties it";
    let finding =
        Finding::new(Kind::SlowDisk, Severity::Warning, text, advice).with_title(title(disks, "slow"));
    finding.with_next("it gets fewer new blocks while other drives can take them")
}

fn read_only(disks: &[&BlockServiceInfo]) -> Finding {
    let advice = "check the file system and the logs of that host";
    Finding::degraded(Kind::DisksReadOnly, text(disks, "read-only"), advice)
        .with_title(title(disks, "read-only"))
}

/// Reports read-only buckets. A bucket can be read-only for only one reason (BL-13).
fn shared_buckets(buckets: &[&BlockServiceInfo]) -> Finding {
    let state = "read-only, because another copy of this cluster has used the same bucket";
    let command = "eggsctl fsck --buckets";
    let advice = format!(
        "if this cluster is a test copy, no action is needed: it changes nothing in the bucket\nif this cluster should own the bucket, for example after its data directory was moved, stop the other copy permanently. Move the objects that `{command}` reports as belonging to no file to another prefix: they hold the files that only the other copy has. Then delete the object `owner`, and `conflict` if it exists\nif the log says that a restore has taken the bucket over, only another restore can reclaim it: stop both clusters, and pass this cluster's disks and the bucket to `eggsctl restore`"
    );
    Finding::degraded(Kind::DisksReadOnly, text(buckets, state), advice)
        .with_title(title(buckets, "read-only"))
        .with_command(command)
}

fn keeps_erased_blocks(buckets: &[&BlockServiceInfo]) -> Finding {
    let title = title(buckets, "keeping erased blocks as old versions");
    let advice = "the contents of purged files are still stored there, and billed. Add a lifecycle rule that expires \
                  noncurrent versions below this prefix, or suspend versioning and delete the old versions. \
                  No rule may expire current versions";
    Finding::new(Kind::ErasedBlocksKept, Severity::Warning, format!("{title}: {}", places(buckets)), advice)
        .with_title(title)
}

fn may_keep_erased_blocks(buckets: &[&BlockServiceInfo]) -> Finding {
    let title = title(buckets, "versioned, and may keep erased blocks");
    let advice = "check that a lifecycle rule expires noncurrent versions below this prefix. On S3 the cluster checks \
                  that itself, if its key has s3:GetLifecycleConfiguration and s3:ListBucketVersions";
    Finding::new(Kind::ErasedBlocksKept, Severity::Note, format!("{title}: {}", places(buckets)), advice)
        .with_title(title)
}

fn bad_blocks(map: &ClusterMapReply) -> Option<Finding> {
    // The finding about lost data covers the blocks that cannot be rebuilt.
    let repairable = |info: &BlockServiceInfo| info.reported_blocks.saturating_sub(info.lost_blocks.into());
    let disks = map.block_services.iter().filter(|info| repairable(info) > 0).collect::<Vec<_>>();
    let blocks = disks.iter().map(|info| repairable(info)).reduce(u64::saturating_add)?;
    let title = format!("{} reported missing or corrupt", count(blocks, "block was", "blocks were"));
    let advice = format!("the janitor repairs them: `{WATCH}` shows the progress");
    let finding = Finding::degraded(Kind::BadBlocks, format!("{title}, on {}", places(&disks)), advice);
    Some(finding.on_disks(&disks).with_title(title).with_next(REBUILDS).with_command(WATCH))
}

/// Finds hosts that respond although all their disks are lost. These are most likely new machines that reuse
/// old names.
fn replaced_hosts(map: &ClusterMapReply) -> Vec<Finding> {
    let lost = map.block_services.iter().filter(|info| is_lost(info)).count();
    if lost < REPLACED_DISKS_MIN {
        return Vec::new();
    }
    // Skip single-machine clusters, which need different commands from the one advised below.
    let answering = map.stores.iter().filter(|store| store.alive && !is_local(&store.address));
    let names: BTreeSet<&str> = answering.map(|store| store.host.as_str()).collect();
    names.into_iter().filter_map(|name| replaced_host(map, name)).collect()
}

fn replaced_host(map: &ClusterMapReply, name: &str) -> Option<Finding> {
    let disks = disks_of(map, name);
    if disks.len() < REPLACED_DISKS_MIN || !disks.iter().all(|info| is_lost(info) && !info.is_of_up) {
        return None;
    }
    let text = format!("every disk of {name} is lost, although the host is responding");
    let command = format!("for id in {}; do eggsctl disk replace --yes $id; done", ids(&disks));
    let advice = format!(
        "if the disks are just unmounted, mount them: nothing else is needed\n\
         if the machine or all of its disks were replaced, run this on {name}, as root:\n  {command}"
    );
    let finding = Finding::new(Kind::HostReplaced, Severity::Warning, text, advice);
    Some(finding.on_disks(&disks).on_hosts([name]).with_command(command))
}

/// Returns the disks whose failure domain is the host's name, or whose address belongs to no other host.
fn disks_of<'a>(map: &'a ClusterMapReply, name: &str) -> Vec<&'a BlockServiceInfo> {
    let (own, others): (Vec<_>, Vec<_>) = map.stores.iter().partition(|store| store.host == name);
    let mut addresses = own.iter().map(|store| host(&store.address)).collect::<BTreeSet<_>>();
    for store in others {
        addresses.remove(host(&store.address));
    }
    let disks = map.block_services.iter().filter(|info| !flags::is_bucket(info.flags));
    disks.filter(|info| info.failure_domain == name || addresses.contains(host(&info.address))).collect()
}

/// Formats a description such as `2 disks down: a:/disks/0, a:/disks/1`.
fn text(disks: &[&BlockServiceInfo], state: &str) -> String {
    format!("{} {state}: {}", count(disks.len() as u64, "disk", "disks"), places(disks))
}

/// Formats a title such as `disk eggs1:/disks/0 is down` or `2 disks are down`. The error that the host
/// reports appears only in the long text.
pub(super) fn title(disks: &[&BlockServiceInfo], state: &str) -> String {
    let are_buckets = disks.iter().all(|info| flags::is_bucket(info.flags));
    let [disk] = disks else {
        return format!("{} {} are {state}", disks.len(), if are_buckets { "buckets" } else { "disks" });
    };
    format!("{} {} is {state}", if are_buckets { "bucket" } else { "disk" }, away::place(disk))
}

pub(super) fn places(disks: &[&BlockServiceInfo]) -> String {
    let named = disks.iter().take(NAMED_MAX).map(|info| {
        let why = [&info.problem, &info.write_error].into_iter().find(|why| !why.is_empty());
        let why = why.map(|why| format!(" ({why})")).unwrap_or_default();
        format!("{}{why}", away::place(info))
    });
    let mut text = named.collect::<Vec<_>>().join(", ");
    if disks.len() > NAMED_MAX {
        text.push_str(&format!(" and {} more", disks.len() - NAMED_MAX));
    }
    text
}

/// Formats the disks' ids as command arguments.
pub(super) fn ids(disks: &[&BlockServiceInfo]) -> String {
    disks.iter().map(|info| BlockServiceId(info.id).to_string()).collect::<Vec<_>>().join(" ")
}
