//! What `eggsctl backup status` prints.

use std::time::Duration;

use eggs_proto::pb;
use eggs_shuckle_core::backups::{self, Drill, Place};
use serde::Serialize;

use crate::time_text;

/// The backups of the metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Backups {
    /// One line for people.
    pub text: String,
    /// That of the newest backup, wherever it is. `None`: none is known.
    pub age_seconds: Option<u64>,
    /// No disk has got a backup for an hour.
    pub overdue: bool,
    /// The disks, and then the bucket.
    pub places: Vec<BackupPlace>,
    /// The last `eggsctl backup verify`.
    pub drill: Option<BackupDrill>,
}

/// A disk or bucket with backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupPlace {
    pub block_service: String,
    /// `HOST:PATH`, or the address of the bucket.
    pub name: String,
    /// `None` for the bucket.
    pub host: Option<String>,
    pub path: String,
    pub encrypted: bool,
    /// The changes of this last time may be missing. `None`: it has no backup yet.
    pub age_seconds: Option<u64>,
    /// It should have a newer backup by now.
    pub late: bool,
    /// The instant of its newest backup. In an idle cluster that stays current.
    pub cut_ns: Option<u64>,
    pub cut: Option<String>,
    /// That of the oldest one that can be restored.
    pub oldest_cut_ns: Option<u64>,
    pub oldest_cut: Option<String>,
    /// Of the bucket: it has the contents of all files as of this instant.
    pub complete_at_ns: Option<u64>,
    pub complete_at: Option<String>,
    /// Of the bucket: for how long it keeps a backup after the next one was made.
    pub keep_seconds: Option<u64>,
    /// Of the newest backup, without the contents of files.
    pub bytes: u64,
    /// Why the janitor's last attempt has failed.
    pub problem: Option<String>,
}

/// A trial restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupDrill {
    /// As [`BackupPlace::name`].
    pub place: String,
    pub age_seconds: u64,
    pub ended_at: Option<String>,
    /// `None`: it has passed.
    pub problem: Option<String>,
}

impl Backups {
    /// `None`: there are no backups until all hosts are upgraded.
    pub fn of(map: &pb::ClusterMapReply) -> Option<Backups> {
        let backups = backups::Backups::of(map)?;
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
    fn of(place: Place) -> BackupPlace {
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
