//! Implements `CreateVolume`. Each step is idempotent:
//!
//! 1. Check that the names are free and the source exists, and write the volume's record.
//! 2. Create the user and the Secret. The login has no access to anything yet.
//! 3. Create the directory and copy the source into it. If possible, a read-only volume claim on a snapshot
//!    becomes a view of the snapshot instead.
//! 4. Set the quota, and grant the directory to the user.
//!
//! The copy comes before the grant, because a file in a granted directory may not share data with a source
//! file outside that directory (ADR 0055).

use std::time::{Duration, Instant};

use eggs_client::{ListOptions, NewAttributes, UserRole};
use eggs_proto::{InodeId, Time};
use eggs_trees::{CopyOptions, Location, SyncOptions, Trees};
use tonic::Code;

use super::error::{CallError, Result};
use super::names::ResourceName;
use super::plan::{Content, Parameters, SizeRange, VolumeClaim, only_reads};
use super::records::{
    OriginSnapshot, StoredRecord, VolumeOrigin, VolumeRecord, VolumeStage, VolumesRoot, cluster_path,
};
use super::{Controller, logins, snapshots, volumes};
use crate::pb;
use crate::volume::WRITABLE;

impl Controller {
    pub(super) async fn create_volume(
        &self,
        request: pb::CreateVolumeRequest,
    ) -> Result<pb::CreateVolumeResponse> {
        let name = ResourceName::requested(&request.name)?;
        let claim = VolumeClaim::parse(&request)?;
        let range = SizeRange::parse(request.capacity_range.as_ref())?;
        let _turn = self.turn(name.volume_id())?;
        let root = self.root().await?;
        let mut volume = match after_deletion(&root, &name).await? {
            Some(volume) if volume.record.stage == VolumeStage::Deleted => {
                let why = format!("an earlier {} is still being deleted", volume.id);
                return Err(CallError::new(Code::Aborted, why));
            }
            Some(volume) => {
                volume.record.claim.check_same(volume.record.bytes, &claim, range)?;
                volume
            }
            None => self.begin_volume(&root, &name, claim, range).await?,
        };
        match self.finish_volume(&root, &name, &mut volume).await {
            Ok(()) => {
                let mut volume = self.describe(&root, &name, &volume.record);
                let modes = &request.volume_capabilities;
                if only_reads(&modes[..1])? && !only_reads(modes)? {
                    volume.volume_context.insert(WRITABLE.to_owned(), "true".to_owned());
                }
                Ok(pb::CreateVolumeResponse { volume: Some(volume) })
            }
            // The source is gone, or a quota or limit was reached. After these error codes, Kubernetes stops
            // retrying once the volume claim is deleted, so clean up now.
            Err(error)
                if matches!(error.code, Code::NotFound | Code::ResourceExhausted | Code::AlreadyExists)
                    && volume.record.stage != VolumeStage::Ready =>
            {
                self.mark_volume_deleted(&root, &name, volume).await.map_err(CallError::unfinished)?;
                Err(error)
            }
            Err(error) => Err(error.unfinished()),
        }
    }

    async fn begin_volume(
        &self,
        root: &VolumesRoot,
        name: &ResourceName,
        claim: VolumeClaim,
        range: SizeRange,
    ) -> Result<StoredRecord<VolumeRecord>> {
        if root.inode_of(name).await?.is_some() {
            return Err(logins::taken(&root.path_of(name)));
        }
        self.check_login_is_free(&root.client, name).await?;
        let _references = self.hold_references().await?;
        let (origin, source_bytes) = match &claim.content {
            None => (None, 0),
            Some(content) => {
                let (origin, bytes) = find_origin(root, content).await?;
                (Some(origin), bytes)
            }
        };
        let bytes = range.of_new(source_bytes)?;
        let record = VolumeRecord {
            stage: VolumeStage::Filling,
            bytes,
            claim,
            origin,
            directory: None,
            is_view: false,
        };
        let mut volume = StoredRecord::new(name.volume_id(), record);
        root.save(&mut volume).await?;
        Ok(volume)
    }

    /// Runs the remaining creation steps. For a volume that is already ready, this restores a lost user,
    /// Secret or grant.
    async fn finish_volume(
        &self,
        root: &VolumesRoot,
        name: &ResourceName,
        volume: &mut StoredRecord<VolumeRecord>,
    ) -> Result {
        self.ensure_login(&root.client, name).await?;
        if volume.record.stage == VolumeStage::Filling {
            volume.record.is_view = self.try_view(root, name, &volume.record).await?;
            if !volume.record.is_view {
                make_directory(root, name, volume).await?;
                self.fill(root, name, &volume.record).await?;
            }
            volume.record.stage = VolumeStage::Granting;
            root.save(volume).await?;
            // Wake the sweeper, because a deleted snapshot may have been kept only for this copy.
            self.has_garbage.notify_one();
        }
        let is_new = volume.record.stage == VolumeStage::Granting;
        if is_new {
            snapshots::remove_clone_pin(root, name, &volume.record).await?;
            volumes::set_limits(root, name, &volume.record).await?;
        }
        let path = volume.record.viewed().map_or_else(|| root.path_of(name), |origin| origin.path.clone());
        let role = if volume.record.claim.is_read_only { UserRole::Reader } else { UserRole::Writer };
        if volume.record.is_view && logins::grant_of(&root.client, name).await?.is_none() {
            // Do not grant the path again, because it may refer to a different directory by now.
            return Err(CallError::new(Code::Internal, format!("the grant of {} was revoked", name.user())));
        }
        logins::grant(&root.client, name, &path, role).await?;
        if is_new {
            volume.record.stage = VolumeStage::Ready;
            root.save(volume).await?;
            tracing::info!(id = volume.id, path, bytes = volume.record.bytes, "made a volume");
        }
        Ok(())
    }

