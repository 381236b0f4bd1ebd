//! Finds the objects of a bucket. `publish` gives files their keys, `directories` makes and removes what is
//! on their way, and `list` reads pages for the core.

mod directories;
mod list;
mod publish;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use eggs_client::{Directory, FileReader, ListOptions, Metadata, NewEntry, Reached, Refusal, Time};
use eggs_s3_core::key::{self, Key};
use eggs_s3_core::list::Shown;
use eggs_s3_core::record::{self, IMPLIED, RECORD, Record, Sum};
use eggs_trees::DirectoryPaths;
use s3s::dto::ETag;
use s3s::{S3ErrorCode, S3Result, s3_error};

use crate::callers::Caller;
use crate::error::{InS3 as _, if_found};
use crate::sums;

/// How often a change begins again because another client has changed its names.
pub const TRIES_MAX: usize = 32;

#[derive(Debug, Clone)]
pub struct Bucket {
    pub caller: Arc<Caller>,
    /// Of its directory.
    pub name: Bytes,
    /// The instant of its snapshot; unset is now.
    at: Time,
}

/// A file or directory, as S3 sees it.
#[derive(Debug)]
pub struct Object {
    pub metadata: Metadata,
    pub record: Record,
}

/// An object, and where it is.
#[derive(Debug)]
pub struct Found {
    pub object: Object,
    /// The object is this directory itself if it has no name.
    pub directory: Directory,
    pub name: Option<Bytes>,
    pub reader: Option<FileReader>,
}

impl Object {
    pub fn new(metadata: Metadata) -> Object {
        let record =
            Record::read(&metadata.xattrs, metadata.inode.0, (metadata.size, metadata.crc.unwrap_or(0)));
        Object { metadata, record }
    }

    pub fn etag(&self) -> ETag {
        ETag::Strong(self.record.etag.clone())
    }

    pub fn sum(&self) -> Sum {
        self.record.sum.clone().unwrap_or_else(|| sums::of_file(self.record.of.1))
    }

    /// HTTP has no times before 1970. A directory's own time changes with its entries.
    pub fn modified(&self) -> SystemTime {
        let time = if self.metadata.is_directory() { self.metadata.created_at } else { self.metadata.mtime };
        SystemTime::UNIX_EPOCH + Duration::from_nanos(time.0.cast_signed().max(0).cast_unsigned())
    }
}

pub fn seconds(time: SystemTime) -> i64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs().cast_signed())
}

/// Whether a directory is an object. An implied one stays if an admin has given it policies, and then counts
/// as one of a mount.
pub fn shown(directory: Metadata) -> Shown<Metadata> {
    let has = |name| record::find(&directory.xattrs, name).is_some();
    if has(RECORD) {
        Shown::Always(directory)
    } else if has(IMPLIED) && directory.policies.as_ref().is_none_or(|own| *own == Default::default()) {
        Shown::Never
    } else {
        Shown::WhileEmpty(directory)
    }
}

/// That of a snapshot of a bucket. If the root of the key has moved, the snapshot may be of its present or
/// its first place.
async fn instant(caller: &Caller, bucket: &str, snapshot: &str) -> S3Result<Time> {
    let stored = &caller.key.key;
    let present = DirectoryPaths::new(&caller.client).of_keys(vec![stored.clone()]).await.s3()?;
    for key in present.iter().map(|(key, _)| key).chain([stored]) {
        match caller.client.snapshot(snapshot, [&key.root_path[..], b"/", bucket.as_bytes()].concat()).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::Other)) => {}
            found => return Ok(found.s3()?.instant),
        }
    }
    Err(s3_error!(NoSuchBucket, "{bucket} has no snapshot of this name, or several"))
}

impl Bucket {
    /// Only a snapshot is looked up here. Other buckets are found with the walk to a key.
    pub async fn new(caller: &Arc<Caller>, name: &str) -> S3Result<Bucket> {
        let (name, snapshot) = key::bucket(name);
        let mut at = Time::ZERO;
        if let Some(snapshot) = snapshot {
            at = instant(caller, name, snapshot).await?;
        }
        Ok(Bucket { caller: Arc::clone(caller), name: Bytes::copy_from_slice(name.as_bytes()), at })
    }

    /// Follows names from the bucket's directory as far as they are directories.
    pub async fn reach(&self, names: &[Bytes], opens: bool) -> S3Result<Reached> {
        let path = Vec::from_iter([&self.name].into_iter().chain(names).cloned());
        let mut reached = self.caller.root.at(self.at).reach(path, opens).await.s3()?;
        reached.depth = reached
            .depth
            .checked_sub(1)
            .ok_or_else(|| s3_error!(NoSuchBucket, "the bucket does not exist"))?;
        Ok(reached)
    }

    /// The directory that all these names lead to.
    pub async fn directory(&self, names: &[Bytes]) -> S3Result<Option<Reached>> {
        Ok(Some(self.reach(names, false).await?).filter(|reached| reached.depth == names.len()))
    }

    /// As [`Bucket::find`], for a key that must exist.
    pub async fn get(&self, key: &str, opens: bool) -> S3Result<Found> {
        let found = match Key::parse(key) {
            Ok(key) => self.find(&key, opens).await?,
            Err(_) => self.reach(&[], false).await.map(|_| None)?,
        };
        found.ok_or_else(|| s3_error!(NoSuchKey, "the key does not exist"))
    }

    /// A file with its own name takes one request.
    pub async fn find(&self, key: &Key, opens: bool) -> S3Result<Option<Found>> {
        let Some(name) = &key.file else { return self.find_directory(&key.directories).await };
        let mut is_directory = false;
        for name in [Some(name.clone()), key::beside(name)].into_iter().flatten() {
            let path = [&key.directories[..], std::slice::from_ref(&name)].concat();
            let mut reached = match self.reach(&path, opens).await {
                // The caller may have a grant for that directory, and none for the names beside it.
                Err(error) if is_directory && *error.code() == S3ErrorCode::AccessDenied => break,
                reached => reached?,
            };
            is_directory = reached.depth == path.len();
            let reader = reached.take_reader().s3()?;
            let Reached { depth, directory, metadata, .. } = reached;
            if depth < key.directories.len() {
                break;
            }
            if let Some(metadata) = metadata.filter(Metadata::is_file) {
                return Ok(Some(Found {
                    object: Object::new(metadata),
                    directory,
                    name: Some(name),
                    reader,
                }));
            }
        }
        Ok(None)
    }

    async fn find_directory(&self, names: &[Bytes]) -> S3Result<Option<Found>> {
        let Some(Reached { directory, metadata: Some(metadata), .. }) = self.directory(names).await? else {
            return Ok(None);
        };
        let metadata = match shown(metadata) {
            Shown::Always(metadata) => metadata,
            Shown::WhileEmpty(metadata) if self.is_empty(&directory).await? => metadata,
            _ => return Ok(None),
        };
        Ok(Some(Found { object: Object::new(metadata), directory, name: None, reader: None }))
    }

    pub async fn is_empty(&self, directory: &Directory) -> S3Result<bool> {
        let mut listing = directory.at(self.at).list(ListOptions { page: 1, ..ListOptions::default() });
        Ok(if_found(listing.next_page().await)?.flatten().is_none())
    }

    /// Begins a new entry that belongs to the key's owner.
    pub fn make<'a>(&self, directory: &'a Directory, name: &[u8]) -> NewEntry<'a> {
        directory.make(name).owner(self.caller.key.key.uid, self.caller.key.key.gid)
    }
}
