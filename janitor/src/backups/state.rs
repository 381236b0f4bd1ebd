//! Tracks the progress of each backup target, in order to decide which garbage may be erased (BK-2) and to
//! report to the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_backup_core::horizon::{BackupPromise, BackupPromises};
use eggs_backup_core::{BackupError, BackupStorage, BackupWriter, files};
use eggs_janitor_core::Disks;
use eggs_janitor_core::tiers::full_classes;
use eggs_proto::backups::takes_backups;
use eggs_proto::{BlockServiceId, Time, pb};
use tokio::sync::{RwLock, watch};

use super::bucket::bucket_id;

/// How long garbage collection waits for the backup rounds that it has requested.
pub(crate) const CATCH_UP_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct BackupTracker {
    state: watch::Sender<BackupTrackerState>,
    /// Keeps restripes from running between a bucket backup's copying of spans and its restore point (BK-6).
    /// A restripe drops the bucket's copies of spans, so it takes this lock for reading.
    pub restripes: RwLock<()>,
}

#[derive(Debug, Default)]
struct BackupTrackerState {
    disks: BTreeMap<BlockServiceId, BackupPlaceProgress>,
    bucket: Option<BackupPlaceProgress>,
    hold: Option<ActiveDrillHold>,
    /// Number of requests for an early backup round.
    hurries: u64,
}

#[derive(Debug, Default)]
struct BackupPlaceProgress {
    report: pb::BackupPlace,
    promise: BackupPromise,
    /// Whether the backup target has every change that the cluster map shows.
    is_idle: bool,
    /// Whether the last finished backup round failed because of the backup target itself. Unlike
    /// [`BackupPromise::is_failing`], this stays set while the next round runs.
    has_failed: bool,
    /// The value of [`BackupTrackerState::hurries`] when the last finished round to this backup target began.
    hurries: u64,
}

/// The backups' requirements on which garbage is retained (promises), as of the start of a restore drill.
/// These stay in force while the drill reads a backup.
#[derive(Debug)]
struct ActiveDrillHold {
    until: Time,
    disks: Vec<BackupPromise>,
    bucket: Option<BackupPromise>,
}

/// The tracker's state at the start of a backup round.
#[derive(Debug, Clone, Copy)]
pub(super) struct BackupRoundStart {
    hurries: u64,
    pub is_held: bool,
}

impl BackupTracker {
    /// Returns which garbage must currently be retained for the backup targets, or `None` if the cluster's
    /// feature level has no backups.
    pub fn promises(&self, map: &pb::ClusterMapReply) -> Option<BackupPromises> {
        map.backup_settings.as_ref()?;
        let state = self.state.borrow();
        let held = state.hold.iter().flat_map(|hold| &hold.disks);
        let disks = state.disks.values().map(|progress| &progress.promise).chain(held).cloned().collect();
        let held = state.hold.as_ref().and_then(|hold| hold.bucket.clone());
        let present = state.bucket.as_ref().map(|progress| progress.promise.clone());
        // The restore points (cuts) in the bucket are unknown until its backup task has started.
        let bucket = held.or(present).or_else(|| bucket_id(map).map(|_| BackupPromise::default()));
        // A janitor that has just taken over has not selected any backup targets yet, but its predecessor's
        // backups still count.
        let has_chosen = !state.disks.is_empty() || !map.block_services.iter().any(takes_backups);
        let are_disks_full = has_chosen && !full_classes(&Disks::of(map)).is_empty();
        Some(BackupPromises { disks, bucket, are_disks_full })
    }

    /// Requests a backup round on each disk, and waits for the rounds to end.
    pub async fn catch_up(&self) {
        let hurries = self.hurry();
        let mut states = self.state.subscribe();
        let have_ended = |state: &BackupTrackerState| {
            !state.disks.is_empty() && state.disks.values().all(|progress| progress.hurries >= hurries)
        };
        let ended = async { _ = states.wait_for(have_ended).await };
        // If a backup target takes longer, the garbage that it references waits for the next collection.
        let _ = tokio::time::timeout(CATCH_UP_MAX, ended).await;
    }

