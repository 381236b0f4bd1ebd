//! Relays the janitors' backup reports into the cluster map. The reports are not stored.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_machine::{Table, TableError};
use eggs_proto::backups::{LATE_AFTER, are_overdue};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{Time, pb};
use pb::registry_reply::Result as Reply;

use super::BackupSummary;
use crate::health::{Health, Step};
use crate::machine::RequestAbort;
use crate::schema;
use crate::validate::PROBLEM_BYTES_MAX;

/// Maximum number of janitors remembered as having been notified of the backup settings. Beyond this, all
/// janitors are notified again.
const NOTIFIED_MAX: usize = 4096;

/// The leader's in-memory view of backup progress.
#[derive(Debug, Default)]
pub(crate) struct BackupWatch {
    /// Boot id of the active (chosen) janitor.
    boot: u64,
    /// The latest backup instant that the active janitor has reported for any disk.
    newest: Time,
    /// When `newest` last advanced, or when this janitor was first able to make backups, on the registry's
    /// clock.
    advanced_at: Time,
    settings: pb::BackupSettings,
    /// The janitors that have been notified of `settings`.
    notified: BTreeSet<u64>,
    /// The number of backups that janitors had requested when the active janitor was last notified.
    wanted: u64,
}

/// Truncates a problem description and reduces it to one line. Bad text is sanitized instead of refused,
/// because it comes from a disk or a bucket, and a janitor whose heartbeats are refused counts as dead.
pub(crate) fn one_line(problem: &str) -> String {
    problem[..problem.floor_char_boundary(PROBLEM_BYTES_MAX)].replace(char::is_control, " ")
}

/// Returns a report as it appears in the map. `silent` is the time since the report arrived.
pub(crate) fn shown(report: &pb::BackupReport, silent: Duration) -> pb::BackupReport {
    let mut report = report.clone();
    for place in &mut report.places {
        place.problem = one_line(&place.problem);
    }
    if report.now != 0 {
        report.now = Time(report.now).saturating_add(silent).0;
    }
    report
}

impl Health {
    /// Records the backup progress in a heartbeat from the active janitor.
    pub(crate) fn note_backups(
        &mut self,
        view: &dyn Table,
        op: &pb::RegisterJanitor,
        now: Time,
    ) -> Result<(), TableError> {
        let has_backups = schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_0_4_0);
        let settings = schema::backup_settings(view)?;
        let newest = op.backups.as_ref().map_or(Time::ZERO, |report| report.newest_on_disks(&settings));
        let watch = &mut self.backups;
        if !has_backups || watch.boot != op.boot || newest > watch.newest {
            watch.boot = op.boot;
            watch.newest = newest;
            watch.advanced_at = now;
        }
        Ok(())
    }

    /// Notifies each janitor once of new backup settings, and the active janitor of backups that other
    /// janitors have requested. This uses the heartbeat reply, which arrives sooner than the next cluster
    /// map.
    pub(crate) fn announce_backups(
        &mut self,
        view: &dyn Table,
        boot: u64,
        mut step: Step,
    ) -> Result<Step, RequestAbort> {
        let Step::Answer(Reply::Registered(answer)) = &mut step else { return Ok(step) };
        let settings = schema::backup_settings(view)?;
        let watch = &mut self.backups;
        if settings != watch.settings || watch.notified.len() >= NOTIFIED_MAX {
            watch.settings = settings;
            watch.notified.clear();
        }
        if watch.settings != pb::BackupSettings::default() {
            answer.refresh_map |= watch.notified.insert(boot);
        }
        if boot == watch.boot {
            let wanted = self.janitors.backups_wanted();
            answer.refresh_map |= std::mem::replace(&mut watch.wanted, wanted) != wanted;
        }
        Ok(step)
    }

    /// Adds the backup settings to a cluster map, and completes the janitor's backup report in that map.
    pub(crate) fn add_backups(
        &self,
        view: &dyn Table,
        map: &mut pb::ClusterMapReply,
    ) -> Result<(), TableError> {
        if map.level < LEVEL_0_4_0 {
            return Ok(());
        }
        map.backup_settings =
            Some(pb::BackupSettings { skipped_blocks: Vec::new(), ..schema::backup_settings(view)? });
        let Some(janitor) = &mut map.janitor else { return Ok(()) };
        let stalled = Time(map.now).since(self.backups.advanced_at);
        // Create an empty report if there is none, so that the backups show as late. An older janitor makes
        // no backups, and the cluster's feature level does not stop it from running.
        if stalled >= LATE_AFTER {
            janitor.backups.get_or_insert_default();
        }
        if let Some(report) = &mut janitor.backups {
            report.stalled_ns = u64::try_from(stalled.as_nanos()).unwrap_or(u64::MAX);
            // Use the cluster map's time if the janitor did not timestamp its report.
            if report.now == 0 {
                report.now = map.now;
            }
        }
        Ok(())
    }
}

/// Replaces the timestamps that keep advancing in an idle cluster with the lateness flags derived from them,
/// so that the map gets a new version when backups become late.
pub(crate) fn without_times(map: &mut pb::ClusterMapReply) {
    let is_overdue = are_overdue(map);
    let places = BackupSummary::of(map).map(|backups| backups.places).unwrap_or_default();
    let Some(report) = map.janitor.as_mut().and_then(|janitor| janitor.backups.as_mut()) else { return };
    let is_stalled = Duration::from_nanos(report.stalled_ns) >= LATE_AFTER;
    report.now = 0;
    report.stalled_ns = u64::from(is_stalled) + u64::from(is_overdue);
    for reported in &mut report.places {
        let is_late = places.iter().any(|place| place.id.0 == reported.block_service && place.is_late);
        reported.current_at = u64::from(is_late);
    }
}
