//! Creates a new single-host cluster from the backups on the disks or in a bucket of an old cluster that is
//! no longer running.
//!
//! [`RestoreOptions::prepare`] performs every step that can fail for a foreseeable reason, and writes only to
//! `DIR/restoring`:
//!
//! 1. It locks the data directory (`data`) and the disks (`given`).
//! 2. It tries the backups, best first (`found`). All disks must belong to the backup's cluster, and that
//!    cluster must not be running (`living`).
//! 3. It rebuilds the stores, and counts the files that will be `unreadable`.
//!
//! [`PreparedRestore::commit`] then takes over the disks and buckets (BK-5), moves the stores into place, and
//! writes `FORMAT` last. A restore that was killed must be run again from the start. The second run uses a
//! higher restore count, so it can take over the disks and buckets that the killed run had already taken.
//!
//! A read-only restore locks no disk and takes over nothing, so the old cluster may keep running (BK-9).

mod data;
mod found;
mod given;
mod lines;
mod living;
mod plan;
mod unreadable;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use eggs_blockd::DiskOwner;
use eggs_daemon::CancellationToken;
use eggs_proto::Time;
use eggs_proto::limits::RESTORES_MAX;
use eggs_shuckle_core::restored::{BackedUpDisk, BackupContents};
use futures_util::future::{LocalBoxFuture, try_join_all};

use self::data::{OldSecret, RestoreDirectory};
use self::found::CandidateBackup;
use self::given::GivenStorage;
pub use self::lines::BackupLine;
use self::living::OldHosts;
pub use self::plan::{GivenDisk, RestoreNote, RestorePlan};
use self::unreadable::UnreadableCounter;
pub use self::unreadable::UnreadableFiles;
use crate::backup::LoadedBackup;
use crate::error::{Error, Result, about, blocking};
use crate::folder::WorkFolder;
use crate::progress::{RestoreProgress, RestoreStage};
use crate::rebuild::{NewCluster, RebuildContext, ShardInspector, instant_after, new_cluster_id, rebuild};

/// The data directory of the packaged services.
pub const PACKAGED_DATA: &str = "/var/lib/eggsfs";

/// Options for a restore.
#[derive(Debug, Clone, Default)]
pub struct RestoreOptions {
    /// The data directory of the new cluster. It may contain remains of the old cluster.
    pub data: PathBuf,
    /// The folders of the old cluster's disks. Empty folders and failed disks are skipped.
    pub disks: Vec<PathBuf>,
    pub buckets: Vec<eggs_cloud::Bucket>,
    /// If set, backups made after this instant are ignored.
    pub at: Option<Time>,
    /// A file with the old cluster's secret. Not needed if the secret is still in the data directory.
    pub secret_file: Option<PathBuf>,
    /// The number of the [`BackupLine`] (backup history) to restore, if the backups belong to several
    /// histories that have diverged.
    pub line: Option<usize>,
    /// Whether the new cluster is read-only. If so, the disks and buckets continue to belong to the old
    /// cluster.
    pub is_read_only: bool,
}

/// A restore that is ready to commit and has not changed anything yet. Dropping it removes its temporary
/// files.
#[derive(Debug)]
pub struct PreparedRestore {
    plan: RestorePlan,
    given: Vec<GivenStorage>,
    old_hosts: OldHosts,
    secret: Option<OldSecret>,
    // Must be dropped before `data`, which removes a newly created data directory only if it is empty.
    folder: Arc<WorkFolder>,
    data: RestoreDirectory,
}

/// State shared by the attempts to restore each candidate backup.
struct RestoreAttempts<'a> {
    options: &'a RestoreOptions,
    data: &'a RestoreDirectory,
    given: &'a [GivenStorage],
    found: &'a [CandidateBackup<'a>],
    secret: Option<&'a OldSecret>,
    new: NewCluster,
    progress: &'a RestoreProgress,
}

/// The result of successfully rebuilding the stores from one backup.
struct RebuiltBackup {
    folder: Arc<WorkFolder>,
    contents: BackupContents,
    old_hosts: OldHosts,
    unreadable: UnreadableFiles,
}

