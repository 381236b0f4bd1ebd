//! Computes the age of each backup from the map. Findings, metrics, `status` and the dashboard all use this.

use std::time::Duration;

use eggs_proto::backups::{self, LATE_AFTER, OVERDUE_AFTER};
use eggs_proto::text::{count, duration};
use eggs_proto::{BlockServiceId, Time, flags, pb};

use crate::away;

/// A bucket whose backup rounds fail is late after this time, which is three rounds. If a round is only slow,
/// [`OVERDUE_AFTER`] applies instead.
const FAILING_BUCKET_LATE_AFTER: Duration = Duration::from_secs(30 * 60);

/// The backups of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The disks, sorted by host and path, followed by the bucket.
    pub places: Vec<BackupLocationStatus>,
    /// Whether a janitor has reported to this leader of the registry. If not, only the bucket is listed, and
    /// no age is known.
    pub is_reported: bool,
    /// Time since any disk last received a backup, counted from no earlier than the start of the janitor or
    /// of the registry's leader.
    pub stalled: Duration,
    /// Whether backups are overdue, according to [`backups::are_overdue`].
    pub is_overdue: bool,
    /// Number of disks that hold backup files, whether or not they are still backup locations.
    pub disks_with_files: u64,
    /// The most recent trial restore (drill).
    pub drill: Option<Drill>,
    /// Set if the cluster was restored and no admin has resumed garbage collection yet.
    pub unreviewed: Option<pb::UnreviewedRestore>,
}

/// A disk or bucket with backups.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupLocationStatus {
    pub id: BlockServiceId,
    /// The disk's host, or empty for the bucket.
    pub host: String,
    pub path: String,
    pub is_bucket: bool,
    pub is_encrypted: bool,
    /// The device number, as in [`pb::BlockServiceInfo`].
    pub device: u64,
    /// The instant that the newest backup captures. This field and the next four are the same as in
    /// [`pb::BackupPlace`].
    pub cut: Time,
    pub complete_at: Time,
    pub oldest_cut: Time,
    pub bytes: u64,
    pub problem: String,
    /// Age of the newest backup here. More recent changes may be missing. `None` if this location has no
    /// backup yet.
    pub age: Option<Duration>,
    /// Like `age`, but for file contents. Only set for the bucket.
    pub contents_age: Option<Duration>,
    /// How long each backup is retained. Only set for the bucket.
    pub keep: Option<Duration>,
    /// How long the janitor has been writing backups to this location.
    pub tried_for: Duration,
    /// Whether this location should have a newer backup by now.
    pub is_late: bool,
}

/// A trial restore.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Drill {
    pub ended_at: Time,
    pub age: Duration,
    /// The location as formatted by [`BackupLocationStatus::name`], or the id of a disk that was forgotten.
    pub place: String,
    pub cut: Time,
    /// Why the trial restore failed. Empty if it passed.
    pub problem: String,
}

impl BackupSummary {
    /// Summarizes the backups in `map`. Returns `None` if the cluster's feature level does not support
    /// backups, or if the map was filtered for a user who has only grants.
    pub fn of(map: &pb::ClusterMapReply) -> Option<BackupSummary> {
        let settings = map.backup_settings.as_ref()?;
        let report = backups::report(map);
        let now = Time(report.map_or(map.now, |report| report.now));
        let mut reported = report.map(|report| report.places.clone()).unwrap_or_default();
        if let Some(bucket) = &settings.bucket
            && reported.iter().all(|place| place.block_service != bucket.block_service)
        {
            let block_service = bucket.block_service;
            reported.push(pb::BackupPlace { block_service, since: now.0, ..Default::default() });
        }
        let mut places = reported
            .into_iter()
            .filter_map(|place| BackupLocationStatus::of(map, place, now))
            .collect::<Vec<_>>();
        places.sort_by(|a, b| (a.is_bucket, &a.host, &a.path).cmp(&(b.is_bucket, &b.host, &b.path)));
        Some(BackupSummary {
            places,
            is_reported: report.is_some(),
            stalled: Duration::from_nanos(report.map_or(0, |report| report.stalled_ns)),
            is_overdue: backups::are_overdue(map),
            disks_with_files: map.block_services.iter().filter(|disk| disk.backup_bytes > 0).count() as u64,
            drill: settings.drill.as_ref().map(|drill| Drill::of(map, drill, now)),
            unreviewed: settings.unreviewed,
        })
    }

    pub fn disks(&self) -> impl Iterator<Item = &BackupLocationStatus> {
        self.places.iter().filter(|place| !place.is_bucket)
    }

    pub fn bucket(&self) -> Option<&BackupLocationStatus> {
        self.places.iter().find(|place| place.is_bucket)
    }

