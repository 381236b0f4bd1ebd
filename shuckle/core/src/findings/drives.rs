//! Findings about files that have less redundancy than the cluster's target.

use eggs_proto::policy::layout_name;
use eggs_proto::text::count;
use eggs_proto::{flags, pb};
use eggs_rules::hardware::{FaultTolerance, Hardware};

use super::janitor::WATCH;
use super::{Finding, Severity, disks};
use crate::Kind;
use crate::safety::{self, shapes};
use crate::targets::{self, ACCEPT_OFFER};

pub(super) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    if map.layouts.is_none() {
        return Vec::new();
    }
    let hardware = Hardware::of(map);
    let found = [
        low_parity(map, &hardware),
        written_off(map, &hardware),
        closed_before_upgrade(map, &hardware),
        too_wide(map, &hardware),
        too_few(&hardware),
        offer(map),
    ];
    found.into_iter().flatten().collect()
}

fn low_parity(map: &pb::ClusterMapReply, hardware: &Hardware) -> Option<Finding> {
    let lacks_disks =
        map.block_services.iter().any(|info| flags::is_intended(info.flags) && !flags::readable(info.flags));
    // Skip spans that have enough parity but would not survive the loss of a failure domain, if they are
    // reported elsewhere: as `Exposed` if they can be spread, or by the host's finding while a host is
    // offline.
    let is_reported_elsewhere = |shape: &pb::Shape| {
        let is_away = !hardware.protection(shape.pool(), 0).survives_domain && lacks_disks;
        shape.spare_drives() >= hardware.goal(shape.pool()).parity
            && (is_away || can_improve(shape, hardware))
    };
    let weak = shapes(map)
        .filter(|(shape, _)| hardware.is_weak(shape) && !is_reported_elsewhere(shape))
        .collect::<Vec<_>>();
    let (weakest, _) = weak.iter().min_by_key(|(shape, _)| shape.spare_drives())?;
    let spans = weak.iter().map(|(_, spans)| *spans).fold(0, u64::saturating_add);
    let title = format!("{} too little redundancy", count(spans, "span has", "spans have"));
    let text = match (weakest.spare_drives(), hardware.goal(weakest.pool()).parity) {
        (spare, goal) if spare >= goal => format!("{title} to survive the loss of a host"),
        (_, goal) => format!("{title} to survive the loss of {}", count(goal.into(), "drive", "drives")),
    };
    if !weak.iter().any(|(shape, _)| can_improve(shape, hardware)) {
        let advice = "bring missing drives back, free up space, or add drives. `eggsctl disk set-losses` lowers the redundancy target";
        let text = format!("{text}, and too few drives are writable and have free space");
        return Some(Finding::degraded(Kind::LowParity, text, advice).with_title(title));
    }
    let advice = format!("the janitor adds redundancy to finished files: `{WATCH}` shows the progress");
    let finding = Finding::degraded(Kind::LowParity, text, advice).with_title(title);
    Some(finding.with_next("janitors rewrite these spans").with_command(WATCH))
}

fn can_improve(shape: &pb::Shape, hardware: &Hardware) -> bool {
    hardware.stronger(shape, shape.nominal_size(), 0).is_some()
}

/// Reports fixed (exact) layouts that would not survive the loss of one drive or host, although an
/// automatically chosen layout would.
fn too_wide(map: &pb::ClusterMapReply, hardware: &Hardware) -> Option<Finding> {
    let is_fragile = |shape: &pb::Shape| {
        let now = hardware.protection(shape.pool(), 0);
        shape.is_exposed() && (now.survives_domain || now.parity > 0 && shape.spare_drives() == 0)
    };
    let (shape, _) = shapes(map).find(|(shape, _)| !shape.is_fitted() && is_fragile(shape))?;
    if safety::exposed(map).is_some() {
        return None;
    }
    let part = if shape.spare_drives() == 0 { "drive" } else { "host" };
    let text = format!(
        "files in the layout {} would be lost if one {part} failed",
        layout_name(shape.data, shape.parity)
    );
    let command = "eggsctl restripe /";
    let advice = format!(
        "add drives, or let the layout adapt to the existing ones: unset any `span` policy, and run `{command}`"
    );
    Some(Finding::new(Kind::LayoutTooWide, Severity::Warning, text, advice).with_command(command))
}

