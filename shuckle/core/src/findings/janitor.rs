//! Findings about the janitor and its work: damaged files, repairs, drains and garbage collection.

use eggs_proto::text::{count, duration};
use eggs_proto::{BlockServiceId, Time, flags, pb};
use pb::JanitorTaskKind::JanitorTaskRepair;

use super::{Finding, Severity, disks};
use crate::away::{is_away, place};
use crate::repairs::{self, Emptying};
use crate::{Kind, State};

pub(super) const WATCH: &str = "eggsctl repairs --watch";
pub(super) const REBUILDS: &str = "janitors rebuild the missing blocks from the others";

/// Returns the janitor's findings, worst first.
pub(crate) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    let emptying = repairs::emptying(map);
    let mut found = Vec::new();
    found.extend(data_lost(map));
    found.extend(no_redundancy(map));
    found.extend(emptying.iter().map(|(info, state)| match state {
        Emptying::Empty if flags::is_written_off(info.flags) => rebuilt_disk(info),
        Emptying::Empty => empty_disk(info),
        // There is no progress to report without a janitor, and `absent` already degrades the cluster.
        _ => leaving_disk(info, state).degrading_only_if(map.janitor.is_some()),
    }));
    found.extend(absent(map, &emptying));
    found.extend(snapshots_missing(map));
    found.extend(collection(map));
    found.extend(tasks(map).filter_map(stuck_repair));
    found
}

fn tasks(map: &pb::ClusterMapReply) -> impl Iterator<Item = &pb::JanitorTask> {
    map.janitor.iter().flat_map(|janitor| &janitor.tasks)
}

fn data_lost(map: &pb::ClusterMapReply) -> Option<Finding> {
    let lost = repairs::lost(map)?;
    let command = "eggsctl verify -r / --history";
    let text = format!("{lost}: `{command}` names the files");
    let mut advice = String::new();
    let emptying = repairs::emptying(map);
    let is_empty = |id| emptying.iter().any(|(info, state)| info.id == id && *state == Emptying::Empty);
    if map.block_services.iter().any(|info| !flags::readable(info.flags) && !is_empty(info.id)) {
        advice.push_str(
            "bring back the disks that are down, if you can: their blocks may make the files whole again. \
             A disk that you have removed also needs `eggsctl disk drain --undo ID`\n",
        );
    }
    advice.push_str(&format!(
        "if a drive was replaced by an older copy (`eggsctl events` lists suspects), first put the newer one back. \
         Keep the copy, which may have the latest files\n\
         list the damaged files and versions:\n  {command}\n\
         replace them from a good copy with `eggsctl sync`, or save their readable parts with `eggsctl get --salvage`\n\
         the cluster stays degraded while it has a damaged version, so then remove those from the history:\n  eggsctl purge PATH"
    ));
    Some(
        Finding::critical(Kind::DataLost, State::Degraded, text, advice)
            .with_title(lost)
            .with_command(command),
    )
}

fn no_redundancy(map: &pb::ClusterMapReply) -> Option<Finding> {
    let files = repairs::at_risk(map)?;
    let help = if map.block_services.iter().any(is_away) {
        "bring back the disks that are down"
    } else {
        "they are repaired first, and `eggsctl repairs --watch` shows the progress"
    };
    let text = format!("{files}: do not take any more disks offline; {help}");
    let advice =
        format!("once the missing disks are back or removed, `{WATCH}` shows the progress of the repair");
    let finding = Finding::critical(Kind::NoRedundancy, State::Degraded, text, advice)
        .with_title(files)
        .with_next("janitors repair these files first, once the missing disks are removed");
    Some(finding.with_command(WATCH))
}

/// Reports a disk that is being emptied. A readable disk is drained, and any other is repaired.
fn leaving_disk(info: &pb::BlockServiceInfo, state: &Emptying<'_>) -> Finding {
    let progress = format!("disk {}: {}", place(info), state.words());
    let watch = format!("`{WATCH}` shows the progress");
    let finding = if flags::readable(info.flags) {
        let advice = format!("{watch}. `{}` puts the disk back into use", undo_command(info));
        Finding::degraded(Kind::DrainingDisk, format!("draining {progress}"), advice)
            .with_title(disks::title(&[info], "being drained"))
            .with_next("janitors move its blocks to other disks")
    } else {
        let is_online = info.flags & (flags::STALE | flags::LOST) == 0;
        let advice = if flags::is_written_off(info.flags) {
            format!("{watch}. If the disk is intact, bring it back: it is used again automatically")
        } else if is_online {
            format!("{watch}. The removed disk is online, and `{}` puts it back into use", undo_command(info))
        } else {
            watch
        };
        Finding::degraded(Kind::RepairingDisk, format!("repairing {progress}"), advice)
            .with_title(disks::title(&[info], "being rebuilt on other disks"))
            .with_next(REBUILDS)
    };
    finding.on_disks(&[info]).with_command(WATCH)
}

