//! The versions of a name, and which of them can still be restored.

use eggs_client::internal::Internal;
use eggs_client::key_versions::{KeyVersion, VersionId};
use eggs_client::{Came, Client, KeyVersions, Version, Versions};
use eggs_proto::Time;
use futures_util::future::BoxFuture;

use crate::error::unless_missing;
use crate::{About, ClusterPath, Error, Hint, ObjectVersion, Result, Trees};

/// The versions of one name, newest first. They are read on demand, because a name may have had millions.
#[derive(Debug)]
pub struct History {
    client: Client,
    path: ClusterPath,
    versions: Versions,
    next: Option<Version>,
    /// True if no version has been returned yet and the directory has not been deleted. Names in a deleted
    /// directory cannot be undeleted individually.
    is_at_newest: bool,
    /// Whether the name is currently unused and its directory exists.
    is_free: bool,
    /// The path's S3 object versions, if the directory has versioning.
    of_key: Option<KeyVersions>,
    /// The most recent item read from `of_key`.
    last_of_key: Option<KeyVersion>,
}

/// A version in a [`History`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Revision {
    pub version: Version,
    pub earlier: Earlier,
    /// Whether the version can be undeleted under its own name: it is still deleted, and the name is free. A
    /// directory must also be the newest version.
    pub can_undelete: bool,
    pub object: ObjectVersion,
}

/// Whether a name's state just before a version is known.
#[derive(Debug, Clone)]
pub enum Earlier {
    /// The cluster knows whether the name existed and what it pointed to.
    Known,
    /// Unknown, because the previous version may have been removed permanently.
    NotKept,
    /// Unknown, because the request to the cluster failed.
    Unread(Error),
}

impl Trees {
    /// Returns all versions of a name. The parent directory of `path` is resolved at the instant `at`, in
    /// case it has since been deleted. An unset `at` means now. Fails if no version of the name is retained.
    pub fn history<'a>(&'a self, path: &'a ClusterPath, at: Time) -> BoxFuture<'a, Result<History>> {
        Box::pin(async move {
            let client = self.client.clone();
            if path.is_root() {
                return Err(Error::refused(path, "the root directory has no versions"));
            }
            let mut versions = match client.at(at).versions(path).await {
                Err(error) if error.is_not_found() && at.is_unset() => {
                    return Err(Error::refused(path.parent(), "no such file or directory")
                        .with_hint(Hint::LookEarlier));
                }
                versions => versions.map_err(|error| unread(path, error))?,
            };
            let is_at_newest = at.is_unset() || {
                let now = client.directory(path.parent().as_bytes()).await;
                now.is_ok_and(|now| now.inode() == versions.directory())
            };
            let next = versions.next().await.map_err(|error| unread(path, error))?;
            let is_free = is_at_newest && next.as_ref().is_some_and(|newest| newest.died_at.is_some());
            let view = client.at(if is_at_newest { Time::ZERO } else { at });
            let parent = unless_missing(view.directory(path.parent().as_bytes()).await).about(path)?;
            let of_key = match parent.and_then(|parent| parent.versioned()) {
                Some(_) => Some(Internal(&client).versions_at(path.as_bytes()).await.about(path)?),
                None => None,
            };
            let history = History {
                client,
                path: path.clone(),
                versions,
                next,
                is_at_newest,
                is_free,
                of_key,
                last_of_key: None,
            };
            if history.next.is_none() {
                history.check_kept(Time::ZERO.next()).await.about(path)?;
                return Err(Error::refused(path, "no such file or directory, now or in history"));
            }
            Ok(history)
        })
    }
}

fn unread(path: &ClusterPath, error: eggs_client::ClientError) -> Error {
    if !error.is_outside_grants() {
        return Error::of(path, error);
    }
    let why = format!(
        "permission denied: a file's versions are stored in its parent directory, and no grant covers {}",
        path.parent()
    );
    Error::of(path, error).reworded(|_| why)
}

impl History {
    /// Returns the next older version, or `None` after the oldest.
    pub async fn next(&mut self) -> Result<Option<Revision>> {
        let Some(version) = self.next.take() else { return Ok(None) };
        self.next = self.versions.next().await.about(&self.path)?;
        let earlier = if self.next.is_none() && version.came == Came::Created {
            self.earlier(version.created_at).await
        } else {
            Earlier::Known
        };
        let is_newest = std::mem::take(&mut self.is_at_newest);
        let can_undelete = version.owned && self.is_free && (is_newest || !version.target.is_directory());
        let id = self.id_of(&version).await.about(&self.path)?;
        let object = ObjectVersion::new(id, version.entry.state(), Internal(&self.client).lock_date());
        Ok(Some(Revision { version, earlier, can_undelete, object }))
    }

    /// Returns the S3 version id of `version`. The name's versions and its S3 versions are both ordered by
    /// the time they stopped being current, so this advances the S3 list until it reaches `version`.
    async fn id_of(&mut self, version: &Version) -> eggs_client::Result<Option<VersionId>> {
        let Some(of_key) = &mut self.of_key else { return Ok(None) };
        let end = version.died_at.unwrap_or(Time::MAX);
        while self
            .last_of_key
            .as_ref()
            .is_none_or(|last| last.is_marker() || last.entry.version_until() > end)
        {
            self.last_of_key = of_key.next().await?;
            if self.last_of_key.is_none() {
                return Ok(None);
            }
        }
        let is_same = |last: &&KeyVersion| {
            last.entry.target == version.entry.target && last.entry.version_until() > version.created_at
        };
        Ok(self.last_of_key.as_ref().filter(is_same).map(|last| last.id))
    }

    async fn earlier(&self, created_at: Time) -> Earlier {
        match self.check_kept(Time(created_at.0.saturating_sub(1).max(1))).await {
            Ok(()) => Earlier::Known,
            Err(error) if error.is_not_kept() => Earlier::NotKept,
            Err(error) => Earlier::Unread(
                Error::of(&self.path, error)
                    .reworded(|reason| format!("older versions could not be read: {reason}")),
            ),
        }
    }

    /// Fails if an entry that was in the directory at `at` has been removed permanently, because it is then
    /// unknown whether this history's name existed at that time.
    async fn check_kept(&self, at: Time) -> eggs_client::Result<()> {
        let directory = self.client.names_in(self.versions.directory(), self.path.parent().to_string())?;
        unless_missing(directory.at(at).lookup(self.path.name().unwrap_or_default()).await).map(drop)
    }
}
