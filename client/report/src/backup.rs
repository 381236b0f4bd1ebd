//! Chooses the bucket for backups, and waits for a backup.

use std::ops::ControlFlow::{Break, Continue};
use std::time::{Duration, Instant};

use eggs_proto::backups::takes_backups;
use eggs_proto::{BlockServiceId, Time, flags, pb};
use eggs_shuckle_core::backups::{BackupLocationStatus, BackupSummary};

use crate::{Error, Result, Wait};

/// How long a backup problem must persist before waiting for the backup fails. The problem may stem from an
/// attempt before the request, or a janitor may still be starting.
const PROBLEM_PATIENCE: Duration = Duration::from_secs(15);

/// A bucket that the cluster serves, and that could store the backups.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupBucket {
    /// The bucket's block service id, for
    /// [`Client::add_backup_bucket`](eggs_client::Client::add_backup_bucket).
    pub id: BlockServiceId,
    pub is_encrypted: bool,
    /// Whether the bucket already stores the backups.
    pub is_place: bool,
    /// The addresses of the other buckets that accept new blocks. They may receive some of the copies of file
    /// contents.
    pub others: Vec<String>,
}

impl BackupBucket {
    /// Finds the bucket with this address, as in `s3://bucket/prefix`.
    ///
    /// # Errors
    /// Fails if the cluster does not have the bucket, or if no host reaches it, since only a host knows
    /// whether it is encrypted.
    pub fn find(map: &pb::ClusterMapReply, address: &str) -> Result<BackupBucket> {
        let address = address.trim_end_matches('/');
        let buckets = || map.block_services.iter().filter(|info| flags::is_bucket(info.flags));
        let found = buckets().find(|info| info.path == address);
        let info = found.ok_or_else(|| Error::BucketNotServed(address.to_owned()))?;
        if info.flags & flags::STALE != 0 || info.last_seen == 0 || !info.problem.is_empty() {
            let why = if info.problem.is_empty() { "no host has reported its status" } else { &info.problem };
            return Err(Error::BucketDown { bucket: address.to_owned(), why: why.to_owned() });
        }
        let others = buckets().filter(|other| other.id != info.id && flags::writable(other.flags));
        Ok(BackupBucket {
            id: BlockServiceId(info.id),
            is_encrypted: info.is_encrypted,
            is_place: map.backup_settings.as_ref().is_some_and(|settings| settings.has_bucket(info.id)),
            others: others.map(|other| other.path.clone()).collect(),
        })
    }
}

impl Wait<'_> {
    /// Requests a backup, and waits until every place (backup destination) has all changes that were
    /// acknowledged before the request. A bucket must also have the contents of the files. Returns the
    /// cluster map that shows the finished backup.
    ///
    /// # Errors
    /// [`Error::BackupFailed`] if a place keeps failing, or no janitor runs.
    pub async fn until_backed_up(self) -> Result<pb::ClusterMapReply> {
        let asked_at = self.client.ask_for_backup().await?;
        let mut failing_since = None;
        let judge = |map: &pb::ClusterMapReply| match progress(map, asked_at) {
            BackupWaitState::Done => Break(Ok(map.clone())),
            BackupWaitState::Waiting(left) => {
                failing_since = None;
                Continue(left)
            }
            BackupWaitState::Failing(why) => match failing_since.get_or_insert_with(Instant::now).elapsed() {
                waited if waited < PROBLEM_PATIENCE => Continue(why),
                _ => Break(Err(Error::BackupFailed(why))),
            },
        };
        self.until(judge).await?
    }
}

#[derive(Debug, PartialEq, Eq)]
enum BackupWaitState {
    Done,
    Waiting(String),
    Failing(String),
}

