//! The CSI calls on existing volumes.

use std::collections::HashMap;

use eggs_client::{KeptPast, Limits};
use eggs_proto::InodeId;
use eggs_proto::totals::quotas;
use tonic::Code;

use super::Controller;
use super::error::{CallError, Result, unless_missing};
use super::names::{ResourceName, VolumeId};
use super::plan::{self, HistoryLimit, PageRequest, Parameters, SizeRange, signed};
use super::records::{StoredRecord, VolumeOrigin, VolumeRecord, VolumeStage, VolumesRoot};
use crate::pb;
use crate::pb::validate_volume_capabilities_response::Confirmed;
use crate::volume::{AT, PATH, SECRET, VolumeAccess, VolumeMountSource};

impl Controller {
    pub(super) fn describe(
        &self,
        root: &VolumesRoot,
        name: &ResourceName,
        volume: &VolumeRecord,
    ) -> pb::Volume {
        let path = volume.viewed().map_or_else(|| root.path_of(name), |origin| origin.path.clone());
        let mut context =
            HashMap::from([(PATH.to_owned(), path), (SECRET.to_owned(), self.secrets.place(name))]);
        if let Some(snapshot) = volume.origin_snapshot().filter(|_| volume.is_view) {
            context.insert(AT.to_owned(), snapshot.instant.to_string());
        }
        pb::Volume {
            volume_id: name.volume_id(),
            capacity_bytes: signed(volume.bytes),
            volume_context: context,
            content_source: volume.claim.content.as_ref().map(plan::Content::to_wire),
            accessible_topology: Vec::new(),
        }
    }

    /// Removes the volume's login, and leaves its files to the sweeper. CSI requires success for an unknown
    /// ID, so a pre-existing directory is simply kept.
    pub(super) async fn delete_volume(
        &self,
        request: pb::DeleteVolumeRequest,
    ) -> Result<pb::DeleteVolumeResponse> {
        if let VolumeId::Claimed(name) = VolumeId::parse(&request.volume_id)? {
            let _turn = self.turn(name.volume_id())?;
            let root = self.root().await?;
            if let Some(volume) = root.volume(&name).await? {
                self.mark_volume_deleted(&root, &name, volume).await?;
                self.remove_login(&root.client, &name).await?;
            }
        }
        Ok(pb::DeleteVolumeResponse {})
    }

    /// Marks a volume as deleted, so that the background sweeper removes its resources.
    pub(super) async fn mark_volume_deleted(
        &self,
        root: &VolumesRoot,
        name: &ResourceName,
        mut volume: StoredRecord<VolumeRecord>,
    ) -> Result {
        if volume.record.stage != VolumeStage::Deleted {
            let _references = self.hold_references().await?;
            volume.record.stage = VolumeStage::Deleted;
            match root.save(&mut volume).await {
                // A full metadata disk refuses the record update. Delete directly instead, since deleting is
                // how space is freed.
                Err(error) if error.code == Code::ResourceExhausted => {
                    self.remove_volume(root, name, &volume).await?;
                }
                saved => saved?,
            }
        }
        self.has_garbage.notify_one();
        Ok(())
    }

    pub(super) async fn expand_volume(
        &self,
        request: pb::ControllerExpandVolumeRequest,
    ) -> Result<pb::ControllerExpandVolumeResponse> {
        let id = VolumeId::parse(&request.volume_id)?;
        let range = SizeRange::parse(request.capacity_range.as_ref())?;
        range.of_expanded(0)?;
        request.volume_capability.as_ref().map(VolumeAccess::of).transpose()?;
        let name = match id {
            VolumeId::Claimed(name) => name,
            VolumeId::Existing(path) => {
                let why =
                    format!("the driver did not create {path}: change its quota with `eggsctl quota set`");
                return Err(CallError::invalid(why));
            }
            VolumeId::Unknown => return Err(CallError::not_found(&request.volume_id)),
        };
        let _turn = self.turn(name.volume_id())?;
        let root = self.root().await?;
        let mut volume = root.ready_volume(&name).await?;
        let bytes = range.of_expanded(volume.record.bytes)?;
        if bytes != volume.record.bytes {
            // Update the record last, so that a call that is repeated after a failure sets the quota again.
            raise_limits(&root, &name, &volume.record, bytes).await?;
            volume.record.bytes = bytes;
            root.save(&mut volume).await?;
            tracing::info!(id = volume.id, bytes, "expanded a volume");
        }
        Ok(pb::ControllerExpandVolumeResponse {
            capacity_bytes: signed(bytes),
            node_expansion_required: false,
        })
    }

    pub(super) async fn validate_volume(
        &self,
        request: pb::ValidateVolumeCapabilitiesRequest,
    ) -> Result<pb::ValidateVolumeCapabilitiesResponse> {
        let id = VolumeId::parse(&request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(CallError::invalid("the request has no volume capabilities"));
        }
        let root = self.root().await?;
        let is_read_only = match id {
            VolumeId::Claimed(name) => root.ready_volume(&name).await?.record.claim.is_read_only,
            VolumeId::Existing(_) | VolumeId::Unknown => {
                let source = VolumeMountSource::of(&request.volume_id, &request.volume_context);
                let source = source.map_err(|_| CallError::not_found(&request.volume_id))?;
                // A directory that is mounted at a past time may no longer exist.
                if source.at.is_none() {
                    existing_directory(&root, &source.path).await?;
                }
                source.at.is_some()
            }
        };
        let checked = Parameters::parse(&request.parameters)
            .and_then(|_| plan::only_reads(&request.volume_capabilities));
        let message = match checked {
            Err(error) => error.message,
            Ok(false) if is_read_only => "a volume that is a view of a snapshot is read-only".to_owned(),
            Ok(_) => String::new(),
        };
        let confirmed = message.is_empty().then(|| Confirmed {
            volume_context: request.volume_context,
            volume_capabilities: request.volume_capabilities,
            parameters: request.parameters,
            mutable_parameters: HashMap::new(),
        });
        Ok(pb::ValidateVolumeCapabilitiesResponse { confirmed, message })
    }

