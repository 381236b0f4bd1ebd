//! The folder `backup` of a bucket: one object for each file ([`eggs_backup_core::Place`]).

use bytes::Bytes;
use eggs_backup_core::files::{BackupFileName, FILE_BYTES_MAX};
use eggs_cloud::{ErrorKind, Metadata};
use eggs_proto::BlockError;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::coding::Coding;
use super::{Answer, BucketBlockService};
use crate::backups::BackupPutOutcome;
use crate::limits::BUCKET_BATCH_MAX;

const BACKUP: &str = "backup/";

/// The result of reading a backup file from a bucket.
#[derive(Debug)]
pub(crate) enum BackupObjectLookup {
    File(Bytes),
    Missing,
    Corrupt,
}

/// A page of backup file names.
#[derive(Debug)]
pub(crate) struct BackupNamesPage {
    pub names: Vec<String>,
    /// The token for the next page, or `None` on the last page.
    pub next: Option<String>,
}

fn path(name: BackupFileName) -> String {
    format!("{BACKUP}{name}")
}

/// Lists a page of backup files. Objects whose names are not valid backup file names are skipped.
pub(crate) async fn list(
    objects: &eggs_cloud::Bucket,
    page: Option<String>,
) -> eggs_cloud::Result<BackupNamesPage> {
    let page = objects.list(BACKUP, page).await?;
    let names = page.objects.into_iter().map(|object| object.name);
    Ok(BackupNamesPage {
        names: names.filter(|name| BackupFileName::parse(name).is_some()).collect(),
        next: page.next,
    })
}

pub(crate) async fn read(
    objects: &eggs_cloud::Bucket,
    coding: &Coding,
    name: BackupFileName,
) -> eggs_cloud::Result<BackupObjectLookup> {
    let path = path(name);
    let bytes_max = coding.stored_size(FILE_BYTES_MAX as u64);
    let pieces = match objects.read(&path, 0, bytes_max).await {
        Ok((object, _)) if object.size > bytes_max => return Ok(BackupObjectLookup::Corrupt),
        Ok((_, pieces)) => pieces,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BackupObjectLookup::Missing),
        Err(error) if error.kind() == ErrorKind::Away => return Err(error),
        // The error may only mean that the object is empty. Servers reject a range read of an empty object,
        // each with a different error.
        Err(error) => match objects.head(&path).await? {
            Some(object) if object.size == 0 => Vec::new(),
            _ => return Err(error),
        },
    };
    Ok(coding.decode(&path, pieces).map_or(BackupObjectLookup::Corrupt, BackupObjectLookup::File))
}

async fn write(
    objects: &eggs_cloud::Bucket,
    coding: &Coding,
    name: BackupFileName,
    bytes: Bytes,
) -> eggs_cloud::Result<BackupPutOutcome> {
    let path = path(name);
    let pieces = coding.encoder(&path, bytes.len() as u64).push(bytes.clone())?;
    match objects.put_new(&path, pieces, &Metadata::new()).await {
        Err(error) if error.kind() == ErrorKind::Exists => {}
        stored => return stored.map(|()| BackupPutOutcome::Stored),
    }
    match read(objects, coding, name).await? {
        BackupObjectLookup::File(found) if found == bytes => Ok(BackupPutOutcome::Stored),
        BackupObjectLookup::File(_) | BackupObjectLookup::Corrupt => Ok(BackupPutOutcome::HasOtherBytes),
        BackupObjectLookup::Missing => {
            Err(eggs_cloud::Error::new(ErrorKind::Away, "another request is changing the object"))
        }
    }
}

impl BucketBlockService {
    pub async fn put_backup(&self, name: BackupFileName, bytes: Bytes) -> Answer<BackupPutOutcome> {
        self.identity()?;
        let _place = self.take(&self.requests, 1).await?;
        self.confirm_owner().await?;
        write(&self.objects, self.coding()?, name, bytes).await.map_err(|error| self.failure(&error))
    }

    pub async fn get_backup(&self, name: BackupFileName) -> Answer<Bytes> {
        self.identity()?;
        let _place = self.take(&self.requests, 1).await?;
        match read(&self.objects, self.coding()?, name).await.map_err(|error| self.failure(&error))? {
            BackupObjectLookup::File(bytes) => Ok(bytes),
            BackupObjectLookup::Missing => Err(self.damage(BlockError::UnknownBlock, &path(name)).await),
            BackupObjectLookup::Corrupt => Err(self.damage(BlockError::Corrupt, &path(name)).await),
        }
    }

    pub async fn list_backups(&self, page: Option<String>) -> Answer<BackupNamesPage> {
        self.identity()?;
        let _place = self.take(&self.requests, 1).await?;
        list(&self.objects, page).await.map_err(|error| self.failure(&error))
    }

    pub async fn delete_backups(&self, names: Vec<BackupFileName>) -> Answer<()> {
        self.identity()?;
        let deletions = names.into_iter().map(|name| self.delete(path(name))).collect::<Vec<_>>();
        stream::iter(deletions).buffer_unordered(BUCKET_BATCH_MAX).try_collect().await
    }
}
