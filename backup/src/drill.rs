//! Runs a drill: a trial restore that reads the backup through the live cluster.
//!
//! A drill rebuilds the metadata from the newest backup on a disk or bucket in a scratch folder, runs fsck on
//! that `copy`, and checks that the live cluster still has the backup's `blocks`. Meanwhile, a lease on the
//! backups (the `hold`) prevents the janitor from removing the backup or its blocks. The only writes to the
//! live cluster are that lease and the result.

mod blocks;
mod copy;
mod hold;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use eggs_backup_core::{BackupStorage, PlaceListing, place};
use eggs_client::Client;
use eggs_client::upkeep::Upkeep;
use eggs_daemon::CancellationToken;
use eggs_proto::text::count;
use eggs_proto::{BlockServiceId, ClusterId, Time, pb};
use eggs_shuckle_core::backups::{self, BackupSummary};
use futures_util::future::LocalBoxFuture;

pub use self::blocks::SpanCounts;
use self::blocks::{BackupSpans, BucketPlace};
use self::hold::DrillHold;
use crate::backup::LoadedBackup;
use crate::error::{Error, Result};
use crate::folder::WorkFolder;
use crate::progress::{RestoreProgress, RestoreStage};
use crate::rebuild::{NewCluster, RebuildContext, instant_after, new_cluster_id, rebuild};

/// Options for a drill (a trial restore of a backup).
#[derive(Debug, Clone)]
pub struct DrillOptions {
    /// The disk or bucket whose backup is checked. If `None`, the drill checks the first disk that has a
    /// backup, and also the bucket if it has a backup.
    pub place: Option<BlockServiceId>,
    /// Fraction of the spans that are read in full, from 0 to 1.
    pub read_share: f64,
    /// An existing directory with enough free space for all metadata. The drill creates a folder there, and
    /// removes it afterwards.
    pub scratch: PathBuf,
}

/// Results of a trial restore (drill) of the backup on one disk or bucket.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct DrillOutcome {
    pub id: BlockServiceId,
    /// Human-readable name of the disk or bucket.
    pub place: String,
    /// The instant that the backup captures. Unset if the backup's manifest is damaged.
    pub cut: Time,
    /// Number of files as counted by fsck, including deleted files.
    pub files: u64,
    pub directories: u64,
    pub spans: SpanCounts,
    /// Human-readable descriptions of the problems found. Empty if the backup passed the drill.
    pub problems: Vec<String>,
}

struct DrillRun<'a> {
    drill: &'a DrillOptions,
    client: &'a Client,
    progress: &'a RestoreProgress,
    stop: &'a CancellationToken,
}

impl DrillOptions {
    /// Runs the drill and records its result in the cluster. `client` must have the cluster secret. If `stop`
    /// is cancelled, the drill cleans up and returns.
    ///
    /// # Errors
    /// Fails if the drill could not be run. A backup that fails the drill is not reported as an error, but in
    /// [`DrillOutcome::problems`].
    pub fn run<'a>(
        &'a self,
        client: &'a Client,
        progress: &'a RestoreProgress,
        stop: &'a CancellationToken,
    ) -> LocalBoxFuture<'a, Result<Vec<DrillOutcome>>> {
        Box::pin(async move {
            // Check for the secret first. Otherwise a good backup would be reported as unreadable.
            if !Upkeep::new(client).has_secret() {
                return Err(Error::NoSecret);
            }
            // Fail early if there is no backup, to avoid a needless wait. The disks or buckets to check are
            // chosen again later, because the janitor may stop using one until it has acknowledged the
            // drill's hold on the backups.
            self.places(&client.cluster_map().await?)?;
            progress.begin(RestoreStage::Holding, 0);
            let hold = DrillHold::take(client).await?;
            let stop = stop.child_token();
            let run = DrillRun { drill: self, client, progress, stop: &stop };
            match run.while_held(&hold).await {
                Ok(drilled) => hold.end(result(&drilled)).await.map(|()| drilled),
                // Do not release the hold on the backups: this drill's hold has ended, so any current hold
                // belongs to another drill.
                Err(Error::HoldEnded) => Err(Error::HoldEnded),
                Err(error) => {
                    hold.release().await;
                    Err(error)
                }
            }
        })
    }

    fn places(&self, map: &pb::ClusterMapReply) -> Result<Vec<backups::BackupLocationStatus>> {
        let backups = BackupSummary::of(map).ok_or(Error::NotUpgraded)?;
        if !backups.is_reported {
            return Err(Error::NoJanitor);
        }
        let has_backup = |place: &&backups::BackupLocationStatus| !place.cut.is_unset();
        let places: Vec<&backups::BackupLocationStatus> = match self.place {
            Some(id) => backups.places.iter().filter(|place| place.id == id).filter(has_backup).collect(),
            None => backups
                .disks()
                .find(has_backup)
                .into_iter()
                .chain(backups.bucket().filter(has_backup))
                .collect(),
        };
        if places.is_empty() {
            return Err(self.place.map_or(Error::NoPlace, Error::NotAPlace));
        }
        Ok(places.into_iter().cloned().collect())
    }
}

