//! Tracks the space used on disks, including offline ones.
//!
//! The blocks of a dead disk still belong to files, and will need space when they are rebuilt. The disk
//! therefore keeps its last figures until the janitor has written its blocks elsewhere. A new leader gets no
//! heartbeat for a dead disk, and takes the figures from its row.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::{Table, TableError};
use eggs_proto::limits::LEVEL_PLACEHOLDERS;
use eggs_proto::{flags, pb};

use crate::repairs::{Emptying, emptying};
use crate::schema;

/// A disk's used bytes are logged immediately when they change by more than `1 / USED_PARTS`.
const USED_PARTS: u64 = 16;
/// Minimum interval for logging smaller changes.
const LOGGED_EVERY: Duration = Duration::from_secs(60);

/// Returns whether the feature level is high enough for disk rows to store their host and usage.
pub(crate) fn is_stored(view: &dyn Table) -> Result<bool, TableError> {
    Ok(schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_PLACEHOLDERS))
}

/// Fills in the last known figures if the disk is lost or not open yet, and so cannot report its own.
pub(crate) fn completed(
    report: &pb::BlockServiceReport,
    heard: Option<&pb::BlockServiceReport>,
    row: Option<&pb::BlockServiceRow>,
) -> pb::BlockServiceReport {
    let mut report = report.clone();
    let heard = heard.map(|heard| (heard.capacity_bytes, heard.used_bytes, heard.blocks));
    let last = heard.or(row.map(|row| (row.capacity_bytes, row.used_bytes, row.blocks)));
    let Some((capacity_bytes, used_bytes, blocks)) = last else { return report };
    let is_lost = !report.problem.is_empty();
    if is_lost {
        (report.capacity_bytes, report.available_bytes) = (capacity_bytes, 0);
    }
    if (is_lost || report.opening) && report.blocks == 0 {
        (report.used_bytes, report.blocks) = (used_bytes, blocks);
    }
    // The host has not measured the disk yet. The disk accepts no blocks meanwhile, but must not look full.
    if report.opening && report.capacity_bytes == 0 {
        (report.capacity_bytes, report.available_bytes) =
            (capacity_bytes, capacity_bytes.saturating_sub(used_bytes));
    }
    report
}

/// Returns whether this report's host and usage should be written to the row. `ago` is the time since they
/// were last logged.
pub(crate) fn worth_logging(
    row: &pb::BlockServiceRow,
    host: &str,
    report: &pb::BlockServiceReport,
    ago: Duration,
) -> bool {
    let tolerated = if ago < LOGGED_EVERY { row.used_bytes / USED_PARTS } else { 0 };
    row.used_bytes.abs_diff(report.used_bytes) > tolerated || row.host != host
}

/// Subtracts the rebuilt blocks from the usage of decommissioned disks, because other disks now count them. A
/// lost disk's capacity is set to its used space, so that totals include no free space that does not exist.
pub(crate) fn settle(map: &mut pb::ClusterMapReply) {
    let rebuilt = |(info, state): (&pb::BlockServiceInfo, Emptying<'_>)| match state {
        _ if info.flags & (flags::STALE | flags::LOST) == 0 => None,
        Emptying::Empty => Some((info.id, (info.used_bytes, info.blocks))),
        Emptying::Going(task) => Some((info.id, (task.bytes_done, task.spans_done))),
        Emptying::Waiting => None,
    };
    let rebuilt: BTreeMap<u64, (u64, u64)> = emptying(map).into_iter().filter_map(rebuilt).collect();
    for info in &mut map.block_services {
        if let Some(&(bytes, blocks)) = rebuilt.get(&info.id) {
            info.used_bytes = info.used_bytes.saturating_sub(bytes);
            info.blocks = info.blocks.saturating_sub(blocks);
        }
        if info.flags & flags::LOST != 0 {
            (info.capacity_bytes, info.available_bytes) = (info.used_bytes, 0);
        }
    }
}
