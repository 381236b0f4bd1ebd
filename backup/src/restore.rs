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

use eggs_blockd::Owner;
use eggs_daemon::CancellationToken;
use eggs_proto::Time;
use eggs_proto::limits::RESTORES_MAX;
use eggs_shuckle_core::restored::{Contents, Disk};
use futures_util::future::{LocalBoxFuture, try_join_all};

use self::data::{Data, OldSecret};
use self::found::Found;
use self::given::Given;
pub use self::lines::Line;
use self::living::OldHosts;
pub use self::plan::{GivenDisk, Note, Plan};
use self::unreadable::Census;
pub use self::unreadable::Unreadable;
use crate::backup::Backup;
use crate::error::{Error, Result, about, blocking};
use crate::folder::WorkFolder;
use crate::progress::{Progress, Stage};
use crate::rebuild::{Inspect, NewCluster, Work, instant_after, new_cluster_id, rebuild};

/// The data directory of the packaged services.
pub const PACKAGED_DATA: &str = "/var/lib/eggsfs";

/// Options for a restore.
#[derive(Debug, Clone, Default)]
pub struct Restore {
    /// The data directory of the new cluster. It may contain remains of the old cluster.
    pub data: PathBuf,
    /// The folders of the old cluster's disks. Empty folders and dead disks are skipped.
    pub disks: Vec<PathBuf>,
    pub buckets: Vec<eggs_cloud::Bucket>,
    /// If set, backups made after this instant are ignored.
    pub at: Option<Time>,
    /// A file with the old cluster's secret. Not needed if the secret is still in the data directory.
    pub secret_file: Option<PathBuf>,
    /// The number of the [`BackupLine`] (backup history) to restore, if several compete.
    pub line: Option<usize>,
    /// Whether the new cluster is read-only. If so, the disks and buckets continue to belong to the old
    /// cluster.
    pub is_read_only: bool,
}

/// A restore that is ready to commit and has not changed anything yet. Dropping it removes its temporary
/// files.
#[derive(Debug)]
pub struct Prepared {
    plan: Plan,
    given: Vec<Given>,
    old_hosts: OldHosts,
    secret: Option<OldSecret>,
    // Must be dropped before `data`, which removes a newly created data directory only if it is empty.
    folder: Arc<WorkFolder>,
    data: Data,
}

/// State shared by the attempts to restore each candidate backup.
struct Tries<'a> {
    asked: &'a Restore,
    data: &'a Data,
    given: &'a [Given],
    found: &'a [Found<'a>],
    secret: Option<&'a OldSecret>,
    new: NewCluster,
    progress: &'a Progress,
}

/// The result of successfully rebuilding the stores from one backup.
struct Rebuilt {
    folder: Arc<WorkFolder>,
    contents: Contents,
    old_hosts: OldHosts,
    unreadable: Unreadable,
}

impl Restore {
    /// Chooses a backup, verifies all of it, and builds the new stores. Does not modify any disk, any bucket,
    /// or the remains of the old cluster.
    ///
    /// # Errors
    /// Fails if there is any reason to reject the restore.
    pub fn prepare<'a>(&'a self, progress: &'a Progress) -> LocalBoxFuture<'a, Result<Prepared>> {
        Box::pin(async move {
            progress.begin(Stage::Searching, 0);
            let path = std::path::absolute(&self.data).map_err(about(&self.data))?;
            if self.is_read_only {
                data::check_unused(&path, &self.disks)?;
            }
            let data = Data::open(&path, &self.disks)?;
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
            let tries = Tries {
                asked: self,
                data: &data,
                given: &given,
                found: &found,
                secret: secret.as_ref(),
                new,
                progress,
            };
            let Some((chosen, rebuilt)) = tries.first_usable(&mut notes).await? else {
                return Err(
                    Note::summary(&notes[first_of_backups..]).map_or(Error::NoBackup, Error::AllDamaged)
                );
            };
            let plan = tries.plan(chosen, &rebuilt, notes);
            let Rebuilt { folder, old_hosts, .. } = rebuilt;
            Ok(Prepared { plan, given, old_hosts, secret, folder, data })
        })
    }
}