    /// Tries to serve a read-only volume claim by granting it the directory of its snapshot, and returns
    /// whether that succeeded. A deleted directory cannot be granted. A directory that the CSI driver did not
    /// create is not granted either, because a grant restricts what can be moved out of it.
    async fn try_view(&self, root: &VolumesRoot, name: &ResourceName, volume: &VolumeRecord) -> Result<bool> {
        let may_view = volume.claim.is_read_only && volume.directory.is_none();
        let Some(origin) = volume.origin.as_ref().filter(|_| may_view) else { return Ok(false) };
        let Some(source) = ResourceName::of_volume(&origin.volume) else { return Ok(false) };
        if logins::grant_of(&root.client, name).await?.is_some() {
            return Ok(true);
        }
        let _references = self.hold_references().await?;
        let is_ready =
            root.volume(&source).await?.is_some_and(|source| source.record.stage == VolumeStage::Ready);
        if !is_ready || root.inode_of(&source).await? != Some(InodeId(origin.directory)) {
            return Ok(false);
        }
        root.client.grant(&name.user(), &origin.path, UserRole::Reader).await?;
        Ok(true)
    }

    /// Copies the volume's source (origin) into the volume, if it has one. A retried copy skips the files
    /// that were already copied.
    async fn fill(&self, root: &VolumesRoot, name: &ResourceName, volume: &VolumeRecord) -> Result {
        let Some(origin) = &volume.origin else { return Ok(()) };
        let instant = match &origin.snapshot {
            Some(snapshot) => Time(snapshot.instant),
            None => self.pin(root, &name.clone_pin(), &origin.volume, origin.directory).await?,
        };
        if root.client.at(instant).directory(&origin.path).await?.inode() != InodeId(origin.directory) {
            let why = format!("{} was moved while its snapshot was being taken", origin.path);
            return Err(CallError::new(Code::NotFound, why));
        }
        let from = cluster_path(&origin.path)?;
        let to = cluster_path(&root.path_of(name))?;
        let trees = Trees::new(&root.client);
        if from == to {
            // The source had the same path as the new volume, so copy instead of syncing. Syncing a path from
            // its own history is a rollback, which would undelete the directories of the earlier volume.
            trees.copy(&from, &to, &CopyOptions::new().recursive(true).preserve(true).at(instant)).await?;
        } else {
            trees
                .sync(&Location::Cluster(from), &Location::Cluster(to), &SyncOptions::new().at(instant))
                .await?;
        }
        Ok(())
    }
}

/// Returns the volume with this name. If it was just deleted, waits briefly for it to disappear.
async fn after_deletion(
    root: &VolumesRoot,
    name: &ResourceName,
) -> Result<Option<StoredRecord<VolumeRecord>>> {
    const WAIT_MAX: Duration = Duration::from_secs(5);
    let began = Instant::now();
    loop {
        let volume = root.volume(name).await?;
        if volume.as_ref().is_none_or(|volume| volume.record.stage != VolumeStage::Deleted)
            || began.elapsed() > WAIT_MAX
        {
            return Ok(volume);
        }
        tokio::time::sleep(WAIT_MAX / 50).await;
    }
}

/// Returns the directory that a content source refers to, and the size of its volume.
async fn find_origin(root: &VolumesRoot, content: &Content) -> Result<(VolumeOrigin, u64)> {
    match content {
        Content::Volume(id) => volumes::find_source(root, id).await,
        Content::Snapshot(id) => {
            let name = ResourceName::of_snapshot(id).ok_or_else(|| CallError::not_found(id))?;
            let found = root.snapshot(&name).await?.filter(|snapshot| !snapshot.record.is_deleted);
            let record = found.ok_or_else(|| CallError::not_found(id))?.record;
            // An admin may have removed the snapshot with `eggsctl`.
            let instant = snapshots::find_pin(root, &name.snapshot_pin(), record.directory).await?;
            let instant = instant.ok_or_else(|| CallError::not_found(id))?.0;
            let snapshot = Some(OriginSnapshot { id: id.clone(), instant });
            let origin = VolumeOrigin {
                path: record.path,
                directory: record.directory,
                volume: record.volume,
                snapshot,
            };
            Ok((origin, record.bytes))
        }
    }
}

/// Creates the volume's directory, and stores its inode in the record.
async fn make_directory(
    root: &VolumesRoot,
    name: &ResourceName,
    volume: &mut StoredRecord<VolumeRecord>,
) -> Result {
    let inode = match root.inode_of(name).await? {
        Some(inode) if volume.record.directory == Some(inode.0) => return Ok(()),
        // An earlier attempt created the directory, but stopped before writing the record.
        Some(inode) if is_empty_directory(root, inode).await? => inode,
        Some(_) => return Err(logins::taken(&root.path_of(name))),
        None => {
            let Parameters { mode, uid, gid, .. } = volume.record.claim.parameters;
            let attributes = NewAttributes { mode, uid, gid, mtime: None };
            root.directory.make(name.as_str()).attributes(Some(attributes)).directory().await?.inode()
        }
    };
    volume.record.directory = Some(inode.0);
    root.save(volume).await
}

pub(super) async fn is_empty_directory(root: &VolumesRoot, inode: InodeId) -> Result<bool> {
    let options = ListOptions { page: 1, ..ListOptions::default() };
    Ok(inode.is_directory() && root.client.list_inode(inode, options).next().await?.is_none())
}
