//! `Last-Modified` is when a key got its contents (ADR 0059). The modification time would not do, because
//! programs set it at will.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use eggs_client::{Entry, ListOptions, Metadata, Reached, Time};
use eggs_proto::names::ANCHORED;
use eggs_proto::properties::touched_at;
use eggs_s3_core::key::{self, Key};
use s3s::S3Result;

use super::{Bucket, Found, Object, seconds};
use crate::error::if_found;

const SECOND_NS: u64 = 1_000_000_000;
/// Number of old versions to read. Among the versions that ended since a given second began, only the first
/// can be older than that second.
const VERSIONS_READ: u32 = 2;

/// Adjusts a file's creation time for S3, which dates a file from when its key began to refer to it.
pub(super) fn dated(mut found: Metadata, named_at: Time) -> Metadata {
    if found.is_file() {
        found.created_at = found.created_at.max(named_at);
    }
    found
}

/// Sets a version's creation and change times to `since`, so that later changes to its file do not affect
/// them.
pub(super) fn of_version(file: Metadata, since: Time) -> Metadata {
    Metadata { created_at: since, changed_at: since, ..file }
}

/// Returns the time that replaces the time of a file's directory entry, if the entry is not what gave the
/// file its key. `moved` is the result of `Listing::key_since`, which older shards do not record.
pub(super) fn key_time(name: &[u8], moved: Option<Time>) -> Option<Time> {
    moved.or(key::is_beside(name).then_some(Time::ZERO))
}

impl Object {
    pub fn modified(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.modified_at().0)
    }

    fn modified_at(&self) -> Time {
        let &Metadata { created_at, changed_at, mtime, .. } = &self.metadata;
        if self.metadata.is_directory() {
            return created_at;
        }
        // Use the change time for a file with hard links, because its directory entries stay the same when it
        // gets new versions.
        if self.metadata.anchor().is_some() {
            return created_at.max(changed_at);
        }
        created_at.max(touched_at(mtime, changed_at))
    }
}

impl Bucket {
    /// Returns the [`key_time`] of the file that a walk has reached. This costs a request only for a file
    /// that has had another directory entry as the same version.
    pub(super) async fn key_since(&self, reached: &Reached, name: &Bytes) -> S3Result<Option<Time>> {
        if reached.entry.as_ref().is_none_or(|entry| entry.state().since == 0) {
            return Ok(key_time(name, None));
        }
        let options = ListOptions { prefix: name.clone(), page: 1, ..ListOptions::default() };
        let mut listing = reached.directory.at(self.at).list(options);
        if_found(listing.next_page().await)?;
        Ok(key_time(name, listing.key_since(name)))
    }

    /// Returns whether a client whose copy of the object is dated `date` may have different contents, which
    /// is possible because HTTP dates have whole seconds. The answer comes from history, so garbage-collected
    /// versions are not considered.
    pub async fn is_ambiguous(&self, key: &str, found: &Found, date: i64) -> S3Result<bool> {
        let Some(name) = found.name.as_ref().filter(|_| date == seconds(found.object.modified())) else {
            return Ok(false);
        };
        let file = &found.object.metadata;
        let modified_at = found.object.modified_at();
        let since = Time(modified_at.0 - modified_at.0 % SECOND_NS);
        let (directory, name) = match file.anchor() {
            Some(anchor) => (anchor, Bytes::from_static(ANCHORED)),
            None => (found.directory.inode(), name.clone()),
        };
        let ended = ListOptions {
            dead: true,
            prefix: name.clone(),
            since,
            until: modified_at.next(),
            page: VERSIONS_READ,
            ..ListOptions::default()
        };
        let mut listing = self.caller.client.list_inode(directory, ended);
        let ended = if_found(listing.next_page().await)?.flatten().unwrap_or_default();
        let is_other = |old: &Entry| old.name == name && old.target != file.inode && old.created_at >= since;
        if ended.iter().any(is_other) {
            return Ok(true);
        }
        // Look up the whole key as of just before, because its path may then have led through another
        // directory.
        let before = Bucket { at: Time(file.created_at.0.saturating_sub(1)), ..self.clone() };
        let Ok(key) = Key::parse(key) else { return Ok(false) };
        let (key, linked_at) =
            Box::pin(before.linked_key(&key)).await.ok().flatten().unwrap_or((key, Time::ZERO));
        let old = Box::pin(before.find(&key, false)).await.ok().flatten().map(|old| old.object);
        Ok(old
            .is_some_and(|old| old.metadata.inode != file.inode && old.modified_at().max(linked_at) >= since))
    }
}