fn progress(map: &pb::ClusterMapReply, asked_at: Time) -> BackupWaitState {
    if !map.janitor.as_ref().is_some_and(|janitor| janitor.alive) {
        return BackupWaitState::Failing("no janitor is running".to_owned());
    }
    let Some(backups) = BackupSummary::of(map).filter(|backups| backups.is_reported) else {
        return BackupWaitState::Failing(
            "the janitor has not started on backups yet, or runs an earlier version".to_owned(),
        );
    };
    // A janitor that has just started may not have chosen all disks yet.
    let usable = map.block_services.iter().filter(|disk| takes_backups(disk)).count();
    if backups.disks().count() < usable.min(eggs_proto::backups::DISK_PLACES) {
        return BackupWaitState::Failing("the janitor has not chosen all disks for backups".to_owned());
    }
    if backups.places.is_empty() {
        return BackupWaitState::Failing("no disk can store a backup".to_owned());
    }
    let lacks = |place: &&BackupLocationStatus| {
        place.cut < asked_at || place.is_bucket && place.complete_at < asked_at
    };
    let left = backups.places.iter().filter(lacks).collect::<Vec<_>>();
    if let Some(place) = left.iter().find(|place| !place.problem.is_empty()) {
        return BackupWaitState::Failing(format!("{}: {}", place.name(), place.problem));
    }
    let Some(next) = left.first() else { return BackupWaitState::Done };
    let all = backups.places.len();
    let what = if next.is_bucket { "copying contents to" } else { "writing to" };
    BackupWaitState::Waiting(format!(
        "{} of {all} places have the backup; {what} {}",
        all - left.len(),
        next.name()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKED: u64 = 100;

    /// Returns a map with one disk and the bucket `s3://b/p`, both with a backup as of `ASKED`, and the
    /// bucket `s3://other`.
    fn map() -> pb::ClusterMapReply {
        let info = |id, path: &str, flags| pb::BlockServiceInfo {
            id,
            host: "h".to_owned(),
            path: path.to_owned(),
            flags,
            last_seen: 1,
            ..Default::default()
        };
        let place = |block_service| pb::BackupPlace {
            block_service,
            cut: ASKED,
            complete_at: ASKED,
            ..Default::default()
        };
        let backups = Some(pb::BackupReport { places: vec![place(1), place(2)], ..Default::default() });
        let bucket = Some(pb::BackupBucket { block_service: 2, ..Default::default() });
        pb::ClusterMapReply {
            block_services: vec![
                info(1, "/d", 0),
                info(2, "s3://b/p", flags::BUCKET),
                info(3, "s3://other", flags::BUCKET),
            ],
            janitor: Some(pb::JanitorInfo { alive: true, backups, ..Default::default() }),
            backup_settings: Some(pb::BackupSettings { bucket, ..Default::default() }),
            ..Default::default()
        }
    }

    fn places(map: &mut pb::ClusterMapReply) -> &mut Vec<pb::BackupPlace> {
        &mut map.janitor.as_mut().unwrap().backups.as_mut().unwrap().places
    }

    #[test]
    fn backup_is_done_when_every_destination_has_it() {
        let after = |change: fn(&mut pb::ClusterMapReply)| {
            let mut map = map();
            change(&mut map);
            progress(&map, Time(ASKED))
        };
        let waiting =
            |words: &str| BackupWaitState::Waiting(format!("1 of 2 places have the backup; {words}"));
        let failing = |words: &str| BackupWaitState::Failing(words.to_owned());
        assert_eq!(after(|_| ()), BackupWaitState::Done);
        assert_eq!(after(|map| places(map)[0].problem = "later".into()), BackupWaitState::Done);
        assert_eq!(after(|map| places(map)[0].cut -= 1), waiting("writing to h:/d"));
        assert_eq!(after(|map| places(map)[1].complete_at -= 1), waiting("copying contents to s3://b/p"));
        assert_eq!(after(|map| places(map).truncate(1)), waiting("copying contents to s3://b/p"));
        let fail = |map: &mut pb::ClusterMapReply| {
            places(map)[1].complete_at = 0;
            places(map)[1].problem = "denied".into();
        };
        assert_eq!(after(fail), failing("s3://b/p: denied"));
        assert_eq!(
            after(|map| places(map).clear()),
            failing("the janitor has not chosen all disks for backups")
        );
        assert_eq!(after(|map| map.janitor = None), failing("no janitor is running"));
    }

    #[test]
    fn backup_bucket_must_be_served_by_a_host() {
        let mut map = map();
        let found = BackupBucket::find(&map, "s3://b/p/").unwrap();
        assert_eq!((found.id.0, found.is_place, found.others), (2, true, vec!["s3://other".to_owned()]));
        for address in ["s3://b", "/d"] {
            assert!(matches!(BackupBucket::find(&map, address), Err(Error::BucketNotServed(_))), "{address}");
        }
        map.block_services[1].flags |= flags::STALE;
        assert!(matches!(BackupBucket::find(&map, "s3://b/p"), Err(Error::BucketDown { .. })));
    }
}
