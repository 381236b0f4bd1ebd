//! The controller's persistent state. Each volume and snapshot has one key on the root directory, named by
//! its ID and containing JSON.
//!
//! Volume users cannot read or change these keys. Each write is conditional on the key's version number as
//! last read, so two controllers cannot overwrite each other's records.

use eggs_client::{Client, Directory, KeyValue};
use eggs_proto::InodeId;
use eggs_trees::ClusterPath;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::error::{CallError, Result, unless_missing};
use super::names::ResourceName;
use super::plan::VolumeClaim;

/// The lifecycle stage of a volume. It only moves forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum VolumeStage {
    /// The directory is being created and the source copied into it.
    Filling,
    /// The contents are complete, and the quota and grant are being set.
    Granting,
    Ready,
    /// The volume is deleted, and the sweeper removes its resources.
    Deleted,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeRecord {
    pub stage: VolumeStage,
    /// The quota, or 0 if the volume has no quota.
    pub bytes: u64,
    pub claim: VolumeClaim,
    pub origin: Option<VolumeOrigin>,
    /// The inode of the directory that the controller created. No other directory is deleted with the volume.
    pub directory: Option<u64>,
    /// Whether the volume is a view of a snapshot, and so has no directory of its own. Nodes mount the source
    /// directory (origin) instead.
    pub is_view: bool,
}

/// The source directory that provides a new volume's contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeOrigin {
    pub path: String,
    pub directory: u64,
    /// The ID of the volume that the directory belongs or belonged to.
    pub volume: String,
    /// The source snapshot. `None` means that the directory is cloned as it is when the copy begins.
    pub snapshot: Option<OriginSnapshot>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OriginSnapshot {
    pub id: String,
    pub instant: u64,
}

impl VolumeRecord {
    /// Whether the snapshot with this id must be kept because the volume still reads it, even if Kubernetes
    /// has deleted the snapshot.
    pub fn needs_snapshot(&self, id: &str) -> bool {
        let still_reads =
            self.stage == VolumeStage::Filling || (self.is_view && self.stage != VolumeStage::Deleted);
        still_reads && self.origin_snapshot().is_some_and(|snapshot| snapshot.id == id)
    }

    pub fn origin_snapshot(&self) -> Option<&OriginSnapshot> {
        self.origin.as_ref()?.snapshot.as_ref()
    }

