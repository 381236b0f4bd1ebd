//! Handles requests for the `backup` folder of a disk or a bucket. `rpc` accepts them only from daemons.
//!
//! Every failure is reported to the janitor. It counts against the disk's health only if the drive itself has
//! failed a write (BL-16), so that a problem with this one folder does not stop the writing of blocks.

use std::time::Instant;

use bytes::Bytes;
use eggs_backup_core::files::{BackupFileName, FILE_BYTES_MAX};
use eggs_backup_core::place::DELETE_MAX;
use eggs_proto::pb::backup_files_request::Op;
use eggs_proto::{BlockError, pb};
use rustix::io::Errno;

use crate::bucket::BucketBlockService;
use crate::disk::Refusal;
use crate::limits::{BACKUP_NAMES_MAX, TRANSFER_MAX};
use crate::service::{Service, reply_header};
use crate::store::{Store, StoreError};
use crate::telemetry;
use crate::transfer::outcome;

/// The outcome of storing a backup file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackupPutOutcome {
    /// The file was stored, either now or by an earlier attempt.
    Stored,
    /// A file with the same name but different contents exists, and is kept.
    HasOtherBytes,
}

/// A request whose names and sizes are valid.
#[derive(Debug)]
enum ValidatedBackupRequest {
    Put(BackupFileName, Bytes),
    Get(BackupFileName),
    List { page: String },
    Delete(Vec<BackupFileName>),
}

impl ValidatedBackupRequest {
    fn parse(op: Option<Op>) -> Result<ValidatedBackupRequest, Refusal> {
        let malformed = |what: &str| Refusal::new(BlockError::Malformed, what);
        let name =
            |text: &str| BackupFileName::parse(text).ok_or_else(|| malformed("invalid backup file name"));
        match op.ok_or_else(|| malformed("no operation"))? {
            Op::Put(file) if file.data.len() > FILE_BYTES_MAX => Err(malformed("the file is too long")),
            Op::Put(file) if crc32fast::hash(&file.data) != file.crc => {
                Err(Refusal::new(BlockError::WrongCrc, "a backup file"))
            }
            Op::Put(file) => Ok(ValidatedBackupRequest::Put(name(&file.name)?, file.data)),
            Op::Get(text) => Ok(ValidatedBackupRequest::Get(name(&text)?)),
            Op::List(page) => Ok(ValidatedBackupRequest::List { page }),
            Op::Delete(delete) if delete.names.len() > DELETE_MAX => Err(malformed("too many names")),
            Op::Delete(delete) => delete
                .names
                .iter()
                .map(|text| name(text))
                .collect::<Result<_, _>>()
                .map(ValidatedBackupRequest::Delete),
        }
    }
}

impl Service {
    /// Stores, reads, lists or removes files of backups. The caller must be a daemon.
    pub async fn backup_files(&self, request: pb::BackupFilesRequest) -> pb::BackupFilesReply {
        let begun = Instant::now();
        let result = self.try_backup_files(request).await;
        telemetry::done("backup", begun, result.as_ref().err());
        let refused =
            |refusal: Refusal| pb::BackupFilesReply { error: Some(refusal.into()), ..Default::default() };
        pb::BackupFilesReply { header: Some(reply_header()), ..result.unwrap_or_else(refused) }
    }

    async fn try_backup_files(&self, sent: pb::BackupFilesRequest) -> Result<pb::BackupFilesReply, Refusal> {
        self.check_request(sent.header.as_ref())?;
        let request = ValidatedBackupRequest::parse(sent.op)?;
        if let Some(bucket) = self.bucket(sent.block_service) {
            return Box::pin(in_bucket(bucket, request)).await;
        }
        let disk = self.disk(sent.block_service)?;
        let store = disk.store()?;
        let slot = match request {
            ValidatedBackupRequest::Put(..) | ValidatedBackupRequest::Delete(_) => {
                self.acquire_write_slot(&disk).await?
            }
            ValidatedBackupRequest::Get(_) | ValidatedBackupRequest::List { .. } => {
                self.acquire_read_slot(&disk).await?
            }
        };
        let what = format!("disk {}", disk.path().display());
        let prefix = what.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            let is_put = matches!(request, ValidatedBackupRequest::Put(..));
            on_disk(&store, request).map_err(|error| match error {
                StoreError::Refused(code) => Refusal::new(code, prefix),
                error if is_put && is_drive_failure(&error) => disk.write_fault(&error),
                error => Refusal::new(error.code(), format!("{prefix}: {error}")),
            })
        });
        outcome(task, Instant::now() + TRANSFER_MAX, || what.clone()).await
    }
}

fn is_drive_failure(error: &StoreError) -> bool {
    matches!(error, StoreError::Io { source, .. } if Errno::from_io_error(source) == Some(Errno::IO))
}

fn on_disk(store: &Store, request: ValidatedBackupRequest) -> Result<pb::BackupFilesReply, StoreError> {
    let mut reply = pb::BackupFilesReply::default();
    match request {
        ValidatedBackupRequest::Put(name, bytes) => {
            reply.has_other_bytes = store.put_backup(name, &bytes)? == BackupPutOutcome::HasOtherBytes;
        }
        ValidatedBackupRequest::Get(name) => reply.data = store.get_backup(name)?,
        ValidatedBackupRequest::List { page } => {
            // The page token is the last name of the previous page.
            let after = BackupFileName::parse(&page);
            if after.is_none() && !page.is_empty() {
                return Err(BlockError::Malformed.into());
            }
            let mut later = store.list_backups()?.into_iter().filter(|&name| Some(name) > after);
            reply.names = later.by_ref().take(BACKUP_NAMES_MAX).map(|name| name.to_string()).collect();
            reply.next_page = later.next().and(reply.names.last().cloned()).unwrap_or_default();
        }
        ValidatedBackupRequest::Delete(names) => store.delete_backups(&names)?,
    }
    Ok(reply)
}

async fn in_bucket(
    bucket: &BucketBlockService,
    request: ValidatedBackupRequest,
) -> Result<pb::BackupFilesReply, Refusal> {
    let mut reply = pb::BackupFilesReply::default();
    match request {
        ValidatedBackupRequest::Put(name, bytes) => {
            reply.has_other_bytes = bucket.put_backup(name, bytes).await? == BackupPutOutcome::HasOtherBytes;
        }
        ValidatedBackupRequest::Get(name) => reply.data = bucket.get_backup(name).await?,
        ValidatedBackupRequest::List { page } => {
            let listed = bucket.list_backups(Some(page).filter(|page| !page.is_empty())).await?;
            reply.names = listed.names;
            reply.next_page = listed.next.unwrap_or_default();
        }
        ValidatedBackupRequest::Delete(names) => bucket.delete_backups(names).await?,
    }
    Ok(reply)
}
