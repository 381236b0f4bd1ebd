//! Runs the [`Job`]s of the lock core: requests to a shard, and updates to open files when a lock is
//! acquired, released or lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use eggs_client::Refusal;
use eggs_mount_core::locks::{Event, Job, Key};
use eggs_mount_core::request::NameInDir;
use eggs_mount_core::{Errno, NodeId};
use eggs_proto::lease::shard_of;
use eggs_proto::{Time, pb};
use futures_util::future::{BoxFuture, join_all};

use super::LockKeyContext;
use crate::backend::errors::MountCallError;
use crate::dispatch::RunningMount;

impl RunningMount {
    pub(super) fn run_job(self: Arc<Self>, key: Key, job: Job) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let result = self.job(key, job).await.map_err(|failure| {
                self.error_log.note("lock", &self.locked_path(key), &failure);
                if failure.errno() == Errno::FBIG { Errno::NOLCK } else { failure.errno() }
            });
            self.check_lease(key);
            self.report_lock(key, Event::Done(result));
        })
    }

    fn locked_file(&self, key: Key) -> LockKeyContext {
        self.locks().state.lock().files.get(&key).cloned().unwrap_or_default()
    }

    /// Returns a human-readable path for a locked file.
    fn locked_path(&self, key: Key) -> String {
        self.covered(key).last().map_or_else(|| "a closed file".to_owned(), |node| self.path(*node))
    }

    /// Fetches lock tickets, and returns whether one was found. A user whose rights come from grants needs a
    /// ticket to lock a file. The ticket comes with the attributes of a version.
    async fn fetch_tickets(&self, key: Key) -> Result<bool, MountCallError> {
        let mut is_found = false;
        for node in self.covered(key) {
            let file = self.names().lockable(node).filter(|file| file.identity == key.identity);
            if let Some(file) = file {
                is_found |= self.cluster.client.fetch_lock_ticket(file.inode).await? == Some(key.identity);
            }
        }
        Ok(is_found)
    }

    async fn lock_area(&self, key: Key) -> Result<u64, MountCallError> {
        let client = &self.cluster.client;
        if client.lock_area(key.identity).is_none() && self.writable.shared.wait_for_cluster().await.is_ok() {
            self.fetch_tickets(key).await?;
        }
        Ok(client.lock_area(key.identity).unwrap_or(0))
    }

    async fn job(self: &Arc<Self>, key: Key, job: Job) -> Result<pb::LockReply, MountCallError> {
        let LockKeyContext { family, mut lease, is_local, is_exclusive, .. } = self.locked_file(key);
        if lease.is_none() && !is_local && matches!(job, Job::Take(..)) {
            let area = self.lock_area(key).await?;
            lease = self.lease_for(key, area).await?;
            if let Some(file) = self.locks().state.lock().files.get_mut(&key) {
                (file.is_local, file.lease) = (lease.is_none(), lease.clone());
            }
        }
        // If there is no lease, the lock is local, so no other host can conflict with it.
        let Some(lease) = lease else { return Ok(pb::LockReply { number: 1, ..Default::default() }) };
        match job {
            Job::Take(action, range) | Job::Tell(action, range) => {
                let answer = lease.set_lock(action, key.lock(range)).await;
                if !answer.as_ref().is_err_and(eggs_client::ClientError::is_outside_grants) {
                    return Ok(answer?);
                }
                let is_found = self.fetch_tickets(key).await?;
                let answer = lease.set_lock(action, key.lock(range)).await;
                if !is_found || !answer.as_ref().is_err_and(eggs_client::ClientError::is_outside_grants) {
                    return Ok(answer?);
                }
                // The user may only read this file, so lock it locally, as in the mount of a read-only user.
                self.locks()
                    .state
                    .lock()
                    .files
                    .entry(key)
                    .and_modify(|file| (file.is_local, file.lease) = (true, None));
                return Ok(pb::LockReply { number: 1, ..Default::default() });
            }
            Job::Refresh { node, grant: Some(number) } => {
                let mut directories: BTreeSet<_> =
                    family.into_iter().map(|family| family.directory()).collect();
                for node in self.covered(key).into_iter().chain([node]) {
                    directories.extend(self.names().anchored(node).map(|place| place.directory));
                }
                let mut settled = BTreeSet::from([shard_of(key.identity)]);
                directories.retain(|directory| settled.insert(directory.shard()));
                for directory in directories {
                    self.cluster.client.settle(directory, number).await?;
                }
                self.expire_names().await?;
                self.refresh_covered(key, node).await?;
            }
            Job::Refresh { node, grant: None } => self.refresh_covered(key, node).await?,
            Job::Publish => self.publish_all(self.written_under(key), is_exclusive).await?,
            Job::Confirm => self.locks().confirm(&lease).await?,
            Job::Discard { was_locked } => self.discard(key, was_locked).await?,
            Job::LeaveLease => {
                self.locks().state.lock().files.entry(key).and_modify(|file| file.lease = None);
            }
        }
        Ok(pb::LockReply::default())
    }

    /// Returns the nodes through which programs on this host write the locked file itself.
    fn written_nodes(&self, key: Key) -> Vec<NodeId> {
        let mut nodes = self.writable.nodes();
        let names = self.names();
        nodes.retain(|node| names.lockable(*node).is_some_and(|file| file.identity == key.identity));
        nodes
    }

    /// Returns the open files that a lock covers, journals first.
    fn covered(&self, key: Key) -> Vec<NodeId> {
        let family = self.locked_file(key).family;
        let mut nodes: Vec<NodeId> =
            family.iter().flat_map(|family| self.names().open_members(family)).collect();
        nodes.extend(self.written_nodes(key));
        let (state, mut seen) = (self.locks().state.lock(), BTreeSet::new());
        let keys = family.iter().flat_map(|family| state.keys_of(family)).chain([key]);
        nodes.extend(keys.flat_map(|key| state.core.nodes(key)));
        nodes.retain(|node| seen.insert(*node));
        nodes
    }

    /// Returns the files that a lock covers and that may have changes made under the lock. Partial writes of
    /// other writers must not be published (MT-1).
    fn written_under(&self, key: Key) -> Vec<NodeId> {
        let mut nodes = self.covered(key);
        let last = self.locked_file(key).last_handle;
        nodes.retain(|node| last.is_some_and(|last| self.names().is_written_since(*node, last)));
        nodes
    }

    /// Publishes the changes of `nodes`. `with_mappings` includes changes in mapped memory, at the cost of
    /// the kernel's cached pages of the files.
    async fn publish_all(&self, nodes: Vec<NodeId>, with_mappings: bool) -> Result<(), Errno> {
        for node in nodes {
            let published = match self.writable.get(node) {
                Some(file) if !with_mappings => file.hand_over().await,
                _ => self.publish_now(node).await,
            };
            match published {
                // Ignore ESTALE: another host has removed or reused the file's name, so these changes can
                // never be published.
                Ok(()) | Err(Errno::STALE) => {}
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }

    async fn refresh_covered(self: &Arc<Self>, key: Key, node: NodeId) -> Result<(), Errno> {
        self.publish_all(self.written_nodes(key).into_iter().filter(|other| *other != node).collect(), true)
            .await?;
        let nodes: BTreeSet<NodeId> = self.covered(key).into_iter().chain([node]).collect();
        join_all(nodes.into_iter().map(|node| self.refresh(node))).await.into_iter().collect()
    }

    /// Discards the changes made under a lease that has ended. If the mount only kept the range locked and no
    /// program held it, programs notice nothing unless they have unpublished writes.
    async fn discard(self: &Arc<Self>, key: Key, was_locked: bool) -> Result<(), Errno> {
        for node in if was_locked { self.covered(key) } else { self.written_under(key) } {
            // The lease has ended, so its fence makes the cluster refuse any publication of changes.
            if was_locked || self.publish_now(node).await.is_err() {
                self.error_log.note(
                    "lock",
                    &self.path(node),
                    "lost, because the mount could not renew it in time",
                );
                let handles = self.names().handles_of(node);
                self.locks().state.lock().lost.extend(handles);
                self.lock_lost(node).await?;
            }
        }
        Ok(())
    }

    /// Removes a file that a lock covers. A database commits by removing its journal, so a delayed request
    /// must not remove the journal of the next lock holder, and must not be acknowledged.
    pub async fn remove_covered(&self, place: &NameInDir) -> Result<Option<Time>, MountCallError> {
        let directory = self.cluster.directory(place.directory)?;
        let known = self.names().version_at(place);
        let removed = match known {
            Some(version) => Some(directory.unlink_expected(&place.name, version).await),
            None => None,
        };
        self.locks().covers(place).await?;
        match removed {
            Some(Ok(_)) => Ok(None),
            Some(Err(error)) if error.refusal() != Some(Refusal::Changed) => Err(error.into()),
            _ => self.cluster.remove(place, false).await,
        }
    }
}
