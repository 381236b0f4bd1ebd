//! Object locks and legal holds of files (ADR 0081).

use bytes::Bytes;
use eggs_client_core::versions::{KeyVersion, VersionId};
use eggs_proto::names::other_of_key;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardError, Time, pb};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::internal::Internal;

/// Maximum number of attempts to lock a file that other clients concurrently replace, delete or restore.
const TRIES_MAX: usize = 16;
/// Number of a name's most recent deleted entries that are searched for a file that has just lost that name.
const DEATHS_MAX: u32 = 1024;

/// The lock that prevents a version of a file from being moved, purged or collected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectLock {
    /// When the lock expires. `None` if the version has no lock, or the lock has expired.
    pub until: Option<Time>,
    pub has_legal_hold: bool,
}

/// A change for [`Client::change_object_lock`]. Anything that is not set stays unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use]
pub struct LockChange {
    until: Time,
    legal_hold: Option<bool>,
}

impl LockChange {
    /// Locks the version until the given time. No login can shorten the lock.
    pub fn until(self, until: Time) -> LockChange {
        LockChange { until, ..self }
    }

    /// Sets or clears a legal hold, which locks the version until any writer clears it.
    pub fn legal_hold(self, is_on: bool) -> LockChange {
        LockChange { legal_hold: Some(is_on), ..self }
    }
}

/// # Object locks
impl Client {
    /// Returns the object lock of a file. Pass an S3 version id as `version` to get the lock of a replaced or
    /// deleted file.
    pub fn object_lock<'a>(
        &'a self,
        path: &'a [u8],
        version: Option<&'a str>,
    ) -> BoxFuture<'a, Result<ObjectLock>> {
        Box::pin(async move {
            let state = self.version_at(path, version).await?.state();
            let until = Some(Time(state.locked_until)).filter(|&until| until > self.lock_date());
            Ok(ObjectLock { until, has_legal_hold: state.has_legal_hold })
        })
    }

    /// Locks a file, or one `version` of it. A locked file can still be replaced or deleted, and then remains
    /// as an old version. It cannot be moved, linked or purged.
    ///
    /// # Errors
    /// - `Invalid` if the file's directory does not have the policy `object-lock`, or the file has hard
    ///   links.
    /// - [`ClientError::is_object_locked`] if the file is already locked for longer.
    pub fn change_object_lock<'a>(
        &'a self,
        path: &'a [u8],
        version: Option<&'a str>,
        change: LockChange,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let found = self.version_at(path, version).await?;
            let locked = self.lock_version(found.directory, found.to_wire(), change).await;
            locked.map_err(|error| error.on(String::from_utf8_lossy(path)))
        })
    }

    /// Changes the lock of the file that `entry` owned when it was read, following the file if the entry has
    /// changed since.
    #[doc(hidden)]
    pub fn lock_version(
        &self,
        directory: InodeId,
        mut entry: pb::VersionEntry,
        LockChange { until, legal_hold }: LockChange,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for _ in 0..TRIES_MAX {
                let op = pb::LockVersion {
                    directory: directory.0,
                    entry: Some(entry.clone()),
                    until: until.0,
                    legal_hold,
                };
                match self.change(directory, Op::LockVersion(op)).await {
                    Err(error) if error.refusal() == Some(Refusal::Changed) => {}
                    locked => return locked,
                }
                // The lookup may miss a file that is being deleted or restored at this moment. The next
                // attempt finds it.
                entry = self.present_entry(directory, &entry).await?.unwrap_or(entry);
            }
            Err(ClientError::of(ShardError::Changed, String::from_utf8_lossy(&entry.name)))
        })
    }

    /// Finds the entry of the same key that currently owns the file.
    async fn present_entry(
        &self,
        directory: InodeId,
        old: &pb::VersionEntry,
    ) -> Result<Option<pb::VersionEntry>> {
        for name in [old.name.clone()].into_iter().chain(other_of_key(&old.name).map(Bytes::from)) {
            let living = pb::List {
                directory: directory.0,
                prefix: name.clone(),
                limit: 1,
                goes_on: true,
                ..Default::default()
            };
            let dead = pb::List { dead: true, newest_first: true, limit: DEATHS_MAX, ..living.clone() };
            for list in [living, dead] {
                let page = if_found(self.shared.ask_about(directory, list).await)?.unwrap_or_default();
                let owns = |entry: &&pb::Entry| {
                    entry.name == name && entry.target == old.target && (entry.owned || entry.died_at == 0)
                };
                match page.entries.iter().find(owns) {
                    Some(entry) if entry.state().is_dropped => {
                        return Err(ClientError::not_found(String::from_utf8_lossy(&name)));
                    }
                    Some(entry) => {
                        return Ok(Some(pb::VersionEntry {
                            name,
                            died_at: entry.died_at,
                            target: old.target,
                        }));
                    }
                    None => {}
                }
            }
        }
        Ok(None)
    }

    async fn version_at(&self, path: &[u8], version: Option<&str>) -> Result<KeyVersion> {
        let what = String::from_utf8_lossy(path);
        let invalid = |text: &str| ClientError::Invalid(format!("'{text}' is not a valid version id"));
        let id = version.map(|text| VersionId::parse(text).ok_or_else(|| invalid(text))).transpose()?;
        // The directory of an old version may have been removed.
        let real = if_found(self.real_path(path).await)?.unwrap_or_else(|| path.to_vec());
        let (place, name) = self.key_of(&real).await?;
        match Internal(self).find_version(&place, &name, id).await?.filter(|found| !found.is_marker()) {
            Some(found) => Ok(found),
            None if id.is_none() && if_found(self.resolve(&real).await)?.is_some() => Err(
                ClientError::refused(Refusal::Invalid, "only a regular file can have an object lock", &what),
            ),
            None => Err(ClientError::not_found(&what)),
        }
    }
}
