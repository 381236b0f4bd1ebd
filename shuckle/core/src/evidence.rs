//! Tracks what heartbeats prove about a disk: that it works again after a write-off, or that it is an older
//! copy of itself (RG-46).

use std::time::Duration;

use eggs_machine::{TableError, Tx};
use eggs_proto::{Time, flags, pb};

use crate::disk_scrubs;

/// Rate limit for logging the disks' rollback-detection counters. In a cluster with fewer disks than this, a
/// changed counter is logged with every heartbeat. Each multiple of this number adds one second of delay.
const DISKS_PER_SECOND: usize = 50;
const COUNTER_LOGGED_WITHIN: Duration = Duration::from_secs(60);

fn has_returned(row: &pb::BlockServiceRow, report: &pb::BlockServiceReport) -> bool {
    flags::is_written_off(row.flags) && report.problem.is_empty() && !report.opening
}

/// Returns whether the disk was rolled back, that is, reopened with a lower counter than it reported before.
pub(crate) fn went_back(before: Option<pb::DiskCounter>, now: Option<pb::DiskCounter>) -> bool {
    before
        .zip(now)
        .is_some_and(|(before, now)| now.opening != before.opening && now.at_opening < before.value)
}

/// Returns whether this report must be written to the disk's row. `ago` is the time since the disk was last
/// logged, and `disks` is the number of disks in the cluster.
pub(crate) fn is_worth_logging(
    row: &pb::BlockServiceRow,
    report: &pb::BlockServiceReport,
    ago: Duration,
    disks: usize,
) -> bool {
    let pause = Duration::from_secs((disks / DISKS_PER_SECOND) as u64).min(COUNTER_LOGGED_WITHIN);
    let value = |counter: Option<pb::DiskCounter>| counter.map_or(0, |counter| counter.value);
    let has_counted = value(report.counter) > value(row.counter);
    // Log a disk's first blocks immediately, because the cluster stops counting as new once it has any
    // blocks.
    let has_first_blocks = row.blocks == 0 && report.blocks > 0;
    has_returned(row, report) || has_first_blocks || has_counted && ago >= pause
}

/// Completes the new `row` of a disk from its previous row, `known`, and from its report.
pub(crate) fn follow(
    tx: &mut Tx<'_>,
    time: Time,
    op: &pb::PutBlockServices,
    report: &pb::BlockServiceReport,
    known: Option<&pb::BlockServiceRow>,
    row: &mut pb::BlockServiceRow,
) -> Result<(), TableError> {
    let Some(known) = known else {
        (row.first_boot, row.counter) = (op.boot, report.counter);
        return Ok(());
    };
    row.first_boot = known.first_boot;
    row.scrub = known.scrub;
    row.bad_blocks = known.bad_blocks;
    row.lost_blocks = known.lost_blocks;
    row.unlisted_blocks = known.unlisted_blocks;
    row.was_closed_before_upgrade = known.was_closed_before_upgrade;
    row.counter = latest(known.counter, report.counter);
    if has_returned(known, report) {
        row.flags &= !(flags::DECOMMISSIONED | flags::WRITTEN_OFF);
        disk_scrubs::start(row, pb::ScrubReason::Returned, time);
    }
    if op.went_back.contains(&report.id) {
        disk_scrubs::start(row, pb::ScrubReason::WentBack, time);
        let what = "is an older copy of itself, or has missing or shortened segment files: it is checked";
        disk_scrubs::note(tx, time, row, "disk_went_back", what)?;
    }
    Ok(())
}

/// Returns the newer of two readings of a disk's rollback-detection counter. Heartbeats that were sent since
/// the disk was last opened may arrive out of order.
pub(crate) fn latest(
    known: Option<pb::DiskCounter>,
    reported: Option<pb::DiskCounter>,
) -> Option<pb::DiskCounter> {
    match (known, reported) {
        (Some(known), Some(reported))
            if known.opening == reported.opening && known.value > reported.value =>
        {
            Some(known)
        }
        _ => reported.or(known),
    }
}