/// Describes the loss that files survive with `higher` but not with `lower`.
fn shortfall(lower: FaultTolerance, higher: FaultTolerance) -> String {
    if lower.parity < higher.parity {
        count(higher.parity.into(), "drive", "drives")
    } else {
        "a host".to_owned()
    }
}

/// Reports written-off disks if the remaining disks are too few for the redundancy target. Disks that are
/// only down have their own finding.
fn written_off(map: &pb::ClusterMapReply, hardware: &Hardware) -> Option<Finding> {
    let gone = map.block_services.iter().filter(|info| flags::is_written_off(info.flags)).collect::<Vec<_>>();
    let pool = hardware.default_pool();
    let now = hardware.protection(pool, 0);
    let goal = hardware.goal(pool);
    if gone.is_empty() || !hardware.falls_short_of(pool, goal) {
        return None;
    }
    let text =
        format!("files cannot survive the loss of {} without {}", shortfall(now, goal), disks::places(&gone));
    let command = format!("eggsctl disk remove --yes {}", disks::ids(&gone));
    let advice = format!(
        "if the disks are intact, {}: they will be used again automatically. Otherwise add new ones\nto continue with less redundancy:\n  {command}",
        disks::how_to_bring_back(&gone)
    );
    let finding = Finding::degraded(Kind::DiskNeeded, text, advice).on_disks(&gone);
    Some(finding.with_title(disks::title(&gone, "written off, but needed")))
}

/// Reports disks that 0.5.0 took out of use (closed). That release permanently closed disks that had been
/// offline, and lowered the redundancy to what the remaining disks allowed.
fn closed_before_upgrade(map: &pb::ClusterMapReply, hardware: &Hardware) -> Option<Finding> {
    let closed = map.block_services.iter().filter(|info| info.was_closed_before_upgrade).collect::<Vec<_>>();
    if closed.is_empty() {
        return None;
    }
    let ids = closed.iter().map(|info| info.id).collect::<Vec<_>>();
    let with_them = Hardware::of(&targets::with_flags(map, &ids, 0, flags::DECOMMISSIONED));
    let pool = with_them.default_pool();
    let now = hardware.goal(pool);
    let before = with_them.goal(pool);
    if !now.is_weaker_than(before) || !hardware.falls_short_of(pool, before) {
        return None;
    }
    let ids = disks::ids(&closed);
    let command = format!("eggsctl disk drain --undo {ids}");
    let text = format!(
        "files no longer survive the loss of {}, because an earlier EggsFS version took {} out of use: `{command}` restores the redundancy",
        shortfall(now, before),
        disks::places(&closed)
    );
    let advice = format!(
        "put the disks back into use, and replace those that are gone. Files then get their redundancy back:\n  {command}\n\
         if you have drained them on purpose, confirm that:\n  eggsctl disk drain --yes {ids}"
    );
    let finding = Finding::degraded(Kind::DiskNeeded, text, advice).on_disks(&closed).with_command(command);
    Some(finding.with_title(disks::title(&closed, "closed, but needed")))
}

fn offer(map: &pb::ClusterMapReply) -> Option<Finding> {
    let effect = targets::offer(map)?;
    let title = format!("the drives would allow files to survive the loss of {}", effect.survived());
    let advice = format!(
        "`{ACCEPT_OFFER}` adds that redundancy, and `eggsctl disk set-losses {}` keeps the current level",
        effect.before.parity
    );
    let finding =
        Finding::new(Kind::ParityOffered, Severity::Note, format!("{title}: {}", effect.cost()), advice);
    Some(finding.with_title(title))
}

fn too_few(hardware: &Hardware) -> Option<Finding> {
    let pool = hardware.default_pool();
    let drives = hardware.drives(pool);
    let losses = hardware.wanted_losses(pool);
    if drives == 0 || drives > losses.max(1) {
        return None;
    }
    let text = match drives {
        1 => "there is one drive, so files have one copy".to_owned(),
        _ => format!("there are {drives} drives, so files survive the loss of {}, not {losses}", drives - 1),
    };
    if losses == 0 {
        let advice =
            "add a drive of about the same size: existing files then get a second copy automatically";
        return Some(Finding::new(Kind::TooFewDrives, Severity::Note, text, advice));
    }
    let advice = format!(
        "add a drive: existing files then get more redundancy automatically. `eggsctl disk set-losses {}` lowers the redundancy target",
        drives - 1
    );
    Some(Finding::degraded(Kind::TooFewDrives, text, advice))
}
