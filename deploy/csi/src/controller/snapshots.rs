//! The CSI snapshot calls. Each CSI snapshot is backed by a named cluster snapshot, here called a pin, which
//! outlives its directory.

use std::time::Duration;

use eggs_client::Snapshot;
use eggs_proto::{InodeId, Time};
use tonic::Code;

use super::error::{CallError, Result, unless_missing};
use super::names::{ResourceName, VolumeId};
use super::plan::{self, PageRequest, signed};
use super::records::{SnapshotRecord, StoredRecord, VolumeRecord, VolumesRoot};
use super::{Controller, volumes};
use crate::pb;

/// The creator name shown by `eggsctl snapshot ls`.
const MAKER: &str = "eggs-csi";

impl Controller {
    pub(super) async fn create_snapshot(
        &self,
        request: pb::CreateSnapshotRequest,
    ) -> Result<pb::CreateSnapshotResponse> {
        let name = ResourceName::requested(&request.name)?;
        let source = &request.source_volume_id;
        VolumeId::parse(source)?;
        if let Some((key, _)) = plan::own(&request.parameters).next() {
            return Err(CallError::invalid(format!(
                "unknown parameter {key:?}: a snapshot accepts no parameters"
            )));
        }
        let _turn = self.turn(name.snapshot_id())?;
        let root = self.root().await?;
        let mut snapshot = match root.snapshot(&name).await? {
            Some(snapshot) if snapshot.record.is_deleted => {
                let why = format!("an earlier {} will be deleted once no volume reads it", snapshot.id);
                return Err(CallError::new(Code::Aborted, why));
            }
            Some(snapshot) if snapshot.record.volume != *source => {
                let why = format!("a snapshot with this name already exists for {}", snapshot.record.volume);
                return Err(CallError::new(Code::AlreadyExists, why));
            }
            Some(snapshot) => snapshot,
            None => begin_snapshot(&root, &name, source).await?,
        };
        if snapshot.record.instant.is_none() {
            match self.pin(&root, &name.snapshot_pin(), source, snapshot.record.directory).await {
                Ok(instant) => snapshot.record.instant = Some(instant.0),
                Err(error) if matches!(error.code, Code::Unavailable | Code::Aborted) => return Err(error),
                // Clean up, because Kubernetes assumes that the snapshot was never created and will not
                // delete it.
                Err(error) => {
                    self.mark_snapshot_deleted(&root, &name, snapshot)
                        .await
                        .map_err(CallError::unfinished)?;
                    return Err(error);
                }
            }
            root.save(&mut snapshot).await.map_err(CallError::unfinished)?;
            tracing::info!(id = snapshot.id, volume = source, "made a snapshot");
        }
        Ok(pb::CreateSnapshotResponse { snapshot: describe(&snapshot) })
    }

    /// Finds or creates a cluster snapshot of the directory of the volume with the ID `volume`, and returns
    /// its instant. Fails with `NotFound` if the sweeper may have started to empty the volume.
    pub(super) async fn pin(
        &self,
        root: &VolumesRoot,
        pin: &str,
        volume: &str,
        directory: u64,
    ) -> Result<Time> {
        if let Some(instant) = find_pin(root, pin, directory).await? {
            return Ok(instant);
        }
        let _references = self.hold_references().await?;
        let (source, _) = volumes::find_source(root, volume).await?;
        if source.directory != directory {
            return Err(CallError::new(Code::NotFound, format!("{volume} was replaced meanwhile")));
        }
        let snapshot = Snapshot {
            name: pin.to_owned(),
            directory: InodeId(directory),
            made_by: MAKER.to_owned(),
            path: source.path,
            ..Snapshot::default()
        };
        Ok(root.client.create_snapshot(snapshot).await?.instant)
    }

    pub(super) async fn delete_snapshot(
        &self,
        request: pb::DeleteSnapshotRequest,
    ) -> Result<pb::DeleteSnapshotResponse> {
        if request.snapshot_id.is_empty() {
            return Err(CallError::invalid("the snapshot id is missing"));
        }
        if let Some(name) = ResourceName::of_snapshot(&request.snapshot_id) {
            let _turn = self.turn(name.snapshot_id())?;
            let root = self.root().await?;
            if let Some(snapshot) = root.snapshot(&name).await?.filter(|snapshot| !snapshot.record.is_deleted)
            {
                self.mark_snapshot_deleted(&root, &name, snapshot).await?;
            }
        }
        Ok(pb::DeleteSnapshotResponse {})
    }

