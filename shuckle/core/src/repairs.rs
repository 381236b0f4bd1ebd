//! Reads the janitor's reports in the map: disks to drain, spans at risk, the progress of tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::text::duration;
#[doc(hidden)]
pub use eggs_proto::text::{count, size as bytes};
use eggs_proto::{flags, pb};
use pb::JanitorTaskKind::{JanitorTaskCollect, JanitorTaskRepair, JanitorTaskSpread};

use crate::away::is_away;
use crate::released::is_round_owed;
use crate::safety::Spans;

/// The progress of a disk that should be drained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Emptying<'a> {
    /// The disk has no blocks that a file needs.
    Empty,
    /// A janitor is draining the disk.
    Going(&'a pb::JanitorTask),
    /// No janitor has begun draining the disk.
    Waiting,
}

impl Emptying<'_> {
    pub fn words(&self) -> String {
        match self {
            Emptying::Empty => "empty: it can be removed".to_owned(),
            Emptying::Going(task) => progress(task),
            Emptying::Waiting => "waiting for the janitor".to_owned(),
        }
    }
}

/// Returns the progress of the disks that should be drained, sorted by id.
pub fn emptying(map: &pb::ClusterMapReply) -> Vec<(&pb::BlockServiceInfo, Emptying<'_>)> {
    let tasks: BTreeMap<u64, &pb::JanitorTask> = map
        .janitor
        .iter()
        .flat_map(|janitor| &janitor.tasks)
        .filter(|task| task.kind() == JanitorTaskRepair && task.about != 0)
        .map(|task| (task.about, task))
        .collect();
    let disks = map.block_services.iter().filter(|info| info.flags & flags::DECOMMISSIONED != 0);
    let state = |info: &pb::BlockServiceInfo| match tasks.get(&info.id) {
        None => Emptying::Waiting,
        Some(task) if task.least_redundancy == NOTHING_AT_RISK => Emptying::Empty,
        Some(task) => Emptying::Going(task),
    };
    disks.map(|info| (info, state(info))).collect()
}

/// Returns a text such as `3 spans have lost more blocks than their parity`, if the janitor has found such
/// spans.
pub fn lost(map: &pb::ClusterMapReply) -> Option<String> {
    match lost_spans(map) {
        0 => None,
        1 => Some("1 span has lost more blocks than its parity".to_owned()),
        lost => Some(format!("{lost} spans have lost more blocks than their parity")),
    }
}

/// Returns the number of spans that have lost more blocks than their parity.
pub fn lost_spans(map: &pb::ClusterMapReply) -> u64 {
    let tasks = map.janitor.iter().flat_map(|janitor| &janitor.tasks);
    let repairs = || tasks.clone().filter(|task| task.kind() == JanitorTaskRepair);
    // A span may be on several disks, so take the worst disk. The janitors report lost spans that are not on
    // that disk in the task whose `about` is 0.
    let on_disks = repairs().filter(|task| task.about != 0).map(|task| task.spans_lost).max().unwrap_or(0);
    let elsewhere = repairs().filter(|task| task.about == 0).map(|task| task.spans_lost).max().unwrap_or(0);
    // A newly started janitor knows nothing yet, so also use the recorded counts. The blocks of one disk all
    // belong to different spans.
    let recorded = map.block_services.iter().map(|info| info.lost_blocks).max().unwrap_or(0);
    on_disks.saturating_add(elsewhere).max(recorded.into())
}

/// Returns the janitor's report about garbage collection as a whole.
pub fn collection(map: &pb::ClusterMapReply) -> Option<&pb::JanitorTask> {
    map.janitor.as_ref()?.tasks.iter().find(|task| task.kind() == JanitorTaskCollect && task.about == 0)
}

/// Returns a text such as `garbage collection is 12 min behind`, if collection is not keeping up (GC-10).
pub fn collection_behind(map: &pb::ClusterMapReply) -> Option<String> {
    let task = collection(map).filter(|task| task.falls_behind && !map.collection_paused)?;
    Some(format!("garbage collection is {} behind", duration(task.seconds_late)))
}

