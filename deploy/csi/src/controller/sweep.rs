//! The sweeper, which removes the resources of deleted volumes and snapshots, and then their records.
//!
//! The sweeper runs at every start, so killing the controller loses nothing. It removes a tree only if the
//! tree's top is the inode that the controller created, under the name that the controller gave it. A
//! directory that was moved or replaced is kept, and so is anything that a symlink in a volume points to.

use std::time::Duration;

use eggs_trees::{RemoveOptions, Trees};

use super::error::{Result, unless_missing};
use super::names::ResourceName;
use super::records::{StoredRecord, VolumeRecord, VolumeStage, VolumesRoot, cluster_path};
use super::{Controller, create, snapshots};

/// The pause after a failed sweep. It doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);

impl Controller {
    /// Runs the sweeper forever. It does not contact the cluster while there is nothing to delete.
    pub(super) async fn sweep(&self) {
        let mut pause = PAUSE_MIN;
        loop {
            match Box::pin(self.sweep_once()).await {
                Ok(()) => {
                    pause = PAUSE_MIN;
                    self.has_garbage.notified().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot list or remove all deleted volumes; retrying");
                    let _ = tokio::time::timeout(pause, self.has_garbage.notified()).await;
                    pause = PAUSE_MAX.min(2 * pause);
                }
            }
        }
    }

    /// Runs one sweep. Continues after failures, and returns the first one.
    async fn sweep_once(&self) -> Result {
        let root = self.root().await?;
        // Read both lists under the lock. A deleted snapshot that no volume needs at this moment is never
        // needed again.
        let references = self.hold_references().await?;
        let snapshots = root.snapshots().await?;
        let volumes = root.volumes().await?;
        drop(references);
        let mut outcome = Ok(());
        for (name, snapshot) in snapshots.iter().filter(|(_, snapshot)| snapshot.record.is_deleted) {
            if !volumes.iter().any(|(_, volume)| volume.record.needs_snapshot(&snapshot.id)) {
                outcome = outcome.and(snapshots::remove_snapshot(&root, name, snapshot).await);
            }
        }
        for (name, volume) in volumes.iter().filter(|(_, volume)| volume.record.stage == VolumeStage::Deleted)
        {
            outcome = outcome.and(self.remove_volume(&root, name, volume).await);
        }
        outcome
    }

    pub(super) async fn remove_volume(
        &self,
        root: &VolumesRoot,
        name: &ResourceName,
        volume: &StoredRecord<VolumeRecord>,
    ) -> Result {
        self.remove_login(&root.client, name).await?;
        snapshots::remove_clone_pin(root, name, &volume.record).await?;
        let path = root.path_of(name);
        match (root.inode_of(name).await?, volume.record.directory) {
            (Some(found), Some(made)) if found.0 == made => {
                let options = RemoveOptions::new().recursive(true).ignore_missing(true);
                Trees::new(&root.client).remove(&cluster_path(&path)?, &options).await?;
            }
            // The controller may have been killed after creating the directory but before recording its
            // inode.
            (Some(found), None)
                if !volume.record.is_view && create::is_empty_directory(root, found).await? =>
            {
                unless_missing(root.directory.rmdir(name.as_str()).await)?;
            }
            (Some(_), _) => {
                tracing::warn!(
                    id = volume.id,
                    path,
                    "keeping this directory because the driver did not create it"
                );
            }
            (None, _) => {}
        }
        root.forget(volume).await?;
        tracing::info!(id = volume.id, "deleted a volume");
        Ok(())
    }
}
