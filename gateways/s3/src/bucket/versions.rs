//! Finds the versions of a key. They are entries in the directories that have had the key's path, including
//! removed directories (ADR 0080).

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::key_versions::{KeyVersion, VersionId};
use eggs_client::{Directory, KeyPlace};
use eggs_proto::versions::Versioned;
use eggs_proto::{InodeId, Time};
use eggs_s3_core::key::Key;
use http::header::{ALLOW, CONTENT_TYPE, LAST_MODIFIED};
use http::{HeaderMap, HeaderValue};
use s3s::{S3Error, S3Result, s3_error};

use super::modified;
use super::{Bucket, Found, KeySearchResult, Object};
use crate::callers::{ANONYMOUS, Callers};
use crate::error::{InS3 as _, if_found};

pub const VERSION_ID: &str = "x-amz-version-id";
const DELETE_MARKER: &str = "x-amz-delete-marker";

/// The result of looking up a key, either currently or by version id.
#[derive(Debug)]
pub enum VersionLookup {
    Object(Box<Found>),
    Marker(Box<KeyVersion>),
    Missing,
}

pub fn parse_id(text: &str) -> S3Result<VersionId> {
    VersionId::parse(text).ok_or_else(|| s3_error!(InvalidArgument, "the version id is not valid"))
}

impl Found {
    /// Returns whether the current directory entry alone identifies the version. The key has referred to the
    /// entry since `named_at`.
    pub(super) fn has_plain_version(&self, named_at: Time) -> bool {
        self.current
            .as_ref()
            .is_none_or(|current| named_at <= current.since() && !InodeId(current.entry.target).is_link())
            && !self.is_stand_in()
    }

    fn is_stand_in(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.entry.at_key().stands_for != 0)
    }

    pub fn id(&self) -> VersionId {
        self.version.as_ref().map_or(VersionId::Null, |version| version.id)
    }
}

impl Bucket {
    /// Returns the bucket's own directory, with its effective policies.
    pub async fn top(&self) -> S3Result<Directory> {
        Ok(self.reach(&[], false).await?.directory)
    }

    /// Returns the versioning state of a directory, or `None` if its objects have only the version `null`, as
    /// all objects at a past instant do.
    pub fn versioned(&self, directory: &Directory) -> Option<Versioned> {
        directory.versioned().filter(|_| self.at.is_unset())
    }

    /// Returns an object's version id for the response headers. The header is omitted without versioning.
    pub fn shown_id(&self, found: &Found) -> Option<String> {
        self.versioned(&found.directory).map(|_| found.id().to_string())
    }

    pub(super) fn is_unsigned(&self) -> bool {
        self.caller.key.key.id == ANONYMOUS
    }

    /// Returns this bucket with the identity under which the caller reads old versions and delete markers
    /// (S3-8).
    pub async fn for_history(&self, callers: &Callers) -> S3Result<Bucket> {
        Ok(Bucket { caller: callers.for_history(&self.caller).await?, ..self.clone() })
    }

    /// Returns the existing and the removed directories that these names lead to.
    pub(super) async fn key_place(&self, names: &[Bytes]) -> S3Result<KeyPlace> {
        let path = [std::slice::from_ref(&self.name), names].concat();
        let (top, place) = tokio::join!(self.top(), self.internal().key_place(&self.caller.root, &path));
        top.and(place.s3())
    }

