//! The state of backups, as `eggsctl backup status` prints it.

use std::time::Duration;

use eggs_proto::pb;
use eggs_shuckle_core::backups::{self, BackupLocationStatus, Drill};
use serde::Serialize;

use crate::time_text;

/// The backups of the metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Backups {
    /// A human-readable summary in one line.
    pub text: String,
    /// Age of the newest backup on any disk or bucket, or `None` if no backup is known.
    pub age_seconds: Option<u64>,
    /// Whether no disk has received a backup for an hour.
    pub overdue: bool,
    /// The locations that store backups: first the disks, then the bucket.
    pub places: Vec<BackupPlace>,
    /// The result of the last `eggsctl backup verify`.
    pub drill: Option<BackupDrill>,
}

/// A disk or bucket with backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupPlace {
    pub block_service: String,
    /// `HOST:PATH`, or the address of the bucket.
    pub name: String,
    /// The disk's host, or `None` for the bucket.
    pub host: Option<String>,
    pub path: String,
    pub encrypted: bool,
    /// Age of the newest backup on this disk or bucket. Changes made within this time may be missing from
    /// that backup. `None` if there is no backup here yet.
    pub age_seconds: Option<u64>,
    /// Whether this disk or bucket should have a newer backup by now.
    pub late: bool,
    /// The instant that the newest backup on this disk or bucket captures. In an idle cluster that backup
    /// stays current.
    pub cut_ns: Option<u64>,
    pub cut: Option<String>,
    /// The instant of the oldest backup that can be restored.
    pub oldest_cut_ns: Option<u64>,
    pub oldest_cut: Option<String>,
    /// For the bucket, the instant as of which it has the contents of all files.
    pub complete_at_ns: Option<u64>,
    pub complete_at: Option<String>,
    /// For the bucket, how long it keeps a backup after the next backup was made.
    pub keep_seconds: Option<u64>,
    /// Size of the newest backup, excluding the contents of files.
    pub bytes: u64,
    /// The error of the janitor's last attempt to write a backup here, if it failed.
    pub problem: Option<String>,
}

/// A trial restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupDrill {
    /// The disk or bucket whose backup was tested, in the format of [`BackupPlace::name`].
    pub place: String,
    pub age_seconds: u64,
    pub ended_at: Option<String>,
    /// The reason why the trial failed, or `None` if it passed.
    pub problem: Option<String>,
}

impl Backups {
    /// Computes the state of backups from the cluster map. Returns `None` until all hosts are upgraded, since
    /// there are no backups before that.
    pub fn of(map: &pb::ClusterMapReply) -> Option<Backups> {
        let backups = backups::BackupSummary::of(map)?;
        Some(Backups {
            text: backups.line(),
            age_seconds: seconds(backups.best_age()),
            overdue: backups.is_overdue,
            places: backups.places.into_iter().map(BackupPlace::of).collect(),
            drill: backups.drill.map(BackupDrill::of),
        })
    }
}

impl BackupPlace {
    fn of(place: BackupLocationStatus) -> BackupPlace {
        let nanoseconds = |time: eggs_proto::Time| (!time.is_unset()).then_some(time.0);
        BackupPlace {
            block_service: place.id.to_string(),
            name: place.name(),
            host: unless_empty(place.host),
            path: place.path,
            encrypted: place.is_encrypted,
            age_seconds: seconds(place.age),
            late: place.is_late,
            cut_ns: nanoseconds(place.cut),
            cut: time_text(place.cut.0),
            oldest_cut_ns: nanoseconds(place.oldest_cut),
            oldest_cut: time_text(place.oldest_cut.0),
            complete_at_ns: nanoseconds(place.complete_at),
            complete_at: time_text(place.complete_at.0),
            keep_seconds: seconds(place.keep),
            bytes: place.bytes,
            problem: unless_empty(place.problem),
        }
    }
}

impl BackupDrill {
    fn of(drill: Drill) -> BackupDrill {
        BackupDrill {
            place: drill.place,
            age_seconds: drill.age.as_secs(),
            ended_at: time_text(drill.ended_at.0),
            problem: unless_empty(drill.problem),
        }
    }
}

fn seconds(time: Option<Duration>) -> Option<u64> {
    time.map(|time| time.as_secs())
}

fn unless_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}
