//! Deletion under versioning. A request without a version id adds a delete marker, and a request with one
//! drops that version. Neither changes history.

use bytes::Bytes;
use eggs_client::key_versions::{KeyVersion, VersionId};
use eggs_client::{Directory, Dropped, InodeId, NewAttributes, Reached};
use eggs_s3_core::key::Key;
use futures_util::{StreamExt as _, stream};
use s3s::{S3Error, S3Result, s3_error};

use super::second_name::{NameTarget, targets};
use super::{Bucket, Prune, TRIES_MAX, VersionLookup};
use crate::callers::Callers;
use crate::error::{InS3 as _, QUOTA_EXCEEDED, failed, is_race};

/// The mode of a delete marker's empty file, which no program opens.
const MARKER_MODE: u32 = 0o600;
/// Maximum number of keys in one directory whose replaced versions are dropped concurrently.
const DROPS_IN_FLIGHT: usize = 16;

/// The version or marker that a deletion added or removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeletionOutcome {
    /// No version is involved.
    Plain,
    Version(VersionId),
    Marker(VersionId),
}

fn keeps_changing() -> S3Error {
    s3_error!(SlowDown, "other clients keep changing this key")
}

async fn has_object(directory: &Directory, name: &Bytes) -> S3Result<bool> {
    Ok(matches!(targets(directory, name).await?, (NameTarget::Object(_), _) | (_, NameTarget::Object(_))))
}

impl Bucket {
    fn marker_attributes(&self) -> NewAttributes {
        let key = &self.caller.key.key;
        NewAttributes { mode: MARKER_MODE, uid: key.uid, gid: key.gid, ..Default::default() }
    }

    /// Deletes these names below `path`, which the walk `reached` has followed. As in S3, a key that does not
    /// exist gets a marker too, so missing directories are created temporarily. The results are in the order
    /// of the names.
    pub async fn delete_with_markers(
        &self,
        path: &[Bytes],
        reached: Reached,
        names: &[Bytes],
    ) -> S3Result<Vec<S3Result<DeletionOutcome>>> {
        // A key cannot lead through a symbolic link, so there is nothing to delete.
        if names.is_empty() || !(reached.inode.is_directory() || reached.inode.is_file()) {
            return Ok(names.iter().map(|_| Ok(DeletionOutcome::Plain)).collect());
        }
        let mut directory = reached.directory;
        let mut is_missing = reached.depth < path.len();
        let mut results = names.iter().map(|_| Err(keeps_changing())).collect::<Vec<_>>();
        let mut left = (0..names.len()).collect::<Vec<_>>();
        let mut which = Prune::Implied;
        for _ in 0..TRIES_MAX {
            if is_missing {
                directory = match self.make_directories(path, None).await {
                    // Skip the delete markers if a quota prevents creating their directories. These keys have
                    // no objects, and deleting must work in a tree that is over its quota.
                    Err(error) if error.code().as_str() == QUOTA_EXCEEDED => {
                        for &number in &left {
                            results[number] = Ok(DeletionOutcome::Plain);
                        }
                        break;
                    }
                    made => made?,
                };
            }
            let asked = left.iter().map(|&number| names[number].clone()).collect::<Vec<_>>();
            let answers = directory.delete_with_markers(&asked, self.marker_attributes()).await;
            for (number, answer) in std::mem::take(&mut left).into_iter().zip(answers) {
                match answer {
                    Ok(marked) => {
                        which = if marked.has_unlinked { Prune::Emptied } else { which };
                        results[number] = Ok(DeletionOutcome::Marker(marked.id));
                    }
                    // A directory or a symbolic link occupies the name, so no delete marker can be created.
                    Err(error) if error.is_exists() && !has_object(&directory, &names[number]).await? => {
                        results[number] = Ok(DeletionOutcome::Plain);
                    }
                    Err(error) if is_race(&error) => left.push(number),
                    Err(error) => results[number] = Err(failed(error)),
                }
            }
            if left.is_empty() {
                break;
            }
            // Another deletion may have removed the directory because it was empty.
            is_missing = true;
        }
        let is_null =
            |number: &usize| matches!(results[*number], Ok(DeletionOutcome::Marker(VersionId::Null)));
        let nulls = (0..names.len()).filter(is_null).map(|number| names[number].clone()).collect::<Vec<_>>();
        self.drop_replaced_nulls(path, &nulls).await;
        self.prune_from(&directory, path, which).await;
        Ok(results)
    }