    /// Returns the source directory if the volume is a view of a snapshot.
    pub fn viewed(&self) -> Option<&VolumeOrigin> {
        self.origin.as_ref().filter(|_| self.is_view)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotRecord {
    /// The ID of the volume of which the snapshot was taken.
    pub volume: String,
    pub path: String,
    pub directory: u64,
    /// The size of the volume when the snapshot was taken.
    pub bytes: u64,
    /// The snapshot's instant. `None` until the snapshot has been created in the cluster.
    pub instant: Option<u64>,
    pub is_deleted: bool,
}

/// A record, and the key that it was read from.
#[derive(Debug, Clone)]
pub(super) struct StoredRecord<T> {
    pub id: String,
    pub record: T,
    /// The key's version number, or 0 if the key does not exist yet.
    number: u64,
}

impl<T: DeserializeOwned> StoredRecord<T> {
    pub fn new(id: String, record: T) -> StoredRecord<T> {
        StoredRecord { id, record, number: 0 }
    }

    fn read(key: &KeyValue) -> Result<StoredRecord<T>> {
        let id = String::from_utf8_lossy(&key.name).into_owned();
        match serde_json::from_slice(&key.value) {
            Ok(record) => Ok(StoredRecord { id, record, number: key.number }),
            Err(error) => {
                Err(CallError::new(Code::Internal, format!("the key {id} is not a valid record: {error}")))
            }
        }
    }
}

/// A handle to the directory of the volumes, used for one call.
#[derive(Debug)]
pub(super) struct VolumesRoot {
    pub client: Client,
    pub directory: Directory,
    pub path: String,
}

impl VolumesRoot {
    pub fn path_of(&self, name: &ResourceName) -> String {
        format!("{}/{name}", self.path)
    }

    /// Returns the inode that currently has the volume's name. Symlinks are not followed.
    pub async fn inode_of(&self, name: &ResourceName) -> Result<Option<InodeId>> {
        Ok(unless_missing(self.directory.lookup(name.as_str()).await)?.map(|found| found.inode))
    }

    pub async fn volume(&self, name: &ResourceName) -> Result<Option<StoredRecord<VolumeRecord>>> {
        self.get(&name.volume_id()).await
    }

    /// Returns the volume if it is ready for use, and `NotFound` otherwise.
    pub async fn ready_volume(&self, name: &ResourceName) -> Result<StoredRecord<VolumeRecord>> {
        let ready = self.volume(name).await?.filter(|volume| volume.record.stage == VolumeStage::Ready);
        ready.ok_or_else(|| CallError::not_found(&name.volume_id()))
    }

    pub async fn snapshot(&self, name: &ResourceName) -> Result<Option<StoredRecord<SnapshotRecord>>> {
        self.get(&name.snapshot_id()).await
    }

    /// All volumes, in the order of their ids.
    pub async fn volumes(&self) -> Result<Vec<(ResourceName, StoredRecord<VolumeRecord>)>> {
        self.all(ResourceName::of_volume).await
    }

    pub async fn snapshots(&self) -> Result<Vec<(ResourceName, StoredRecord<SnapshotRecord>)>> {
        self.all(ResourceName::of_snapshot).await
    }

    async fn get<T: DeserializeOwned>(&self, id: &str) -> Result<Option<StoredRecord<T>>> {
        self.directory.key(id)?.get().await?.as_ref().map(StoredRecord::read).transpose()
    }

    /// Reads all records of one kind. Damaged records are skipped, so that they do not block work on the
    /// others.
    async fn all<T: DeserializeOwned>(
        &self,
        name: fn(&str) -> Option<ResourceName>,
    ) -> Result<Vec<(ResourceName, StoredRecord<T>)>> {
        let read = |key: &KeyValue| {
            let name = name(str::from_utf8(&key.name).ok()?)?;
            let stored =
                StoredRecord::read(key).inspect_err(|error| tracing::warn!(%error, "skipping a record"));
            Some((name, stored.ok()?))
        };
        Ok(self.directory.keys().await?.iter().filter_map(read).collect())
    }

    pub async fn save<T: Serialize>(&self, stored: &mut StoredRecord<T>) -> Result {
        let json = serde_json::to_vec(&stored.record);
        let json = json.map_err(|error| CallError::new(Code::Internal, error.to_string()))?;
        stored.number = self.directory.key(&stored.id)?.if_number(stored.number).put(json).await?;
        Ok(())
    }

    pub async fn forget<T>(&self, stored: &StoredRecord<T>) -> Result {
        unless_missing(self.directory.key(&stored.id)?.if_number(stored.number).remove().await)?;
        Ok(())
    }
}

pub(super) fn cluster_path(path: &str) -> Result<ClusterPath> {
    ClusterPath::parse(path.as_bytes()).map_err(CallError::invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden records that later versions must be able to read.
    const VOLUME: &str = concat!(
        r#"{"stage":"ready","bytes":1024,"claim":{"parameters":{"mode":511,"uid":0,"gid":0,"files":null},"#,
        r#""content":{"snapshot":"snapshot:s"},"is_read_only":true},"origin":{"path":"/volumes/a","directory":7,"#,
        r#""volume":"volume:a","snapshot":{"id":"snapshot:s","instant":9}},"directory":null,"is_view":true}"#
    );
    const SNAPSHOT: &str = r#"{"volume":"volume:a","path":"/volumes/a","directory":7,"bytes":1024,"instant":9,"is_deleted":false}"#;

    #[test]
    fn records_round_trip_through_golden_json() {
        let volume: VolumeRecord = serde_json::from_str(VOLUME).unwrap();
        assert_eq!(serde_json::to_string(&volume).unwrap(), VOLUME);
        let snapshot: SnapshotRecord = serde_json::from_str(SNAPSHOT).unwrap();
        assert_eq!(serde_json::to_string(&snapshot).unwrap(), SNAPSHOT);
    }

    #[test]
    fn snapshot_is_needed_by_read_only_volumes_and_by_unfinished_copies() {
        let view: VolumeRecord = serde_json::from_str(VOLUME).unwrap();
        assert!(!view.needs_snapshot("snapshot:other"));
        let needs = |is_view| {
            [VolumeStage::Filling, VolumeStage::Granting, VolumeStage::Ready, VolumeStage::Deleted]
                .map(|stage| VolumeRecord { stage, is_view, ..view.clone() }.needs_snapshot("snapshot:s"))
        };
        assert_eq!(needs(true), [true, true, true, false]);
        assert_eq!(needs(false), [true, false, false, false]);
    }
}