    pub fn report(&self, now: Time) -> pb::BackupReport {
        let state = self.state.borrow();
        let place = |progress: &BackupPlaceProgress| {
            let current_at = if progress.is_idle { now.0 } else { progress.report.current_at };
            pb::BackupPlace { current_at, ..progress.report.clone() }
        };
        let held_until = state.hold.as_ref().map_or(0, |hold| hold.until.0);
        pb::BackupReport {
            places: state.disks.values().chain(&state.bucket).map(place).collect(),
            held_until,
            ..Default::default()
        }
    }

    /// Makes the next backup rounds begin immediately. Returns the sequence number of this request.
    pub(super) fn hurry(&self) -> u64 {
        let mut hurries = 0;
        self.state.send_modify(|state| {
            state.hurries += 1;
            hurries = state.hurries;
        });
        hurries
    }

    /// Waits for a call to [`BackupTracker::hurry`] made after the start of the round `last`.
    pub(super) async fn hurried(&self, last: BackupRoundStart) {
        let _ = self.state.subscribe().wait_for(|state| state.hurries > last.hurries).await;
    }

    pub(super) fn add_disk(&self, id: BlockServiceId, now: Time) {
        self.state.send_modify(|state| _ = state.disks.insert(id, BackupPlaceProgress::new(id, now)));
    }

    pub(super) fn add_bucket(&self, id: BlockServiceId, now: Time) {
        self.state.send_modify(|state| state.bucket = Some(BackupPlaceProgress::new(id, now)));
    }

    pub(super) fn forget(&self, id: BlockServiceId) {
        self.state.send_modify(|state| {
            state.disks.remove(&id);
            state.bucket.take_if(|bucket| bucket.is_of(id));
        });
    }

    pub(super) fn forget_all(&self) {
        self.state.send_modify(|state| {
            *state = BackupTrackerState { hurries: state.hurries, ..BackupTrackerState::default() }
        });
    }

    pub(super) fn is_held(&self) -> bool {
        self.state.borrow().hold.is_some()
    }

    pub(super) fn disks(&self) -> BTreeSet<BlockServiceId> {
        self.state.borrow().disks.keys().copied().collect()
    }

    pub(super) fn failing_disks(&self) -> Vec<BlockServiceId> {
        let state = self.state.borrow();
        state.disks.iter().filter(|(_, progress)| progress.has_failed).map(|(&id, _)| id).collect()
    }

    /// Returns the disks that are backup targets, if the last round on each succeeded and no restore drill is
    /// running.
    pub(super) fn complete_disks(&self) -> Option<BTreeSet<BlockServiceId>> {
        let state = self.state.borrow();
        let is_complete = |progress: &BackupPlaceProgress| {
            progress.report.current_at != 0 && progress.report.problem.is_empty()
        };
        let are_complete = !state.disks.is_empty() && state.disks.values().all(is_complete);
        (are_complete && state.hold.is_none()).then(|| state.disks.keys().copied().collect())
    }

    /// Begins, extends or ends the period in which backups are protected from removal for a restore drill.
    pub(super) fn follow_hold(&self, map: &pb::ClusterMapReply, now: Time) {
        let until = Time(map.backup_settings.as_ref().map_or(0, |settings| settings.held_until));
        self.state.send_if_modified(|state| {
            let hold = state.hold.take().unwrap_or_else(|| ActiveDrillHold::of(state));
            state.hold = (until > now).then_some(ActiveDrillHold { until, ..hold });
            false
        });
    }

    pub(super) fn begin_round(&self, id: BlockServiceId, now: Time) -> BackupRoundStart {
        self.wake(id, now);
        self.change(id, |progress| progress.promise.is_failing = false);
        let state = self.state.borrow();
        BackupRoundStart { hurries: state.hurries, is_held: state.hold.is_some() }
    }

    /// Records the backup that a writer continues, so that its age is known during a long first round.
    pub(super) fn found(&self, id: BlockServiceId, newest: &pb::BackupManifest) {
        self.change(id, |progress| {
            progress.report.cut = newest.cut;
            progress.report.complete_at = newest.complete_at;
        });
    }

