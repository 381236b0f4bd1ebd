//! Findings about backups.
//!
//! These are only raised once a janitor has reported and has been running for a few minutes. A cluster
//! without a janitor has its own finding.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::backups::{DISK_PLACES, LATE_AFTER, OVERDUE_AFTER, takes_backups};
use eggs_proto::text::{count, duration, utc_minute};
use eggs_proto::{Time, pb};

use super::{Finding, Severity, names};
use crate::backups::{BackupLocationStatus, BackupSummary, Drill};
use crate::{Kind, State};

const STATUS: &str = "eggsctl backup status";
const RETRIES: &str = "the janitor keeps trying";

pub(super) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    let Some(backups) = BackupSummary::of(map) else { return Vec::new() };
    let mut found = Vec::new();
    found.extend(none_on_disks(&backups).or_else(|| late_disks(&backups)));
    found.extend(too_few_places(map, &backups));
    found.extend(backups.bucket().and_then(bucket));
    found.extend(backups.drill.as_ref().and_then(failed_drill));
    found
}

fn words(time: Duration) -> String {
    duration(time.as_secs())
}

/// Returns `title`, followed by the first problem among these backup locations.
fn with_problem<'a>(title: &str, mut places: impl Iterator<Item = &'a BackupLocationStatus>) -> String {
    match places.find(|place| !place.problem.is_empty()) {
        Some(place) => format!("{title}: {}", place.problem),
        None => title.to_owned(),
    }
}

fn none_on_disks(backups: &BackupSummary) -> Option<Finding> {
    if backups.stalled < LATE_AFTER {
        return None;
    }
    let age = backups.disks().filter_map(|place| place.age).min();
    let title = format!(
        "no disk has received a backup of the metadata for {}",
        words(age.unwrap_or(backups.stalled))
    );
    let text = with_problem(&title, backups.disks());
    let advice = format!(
        "check that a janitor of this version is running, and that the disks have free space. `{STATUS}` shows each backup location"
    );
    let finding = if backups.is_overdue {
        Finding::critical(Kind::BackupOverdue, State::Degraded, text, advice).with_next(
            "blocks that the last backup needs may be erased; balancing and restriping are suspended",
        )
    } else {
        Finding::degraded(Kind::BackupLate, text, advice).with_next(RETRIES)
    };
    Some(finding.with_title(title).with_command(STATUS))
}

/// Reports disks whose backups are late while other disks are current. A location that is only slow, for
/// example during its first backup, leaves the cluster healthy.
fn late_disks(backups: &BackupSummary) -> Option<Finding> {
    let late = backups.disks().filter(|place| place.is_late).collect::<Vec<_>>();
    if late.is_empty() {
        return None;
    }
    let all = late.iter().map(|place| place.name()).collect::<Vec<_>>();
    let title = format!(
        "the backup on {} is overdue",
        names(&all.iter().map(String::as_str).collect::<BTreeSet<_>>())
    );
    let text = with_problem(&title, late.iter().copied());
    let finding = Finding::degraded(Kind::BackupLate, text, format!("`{STATUS}` shows each backup location"))
        .degrading_only_if(late.iter().any(|place| !place.problem.is_empty()))
        .on_hosts(late.iter().map(|place| &place.host))
        .with_title(title)
        .with_next(RETRIES)
        .with_command(STATUS);
    Some(Finding { disks: late.iter().map(|place| place.id).collect(), ..finding })
}

fn too_few_places(map: &pb::ClusterMapReply, backups: &BackupSummary) -> Option<Finding> {
    // The janitor needs some time after it starts, and before it uses a new disk.
    let is_settled =
        |info: &&pb::BlockServiceInfo| Time(map.now).since(Time(info.registered_at)) >= LATE_AFTER;
    backups.disks().find(|place| place.tried_for >= LATE_AFTER)?;
    let usable = map.block_services.iter().filter(|info| takes_backups(info)).filter(is_settled);
    let possible = usable.count().min(DISK_PLACES);
    let places = backups.disks().count();
    if places >= possible {
        return None;
    }
    let text = format!(
        "backups are stored on {}, although {possible} could hold them",
        count(places as u64, "disk", "disks")
    );
    let advice = format!(
        "the janitor's log says why it cannot use another disk. `{STATUS}` shows each backup location"
    );
    Some(Finding::new(Kind::BackupPlaces, Severity::Warning, text, advice).with_command(STATUS))
}

fn bucket(place: &BackupLocationStatus) -> Option<Finding> {
    let path = &place.path;
    let advice = format!(
        "check that the hosts can reach {path}, and that their connection is fast enough. `{STATUS}` shows the progress"
    );
    let is_failing = !place.problem.is_empty();
    // A janitor that has just started may not have read the bucket yet.
    let finding = if place.tried_for < LATE_AFTER {
        return None;
    } else if place.is_late {
        let title =
            format!("{path} has received no backup for {}", words(place.age.unwrap_or(place.tried_for)));
        let text = with_problem(&title, [place].into_iter());
        Finding::degraded(Kind::BackupLate, text, advice).with_title(title)
    } else if place.complete_at.is_unset() {
        let title = format!("{path} cannot restore all files yet");
        if is_failing {
            Finding::degraded(Kind::BackupIncomplete, format!("{title}: {}", place.problem), advice)
        } else {
            let text = format!("{title}: the first copy of their contents has not finished");
            Finding::new(Kind::BackupIncomplete, Severity::Note, text, advice)
        }
        .with_title(title)
    } else if place.contents_age.is_some_and(|age| age >= OVERDUE_AFTER) {
        let title =
            format!("{path} is missing file contents written after {}", utc_minute(place.complete_at));
        let text = with_problem(&title, [place].into_iter());
        Finding::degraded(Kind::BackupIncomplete, text, advice)
            .with_title(title)
            .degrading_only_if(is_failing)
    } else {
        return None;
    };
    Some(Finding { disks: vec![place.id], ..finding.with_next(RETRIES).with_command(STATUS) })
}

fn failed_drill(drill: &Drill) -> Option<Finding> {
    if drill.problem.is_empty() {
        return None;
    }
    let command = "eggsctl backup verify";
    let title = format!("the last trial restore, from {}, has failed", drill.place);
    let advice =
        format!("`eggsctl backup now` creates a new backup. This finding remains until `{command}` passes");
    let finding = Finding::degraded(Kind::DrillFailed, format!("{title}: {}", drill.problem), advice);
    Some(finding.with_title(title).with_command(command))
}
