//! A backup destination that a janitor accesses over the network.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use eggs_backup_core::files::{self, BackupFileName};
use eggs_backup_core::{BackupStorage, PlaceError};
use eggs_proto::pb::backup_files_request::Op;
use eggs_proto::{BlockError, BlockServiceId, ServiceError, pb};

use super::{BackupContext, Role};
use crate::bug::Bug;
use crate::kernel::{MILLISECOND, Rpc};
use crate::nodes::{decode, encode, request_header};

const ATTEMPTS_MAX: usize = 3;
const ATTEMPT_TIMEOUT: u64 = 600 * MILLISECOND;

#[derive(Clone)]
pub(super) struct RemotePlace {
    line: BackupContext,
    id: BlockServiceId,
    /// Whether the janitor has abandoned this destination.
    is_cleared: bool,
    /// The files that [`Bug::ManifestFirst`] holds back until after the next manifest.
    held_back: Rc<RefCell<Vec<pb::BackupFile>>>,
}

impl RemotePlace {
    pub fn new(line: BackupContext, id: BlockServiceId) -> RemotePlace {
        RemotePlace { line, id, is_cleared: false, held_back: Rc::default() }
    }

    pub fn to_clear(line: BackupContext, id: BlockServiceId) -> RemotePlace {
        RemotePlace { is_cleared: true, ..RemotePlace::new(line, id) }
    }

    /// Deletes all run files that `manifest` does not list, for [`Bug::StaleJanitorDeletes`].
    pub async fn delete_all_but(&self, manifest: &pb::BackupManifest) {
        let needed: BTreeSet<BackupFileName> =
            files::runs(manifest).flat_map(BackupFileName::of_run).collect();
        let is_unneeded = |name| matches!(name, BackupFileName::Part { .. }) && !needed.contains(&name);
        let mut names = self.list().await.unwrap_or_default();
        names.retain(|name| BackupFileName::parse(name).is_some_and(is_unneeded));
        let _ = self.delete(&names).await;
    }

    async fn call(&self, op: Op) -> Result<pb::BackupFilesReply, PlaceError> {
        self.line.hesitate(0).await;
        let calls = &self.line.calls;
        let block_service = self.id.0;
        let header = Some(request_header(&calls.port.cluster, calls.port.heard(), true));
        let request = encode(&pb::BackupFilesRequest { header, block_service, op: Some(op) });
        for _ in 0..ATTEMPTS_MAX {
            let Some(host) = calls.host_of(block_service) else {
                calls.refresh().await;
                continue;
            };
            let parts = calls.port.call(host, Rpc::Backup, vec![request.clone()], ATTEMPT_TIMEOUT).await;
            let Some(reply) = parts.and_then(|parts| decode::<pb::BackupFilesReply>(&parts)) else {
                continue;
            };
            return match &reply.error {
                None if reply.has_other_bytes => Err(PlaceError::Exists),
                None => Ok(reply),
                Some(error) if error.code == BlockError::UnknownBlock.code() => Err(PlaceError::Missing),
                Some(error) => Err(PlaceError::Failed(format!("{error:?}"))),
            };
        }
        Err(PlaceError::Failed("no answer".to_owned()))
    }
}

impl BackupStorage for RemotePlace {
    async fn put(&self, name: &str, data: Bytes) -> Result<(), PlaceError> {
        let file = pb::BackupFile { name: name.to_owned(), crc: crc32fast::hash(&data), data };
        if matches!(BackupFileName::parse(name), Some(BackupFileName::Manifest(_))) {
            let is_relieved = self.line.role == Role::Relieved;
            self.line.common.backups.borrow_mut().send_manifest(self.id, is_relieved, file.data.clone());
        } else if self.line.has_bug(Bug::ManifestFirst) {
            self.held_back.borrow_mut().push(file);
            return Ok(());
        } else {
            self.line.common.backups.borrow_mut().send_part(self.id, name);
        }
        for file in std::iter::once(file).chain(self.held_back.take()) {
            self.call(Op::Put(file)).await?;
        }
        Ok(())
    }

    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        self.call(Op::Get(name.to_owned())).await.map(|reply| reply.data)
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        self.call(Op::List(String::new())).await.map(|reply| reply.names)
    }

    async fn delete(&self, names: &[String]) -> Result<(), PlaceError> {
        if self.is_cleared {
            self.line.common.backups.borrow_mut().clear(self.id);
        }
        self.call(Op::Delete(pb::BackupNames { names: names.to_vec() })).await.map(drop)
    }
}
