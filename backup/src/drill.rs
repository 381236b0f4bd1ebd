//! The drill: a trial restore through the living cluster.
//!
//! It rebuilds the newest backup of a place in a scratch folder, runs fsck on that `copy`, and looks for the backup's `blocks` in the
//! living cluster. Its `hold` keeps the janitor from removing either meanwhile. The living cluster only gets the hold and the result.

mod blocks;
mod copy;
mod hold;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use eggs_backup_core::{Listing, Place, place};
use eggs_client::Client;
use eggs_client::upkeep::Upkeep;
use eggs_daemon::CancellationToken;
use eggs_proto::text::count;
use eggs_proto::{BlockServiceId, ClusterId, Time, pb};
use eggs_shuckle_core::backups::{self, Backups};
use futures_util::future::LocalBoxFuture;

pub use self::blocks::SpanCounts;
use self::blocks::{BucketPlace, Spans};
use self::hold::Hold;
use crate::backup::Backup;
use crate::error::{Error, Result};
use crate::folder::WorkFolder;
use crate::progress::{Progress, Stage};
use crate::rebuild::{NewCluster, Work, instant_after, new_cluster_id, rebuild};

/// What a drill should check.
#[derive(Debug, Clone)]
pub struct Drill {
    /// `None`: the first disk with a backup, and the bucket if it has one.
    pub place: Option<BlockServiceId>,
    /// The share of the spans that are read whole, from 0 to 1.
    pub read_share: f64,
    /// An existing directory with room for all metadata. The drill makes a folder there, and removes it.
    pub scratch: PathBuf,
}

/// What a drill has found in one place.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Drilled {
    pub id: BlockServiceId,
    /// For people.
    pub place: String,
    /// The instant of the backup; unset if its manifest is damaged.
    pub cut: Time,
    /// As fsck counts them, with the deleted ones.
    pub files: u64,
    pub directories: u64,
    pub spans: SpanCounts,
    /// For people. Empty: it has passed.
    pub problems: Vec<String>,
}

struct Run<'a> {
    drill: &'a Drill,
    client: &'a Client,
    progress: &'a Progress,
    stop: &'a CancellationToken,
}

impl Drill {
    /// Runs the drill, and records its result in the cluster. `client` needs the cluster secret. After `stop` it cleans up and ends.
    ///
    /// # Errors
    /// If the drill could not be run. A backup that fails it is no error: see [`Drilled::problems`].
    pub fn run<'a>(
        &'a self,
        client: &'a Client,
        progress: &'a Progress,
        stop: &'a CancellationToken,
    ) -> LocalBoxFuture<'a, Result<Vec<Drilled>>> {
        Box::pin(async move {
            // Without it, a good backup would count as one that cannot be read.
            if !Upkeep::new(client).has_secret() {
                return Err(Error::NoSecret);
            }
            // The janitor may give up a place until it obeys the hold, so this only saves a needless wait.
            self.places(&client.cluster_map().await?)?;
            progress.begin(Stage::Holding, 0);
            let hold = Hold::take(client).await?;
            let stop = stop.child_token();
            let run = Run { drill: self, client, progress, stop: &stop };
            match run.while_held(&hold).await {
                Ok(drilled) => hold.end(result(&drilled)).await.map(|()| drilled),
                // The hold that the cluster has now is not ours.
                Err(Error::HoldEnded) => Err(Error::HoldEnded),
                Err(error) => {
                    hold.release().await;
                    Err(error)
                }
            }
        })
    }

    fn places(&self, map: &pb::ClusterMapReply) -> Result<Vec<backups::Place>> {
        let backups = Backups::of(map).ok_or(Error::NotUpgraded)?;
        if !backups.is_reported {
            return Err(Error::NoJanitor);
        }
        let has_backup = |place: &&backups::Place| !place.cut.is_unset();
        let places: Vec<&backups::Place> = match self.place {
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

impl Run<'_> {
    async fn while_held(&self, hold: &Hold<'_>) -> Result<Vec<Drilled>> {
        let mut drilling = Box::pin(self.all_places(hold));
        let error = tokio::select! {
            drilled = &mut drilling => return drilled,
            error = hold.keep() => error,
        };
        self.stop.cancel();
        let _ = drilling.await;
        Err(error)
    }

    async fn all_places(&self, hold: &Hold<'_>) -> Result<Vec<Drilled>> {
        let map = self.unless_stopped(hold.until_obeyed()).await?;
        let mut all = Vec::new();
        for place in self.drill.places(&map)? {
            let mut drilled = Drilled { id: place.id, place: place.name(), ..Drilled::default() };
            match self.one_place(&place, &mut drilled).await {
                Err(error @ (Error::Damaged(_) | Error::Unread(_))) => {
                    drilled.problems.push(error.to_string());
                }
                outcome => outcome?,
            }
            all.push(drilled);
        }
        // Without the hold, missing files and blocks would prove nothing.
        if all.iter().any(|drilled| !drilled.problems.is_empty()) {
            hold.check().await?;
        }
        Ok(all)
    }

    async fn one_place(&self, place: &backups::Place, drilled: &mut Drilled) -> Result {
        let upkeep = Upkeep::new(self.client);
        let files = upkeep.backup_place(place.id);
        self.progress.begin(Stage::Searching, 0);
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
        let backup = Arc::new(self.unless_stopped(Backup::open(&files, manifest)).await?);
        let folder = WorkFolder::create(scratch_path(&self.drill.scratch, new.id))?;
        let spans = Arc::new(Spans::new(&folder, place.is_bucket.then_some(bucket)));
        let noted = Arc::clone(&spans);
        let work = Work {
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

/// The newest manifest with a backup. It must be one of this cluster.
async fn newest(place: &impl Place, cluster: ClusterId) -> Result<pb::BackupManifest> {
    for number in Listing::read(place).await?.manifests().into_iter().rev() {
        let manifest = place::read_manifest(place, number).await?;
        if manifest.cut != 0 && manifest.cluster_id[..] == cluster.0[..] {
            return Ok(manifest);
        }
    }
    Err(Error::damaged("the place has no manifest of this cluster"))
}

/// The registry stores one result: the first that has failed, else the last.
fn result(all: &[Drilled]) -> pb::BackupDrill {
    let failed = all.iter().find(|drilled| !drilled.problems.is_empty());
    let result = |drilled: &Drilled| pb::BackupDrill {
        ended_at: 0,
        block_service: drilled.id.0,
        cut: drilled.cut.0,
        problem: drilled.problems.join("; "),
    };
    failed.or(all.last()).map(result).unwrap_or_default()
}