    /// Deletes a key if `current` is still its object, and returns `None` otherwise.
    pub async fn delete_current_with_marker(
        &self,
        key: &Key,
        directory: &Directory,
        current: &KeyVersion,
    ) -> S3Result<Option<DeletionOutcome>> {
        let marked = match directory.delete_version_with_marker(current, self.marker_attributes()).await {
            Err(error) if is_race(&error) => return Ok(None),
            marked => marked.s3()?,
        };
        if marked.id == VersionId::Null {
            self.drop_replaced_nulls(&key.directories, key.file.as_slice()).await;
        }
        self.prune_from(directory, &key.directories, Prune::Emptied).await;
        Ok(Some(DeletionOutcome::Marker(marked.id)))
    }

    /// Drops replaced `null` versions. While versioning is suspended, a new version replaces the key's `null`
    /// version. The old one is already hidden, so a failure only delays freeing its space until the next
    /// request.
    pub(super) async fn drop_replaced_nulls(&self, path: &[Bytes], names: &[Bytes]) {
        if names.is_empty() {
            return;
        }
        let Ok(found) = self.key_place(path).await else { return };
        let drops = names.iter().map(|name| self.internal().drop_hidden_versions(&found, name));
        let mut drops = stream::iter(drops.collect::<Vec<_>>()).buffer_unordered(DROPS_IN_FLIGHT);
        while let Some(dropped) = drops.next().await {
            if let Err(error) = dropped {
                tracing::debug!(%error, "a replaced version stays hidden");
            }
        }
    }

    /// Drops one version. If it was the newest, the previous version becomes the object (S3-11). A missing
    /// version is not an error.
    ///
    /// If a put has replaced the `expected` version `null`, the new object stays, as if the deletion had
    /// happened just before the put.
    pub async fn delete_version(
        &self,
        callers: &Callers,
        key: &Key,
        id: VersionId,
        expected: Option<InodeId>,
    ) -> S3Result<DeletionOutcome> {
        // This can expose an old version, so it requires the right to read old versions (S3-8).
        if self.is_unsigned()
            && let VersionLookup::Missing =
                self.for_history(callers).await?.look_up_old(key, Some(id), false).await?
        {
            return Ok(DeletionOutcome::Version(id));
        }
        let dropped = self.drop_version(key, id, expected).await;
        let has_unlinked = matches!(&dropped, Ok(Some(version)) if version.is_latest && !version.is_marker());
        self.prune(&key.directories, if has_unlinked { Prune::Emptied } else { Prune::Implied }).await;
        let was_marker = dropped?.is_some_and(|version| version.is_marker());
        Ok(if was_marker { DeletionOutcome::Marker(id) } else { DeletionOutcome::Version(id) })
    }

    async fn drop_version(
        &self,
        key: &Key,
        id: VersionId,
        expected: Option<InodeId>,
    ) -> S3Result<Option<Box<KeyVersion>>> {
        let Some(name) = &key.file else { return Ok(None) };
        for _ in 0..TRIES_MAX {
            let found = self.key_place(&key.directories).await?;
            match self.internal().drop_version(&found, name, id, expected).await {
                Ok(Dropped::Missing) => return Ok(None),
                Ok(Dropped::Done(version)) => return Ok(Some(version)),
                Ok(Dropped::NeedsDirectory(removed)) => {
                    let way = found.way_to(removed).into_iter().map(|(_, death)| death).collect::<Vec<_>>();
                    self.make_directories_along(&key.directories, None, &way).await?;
                }
                Err(error) if error.is_exists() => {
                    return Err(s3_error!(
                        OperationAborted,
                        "the version before this delete marker cannot be restored, because its key conflicts with other files"
                    ));
                }
                Err(error) if is_race(&error) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        Err(keeps_changing())
    }
}
