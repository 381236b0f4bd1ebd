//! Findings about disks that fill up.

use std::collections::BTreeSet;

use eggs_proto::policy::{self, class_name};
use eggs_proto::text::{period, size, thousands};
use eggs_proto::{flags, pb};
use eggs_rules::hardware::{LayoutShortage, Storable};

use super::{Finding, Severity, disks, names};
use crate::{Capacity, Kind, State, away};

/// A storage class is nearly full if less than `1 / NEARLY_FULL_PARTS` of its space is free.
const NEARLY_FULL_PARTS: u64 = 10;
const GENERAL_COMMAND: &str = "eggsctl du --past -h -d 1 /";
const GENERAL_ADVICE: &str = "add disks, or delete files and then remove them permanently with `eggsctl purge`; `eggsctl du --past -h -d 1 /` shows what uses the space";
const WRITES_FAIL: &str = "writes fail when the disks are full";

pub(super) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    let classes = Capacity::by_class(map);
    let mut full = classes.iter().filter_map(|(&class, space)| nearly_full(class, space)).collect::<Vec<_>>();
    full.extend(little_storable(map).filter(|found| found.kind == Kind::Full || full.is_empty()));
    let report = map.janitor.as_ref().and_then(|janitor| janitor.limits.as_ref());
    if full.is_empty() {
        full.extend(report.and_then(|report| report.full_in_seconds).map(filling_up));
    }
    if let Some(advice) = report.and_then(|report| report.space_advice.as_ref()) {
        let lack_space = full.iter_mut().filter(|finding| finding.advice == GENERAL_ADVICE);
        lack_space.for_each(|finding| advise(finding, advice));
    }
    // List the block-limit finding first, because disks near their block limit also report less free space.
    block_limit(map).into_iter().chain(full).chain(metadata_full(map)).collect()
}

fn block_limit(map: &pb::ClusterMapReply) -> Option<Finding> {
    let left = |info: &pb::BlockServiceInfo| info.blocks_max.saturating_sub(info.blocks);
    let is_near = |info: &&pb::BlockServiceInfo| {
        flags::writable(info.flags) && left(info) < info.blocks_max / NEARLY_FULL_PARTS
    };
    let near = map.block_services.iter().filter(is_near).collect::<Vec<_>>();
    let fullest = near.iter().min_by_key(|info| left(info))?;
    let title = disks::title(&near, "near the block count limit");
    let blocks = thousands(fullest.blocks);
    let most = thousands(fullest.blocks_max);
    let text = format!("{title}: {} has {blocks} of {most}", away::place(fullest));
    let advice = "the limit depends on memory: raise the setting `index-memory` of that host, by 1G for 8 million more blocks, and restart its block service. Or add disks";
    let finding = Finding::degraded(Kind::BlockLimit, text, advice).with_title(title);
    Some(finding.with_next("new blocks go to other disks while those have free space").on_disks(&near))
}

fn nearly_full(class: u32, space: &Capacity) -> Option<Finding> {
    if space.disks_alive == 0 || space.available_bytes >= space.capacity_bytes / NEARLY_FULL_PARTS {
        return None;
    }
    let left = u128::from(space.available_bytes) * 100 / u128::from(space.capacity_bytes.max(1));
    let text = format!("{} disks are nearly full: {left} % is left", class_name(class));
    Some(lacks_room(Kind::NearlyFull, text).with_next(WRITES_FAIL))
}

/// Reports that little more can be stored. Drives of unequal size may have a lot of free space that no layout
/// can use.
fn little_storable(map: &pb::ClusterMapReply) -> Option<Finding> {
    if map.layouts.is_none() || map.listening || policy::root_spills(map) {
        return None;
    }
    let storable = Storable::of_root(map)?;
    let left = size(storable.bytes);
    match storable.layout {
        Ok(_) if storable.bytes >= storable.capacity_bytes / NEARLY_FULL_PARTS => None,
        Ok(_) => {
            let text = format!("the cluster is nearly full: {left} more can be stored");
            Some(lacks_room(Kind::NearlyFull, text).with_next(WRITES_FAIL))
        }
        Err(LayoutShortage::Room(_)) => {
            let mut text =
                format!("the cluster is full: too few drives have space for a large file ({left} is left)");
            let filled =
                map.block_services.iter().filter(|info| is_filled_by_others(info)).collect::<Vec<_>>();
            if !filled.is_empty() {
                let places = disks::places(&filled);
                text.push_str(&format!("; other files use most of the space or all inodes of {places}"));
            }
            Some(Finding { severity: Severity::Critical, ..lacks_room(Kind::Full, text) })
        }
        Err(LayoutShortage::Drives { needed, alive }) => too_few_disks(map, needed, alive),
    }
}

/// Returns whether a disk is full although the cluster's blocks occupy less than half of it.
fn is_filled_by_others(info: &pb::BlockServiceInfo) -> bool {
    let is_full = info.available_bytes < info.capacity_bytes / NEARLY_FULL_PARTS;
    flags::writable(info.flags) && !info.read_only && is_full && info.used_bytes < info.capacity_bytes / 2
}

/// Reports that there are too few disks for large files. Returns `None` if the missing disks would be enough,
/// because their own findings give the advice.
fn too_few_disks(map: &pb::ClusterMapReply, needed: u32, alive: u32) -> Option<Finding> {
    let missing = map.block_services.iter().filter(|info| away::is_away(info) || info.read_only).count();
    if Capacity::of_disks(map).disks_writable == 0 || alive as usize + missing >= needed as usize {
        return None;
    }
    let text = format!(
        "large files cannot be stored: the settings of / require {needed} disks, but the number available is {alive}"
    );
    let command = "eggsctl policy unset / span block";
    let advice =
        format!("add disks, lower `--min-parity`, or let the layout adapt to the drives: `{command}`");
    Some(Finding::critical(Kind::Full, State::Degraded, text, advice).with_command(command))
}

fn lacks_room(kind: Kind, text: String) -> Finding {
    Finding::degraded(kind, text, GENERAL_ADVICE).with_command(GENERAL_COMMAND)
}

/// Warns days before the disks are nearly full. The cluster still counts as healthy.
fn filling_up(seconds: u64) -> Finding {
    let text = format!("at the current rate, the disks will be full in {}", period(seconds));
    lacks_room(Kind::FillingUp, text).degrading_only_if(false).with_next(WRITES_FAIL)
}

/// Replaces the general advice of a finding with one that names the cause.
fn advise(finding: &mut Finding, advice: &pb::SpaceAdvice) {
    finding.text = format!("{}; {}", finding.text, advice.cause);
    finding.advice = format!("add disks, or {}", advice.advice);
    finding.command = Some(advice.command.clone());
}

/// Reports full metadata disks. A full store also reports its own problem, which is what degrades the
/// cluster.
fn metadata_full(map: &pb::ClusterMapReply) -> Option<Finding> {
    let hosts = map
        .stores
        .iter()
        .filter(|store| store.full)
        .map(|store| store.host.as_str())
        .collect::<BTreeSet<_>>();
    if hosts.is_empty() {
        return None;
    }
    let text = format!(
        "the metadata disk is almost full on {}: nothing can be added anywhere in the cluster",
        names(&hosts)
    );
    let advice = "free up space there, or stop the services of that host: the others keep working";
    Some(Finding::new(Kind::MetadataFull, Severity::Critical, text, advice).on_hosts(hosts))
}
