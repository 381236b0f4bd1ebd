//! Deletion of S3 keys under versioning: adding delete markers, and dropping single versions. The core's
//! [`Planner`] decides which operations to send.

use bytes::Bytes;
use eggs_client_core::versions::{Dropping, KeyVersion, Plan, Planner, Step, VersionId, deletion};
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::names::other_of_key;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, ShardError, Time, pb};
use futures_util::future::BoxFuture;

use super::key_place::KeyPlace;
use crate::connection::link_count::mark;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::internal::Internal;
use crate::names::by_path::{done_at, is_changed, link_reply};
use crate::types::{Death, MoreAttributes, NewAttributes, Replace};
use crate::{Client, Directory};

/// Maximum number of times that the deletion (drop) of a version is planned while other clients keep changing
/// the key. Each retry means that another client has made progress.
const TRIES_MAX: usize = 64;
/// Maximum number of operations needed to delete one S3 key: two unlinks and a delete marker.
const OPS_PER_KEY_MAX: usize = 3;
/// Maximum number of rounds of page reads when searching for `null` versions that a write has hidden. Older
/// versions that the search does not reach stay hidden.
const HIDDEN_READS_MAX: usize = 16;

/// A new delete marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marked {
    pub id: VersionId,
    /// Whether the key had a living file.
    pub has_unlinked: bool,
}

/// The result of [`Client::drop_version`].
#[derive(Debug, Clone, PartialEq)]
pub enum Dropped {
    Missing,
    Done(Box<KeyVersion>),
    /// Deleting the version would restore an older version in this removed directory, whose path has no live
    /// directory. The caller must undelete the directory or create a new one, and retry.
    NeedsDirectory(InodeId),
}

/// The outcome of the operations that delete one key.
struct Deletion {
    marker: Result<VersionId>,
    has_unlinked: bool,
}

impl Deletion {
    fn finish(self) -> Result<Marked> {
        Ok(Marked { id: self.marker?, has_unlinked: self.has_unlinked })
    }
}

fn is_expected(version: &KeyVersion, expected: Option<InodeId>) -> bool {
    expected.is_none_or(|expected| expected.0 == version.entry.target)
}

impl Directory {
    /// Deletes the S3 keys whose primary (first) names are `names`. Each key is deleted in one write together
    /// with its delete marker. The results are in the order of `names`.
    #[doc(hidden)]
    pub fn delete_with_markers<'a>(
        &'a self,
        names: &'a [Bytes],
        owner: NewAttributes,
    ) -> BoxFuture<'a, Vec<Result<Marked>>> {
        Box::pin(async move {
            let mut results = Vec::with_capacity(names.len());
            for batch in names.chunks(BATCH_OPS_MAX / OPS_PER_KEY_MAX) {
                let ops =
                    batch.iter().map(|name| deletion(self.inode, name, name, owner)).collect::<Vec<_>>();
                let mut answers = match self.client.shared.shard_write(self.inode.shard(), ops.concat()).await
                {
                    Ok(answers) => answers.into_iter(),
                    Err(error) => {
                        results.extend(batch.iter().map(|_| Err(error.clone())));
                        continue;
                    }
                };
                for (name, ops) in batch.iter().zip(&ops) {
                    let first = self.deletion_of(name, answers.by_ref().take(ops.len()).collect());
                    results.push(self.mark_under_second_name(name, first, owner).await);
                }
            }
            results
        })
    }

    /// Deletes a key only if `found` is still its living version.
    ///
    /// # Errors
    /// `Changed` if the key now has another file.
    #[doc(hidden)]
    pub fn delete_version_with_marker<'a>(
        &'a self,
        found: &'a KeyVersion,
        owner: NewAttributes,
    ) -> BoxFuture<'a, Result<Marked>> {
        Box::pin(async move {
            let name = &found.entry.name;
            let marker =
                pb::AddMarker { directory: self.inode.0, name: name.clone(), attributes: Some(owner) };
            let ops = vec![
                self.unlinking(name.clone(), InodeId(found.entry.target)),
                write_op::Op::AddMarker(marker),
            ];
            let answers = self.client.shared.shard_write(self.inode.shard(), ops).await?;
            match self.deletion_of(name, answers).finish() {
                Err(error) if error.is_exists() => Err(ClientError::of(ShardError::Changed, self.what(name))),
                marked => marked,
            }
        })
    }

    /// Puts the delete marker under the S3 key's alternate (second) name if the primary name is taken by
    /// something other than a file.
    async fn mark_under_second_name(
        &self,
        name: &Bytes,
        first: Deletion,
        owner: NewAttributes,
    ) -> Result<Marked> {
        let is_taken = first.marker.as_ref().is_err_and(ClientError::is_exists);
        let Some(second) = other_of_key(name).filter(|_| is_taken) else { return first.finish() };
        let ops = deletion(self.inode, name, &second.into(), owner);
        let answers = self.client.shared.shard_write(self.inode.shard(), ops).await?;
        let mut again = self.deletion_of(name, answers);
        again.has_unlinked |= first.has_unlinked;
        again.finish()
    }

    /// Interprets `answers`, which contains the results of the unlinks followed by the result of adding the
    /// delete marker. Adding the marker fails if a file was not unlinked.
    fn deletion_of(&self, name: &Bytes, mut answers: Vec<pb::WriteResult>) -> Deletion {
        let what = self.what(name);
        let id = |(reply, _): (pb::LinkReply, Time)| {
            VersionId::of(self.versioned().as_ref(), InodeId(reply.inode), Time(reply.created_at))
        };
        let marker = link_reply(answers.pop().unwrap_or_default(), &what).map(id);
        Deletion { marker, has_unlinked: answers.into_iter().any(|answer| done_at(answer, &what).is_ok()) }
    }
}

