//! What janitors report about backups, on its way into the map. None of it is stored.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_machine::{Table, TableError};
use eggs_proto::backups::{LATE_AFTER, are_overdue};
use eggs_proto::limits::LEVEL_NEEDS;
use eggs_proto::{Time, pb};
use pb::registry_reply::Result as Reply;

use super::Backups;
use crate::health::{Health, Step};
use crate::machine::Stop;
use crate::schema;
use crate::validate::PROBLEM_BYTES_MAX;

/// Janitors that are remembered to know the settings. With more, all are told again.
const TOLD_MAX: usize = 4096;

/// What the leader has seen of backups.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// Of the chosen janitor.
    boot: u64,
    /// The latest instant that it has reported for a disk.
    newest: Time,
    /// On the registry's clock: when `newest` last rose, or this janitor could begin.
    advanced_at: Time,
    settings: pb::BackupSettings,
    /// The janitors that were told of `settings`.
    told: BTreeSet<u64>,
    /// How often the janitors had asked for backups when the chosen one was last told.
    wanted: u64,
}

/// A problem as the registry keeps it. It is not refused: its text comes from a disk or a bucket, and a
/// janitor without heartbeats is dead.
pub(crate) fn one_line(problem: &str) -> String {
    problem[..problem.floor_char_boundary(PROBLEM_BYTES_MAX)].replace(char::is_control, " ")
}

/// A report as the map has it, `silent` after it has come.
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
    /// Takes in a heartbeat of the chosen janitor.
    pub(crate) fn note_backups(
        &mut self,
        view: &dyn Table,
        op: &pb::RegisterJanitor,
        now: Time,
    ) -> Result<(), TableError> {
        let has_backups = schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_NEEDS);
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

    /// Tells each janitor once of new settings, and the chosen one of the backups that others want. The
    /// answer to a heartbeat comes sooner than the next map.
    pub(crate) fn announce_backups(
        &mut self,
        view: &dyn Table,
        boot: u64,
        mut step: Step,
    ) -> Result<Step, Stop> {
        let Step::Answer(Reply::Registered(answer)) = &mut step else { return Ok(step) };
        let settings = schema::backup_settings(view)?;
        let watch = &mut self.backups;
        if settings != watch.settings || watch.told.len() >= TOLD_MAX {
            watch.settings = settings;
            watch.told.clear();
        }
        if watch.settings != pb::BackupSettings::default() {
            answer.refresh_map |= watch.told.insert(boot);
        }
        if boot == watch.boot {
            let wanted = self.janitors.backups_wanted();
            answer.refresh_map |= std::mem::replace(&mut watch.wanted, wanted) != wanted;
        }
        Ok(step)
    }

    /// Adds the settings to a map, and completes the janitor's report in it.
    pub(crate) fn add_backups(
        &self,
        view: &dyn Table,
        map: &mut pb::ClusterMapReply,
    ) -> Result<(), TableError> {
        if map.level < LEVEL_NEEDS {
            return Ok(());
        }
        map.backup_settings =
            Some(pb::BackupSettings { skipped_blocks: Vec::new(), ..schema::backup_settings(view)? });
        let Some(janitor) = &mut map.janitor else { return Ok(()) };
        let stalled = Time(map.now).since(self.backups.advanced_at);
        // A janitor of an earlier version makes no backups, and the level does not keep it out.
        if stalled >= LATE_AFTER {
            janitor.backups.get_or_insert_default();
        }
        if let Some(report) = &mut janitor.backups {
            report.stalled_ns = u64::try_from(stalled.as_nanos()).unwrap_or(u64::MAX);
            // The shell has not set it.
            if report.now == 0 {
                report.now = map.now;
            }
        }
        Ok(())
    }
}

/// Replaces the times that go on in an idle cluster by what follows from them. So the map gets a new version
/// when backups become late.
pub(crate) fn without_times(map: &mut pb::ClusterMapReply) {
    let is_overdue = are_overdue(map);
    let places = Backups::of(map).map(|backups| backups.places).unwrap_or_default();
    let Some(report) = map.janitor.as_mut().and_then(|janitor| janitor.backups.as_mut()) else { return };
    let is_stalled = Duration::from_nanos(report.stalled_ns) >= LATE_AFTER;
    report.now = 0;
    report.stalled_ns = u64::from(is_stalled) + u64::from(is_overdue);
    for reported in &mut report.places {
        let is_late = places.iter().any(|place| place.id.0 == reported.block_service && place.is_late);
        reported.current_at = u64::from(is_late);
    }
}
