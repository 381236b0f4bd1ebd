//! The `backup` directories of all disks and of the bucket. A file becomes visible once it is durable.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use eggs_backup_core::files::BackupFileName;
use eggs_backup_core::{BackupStorage, PlaceError};
use eggs_proto::pb::backup_files_request::Op;
use eggs_proto::{BlockError, BlockServiceId, ServiceError, pb};

use crate::bug::Bug;

pub(crate) type SharedFolders = Rc<RefCell<Folders>>;

#[derive(Debug, Default)]
pub(crate) struct Folders {
    by_place: BTreeMap<BlockServiceId, Folder>,
    /// Places that gained a manifest or lost a file since the checker last ran.
    pub changed: BTreeSet<BlockServiceId>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Folder {
    pub files: BTreeMap<String, Bytes>,
}

impl Folders {
    /// Returns a copy of the directory's current contents.
    pub fn of(&self, place: BlockServiceId) -> Folder {
        self.by_place.get(&place).cloned().unwrap_or_default()
    }

    pub fn bytes(&self, place: BlockServiceId) -> u64 {
        let files = self.by_place.get(&place).into_iter().flat_map(|folder| folder.files.values());
        files.map(|file| file.len() as u64).sum()
    }

    /// Discards the directory of a lost disk.
    pub fn lose(&mut self, place: BlockServiceId) {
        self.by_place.remove(&place);
        self.changed.insert(place);
    }

    pub fn serve(&mut self, place: BlockServiceId, op: Op, bug: Option<Bug>) -> pb::BackupFilesReply {
        let files = &mut self.by_place.entry(place).or_default().files;
        let mut reply = pb::BackupFilesReply::default();
        match op {
            Op::Put(pb::BackupFile { name, data, .. }) => {
                let is_taken = files.get(&name).is_some_and(|there| *there != data);
                reply.has_other_bytes = is_taken && bug != Some(Bug::PutOverwrites);
                if matches!(BackupFileName::parse(&name), Some(BackupFileName::Manifest(_))) {
                    self.changed.insert(place);
                }
                if !reply.has_other_bytes {
                    files.insert(name, data);
                }
            }
            Op::Get(name) => match files.get(&name) {
                Some(data) => reply.data = data.clone(),
                None => reply.error = Some(BlockError::UnknownBlock.bare()),
            },
            Op::List(_) => reply.names = files.keys().cloned().collect(),
            Op::Delete(pb::BackupNames { names }) => {
                files.retain(|name, _| !names.contains(name));
                self.changed.insert(place);
            }
        }
        reply
    }
}

/// Offline, read-only access, as used by a restore.
impl BackupStorage for Folder {
    async fn put(&self, _: &str, _: Bytes) -> Result<(), PlaceError> {
        Err(PlaceError::Failed("it is only read".to_owned()))
    }

    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        self.files.get(name).cloned().ok_or(PlaceError::Missing)
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        Ok(self.files.keys().cloned().collect())
    }

    async fn delete(&self, _: &[String]) -> Result<(), PlaceError> {
        Err(PlaceError::Failed("it is only read".to_owned()))
    }
}