    pub(super) async fn list_volumes(
        &self,
        request: pb::ListVolumesRequest,
    ) -> Result<pb::ListVolumesResponse> {
        let page = PageRequest::parse(&request.starting_token, request.max_entries, |id| {
            ResourceName::of_volume(id).is_some()
        })?;
        let root = self.root().await?;
        let all = root.volumes().await?;
        let ready = all.iter().filter(|(_, volume)| volume.record.stage == VolumeStage::Ready);
        let (volumes, next_token) = page.of(ready, |(_, volume)| &volume.id);
        let entries = volumes.into_iter().map(|(name, volume)| pb::list_volumes_response::Entry {
            volume: Some(self.describe(&root, name, &volume.record)),
            status: None,
        });
        Ok(pb::ListVolumesResponse { entries: entries.collect(), next_token })
    }
}

/// Sets a new volume's quota limits and its retention policy.
pub(super) async fn set_limits(root: &VolumesRoot, name: &ResourceName, volume: &VolumeRecord) -> Result {
    if volume.is_view {
        return Ok(());
    }
    let Parameters { files, history, keep, .. } = volume.claim.parameters;
    let mut limits = Limits::default();
    limits.bytes = Some(volume.bytes).filter(|bytes| *bytes != 0);
    limits.files = files;
    limits.history_bytes = match history {
        None => limits.bytes,
        Some(HistoryLimit::Bytes(bytes)) => Some(bytes),
        Some(HistoryLimit::Unlimited) => None,
    };
    if limits != Limits::default() {
        root.client.set_limits(claimed_directory(root, name).await?, limits).await?;
    }
    if keep.is_some() {
        let kept = KeptPast { time: keep, ..KeptPast::default() };
        root.client.set_retention(root.path_of(name), kept, &[], true).await?;
    }
    Ok(())
}

/// Raises the size-dependent limits of the directory that nodes mount. After an `eggsctl publish`, that
/// directory differs from the one in the record.
async fn raise_limits(root: &VolumesRoot, name: &ResourceName, volume: &VolumeRecord, bytes: u64) -> Result {
    if volume.is_view {
        return Ok(());
    }
    let directory = root.client.directory_inode(claimed_directory(root, name).await?).await?;
    let own = quotas(directory.policies()).first().filter(|quota| quota.directory == directory.inode().0);
    let mut limits = Limits::from_wire(own.copied().unwrap_or_default());
    limits.bytes = Some(bytes);
    if volume.claim.parameters.history.is_none() && limits.history_bytes == Some(volume.bytes) {
        limits.history_bytes = Some(bytes);
    }
    Ok(root.client.set_limits(directory.inode(), limits).await?)
}

/// Returns the directory that a snapshot or clone of the volume with this ID would read, and the size of that
/// volume.
pub(super) async fn find_source(root: &VolumesRoot, id: &str) -> Result<(VolumeOrigin, u64)> {
    let origin = |path, directory: InodeId| VolumeOrigin {
        path,
        directory: directory.0,
        volume: id.to_owned(),
        snapshot: None,
    };
    match VolumeId::parse(id)? {
        VolumeId::Claimed(name) => {
            let volume = root.ready_volume(&name).await?.record;
            if let Some(viewed) = volume.viewed() {
                return Ok((viewed.clone(), volume.bytes));
            }
            Ok((origin(root.path_of(&name), claimed_directory(root, &name).await?), volume.bytes))
        }
        VolumeId::Existing(path) => {
            let directory = existing_directory(root, &path).await?;
            // Resolve the real path, because a snapshot preserves the names on the directory's own path but
            // not symlinks that point to it.
            let real = String::from_utf8(root.client.real_path(&path).await?);
            let real = real.map_err(|_| {
                CallError::invalid(format!("{path} resolves to a path that is not valid UTF-8"))
            })?;
            Ok((origin(real, directory), 0))
        }
        VolumeId::Unknown => {
            let why =
                format!("{id} does not exist; an existing directory needs its path as its volumeHandle");
            Err(CallError::new(Code::NotFound, why))
        }
    }
}

async fn claimed_directory(root: &VolumesRoot, name: &ResourceName) -> Result<InodeId> {
    let directory = root.inode_of(name).await?.filter(|inode| inode.is_directory());
    directory.ok_or_else(|| CallError::not_found(&root.path_of(name)))
}

async fn existing_directory(root: &VolumesRoot, path: &str) -> Result<InodeId> {
    let directory = unless_missing(root.client.directory(path).await)?;
    directory.map(|directory| directory.inode()).ok_or_else(|| CallError::not_found(path))
}