    /// Returns the age of the newest backup in any location, or `None` if no backup is known.
    pub fn best_age(&self) -> Option<Duration> {
        self.places.iter().filter_map(|place| place.age).min()
    }

    /// Formats a one-line summary, as in `on 3 disks, 4 s old; in s3://b/p, 6 min old`.
    pub fn line(&self) -> String {
        if !self.is_reported {
            return "not known: no janitor has reported".to_owned();
        }
        let old = |age: Duration| format!("{} old", duration(age.as_secs()));
        let ages = self.disks().filter_map(|place| place.age).collect::<Vec<_>>();
        let mut line = match ages.iter().min() {
            Some(&age) => format!("on {}, {}", count(ages.len() as u64, "disk", "disks"), old(age)),
            None if self.disks_with_files > 0 && self.disks().any(|place| !place.problem.is_empty()) => {
                format!("failing; earlier ones are on {}", count(self.disks_with_files, "disk", "disks"))
            }
            None if self.disks_with_files > 0 => {
                format!(
                    "of unknown age; {} backup files",
                    count(self.disks_with_files, "disk has", "disks have")
                )
            }
            None => "on no disk yet".to_owned(),
        };
        if let Some(bucket) = self.bucket() {
            let age = bucket.contents_age.map_or_else(|| "not complete yet".to_owned(), old);
            line.push_str(&format!("; in {}, {age}", bucket.path));
        }
        line
    }
}

impl BackupLocationStatus {
    /// Builds the status of a backup location from the janitor's report. Returns `None` if the disk was
    /// forgotten, or the bucket was removed, after the report was made.
    fn of(map: &pb::ClusterMapReply, reported: pb::BackupPlace, now: Time) -> Option<BackupLocationStatus> {
        let info = map.block_services.iter().find(|info| info.id == reported.block_service)?;
        let is_bucket = flags::is_bucket(info.flags);
        let bucket = map.backup_settings.as_ref()?.bucket.filter(|bucket| bucket.block_service == info.id);
        if is_bucket != bucket.is_some() {
            return None;
        }
        let cut = Time(reported.cut);
        let complete_at = Time(reported.complete_at);
        let age = (!cut.is_unset()).then(|| now.since(reported.has_all_until()));
        // `complete_at` does not advance while no file changes. In that case the janitor reports the bucket
        // as current at a time after its newest backup (`cut`).
        let is_idle = reported.problem.is_empty() && reported.current_at > reported.cut;
        let contents_at = if is_idle { Time(reported.current_at) } else { complete_at };
        let mut place = BackupLocationStatus {
            id: BlockServiceId(info.id),
            host: if is_bucket { String::new() } else { away::host(info).to_owned() },
            path: info.path.clone(),
            is_bucket,
            is_encrypted: info.is_encrypted,
            device: info.device,
            cut,
            complete_at,
            oldest_cut: Time(reported.oldest_cut),
            bytes: reported.bytes,
            problem: reported.problem,
            age,
            contents_age: (is_bucket && !complete_at.is_unset()).then(|| now.since(contents_at)),
            keep: bucket.map(|bucket| Duration::from_nanos(bucket.keep_ns)),
            tried_for: now.since(Time(reported.since)),
            is_late: false,
        };
        let lag = age.unwrap_or(place.tried_for);
        place.is_late = place.tried_for >= LATE_AFTER && lag >= place.lag_max();
        Some(place)
    }

    fn lag_max(&self) -> Duration {
        match (self.is_bucket, self.problem.is_empty(), self.age) {
            (false, ..) => LATE_AFTER,
            (true, false, _) => FAILING_BUCKET_LATE_AFTER,
            (true, true, Some(_)) => OVERDUE_AFTER,
            // Never count the first copy of all file contents to the bucket as late, because it may take
            // days.
            (true, true, None) => Duration::MAX,
        }
    }

    /// Returns `HOST:PATH`, or the address of the bucket.
    pub fn name(&self) -> String {
        if self.is_bucket { self.path.clone() } else { format!("{}:{}", self.host, self.path) }
    }
}

impl Drill {
    fn of(map: &pb::ClusterMapReply, drill: &pb::BackupDrill, now: Time) -> Drill {
        let place = match map.block_services.iter().find(|info| info.id == drill.block_service) {
            Some(info) if flags::is_bucket(info.flags) => info.path.clone(),
            Some(info) => format!("{}:{}", away::host(info), info.path),
            None => format!("disk {}", BlockServiceId(drill.block_service)),
        };
        let ended_at = Time(drill.ended_at);
        Drill {
            ended_at,
            age: now.since(ended_at),
            place,
            cut: Time(drill.cut),
            problem: drill.problem.clone(),
        }
    }
}