impl RestoreOptions {
    /// Chooses a backup, verifies all of it, and builds the new stores. Does not modify any disk, any bucket,
    /// or the remains of the old cluster.
    ///
    /// # Errors
    /// Fails if there is any reason to reject the restore.
    pub fn prepare<'a>(
        &'a self,
        progress: &'a RestoreProgress,
    ) -> LocalBoxFuture<'a, Result<PreparedRestore>> {
        Box::pin(async move {
            progress.begin(RestoreStage::Searching, 0);
            let path = std::path::absolute(&self.data).map_err(about(&self.data))?;
            if self.is_read_only {
                data::check_unused(&path, &self.disks)?;
            }
            let data = RestoreDirectory::open(&path, &self.disks)?;
            let secret = data.old_secret(self.secret_file.as_deref())?;
            let mut notes = Vec::new();
            let given = given::open(self, &data, &mut notes).await?;
            notes.extend(disks_not_given(&data, &given)?);
            notes.extend(other_secret(&data, secret.as_ref()));
            let first_of_backups = notes.len();
            let found = found::all(&given, &mut notes).await?;
            let counts = given.iter().map(|one| one.owner.restores);
            let highest = counts.chain(found.iter().map(|found| found.manifest.restores)).max().unwrap_or(0);
            if highest >= RESTORES_MAX {
                return Err(Error::TooManyRestores);
            }
            let new = NewCluster {
                id: new_cluster_id()?,
                restores: highest + 1,
                now: instant_after(found.iter().map(|found| &found.manifest)),
                has_old_secret: secret.is_some(),
                newer: None,
                is_read_only: self.is_read_only,
            };
            let tries = RestoreAttempts {
                options: self,
                data: &data,
                given: &given,
                found: &found,
                secret: secret.as_ref(),
                new,
                progress,
            };
            let Some((chosen, rebuilt)) = tries.first_usable(&mut notes).await? else {
                return Err(RestoreNote::summary(&notes[first_of_backups..])
                    .map_or(Error::NoBackup, Error::AllDamaged));
            };
            let plan = tries.plan(chosen, &rebuilt, notes);
            let RebuiltBackup { folder, old_hosts, .. } = rebuilt;
            Ok(PreparedRestore { plan, given, old_hosts, secret, folder, data })
        })
    }
}

impl PreparedRestore {
    pub fn plan(&self) -> &RestorePlan {
        &self.plan
    }

    /// Takes over the disks and buckets, and installs the new cluster in the data directory.
    ///
    /// # Errors
    /// Fails if the old cluster has been started in the meantime, or if a write fails. The restore can then
    /// be run again.
    pub fn commit(self, progress: &RestoreProgress) -> LocalBoxFuture<'_, Result> {
        Box::pin(async move {
            let PreparedRestore { plan, given, .. } = &self;
            progress.begin(RestoreStage::TakingOver, given.len() as u64);
            // Repeat the safety checks, because the user may have taken a long time to confirm the restore.
            self.data.check_stores()?;
            self.old_hosts.check_not_running().await?;
            let owner = DiskOwner { cluster: plan.cluster, restores: plan.restores };
            let taking = given
                .iter()
                .filter(|_| !plan.is_read_only)
                .map(|one| async move { one.take_over(owner).await.map(|()| progress.add(1)) });
            try_join_all(taking).await?;
            // There is no `await` from here on, so only killing the process can interrupt the remaining
            // steps.
            self.data.place(&self.folder, &plan.aside, self.secret.as_ref(), plan.contents.is_closed)?;
            let disks = plan.disks.iter().map(|disk| disk.path.clone()).collect::<Vec<_>>();
            let write = if plan.is_read_only {
                eggs_embedded::write_read_only
            } else {
                eggs_embedded::write_restored
            };
            let written = write(self.data.path(), plan.cluster, &disks);
            written.map_err(|error| Error::Layout(error.into()))
        })
    }
}

