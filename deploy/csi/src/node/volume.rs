//! Staging and publishing of one volume on this node. Every step is idempotent, and an interrupted call is
//! completed by its retry or by the [background maintenance](super::upkeep).

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use eggs_client::Login;
use eggs_mount::{HeldConnection, Mounted};
use tokio::sync::{Mutex, MutexGuard, Semaphore};
use tokio::time::Instant;
use tonic::Status;

use super::binds;
use super::state::{Folder, PodPublishTarget, StagedVolumeRecord, StateDir};
use crate::mounter::link::{self, VolumeMountStatus};

/// How long a call waits for the mounter, for the mount, or for another call. The kubelet then retries the
/// call.
const CALL_WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of threads that may block on one mount.
const VISITS_MAX: usize = 4;
/// Mode bits for group read, write and search, plus setgid.
const FOR_GROUP: u32 = 0o2070;

#[derive(Debug)]
pub(super) struct NodeVolume {
    state: StateDir,
    pub folder: Folder,
    pub held: HeldConnection,
    /// Held while the record or the mounts are changed.
    pub turn: Mutex<()>,
    visits: Arc<Semaphore>,
}

/// Converts an I/O error to `Unavailable`. The kubelet treats this code as "may have happened", and so cleans
/// up after the call.
fn failed(error: io::Error) -> Status {
    Status::unavailable(error.to_string())
}

/// Runs work that waits for the local disk or the kernel's table of mounts.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| failed(error.into()))?.map_err(failed)
}

/// Returns the reason why programs cannot use a volume, or `None` if they can.
pub(super) fn obstacle(progress: &io::Result<VolumeMountStatus>) -> Option<String> {
    Some(match progress {
        Ok(VolumeMountStatus::Serving) => return None,
        Ok(VolumeMountStatus::Starting(reason)) if reason.is_empty() => {
            "the mount is starting or waiting for the cluster".to_owned()
        }
        Ok(VolumeMountStatus::Starting(reason)) => format!("cannot mount: {reason}"),
        Ok(VolumeMountStatus::Storing | VolumeMountStatus::Gone) => {
            "the previous mount of the volume is shutting down".to_owned()
        }
        Ok(VolumeMountStatus::Leaving) => "the mounter of this node is restarting".to_owned(),
        Err(error) => format!("the mounter of this node is not responding: {error}"),
    })
}

impl NodeVolume {
    pub fn new(state: StateDir, folder: Folder) -> NodeVolume {
        let visits = Arc::new(Semaphore::new(VISITS_MAX));
        NodeVolume { state, folder, held: HeldConnection::default(), turn: Mutex::default(), visits }
    }

    pub async fn exchange(&self) -> io::Result<VolumeMountStatus> {
        link::exchange(&self.state, &self.folder, &self.held).await
    }

    pub fn record(&self) -> Result<Option<StagedVolumeRecord>, Status> {
        self.folder.read().map_err(failed)
    }

    pub async fn write(&self, record: StagedVolumeRecord) -> Result<(), Status> {
        let folder = self.folder.clone();
        blocking(move || folder.write(&record)).await
    }