/// Returns a text such as `no redundancy left in 12 files`, if the janitor has found such files. Returns
/// `None` once all disks are back or repaired.
pub fn at_risk(map: &pb::ClusterMapReply) -> Option<String> {
    let found = files_at_risk(map)?;
    let files = count(found.files, "file", "files");
    Some(match found.unreadable {
        0 => format!("no redundancy left in {files}"),
        some => format!("{} cannot be read; no redundancy left in {files}", count(some, "file", "files")),
    })
}

/// Returns the janitor's count of files at risk, while disks are offline or being repaired.
pub fn files_at_risk(map: &pb::ClusterMapReply) -> Option<pb::FilesAtRisk> {
    let found = map.janitor.as_ref()?.at_risk.filter(|found| found.files > 0)?;
    let being_repaired =
        emptying(map).iter().any(|(info, state)| !flags::readable(info.flags) && *state != Emptying::Empty);
    (being_repaired || map.block_services.iter().any(is_away)).then_some(found)
}

/// Formats a task's progress, as in `12 % of 3.1 TiB, 20 min left`.
pub fn progress(task: &pb::JanitorTask) -> String {
    if task.bytes_total == 0 && task.spans_total == 0 {
        return if task.state.is_empty() { "scanning the disk".to_owned() } else { task.state.clone() };
    }
    let part = |done: u64, total: u64| u128::from(done.min(total)) * 100 / u128::from(total.max(1));
    let mut text = match task.bytes_total {
        0 => format!("{} of {} spans", task.spans_done.min(task.spans_total), task.spans_total),
        total => format!("{} % of {}", part(task.bytes_done, total), bytes(total)),
    };
    if let Some(left) = left(task) {
        text.push_str(&format!(", {} left", duration(left.as_secs())));
    }
    if !task.state.is_empty() {
        text.push_str(&format!("; {}", task.state));
    }
    text
}

/// Returns the number of spans with two blocks on one disk or in one failure domain, and the total number of
/// spans with blocks. Below feature level 3 the janitor counts the spans, and the result is `None` until it
/// has done so.
pub fn under_spread(map: &pb::ClusterMapReply) -> Option<(u64, u64)> {
    if let Some(spans) = Spans::of(map) {
        return Some((spans.crowded.saturating_add(spans.exposed), spans.all));
    }
    let mut tasks = map.janitor.iter().flat_map(|janitor| &janitor.tasks);
    let has_counted =
        |task: &pb::JanitorTask| !task.state.is_empty() && (task.spans_total > 0 || !is_round_owed(task));
    let task = tasks.find(|task| task.kind() == JanitorTaskSpread && has_counted(task))?;
    Some((task.spans_total.saturating_sub(task.spans_done), task.spans_total))
}

/// Returns the human-readable name of a task kind.
pub fn task_kind(kind: pb::JanitorTaskKind) -> &'static str {
    match kind {
        pb::JanitorTaskKind::JanitorTaskRepair => "repair",
        pb::JanitorTaskKind::JanitorTaskScrub => "scrub",
        pb::JanitorTaskKind::JanitorTaskRebalance => "rebalance",
        pb::JanitorTaskKind::JanitorTaskGarbage => "garbage",
        pb::JanitorTaskKind::JanitorTaskRestripe => "restripe",
        pb::JanitorTaskKind::JanitorTaskTier => "tier",
        pb::JanitorTaskKind::JanitorTaskSpread => "spread",
        pb::JanitorTaskKind::JanitorTaskCollect => "collect",
        pb::JanitorTaskKind::JanitorTaskUnspecified => "unknown",
    }
}

/// Returns the remaining time of a task at its current rate.
pub fn left(task: &pb::JanitorTask) -> Option<Duration> {
    if task.kind() == pb::JanitorTaskKind::JanitorTaskCollect || task.seconds_left > 0 {
        return (task.seconds_left > 0).then(|| Duration::from_secs(task.seconds_left));
    }
    let bytes = task.bytes_total.checked_sub(task.bytes_done).filter(|&left| left > 0)?;
    (task.bytes_per_second > 0).then(|| Duration::from_secs(bytes.div_ceil(task.bytes_per_second)))
}