    /// Marks the snapshot as deleted. The sweeper removes it once no volume reads it.
    async fn mark_snapshot_deleted(
        &self,
        root: &VolumesRoot,
        name: &ResourceName,
        mut snapshot: StoredRecord<SnapshotRecord>,
    ) -> Result {
        let _references = self.hold_references().await?;
        snapshot.record.is_deleted = true;
        let saved = root.save(&mut snapshot).await;
        self.has_garbage.notify_one();
        match saved {
            // A full metadata disk refuses the record update. Delete directly instead, since deleting is how
            // space is freed.
            Err(error) if error.code == Code::ResourceExhausted => {
                if root.volumes().await?.iter().any(|(_, volume)| volume.record.needs_snapshot(&snapshot.id))
                {
                    return Err(error);
                }
                remove_snapshot(root, name, &snapshot).await
            }
            saved => saved,
        }
    }

    pub(super) async fn list_snapshots(
        &self,
        request: pb::ListSnapshotsRequest,
    ) -> Result<pb::ListSnapshotsResponse> {
        let page = PageRequest::parse(&request.starting_token, request.max_entries, |id| {
            ResourceName::of_snapshot(id).is_some()
        })?;
        let all = self.root().await?.snapshots().await?;
        let fits = |wanted: &str, id: &str| wanted.is_empty() || wanted == id;
        let wanted = all.iter().filter_map(|(_, snapshot)| describe(snapshot)).filter(|snapshot| {
            fits(&request.snapshot_id, &snapshot.snapshot_id)
                && fits(&request.source_volume_id, &snapshot.source_volume_id)
        });
        let (snapshots, next_token) = page.of(wanted, |snapshot| &snapshot.snapshot_id);
        let entries = snapshots
            .into_iter()
            .map(|snapshot| pb::list_snapshots_response::Entry { snapshot: Some(snapshot) });
        Ok(pb::ListSnapshotsResponse { entries: entries.collect(), next_token })
    }
}

async fn begin_snapshot(
    root: &VolumesRoot,
    name: &ResourceName,
    volume: &str,
) -> Result<StoredRecord<SnapshotRecord>> {
    let (source, bytes) = volumes::find_source(root, volume).await?;
    if let Some(shown) = source.snapshot {
        return Err(CallError::invalid(format!("{volume} is a view of {}: use that snapshot", shown.id)));
    }
    let record = SnapshotRecord {
        volume: source.volume,
        path: source.path,
        directory: source.directory,
        bytes,
        instant: None,
        is_deleted: false,
    };
    let mut snapshot = StoredRecord::new(name.snapshot_id(), record);
    root.save(&mut snapshot).await?;
    Ok(snapshot)
}

/// Converts a record to a CSI snapshot. Returns `None` if the snapshot is not created yet, or is deleted.
fn describe(StoredRecord { id, record, .. }: &StoredRecord<SnapshotRecord>) -> Option<pb::Snapshot> {
    let instant = Duration::from_nanos(record.instant.filter(|_| !record.is_deleted)?);
    let time =
        prost_types::Timestamp { seconds: signed(instant.as_secs()), nanos: instant.subsec_nanos() as i32 };
    Some(pb::Snapshot {
        snapshot_id: id.clone(),
        source_volume_id: record.volume.clone(),
        size_bytes: signed(record.bytes),
        creation_time: Some(time),
        ready_to_use: true,
        group_snapshot_id: String::new(),
    })
}

pub(super) async fn find_pin(root: &VolumesRoot, pin: &str, directory: u64) -> Result<Option<Time>> {
    let all = root.client.snapshots().await?;
    let found = all.iter().find(|snapshot| snapshot.directory.0 == directory && snapshot.name == pin);
    Ok(found.map(|snapshot| snapshot.instant))
}

pub(super) async fn remove_snapshot(
    root: &VolumesRoot,
    name: &ResourceName,
    snapshot: &StoredRecord<SnapshotRecord>,
) -> Result {
    remove_pin(root, &name.snapshot_pin(), snapshot.record.directory).await?;
    root.forget(snapshot).await?;
    tracing::info!(id = snapshot.id, "deleted a snapshot");
    Ok(())
}

/// Removes the temporary cluster snapshot that a volume clone may have.
pub(super) async fn remove_clone_pin(
    root: &VolumesRoot,
    name: &ResourceName,
    volume: &VolumeRecord,
) -> Result {
    match &volume.origin {
        Some(origin) if origin.snapshot.is_none() => {
            remove_pin(root, &name.clone_pin(), origin.directory).await
        }
        _ => Ok(()),
    }
}

async fn remove_pin(root: &VolumesRoot, pin: &str, directory: u64) -> Result {
    unless_missing(root.client.remove_snapshot(InodeId(directory), pin).await)?;
    Ok(())
}