    async fn take_turn(&self) -> Result<MutexGuard<'_, ()>, Status> {
        let turn = tokio::time::timeout(CALL_WAIT_MAX, self.turn.lock()).await;
        turn.map_err(|_| Status::aborted("another call for this volume is in progress"))
    }

    /// Runs work that sends requests to the mount, and gives up on it after [`CALL_WAIT_MAX`].
    pub async fn visit<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let visiting = async {
            let permit = Arc::clone(&self.visits).acquire_owned().await.map_err(io::Error::other)?;
            let mountpoint = self.folder.mountpoint();
            let work = move || {
                let _permit = permit;
                work(&mountpoint)
            };
            tokio::task::spawn_blocking(work).await?
        };
        let late = |_| io::Error::new(ErrorKind::TimedOut, "the mount is waiting for the cluster");
        tokio::time::timeout(CALL_WAIT_MAX, visiting).await.map_err(late)?
    }

    /// Waits until a mount process serves the volume and the mount is visible to this process.
    async fn live_mount(&self) -> Result<Mounted, Status> {
        let deadline = Instant::now() + CALL_WAIT_MAX;
        while let Some(obstacle) = obstacle(&self.exchange().await) {
            if Instant::now() >= deadline {
                return Err(Status::unavailable(obstacle));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mountpoint = self.folder.mountpoint();
        let mounted = blocking(move || binds::ours_at(&mountpoint)).await?;
        mounted.ok_or_else(|| {
            Status::unavailable(
                "the plugin does not see the mount: --state-dir needs mountPropagation Bidirectional",
            )
        })
    }

    pub async fn stage(&self, wanted: StagedVolumeRecord, login: Login) -> Result<(), Status> {
        let _turn = self.take_turn().await?;
        let former = self.record()?;
        let is_same = former
            .clone()
            .is_some_and(|former| StagedVolumeRecord { targets: BTreeMap::new(), ..former } == wanted);
        if former.is_some() && !is_same {
            if binds::ours_at(&self.folder.mountpoint()).map_err(failed)?.is_some() {
                return Err(Status::already_exists(
                    "the volume is staged at another path, or with other options",
                ));
            }
            self.dismantle().await?;
        }
        let folder = self.folder.clone();
        blocking(move || {
            fs::create_dir_all(&wanted.staging)?;
            folder.create()?;
            // Always save the login, because it may have been renewed.
            login.save(&folder.login()).map_err(io::Error::other)?;
            if is_same { Ok(()) } else { folder.write(&wanted) }
        })
        .await?;
        self.live_mount().await.map(drop)
    }

    pub async fn unstage(&self, staging: &Path) -> Result<(), Status> {
        let _turn = self.take_turn().await?;
        // A damaged record must not keep the volume on the node for ever.
        if let Ok(Some(record)) = self.record() {
            if record.staging != staging {
                return Ok(());
            }
            for target in record.targets.keys() {
                if binds::ours_at(target).map_err(failed)?.is_some() {
                    return Err(Status::failed_precondition(format!(
                        "the volume is still published at {}",
                        target.display()
                    )));
                }
            }
        }
        self.dismantle().await
    }

    /// Stops the mount and removes the folder. If the cluster is down, the mount process keeps storing data
    /// in the background.
    pub async fn dismantle(&self) -> Result<(), Status> {
        self.folder.forget().map_err(failed)?;
        self.held.let_go();
        let mountpoint = self.folder.mountpoint();
        // The last unmount waits until the kernel has written its pages.
        let unmounting = blocking(move || binds::unbind(&mountpoint));
        tokio::time::timeout(CALL_WAIT_MAX, unmounting).await.unwrap_or(Ok(()))?;
        let deadline = Instant::now() + CALL_WAIT_MAX;
        while matches!(self.exchange().await, Ok(VolumeMountStatus::Storing)) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.held.let_go();
        let folder = self.folder.clone();
        blocking(move || {
            // Unmount again, because a mount process that was just starting may have mounted the volume
            // meanwhile.
            binds::unbind(&folder.mountpoint())?;
            folder.remove()
        })
        .await
    }

    pub async fn publish(
        &self,
        target: PathBuf,
        is_read_only: bool,
        group: Option<u32>,
    ) -> Result<(), Status> {
        let _turn = self.take_turn().await?;
        let mut record =
            self.record()?.ok_or_else(|| Status::failed_precondition("the volume is not staged"))?;
        let is_read_only = is_read_only || record.is_read_only;
        let mount = self.live_mount().await?;
        let found = Mounted::at(&target).map_err(failed)?;
        if let Some(found) = &found {
            let is_of_volume =
                found.is_ours() && (found.source == mount.source || record.targets.contains_key(&target));
            if !is_of_volume || found.read_only != is_read_only {
                return Err(Status::already_exists(
                    "the target path is already mounted from another volume or with different options",
                ));
            }
        }
        let mut was_lost = record.targets.get(&target).is_some_and(|known| known.was_lost);
        if found.as_ref().is_none_or(|found| found.device() != mount.device()) {
            if let Some(group) = group.filter(|_| !is_read_only) {
                self.give_to(group).await?;
            }
            was_lost = found.is_some();
            let place = target.clone();
            blocking(move || binds::bind(&mount, &place, is_read_only)).await?;
        }
        record.targets.insert(target, PodPublishTarget { is_read_only, was_lost });
        self.write(record).await
    }

    /// Gives a group write access to the top directory. Files created below it inherit the group, so the tree
    /// does not have to be walked.
    async fn give_to(&self, group: u32) -> Result<(), Status> {
        let give = move |top: &Path| {
            let found = fs::metadata(top)?;
            if found.gid() != group {
                std::os::unix::fs::chown(top, None, Some(group))?;
            }
            if found.mode() & FOR_GROUP != FOR_GROUP {
                fs::set_permissions(top, Permissions::from_mode((found.mode() & 0o7777) | FOR_GROUP))?;
            }
            Ok(())
        };
        match self.visit(give).await {
            Err(error)
                if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
            {
                tracing::warn!(group, %error, "the volume's login is not permitted to change the group of its directory");
                Ok(())
            }
            given => given.map_err(|error| Status::unavailable(format!("cannot set the group: {error}"))),
        }
    }

    pub async fn unpublish(&self, target: PathBuf) -> Result<(), Status> {
        let _turn = self.take_turn().await?;
        // Update the record first, so that background maintenance does not remount the target. If the disk is
        // full, maintenance drops the target from the record once the target is gone.
        if let Ok(Some(mut record)) = self.record()
            && record.targets.remove(&target).is_some()
            && let Err(error) = self.write(record).await
        {
            tracing::warn!(error = error.message(), "cannot write the record of a volume");
        }
        blocking(move || binds::remove(&target)).await
    }
}