impl<'a> Internal<'a> {
    /// Deletes one version of the S3 key whose primary (first) name is `name`. If that was the latest
    /// version, the previous file becomes current again. History is not changed.
    ///
    /// The version id `null` refers to different files over time. If `expected` is set, a version whose entry
    /// has a different target therefore counts as missing.
    ///
    /// # Errors
    /// - `PermissionDenied` if the version is locked.
    /// - `Exists` if the version is an implied delete marker (a deletion that left no marker) whose file
    ///   cannot be restored.
    /// - `NotFound` or `Changed` if other clients have removed the directory, or keep changing the key.
    pub fn drop_version(
        self,
        place: &'a KeyPlace,
        name: &'a Bytes,
        id: VersionId,
        expected: Option<InodeId>,
    ) -> BoxFuture<'a, Result<Dropped>> {
        Box::pin(async move {
            if place.place.versioned.is_none() {
                return self.0.drop_only_version(place, name, id, expected).await;
            }
            let what = String::from_utf8_lossy(name).into_owned();
            let mut place = place.clone();
            match place.claim_unversioned_times().await {
                Err(error) if error.refusal().is_some() => {}
                claimed => claimed?,
            }
            for _ in 0..TRIES_MAX {
                let (plan, left) = place.plan_drop(name, id).await?;
                let plan = match plan {
                    Plan::Missing => return Ok(Dropped::Missing),
                    Plan::NeedsDirectory(version) => return Ok(Dropped::NeedsDirectory(version.directory)),
                    Plan::Blocked => return Err(ClientError::of(ShardError::Exists, &what)),
                    Plan::Drop(plan) if is_expected(&plan.version, expected) => plan,
                    Plan::Drop(_) => return Ok(Dropped::Missing),
                };
                let copied = left.as_ref().filter(|_| plan.undelete.is_some());
                // The file of the version to restore may have been purged through another path.
                if let Some(gone) = copied
                    && if_found(self.0.open_version(gone).await)?.is_none()
                {
                    self.drop_version(&place, name, gone.id, None).await?;
                    continue;
                }
                match self.0.execute_drop_plan(&plan, left.as_ref(), &what).await {
                    Ok(()) if plan.is_partial => {}
                    Ok(()) => {
                        if let Some(original) = copied {
                            self.drop_stray_copy(&place, name, original).await?;
                        }
                        return Ok(Dropped::Done(Box::new(plan.version)));
                    }
                    Err(error) if matches!(error.refusal(), Some(Refusal::Changed | Refusal::NotOwned)) => {}
                    Err(error) => return Err(error),
                }
            }
            Err(ClientError::of(ShardError::Changed, &what))
        })
    }

    /// Deletes the copy that was written to replace `original`, if the copy shows up as a separate version.
    /// This happens when another client deleted the original while the copy was being written.
    async fn drop_stray_copy(self, place: &KeyPlace, name: &Bytes, original: &KeyVersion) -> Result<()> {
        let latest = self.find_version(place, name, None).await?;
        match latest
            .filter(|latest| !latest.is_marker() && latest.entry.at_key().stands_for == original.since().0)
        {
            Some(copy) => self.drop_version(place, name, copy.id, None).await.map(drop),
            None => Ok(()),
        }
    }

    /// Drops the `null` versions of a key that a newer `null` version hides, to reclaim their space.
    pub fn drop_hidden_versions(self, place: &'a KeyPlace, name: &'a Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut versions = self.key_versions(place, name, None);
            let mut planner = Planner::new(VersionId::Null);
            let mut reads = 0;
            while reads < HIDDEN_READS_MAX {
                let step = versions.step().await?;
                reads += usize::from(matches!(step, Step::Read(_)));
                if planner.take(step).is_break() {
                    break;
                }
            }
            let what = String::from_utf8_lossy(name).into_owned();
            for op in planner.drop_hidden(&versions.reader) {
                let sent = self.0.send_drop(&op, &what).await;
                // If another client has changed the key, that client deletes the hidden version, so ignore
                // the error.
                if !is_changed(&sent) {
                    sent?;
                }
            }
            Ok(())
        })
    }
}

