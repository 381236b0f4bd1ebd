//! Finds the backups on all disks and buckets given to a restore, and determines the order in which to try
//! them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use eggs_backup_core::files::BackupFileName;
use eggs_backup_core::{PlaceListing, lines, place};
use eggs_proto::{ClusterId, Time, pb};
use eggs_shuckle_core::restored::BackupContents;
use futures_util::stream::{self, StreamExt as _};

use super::given::GivenStorage;
use super::plan::RestoreNote;
use crate::error::{Error, Result};

const MANIFESTS_IN_FLIGHT: usize = 8;
/// Maximum time by which a backup may lag behind the newest one and still count as current. All disks and
/// buckets of a cluster get their backups at about the same time, so one that lags further was failing or no
/// longer received backups.
const BEHIND_MAX: Duration = Duration::from_secs(60);

/// A backup that a restore could use: its manifest, and the disk or bucket on which it was found.
#[derive(Debug)]
pub(super) struct CandidateBackup<'a> {
    pub place: &'a GivenStorage,
    pub manifest: pb::BackupManifest,
    /// The first file that the manifest references but that is missing from the disk or bucket, if any.
    pub missing_file: Option<BackupFileName>,
    /// Whether this is the newest backup on its disk or bucket, that is, neither a later backup nor a later,
    /// damaged manifest exists there.
    is_last: bool,
}

/// Returns all backups, sorted by restore count and then by time, highest first. Adds a warning for each
/// disk, bucket or manifest that cannot be read.
pub(super) async fn all<'a>(
    given: &'a [GivenStorage],
    notes: &mut Vec<RestoreNote>,
) -> Result<Vec<CandidateBackup<'a>>> {
    let mut all = Vec::new();
    for place in given {
        all.extend(in_place(place, notes).await?);
    }
    // After a failed backup round, a disk or bucket contains the same manifest under two numbers.
    all.dedup_by(|one, other| one.place.id == other.place.id && one.manifest.cut == other.manifest.cut);
    all.sort_by_key(|found| Reverse((found.manifest.restores, found.manifest.cut)));
    Ok(all)
}

/// Returns the backups on one disk or bucket, newest first.
async fn in_place<'a>(
    place: &'a GivenStorage,
    notes: &mut Vec<RestoreNote>,
) -> Result<Vec<CandidateBackup<'a>>> {
    let mut pass_over = |error: Error| {
        if !place.is_skipped_after(&error) {
            return Err(error);
        }
        notes.push(RestoreNote::Unusable { place: place.name.clone(), cut: None, why: error.to_string() });
        Ok(())
    };
    let listing = match PlaceListing::read(place).await {
        Ok(listing) => listing,
        Err(error) => return pass_over(error.into()).map(|()| Vec::new()),
    };
    let numbers = stream::iter(listing.manifests().into_iter().rev());
    let mut manifests =
        numbers.map(|number| place::read_manifest(place, number)).buffered(MANIFESTS_IN_FLIGHT);
    let mut found = Vec::new();
    let mut is_last = true;
    while let Some(manifest) = manifests.next().await {
        match manifest {
            Ok(manifest) if manifest.cut == 0 => continue,
            Ok(manifest) => found.push(CandidateBackup {
                place,
                missing_file: listing.first_missing_file(&manifest),
                manifest,
                is_last,
            }),
            Err(error) => pass_over(error.into())?,
        }
        is_last = false;
    }
    Ok(found)
}

impl CandidateBackup<'_> {
    pub fn cut(&self) -> Time {
        Time(self.manifest.cut)
    }

    pub fn cluster(&self) -> Option<ClusterId> {
        ClusterId::from_bytes(&self.manifest.cluster_id)
    }

    /// Returns whether restoring the best backup in `all` would lose changes that this backup has.
    pub fn competes_with(&self, all: &[CandidateBackup<'_>]) -> bool {
        all.first().is_some_and(|best| lines::competes(&best.manifest, &self.manifest))
    }

    /// Returns the latest backup in `all`, if it is later than this backup.
    pub fn newer(&self, all: &[CandidateBackup<'_>]) -> Option<pb::NewerBackup> {
        let latest = all.iter().filter(|other| other.cut() > self.cut()).max_by_key(|other| other.cut())?;
        Some(pb::NewerBackup { block_service: latest.place.id.0, cut: latest.manifest.cut })
    }

    /// Returns whether the old cluster guaranteed to keep the blocks that this backup references on the
    /// `given` disks and buckets (BK-2).
    pub fn is_promised(&self, given: &[GivenStorage], all: &[CandidateBackup<'_>]) -> bool {
        // Backups in a bucket do not protect blocks on disks from being erased.
        if self.place.as_disk().is_none() {
            return given.iter().all(|one| one.as_disk().is_none());
        }
        let newest = all.iter().map(CandidateBackup::cut).max().unwrap_or_default();
        self.is_last && newest.since(self.cut()) <= BEHIND_MAX
    }

    /// Fails if a disk belongs to a more recently restored cluster than the one that wrote this backup, and
    /// that newer cluster has already made a backup of its own.
    pub fn check_later_restores(&self, given: &[GivenStorage], all: &[CandidateBackup<'_>]) -> Result {
        for disk in given.iter().filter(|given| given.as_disk().is_some()) {
            let is_later = |other: &&CandidateBackup<'_>| {
                other.manifest.restores > self.manifest.restores
                    && other.cluster() == Some(disk.owner.cluster)
            };
            if let Some(later) = all.iter().find(is_later) {
                return Err(Error::LaterRestore { disk: disk.name.clone(), cut: later.cut() });
            }
        }
        Ok(())
    }

    /// Fails if a disk or bucket belongs to a different cluster than this backup. Each restore gives a
    /// cluster a new id, so a disk counts as part of the cluster if the backup lists it, or if it shares a
    /// cluster id with a disk that is part of the cluster.
    pub fn check_one_cluster(&self, given: &[GivenStorage], contents: &BackupContents) -> Result {
        let is_listed = |one: &GivenStorage| {
            one.id == self.place.id || contents.disks.iter().any(|disk| disk.id == one.id)
        };
        let ids_of = |one: &GivenStorage| [one.formatted_by, one.owner.cluster];
        let mut ids = BTreeSet::from([contents.cluster]);
        let mut others = Vec::from_iter(given);
        while let Some(index) =
            others.iter().position(|one| is_listed(one) || ids_of(one).iter().any(|id| ids.contains(id)))
        {
            ids.extend(ids_of(others.remove(index)));
        }
        match others.first() {
            Some(other) => {
                Err(Error::TwoClusters { one: self.place.name.clone(), other: other.name.clone() })
            }
            None => Ok(()),
        }
    }
}