impl DrillRun<'_> {
    async fn while_held(&self, hold: &DrillHold<'_>) -> Result<Vec<DrillOutcome>> {
        let mut drilling = Box::pin(self.all_places(hold));
        let error = tokio::select! {
            drilled = &mut drilling => return drilled,
            error = hold.keep() => error,
        };
        self.stop.cancel();
        let _ = drilling.await;
        Err(error)
    }

    async fn all_places(&self, hold: &DrillHold<'_>) -> Result<Vec<DrillOutcome>> {
        let map = self.unless_stopped(hold.until_obeyed()).await?;
        let mut all = Vec::new();
        for place in self.drill.places(&map)? {
            let mut drilled = DrillOutcome { id: place.id, place: place.name(), ..DrillOutcome::default() };
            match self.one_place(&place, &mut drilled).await {
                Err(error @ (Error::Damaged(_) | Error::Unread(_))) => {
                    drilled.problems.push(error.to_string());
                }
                outcome => outcome?,
            }
            all.push(drilled);
        }
        // Missing files and blocks prove a problem only if the backups were protected from deletion for the
        // whole drill.
        if all.iter().any(|drilled| !drilled.problems.is_empty()) {
            hold.check().await?;
        }
        Ok(all)
    }

    async fn one_place(&self, place: &backups::BackupLocationStatus, drilled: &mut DrillOutcome) -> Result {
        let upkeep = Upkeep::new(self.client);
        let files = upkeep.backup_place(place.id);
        self.progress.begin(RestoreStage::Searching, 0);
        let manifest = self.unless_stopped(newest(&files, self.client.cluster_id())).await?;
        drilled.cut = Time(manifest.cut);
        let bucket = BucketPlace { id: place.id, complete_at: Time(manifest.complete_at) };
        let new = NewCluster {
            id: new_cluster_id()?,
            restores: manifest.restores.saturating_add(1),
            now: instant_after([&manifest]),
            has_old_secret: false,
            newer: None,
            is_read_only: false,
        };
        let backup = Arc::new(self.unless_stopped(LoadedBackup::open(&files, manifest)).await?);
        let folder = WorkFolder::create(scratch_path(&self.drill.scratch, new.id))?;
        let spans = Arc::new(BackupSpans::new(&folder, place.is_bucket.then_some(bucket)));
        let noted = Arc::clone(&spans);
        let work = RebuildContext {
            folder: Arc::clone(&folder),
            inspect: Arc::new(move |shard, view| noted.note_shard(shard, view)),
            progress: self.progress.clone(),
            stop: self.stop.clone(),
        };
        rebuild(&files, &backup, new, work).await?;

        let report = copy::fsck(&folder, self.progress, self.stop).await?;
        (drilled.files, drilled.directories) = (report.files, report.directories);
        drilled.problems.extend(copy::problem(&report));

        let map = self.client.cluster_map().await?;
        drilled.spans =
            self.unless_stopped(spans.check(&upkeep, &map, self.drill.read_share, self.progress)).await?;
        if let Some(file) = drilled.spans.first_lost {
            let lost = count(drilled.spans.lost, "span lacks", "spans lack");
            drilled.problems.push(format!("{lost} too many blocks to be read, the first in inode {file}"));
        }
        Ok(())
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.stop.run_until_cancelled(Box::pin(work)).await.unwrap_or(Err(Error::Stopped))
    }
}

fn scratch_path(scratch: &Path, copy: ClusterId) -> PathBuf {
    scratch.join(format!("eggs-drill-{copy}"))
}

/// Returns the newest manifest that contains a backup of `cluster`.
async fn newest(place: &impl BackupStorage, cluster: ClusterId) -> Result<pb::BackupManifest> {
    for number in PlaceListing::read(place).await?.manifests().into_iter().rev() {
        let manifest = place::read_manifest(place, number).await?;
        if manifest.cut != 0 && manifest.cluster_id[..] == cluster.0[..] {
            return Ok(manifest);
        }
    }
    Err(Error::damaged("the backup location has no manifest for this cluster"))
}

/// Selects the single drill result that the registry stores: the first failure, or the last result if all
/// backups passed.
fn result(all: &[DrillOutcome]) -> pb::BackupDrill {
    let failed = all.iter().find(|drilled| !drilled.problems.is_empty());
    let result = |drilled: &DrillOutcome| pb::BackupDrill {
        ended_at: 0,
        block_service: drilled.id.0,
        cut: drilled.cut.0,
        problem: drilled.problems.join("; "),
    };
    failed.or(all.last()).map(result).unwrap_or_default()
}