    /// Records a backup round after which the target has all changes up to the instant `cut`.
    pub(super) fn end_round(
        &self,
        id: BlockServiceId,
        begun: BackupRoundStart,
        writer: &BackupWriter<impl BackupStorage>,
        cut: Time,
    ) {
        let newest = writer.newest();
        self.change(id, |progress| {
            progress.hurries = begun.hurries;
            progress.has_failed = false;
            progress.promise = writer.promise();
            progress.report = pb::BackupPlace {
                cut: newest.map_or(0, |newest| newest.cut),
                complete_at: newest.map_or(0, |newest| newest.complete_at),
                current_at: cut.0,
                oldest_cut: writer.oldest_promised().map_or(0, |oldest| oldest.cut),
                bytes: newest.map_or(0, files::bytes),
                problem: String::new(),
                ..progress.report
            };
        });
    }

    pub(super) fn fail_round(&self, id: BlockServiceId, begun: BackupRoundStart, error: &BackupError) {
        let problem = error.to_string();
        self.change(id, |progress| {
            if progress.report.problem != problem {
                tracing::warn!(place = %id, problem, "a backup has failed");
            }
            progress.hurries = begun.hurries;
            // Only an error from the backup target itself counts as a failure of the disk.
            progress.has_failed = matches!(error, BackupError::Place(_));
            progress.promise.is_failing = progress.has_failed;
            progress.report.problem = problem;
        });
    }

    pub(super) fn end_problem(&self, id: BlockServiceId) {
        self.change(id, |progress| progress.report.problem.clear());
    }

    /// Records that a backup target is up to date.
    pub(super) fn rest(&self, id: BlockServiceId) {
        self.change(id, |progress| progress.is_idle = true);
    }

    /// Records that a backup target may be out of date from now on.
    pub(super) fn wake(&self, id: BlockServiceId, now: Time) {
        self.change(id, |progress| {
            if std::mem::take(&mut progress.is_idle) {
                progress.report.current_at = now.0;
            }
        });
    }

    fn change(&self, id: BlockServiceId, change: impl FnOnce(&mut BackupPlaceProgress)) {
        self.state.send_modify(|state| {
            let bucket = state.bucket.as_mut().filter(|bucket| bucket.is_of(id));
            if let Some(progress) = state.disks.get_mut(&id).or(bucket) {
                change(progress);
            }
        });
    }
}

impl BackupPlaceProgress {
    /// Creates the progress record of a new backup target, which requires all blocks to be retained until its
    /// first restore point (cut).
    fn new(id: BlockServiceId, now: Time) -> BackupPlaceProgress {
        let report = pb::BackupPlace { block_service: id.0, since: now.0, ..Default::default() };
        BackupPlaceProgress { report, ..BackupPlaceProgress::default() }
    }

    fn is_of(&self, id: BlockServiceId) -> bool {
        self.report.block_service == id.0
    }
}

impl ActiveDrillHold {
    fn of(state: &BackupTrackerState) -> ActiveDrillHold {
        let mut disks = state.disks.values().map(|progress| progress.promise.clone()).collect::<Vec<_>>();
        if disks.is_empty() {
            // This janitor has just taken over, and does not know which backup the restore drill reads.
            disks.push(BackupPromise::default());
        }
        let bucket = state.bucket.as_ref().map(|progress| progress.promise.clone());
        ActiveDrillHold { until: Time::ZERO, disks, bucket }
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::GroupId;

    use super::*;

    const DISK: BlockServiceId = BlockServiceId(1);

    /// BK-2.
    #[test]
    fn garbage_on_full_disks_is_erased_without_a_backup_only_between_failed_backups() {
        let full =
            pb::BlockServiceInfo { id: DISK.0, capacity_bytes: 100, used_bytes: 100, ..Default::default() };
        let backup_settings = Some(pb::BackupSettings::default());
        let map = pb::ClusterMapReply { block_services: vec![full], backup_settings, ..Default::default() };
        let backups = BackupTracker::default();
        let horizon = || backups.promises(&map).unwrap().horizon(GroupId(0), Time(7)).disks;
        assert_eq!(horizon(), 0, "no place is chosen yet");
        backups.add_disk(DISK, Time(1));
        let begun = backups.begin_round(DISK, Time(2));
        backups.fail_round(DISK, begun, &BackupError::Place("no answer".to_owned()));
        assert_eq!(horizon(), 7);
        backups.begin_round(DISK, Time(3));
        assert_eq!(horizon(), 0);
        assert_eq!(backups.failing_disks(), [DISK], "a slow failure is followed by the next round at once");
    }
}