fn rebuilt_disk(info: &pb::BlockServiceInfo) -> Finding {
    let forget = format!("eggsctl disk forget {}", BlockServiceId(info.id));
    let text = format!("written off, and rebuilt on other disks: {}", place(info));
    let advice = format!(
        "it will be used again if it comes back online. If it is gone permanently, `{forget}` removes it from the list"
    );
    Finding::new(Kind::DrainedDisk, Severity::Note, text, advice)
        .with_title(disks::title(&[info], "rebuilt on other disks"))
        .with_command(forget)
        .on_disks(&[info])
}

fn empty_disk(info: &pb::BlockServiceInfo) -> Finding {
    let finding = if flags::readable(info.flags) {
        let undo = undo_command(info);
        let text = format!("drained, and closed to new blocks: {}", place(info));
        let advice =
            format!("remove it (docs/operate/hosts-and-disks.md), or put it back into use: `{undo}`");
        Finding::new(Kind::DrainedDisk, Severity::Note, text, advice)
            .with_title(disks::title(&[info], "drained"))
            .with_command(undo)
    } else {
        let forget = format!("eggsctl disk forget {}", BlockServiceId(info.id));
        let text = format!("removed, and rebuilt on other disks: {}", place(info));
        let advice = format!("once it is detached from its host, `{forget}` removes it from the list");
        Finding::new(Kind::DrainedDisk, Severity::Note, text, advice)
            .with_title(disks::title(&[info], "rebuilt on other disks"))
            .with_command(forget)
    };
    finding.on_disks(&[info])
}

fn undo_command(info: &pb::BlockServiceInfo) -> String {
    format!("eggsctl disk drain --undo {}", BlockServiceId(info.id))
}

/// Reports a missing janitor. A cluster without a janitor stays healthy until a disk must be repaired or
/// drained.
fn absent(map: &pb::ClusterMapReply, emptying: &[(&pb::BlockServiceInfo, Emptying<'_>)]) -> Option<Finding> {
    let advice = "start eggs-janitor on a host, or `eggsctl up` without --no-janitor";
    let effect = "nothing is repaired, checked or erased";
    Some(match &map.janitor {
        Some(janitor) if janitor.alive => return None,
        Some(janitor) => {
            let silent = duration(Time(map.now).since(Time(janitor.last_seen)).as_secs());
            let text =
                format!("the janitor (host {}) has been unreachable for {silent}: {effect}", janitor.host);
            Finding::degraded(Kind::NoJanitor, text, advice).on_hosts([&janitor.host])
        }
        None if !emptying.is_empty() && !map.listening => {
            let text = "disks are waiting to be drained, and no janitor is running (eggs-janitor)";
            Finding::degraded(Kind::NoJanitor, text, advice)
        }
        None => Finding::new(
            Kind::NoJanitor,
            Severity::Warning,
            format!("no janitor is running: {effect}"),
            advice,
        ),
    })
}

fn snapshots_missing(map: &pb::ClusterMapReply) -> Option<Finding> {
    let missing = tasks(map).map(|task| task.snapshots_missing).max().filter(|&missing| missing > 0)?;
    let missing = count(missing, "snapshot required by a policy was", "snapshots required by policies were");
    let command = "eggsctl snapshot ls";
    let text = format!("{missing} not created: there are too many. `{command}` lists them");
    let advice = "remove snapshots with `eggsctl snapshot rm`, or set policies that keep fewer";
    Some(Finding::degraded(Kind::SnapshotsMissing, text, advice).with_command(command))
}

fn collection(map: &pb::ClusterMapReply) -> Option<Finding> {
    let behind = repairs::collection_behind(map)?;
    let command = "eggsctl gc status";
    let text = format!("{behind}: `{command}` shows how much is due");
    let advice = "after a large deletion, collection catches up automatically. If the backlog keeps growing, programs are deleting or replacing files faster than the shards can remove them: slow them down, or spread their files over more directories and hosts";
    Some(Finding::degraded(Kind::CollectionBehind, text, advice).with_title(behind).with_command(command))
}

/// Reports work that the janitor could not do, or that is waiting for an operator's decision.
fn stuck_repair(task: &pb::JanitorTask) -> Option<Finding> {
    if task.about != 0 || task.kind() != JanitorTaskRepair || task.state.is_empty() {
        return None;
    }
    let advice =
        format!("`{WATCH}` shows what the repair is waiting for, and its progress once it continues");
    Some(Finding::degraded(Kind::RepairStuck, format!("repair: {}", task.state), advice).with_command(WATCH))
}
