//! Operations that a shard performs without the coordinator because it owns both directories. They take one
//! write instead of several.
//!
//! The coordinator can also perform all of them. [`eggs_client_core::single_shard`] decides when to fall back
//! from the shard to the coordinator (CL-16).

use bytes::Bytes;
use eggs_client_core::single_shard::{Next, next, refusal};
use eggs_proto::balance::SPREAD;
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::xattrs::find;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};
use eggs_wire::entropy;
use eggs_wire_core::retry::Backoff;
use futures_util::future::BoxFuture;

use crate::error::{ClientError, Result};
use crate::names::by_path::{check_name, done};
use crate::names::locked::MoveOutcomes;
use crate::names::walk::PathWalkOptions;
use crate::types::Made;
use crate::{Client, Directory};

impl Client {
    /// Returns whether one shard can change both directories without the coordinator.
    pub(crate) fn are_on_same_shard(&self, one: InodeId, other: InodeId) -> bool {
        one.shard() == other.shard() && self.shared.map().has_level_past
    }

    /// Runs an operation on the shard that owns both directories, without the coordinator. Returns `None` if
    /// the operation has not happened and never will, so that the caller can fall back to the coordinator.
    pub(crate) async fn write_single_shard(
        &self,
        (one, other): (InodeId, InodeId),
        op: write_op::Op,
    ) -> Result<Option<pb::WriteResult>> {
        if !self.are_on_same_shard(one, other) {
            return Ok(None);
        }
        let deadline = self.shared.deadline();
        let mut backoff = Backoff::default();
        loop {
            let results = self.shared.shard_write_once(one.shard(), vec![op.clone()], deadline).await;
            let asked =
                results.and_then(|mut all| all.pop().ok_or_else(|| ClientError::other_reply("write")));
            match next(&asked, deadline.elapsed()) {
                Next::Repeat => {
                    deadline.sleep(backoff.pause(entropy())).await;
                }
                Next::Coordinator => return Ok(None),
                Next::Return => return asked.map(Some),
            }
        }
    }

    /// Returns how new subdirectories of `directory` are placed on shards.
    pub(crate) async fn placing(&self, directory: InodeId) -> Result<pb::Placing> {
        if !self.shared.map().has_level_past {
            return Ok(pb::Placing::Unknown);
        }
        if let Some(placing) = self.shared.placings.lock().of(directory) {
            return Ok(placing);
        }
        let reply = self
            .walk_once(directory, &[], PathWalkOptions::default(), &MoveOutcomes::new(self, Time::ZERO))
            .await?;
        // If the directory was removed, the mkdir that follows reports the error.
        Ok(reply.map_or(pb::Placing::Unknown, |reply| reply.placing()))
    }

    /// Creates a chain of nested directories with one write to their parent's shard, and returns the
    /// innermost. Returns `None` if the caller must use the coordinator instead.
    pub(crate) async fn mkdir_single_shard(&self, op: pb::LocalMkdir, what: &str) -> Result<Option<Made>> {
        let parent = InodeId(op.parent);
        let count = op.names.len() as u64;
        let spreads = op.more.as_ref().is_some_and(|more| find(&more.xattrs, SPREAD).is_ok());
        let Some(result) = self.write_single_shard((parent, parent), write_op::Op::LocalMkdir(op)).await?
        else {
            return Ok(None);
        };
        match result.result {
            Some(write_result::Result::LocalMkdir(made)) => {
                let last = InodeId(made.inode.saturating_add(count.saturating_sub(1)));
                self.shared.placings.lock().learn(parent, made.placing());
                // The new directory is on the same shard as its parent, so the same placement applies.
                if !spreads && made.placing() != pb::Placing::Spreads {
                    self.shared.placings.lock().learn(last, made.placing());
                }
                Ok(Some(Made { inode: last, at: Some(Time(result.time)) }))
            }
            Some(write_result::Result::Error(error)) => {
                // The disk has filled up since the shard reported that new directories stay on it. Forget the
                // cached placement, because other shards may have free space.
                if error.code == ShardError::NoSpace.code() {
                    self.shared.placings.lock().forget(parent);
                }
                Err(ClientError::from_shard(&error, what))
            }
            _ => Err(ClientError::other_reply("mkdir")),
        }
    }
}

impl Directory {
    /// Removes `files` (files and links) from the subdirectory `directory`, and then the subdirectory itself.
    /// Takes one write if both directories are on the same shard. Returns the result for each name, and the
    /// result for the subdirectory.
    #[doc(hidden)]
    pub async fn remove_below(
        &self,
        name: impl AsRef<[u8]>,
        directory: &Directory,
        files: Vec<Bytes>,
    ) -> (Vec<Result<()>>, Result<()>) {
        self.remove(name.as_ref(), directory, files).await
    }

    fn remove<'a>(
        &'a self,
        name: &'a [u8],
        directory: &'a Directory,
        files: Vec<Bytes>,
    ) -> BoxFuture<'a, (Vec<Result<()>>, Result<()>)> {
        Box::pin(async move {
            let what = self.what(name);
            if let Err(error) = check_name(name, &what) {
                return (files.iter().map(|_| Err(error.clone())).collect(), Err(error));
            }
            if !self.client.are_on_same_shard(self.inode, directory.inode) || files.len() >= BATCH_OPS_MAX {
                let removed = directory.unlink_many(files).await;
                return (removed, self.rmdir(name).await.map(drop));
            }
            let unlink = |name: &Bytes| directory.unlinking(name.clone(), InodeId::NULL);
            let parent = self.inode.0;
            let target = directory.inode.0;
            let rmdir = pb::LocalRmdir { parent, name: Bytes::copy_from_slice(name), target };
            let ops = files.iter().map(unlink).chain([write_op::Op::LocalRmdir(rmdir)]).collect();
            let shared = &self.client.shared;
            let written = shared.shard_write_once(self.inode.shard(), ops, shared.deadline()).await;
            let mut results = match written {
                Ok(results) => results,
                Err(error) => return (files.iter().map(|_| Err(error.clone())).collect(), Err(error)),
            };
            let rmdir = results.pop().unwrap_or_default();
            let mut removed = Vec::with_capacity(files.len());
            for (name, result) in files.into_iter().zip(results) {
                removed.push(match refusal(&result) {
                    Some(ShardError::Locked) => directory.unlink(name).await,
                    _ => done(result, &directory.what(&name)),
                });
            }
            let rmdir = match refusal(&rmdir) {
                // Fall back to a regular rmdir, which waits if necessary and looks up the name's current
                // target.
                Some(error) if error != ShardError::NotFound => self.rmdir(name).await.map(drop),
                _ => done(rmdir, &what),
            };
            (removed, rmdir)
        })
    }
}