impl KeyPlace {
    /// Plans the deletion (drop) of a version. A version that another client restores concurrently may be
    /// missed, so a miss can trigger a second search.
    async fn plan_drop(&self, name: &Bytes, id: VersionId) -> Result<(Plan, Option<KeyVersion>)> {
        let mut versions = self.versions_up_to(name, id);
        match versions.plan(id).await? {
            (Plan::Missing, _) if versions.reader.has_met_departed() => {
                self.with_revived().await?.versions_up_to(name, id).plan(id).await
            }
            planned => Ok(planned),
        }
    }
}

impl Client {
    /// Drops the only version of a key without versioning, where there is no older version to restore.
    async fn drop_only_version(
        &self,
        place: &KeyPlace,
        name: &Bytes,
        id: VersionId,
        expected: Option<InodeId>,
    ) -> Result<Dropped> {
        let found = Internal(self).find_version(place, name, Some(id)).await?;
        let Some(version) = found.filter(|version| is_expected(version, expected)) else {
            return Ok(Dropped::Missing);
        };
        let directory = self.names_in(version.directory, "")?;
        directory.unlink_expected(&version.entry.name, InodeId(version.entry.target)).await?;
        Ok(Dropped::Done(Box::new(version)))
    }

    /// Writes a copy of a version to its S3 key, as a substitute for a file that cannot itself be restored.
    async fn stand_in(&self, version: &KeyVersion, directory: InodeId, name: &Bytes) -> Result<()> {
        let directory = self.directory_inode(directory).await?;
        let source = self.open_version(version).await?;
        let file = source.metadata();
        let attributes =
            NewAttributes { mode: file.mode, uid: file.uid, gid: file.gid, mtime: Some(file.mtime.0) };
        let more = MoreAttributes { xattrs: file.xattrs.clone(), ..MoreAttributes::default() };
        let new =
            directory.make(name).replace(Replace::Refuse).attributes(Some(attributes)).more_attributes(more);
        let mut writer = new.size_hint(source.size()).writer().await?;
        Internal(self).set_new_version(
            &mut writer,
            pb::NewVersion { stands_for: version.since().0, ..Default::default() },
        );
        writer.write_range(&source, 0..source.size(), &mut drop).await?;
        writer.finish().await.map(drop)
    }

    /// Executes the plan for deleting (dropping) a version. `left` is the newest version that remains.
    async fn execute_drop_plan(&self, plan: &Dropping, left: Option<&KeyVersion>, what: &str) -> Result<()> {
        let mut is_dropped = false;
        let sent = async {
            for op in &plan.ops {
                self.drop_within_quota(op, what).await?;
                is_dropped |= op.dropped == Some(plan.version.to_wire());
            }
            let Some(op) = &plan.undelete else { return Ok(()) };
            if let Some(left) = left.filter(|_| self.shared.map().has_level_0_5_0) {
                return Box::pin(self.stand_in(left, InodeId(op.new_directory), &op.new_name)).await;
            }
            let death = Death {
                directory: InodeId(op.directory),
                name: op.name.clone(),
                target: InodeId(op.target),
                created_at: Time::ZERO,
                died_at: Time(op.died_at),
                owned: true,
            };
            self.undelete(&death, InodeId(op.new_directory), &op.new_name).await.map(drop)
        };
        match sent.await {
            // The version was deleted, and only restoring the newest remaining version was rejected. That
            // version stays hidden under an implied delete marker.
            Err(error) if is_dropped && error.refusal().is_some() => Ok(()),
            sent => sent,
        }
    }

    /// Sends the deletion (drop) of a version in such a way that it succeeds even if the tree is over quota.
    /// If restoring the previous version would exceed a quota, that version stays hidden under an implied
    /// delete marker.
    async fn drop_within_quota(&self, op: &pb::DropVersion, what: &str) -> Result<()> {
        let unlinks = op.unlinked().is_some();
        match self.send_drop(op, what).await {
            Err(error) if unlinks && error.is_over_quota() => {
                self.send_drop(&pb::DropVersion { revive_as: Bytes::new(), ..op.clone() }, what).await
            }
            sent => sent,
        }
    }

    async fn send_drop(&self, op: &pb::DropVersion, what: &str) -> Result<()> {
        let directory = InodeId(op.directory);
        let result = self.shared.write_one(directory, write_op::Op::DropVersion(op.clone())).await?;
        let at = done_at(result, &what)?;
        let unlinked = op.unlinked().into_iter();
        let revived = op.newest.iter().filter(|_| !op.revive_as.is_empty());
        let mut marks = unlinked.map(|entry| mark(entry.target, false, at.0)).collect::<Vec<_>>();
        marks.extend(revived.map(|entry| mark(entry.target, true, at.0)));
        self.shared.mark_links(directory.shard(), marks).await;
        Ok(())
    }
}