    pub(super) fn internal(&self) -> Internal<'_> {
        Internal(&self.caller.client)
    }

    /// Determines the version id of an object that was found. The object may have been replaced meanwhile.
    pub(super) async fn settle_id(&self, key: &Key, found: &mut Found) -> S3Result<()> {
        let Some((name, current)) = key.file.as_ref().zip(found.current.as_ref()) else { return Ok(()) };
        let file = found.object.metadata.inode.0;
        let mut versions = self.internal().key_versions(&self.key_place(&key.directories).await?, name, None);
        for _ in 0..super::TRIES_MAX {
            let Some(version) = versions.next().await.s3()? else { break };
            let contents = version.entry.attributes.as_ref().and_then(|attributes| attributes.linked);
            let is_it = version.entry.target == current.entry.target
                && contents.is_none_or(|linked| linked.version == file);
            if !version.is_marker() && (is_it || version.since().0 == current.entry.at_key().stands_for) {
                found.version = Some(version);
                break;
            }
        }
        Ok(())
    }

    /// Replaces a stand-in, a file that only represents a version, with the bytes and metadata of the version
    /// itself, because any writer can change or forge a stand-in.
    async fn show_original(&self, found: &mut Found, opens: bool) -> S3Result<()> {
        let Some(version) = &found.version else { return Ok(()) };
        let Some(reader) = if_found(self.caller.client.open_version(version).await)? else { return Ok(()) };
        found.object =
            Object::new(modified::of_version(reader.metadata().clone(), found.object.metadata.created_at));
        found.reader = opens.then_some(reader);
        Ok(())
    }

    /// Returns a key's current object, or its version `id`. A delete marker results in an error, like a
    /// missing object.
    pub async fn version(
        &self,
        callers: &Callers,
        key: &str,
        id: Option<&str>,
        opens: bool,
    ) -> S3Result<Found> {
        let id = id.map(parse_id).transpose()?;
        let version = match Key::parse(key) {
            Ok(key) => self.look_up_through_links(callers, &key, id, opens).await?,
            Err(_) => self.top().await.map(|_| VersionLookup::Missing)?,
        };
        match version {
            VersionLookup::Object(found) => Ok(*found),
            VersionLookup::Marker(marker) => Err(refusal(id, Some(&marker))),
            VersionLookup::Missing => Err(refusal(id, None)),
        }
    }

    /// Works like [`Bucket::look_up`], but follows symbolic links if the key has no object of its own.
    async fn look_up_through_links(
        &self,
        callers: &Callers,
        key: &Key,
        id: Option<VersionId>,
        opens: bool,
    ) -> S3Result<VersionLookup> {
        let searched = self.search(key, opens).await?;
        if searched.found.is_none()
            && searched.may_have_link
            && let Some((target, since)) = Box::pin(self.linked_key(key)).await?
            && let VersionLookup::Object(mut found) =
                Box::pin(self.look_up(callers, &target, id, opens)).await?
        {
            found.object.metadata = modified::dated(found.object.metadata, since);
            return Ok(VersionLookup::Object(found));
        }
        self.choose_version(callers, key, searched, id, opens).await
    }

    /// Looks up the version `id`, or else the newest one. For the current object, and for a key without
    /// versioning, this costs the same as [`Bucket::find`].
    pub async fn look_up(
        &self,
        callers: &Callers,
        key: &Key,
        id: Option<VersionId>,
        opens: bool,
    ) -> S3Result<VersionLookup> {
        let searched = self.search(key, opens).await?;
        self.choose_version(callers, key, searched, id, opens).await
    }

    async fn choose_version(
        &self,
        callers: &Callers,
        key: &Key,
        KeySearchResult { found, is_versioned, .. }: KeySearchResult,
        id: Option<VersionId>,
        opens: bool,
    ) -> S3Result<VersionLookup> {
        if let Some(mut found) = found.filter(|found| id.is_none_or(|id| id == found.id())) {
            if found.is_stand_in() {
                Box::pin(self.show_original(&mut found, opens)).await?;
            }
            if let (Some(VersionId::Inode(_)), Some(version)) = (id, &found.version) {
                found.object.metadata = modified::of_version(found.object.metadata, version.since());
            }
            return Ok(VersionLookup::Object(Box::new(found)));
        }
        // An unsigned request for a missing key must get 404, whatever history has.
        if !is_versioned || (id.is_none() && self.is_unsigned()) {
            return Ok(VersionLookup::Missing);
        }
        Box::pin(self.for_history(callers).await?.look_up_old(key, id, opens)).await
    }

    pub(super) async fn look_up_old(
        &self,
        key: &Key,
        id: Option<VersionId>,
        opens: bool,
    ) -> S3Result<VersionLookup> {
        let Some(name) = &key.file else { return Ok(VersionLookup::Missing) };
        let client = &self.caller.client;
        let place = self.key_place(&key.directories).await?;
        let Some(version) = self.internal().find_version(&place, name, id).await.s3()? else {
            return Ok(VersionLookup::Missing);
        };
        if version.is_marker() {
            return Ok(VersionLookup::Marker(Box::new(version)));
        }
        let open = async { if opens { client.open_version(&version).await.map(Some) } else { Ok(None) } };
        let Some((metadata, reader)) = if_found(tokio::try_join!(client.version_metadata(&version), open))?
        else {
            return Ok(VersionLookup::Missing);
        };
        let directory = match place.living {
            Some(directory) => directory,
            None => self.reach(&key.directories, false).await?.directory,
        };
        Ok(VersionLookup::Object(Box::new(Found {
            object: Object::new(modified::of_version(metadata, version.since())),
            directory,
            name: Some(version.entry.name.clone()),
            reader,
            version: Some(version),
            current: None,
        })))
    }
}

/// Returns the error for a read that found no object. Its headers say whether a delete marker is the reason.
fn refusal(id: Option<VersionId>, marker: Option<&KeyVersion>) -> S3Error {
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    headers.insert(DELETE_MARKER, HeaderValue::from_static(if marker.is_some() { "true" } else { "false" }));
    if let Some(value) = marker.and_then(|marker| HeaderValue::try_from(marker.id.to_string()).ok()) {
        headers.insert(VERSION_ID, value);
    }
    let mut error = match (id, marker) {
        (None, _) => s3_error!(NoSuchKey, "the key does not exist"),
        (Some(_), None) => s3_error!(NoSuchVersion, "the key has no version with this id"),
        (Some(_), Some(marker)) => {
            let date = eggs_client::system_time(marker.since()).map(httpdate::fmt_http_date);
            headers.extend(
                date.and_then(|date| HeaderValue::try_from(date).ok()).map(|date| (LAST_MODIFIED, date)),
            );
            headers.insert(ALLOW, HeaderValue::from_static("DELETE"));
            s3_error!(MethodNotAllowed, "this version is a delete marker")
        }
    };
    error.set_headers(headers);
    error
}