impl Prepared {
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Takes over the disks and buckets, and installs the new cluster in the data directory.
    ///
    /// # Errors
    /// Fails if the old cluster has been started in the meantime, or if a write fails. The restore can then
    /// be run again.
    pub fn commit(self, progress: &Progress) -> LocalBoxFuture<'_, Result> {
        Box::pin(async move {
            let Prepared { plan, given, .. } = &self;
            progress.begin(Stage::TakingOver, given.len() as u64);
            // Repeat these checks, because the user may have taken a long time to confirm.
            self.data.check_stores()?;
            self.old_hosts.check_gone().await?;
            let owner = Owner { cluster: plan.cluster, restores: plan.restores };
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

impl<'a> Tries<'a> {
    /// Tries the backups, best first, and returns the first one that can be rebuilt. Adds a note for each
    /// unusable backup.
    async fn first_usable(&self, notes: &mut Vec<Note>) -> Result<Option<(&'a Found<'a>, Rebuilt)>> {
        let at = self.asked.at.unwrap_or(Time::MAX);
        if let Some(oldest) = self.found.iter().map(Found::cut).min().filter(|&oldest| oldest > at) {
            return Err(Error::NoneThatOld(oldest));
        }
        let line =
            lines::choose(self.found.iter().filter(|found| found.cut() <= at).collect(), self.asked.line)?;
        // A user who has chosen a line (backup history) explicitly already knows that another line has
        // different changes.
        let is_chosen =
            self.asked.line.is_some() && self.found.iter().any(|found| found.competes_with(self.found));
        if !is_chosen {
            self.data.check_replaceable(line.first().map(|found| &found.manifest))?;
        }
        for found in line {
            if !is_chosen && !self.asked.is_read_only && found.lacks.is_none() {
                found.check_later_restores(self.given, self.found)?;
            }
            match Box::pin(self.try_one(found)).await {
                Ok(rebuilt) => return Ok(Some((found, rebuilt))),
                Err(error) if found.place.is_passed_over_after(&error) => {
                    let place = found.place.name.clone();
                    notes.push(Note::Unusable { place, cut: Some(found.cut()), why: error.to_string() });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn try_one(&self, found: &Found<'_>) -> Result<Rebuilt> {
        if let Some(name) = found.lacks {
            return Err(Error::damaged(format_args!("{name} is missing")));
        }
        let backup = Arc::new(Backup::open(found.place, found.manifest.clone()).await?);
        let contents = backup.contents.clone();
        found.check_one_cluster(self.given, &contents)?;
        let old_hosts = self.old_hosts(&contents);
        old_hosts.check_gone().await?;

        let folder = self.data.work_folder()?;
        let given = self.given.iter().map(|one| one.id.0).collect::<BTreeSet<_>>();
        let lacks_some = contents.disks.iter().any(|disk| !given.contains(&disk.id.0));
        let census = lacks_some.then(|| Arc::new(Census { folder: Arc::clone(&folder), given }));
        let noted = census.clone();
        let inspect: Inspect = Arc::new(move |shard, view| {
            noted.as_ref().map_or(Ok(()), |census| census.note_shard(shard, view))
        });
        // Dropping this future stops the threads.
        let stop = CancellationToken::new();
        let work = Work { folder: Arc::clone(&folder), inspect, progress: self.progress.clone(), stop };
        let new = NewCluster { newer: found.newer(self.found), ..self.new };
        rebuild(found.place, &backup, new, work).await?;
        let unreadable = match census {
            Some(census) => blocking(move || census.count()).await?,
            None => Unreadable::default(),
        };
        Ok(Rebuilt { folder, contents, old_hosts, unreadable })
    }

    fn old_hosts(&self, contents: &Contents) -> OldHosts {
        let owners = self.given.iter().map(|one| one.owner.cluster);
        let addresses = self.found.iter().flat_map(|found| &found.manifest.addresses);
        OldHosts {
            clusters: owners.chain([contents.cluster]).collect(),
            addresses: addresses.filter(|_| !self.asked.is_read_only).cloned().collect(),
            is_closed: contents.is_closed,
            secret: self.secret.map(|old| old.secret.clone()),
        }
    }

    fn plan(&self, chosen: &Found<'_>, rebuilt: &Rebuilt, mut notes: Vec<Note>) -> Plan {
        let is_missing = |disk: &&Disk| !disk.is_removed && self.given.iter().all(|one| one.id != disk.id);
        let taken = self.given.iter().find(|one| one.owner.restores > chosen.manifest.restores);
        notes.extend(taken.filter(|_| !self.asked.is_read_only).map(|one| Note::TakenOver(one.name.clone())));
        let buckets = self.given.iter().filter(|one| one.as_disk().is_none());
        Plan {
            data: self.data.path().to_owned(),
            place: chosen.place.name.clone(),
            cut: chosen.cut(),
            is_read_only: self.asked.is_read_only,
            is_promised: chosen.is_promised(self.given, self.found),
            complete_at: Some(Time(chosen.manifest.complete_at)).filter(|instant| !instant.is_unset()),
            contents: rebuilt.contents.clone(),
            cluster: self.new.id,
            restores: self.new.restores,
            disks: self.given.iter().filter_map(Given::as_disk).cloned().collect(),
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
fn other_secret(data: &Data, chosen: Option<&OldSecret>) -> Option<Note> {
    let left = data.old_secret(None).ok()??;
    (left.secret != chosen?.secret).then_some(Note::OtherSecret(left.path))
}

/// Returns a note for each disk in the data directory that was not given to the restore. Fails if such a disk
/// exists and no disks were given, because the cluster would then create new disks in that location.
fn disks_not_given(data: &Data, given: &[Given]) -> Result<Vec<Note>> {
    let disks = given.iter().filter_map(Given::as_disk).collect::<Vec<_>>();
    let real = disks.iter().filter_map(|disk| disk.path.canonicalize().ok()).collect::<BTreeSet<_>>();
    let mut others = data.own_disks();
    others.retain(|own| own.canonicalize().is_ok_and(|own| !real.contains(&own)));
    match others.first() {
        Some(other) if disks.is_empty() => Err(Error::DiskInTheWay(other.clone())),
        _ => Ok(others.into_iter().map(Note::NotGiven).collect()),
    }
}