impl<'a> RestoreAttempts<'a> {
    /// Tries the backups, best first, and returns the first one that can be rebuilt. Adds a note for each
    /// unusable backup.
    async fn first_usable(
        &self,
        notes: &mut Vec<RestoreNote>,
    ) -> Result<Option<(&'a CandidateBackup<'a>, RebuiltBackup)>> {
        let at = self.options.at.unwrap_or(Time::MAX);
        if let Some(oldest) = self.found.iter().map(CandidateBackup::cut).min().filter(|&oldest| oldest > at)
        {
            return Err(Error::NoneThatOld(oldest));
        }
        let line =
            lines::choose(self.found.iter().filter(|found| found.cut() <= at).collect(), self.options.line)?;
        // A user who has explicitly chosen one of several diverged backup histories already knows that
        // another history has different changes.
        let is_chosen =
            self.options.line.is_some() && self.found.iter().any(|found| found.competes_with(self.found));
        if !is_chosen {
            self.data.check_replaceable(line.first().map(|found| &found.manifest))?;
        }
        for found in line {
            if !is_chosen && !self.options.is_read_only && found.missing_file.is_none() {
                found.check_later_restores(self.given, self.found)?;
            }
            match Box::pin(self.try_one(found)).await {
                Ok(rebuilt) => return Ok(Some((found, rebuilt))),
                Err(error) if found.place.is_skipped_after(&error) => {
                    let place = found.place.name.clone();
                    notes.push(RestoreNote::Unusable {
                        place,
                        cut: Some(found.cut()),
                        why: error.to_string(),
                    });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn try_one(&self, found: &CandidateBackup<'_>) -> Result<RebuiltBackup> {
        if let Some(name) = found.missing_file {
            return Err(Error::damaged(format_args!("{name} is missing")));
        }
        let backup = Arc::new(LoadedBackup::open(found.place, found.manifest.clone()).await?);
        let contents = backup.contents.clone();
        found.check_one_cluster(self.given, &contents)?;
        let old_hosts = self.old_hosts(&contents);
        old_hosts.check_not_running().await?;

        let folder = self.data.work_folder()?;
        let given = self.given.iter().map(|one| one.id.0).collect::<BTreeSet<_>>();
        let lacks_some = contents.disks.iter().any(|disk| !given.contains(&disk.id.0));
        let census = lacks_some.then(|| Arc::new(UnreadableCounter { folder: Arc::clone(&folder), given }));
        let noted = census.clone();
        let inspect: ShardInspector = Arc::new(move |shard, view| {
            noted.as_ref().map_or(Ok(()), |census| census.note_shard(shard, view))
        });
        // Dropping this future stops the threads that rebuild the metadata stores.
        let stop = CancellationToken::new();
        let work =
            RebuildContext { folder: Arc::clone(&folder), inspect, progress: self.progress.clone(), stop };
        let new = NewCluster { newer: found.newer(self.found), ..self.new };
        rebuild(found.place, &backup, new, work).await?;
        let unreadable = match census {
            Some(census) => blocking(move || census.count()).await?,
            None => UnreadableFiles::default(),
        };
        Ok(RebuiltBackup { folder, contents, old_hosts, unreadable })
    }

    fn old_hosts(&self, contents: &BackupContents) -> OldHosts {
        let owners = self.given.iter().map(|one| one.owner.cluster);
        let addresses = self.found.iter().flat_map(|found| &found.manifest.addresses);
        OldHosts {
            clusters: owners.chain([contents.cluster]).collect(),
            addresses: addresses.filter(|_| !self.options.is_read_only).cloned().collect(),
            is_closed: contents.is_closed,
            secret: self.secret.map(|old| old.secret.clone()),
        }
    }

    fn plan(
        &self,
        chosen: &CandidateBackup<'_>,
        rebuilt: &RebuiltBackup,
        mut notes: Vec<RestoreNote>,
    ) -> RestorePlan {
        let is_missing =
            |disk: &&BackedUpDisk| !disk.is_removed && self.given.iter().all(|one| one.id != disk.id);
        let taken = self.given.iter().find(|one| one.owner.restores > chosen.manifest.restores);
        notes.extend(
            taken.filter(|_| !self.options.is_read_only).map(|one| RestoreNote::TakenOver(one.name.clone())),
        );
        let buckets = self.given.iter().filter(|one| one.as_disk().is_none());
        RestorePlan {
            data: self.data.path().to_owned(),
            place: chosen.place.name.clone(),
            cut: chosen.cut(),
            is_read_only: self.options.is_read_only,
            is_promised: chosen.is_promised(self.given, self.found),
            complete_at: Some(Time(chosen.manifest.complete_at)).filter(|instant| !instant.is_unset()),
            contents: rebuilt.contents.clone(),
            cluster: self.new.id,
            restores: self.new.restores,
            disks: self.given.iter().filter_map(GivenStorage::as_disk).cloned().collect(),
            buckets: buckets.map(|bucket| bucket.name.clone()).collect(),
            missing: rebuilt.contents.disks.iter().filter(is_missing).cloned().collect(),
            unreadable: rebuilt.unreadable,
            secret: self.secret.map(|old| old.path.clone()),
            old_stores: self.data.stores(),
            aside: data::aside_name(self.new.id),
            notes,
        }
    }
}

/// Returns a warning if the data directory contains a secret that differs from the chosen one. Backups do not
/// identify the old cluster's secret, so the data directory is the only hint.
fn other_secret(data: &RestoreDirectory, chosen: Option<&OldSecret>) -> Option<RestoreNote> {
    let left = data.old_secret(None).ok()??;
    (left.secret != chosen?.secret).then_some(RestoreNote::OtherSecret(left.path))
}

/// Returns a warning for each disk in the data directory that was not given to the restore. Fails if such a
/// disk exists and no disks were given, because the cluster would then create new disks in that location.
fn disks_not_given(data: &RestoreDirectory, given: &[GivenStorage]) -> Result<Vec<RestoreNote>> {
    let disks = given.iter().filter_map(GivenStorage::as_disk).collect::<Vec<_>>();
    let real = disks.iter().filter_map(|disk| disk.path.canonicalize().ok()).collect::<BTreeSet<_>>();
    let mut others = data.own_disks();
    others.retain(|own| own.canonicalize().is_ok_and(|own| !real.contains(&own)));
    match others.first() {
        Some(other) if disks.is_empty() => Err(Error::DiskInTheWay(other.clone())),
        _ => Ok(others.into_iter().map(RestoreNote::NotGiven).collect()),
    }
}
