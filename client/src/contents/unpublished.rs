//! Tracks the files that this client has started but not published (CL-15). Their deadlines are extended
//! while their writers exist, and the files are abandoned when the writers are dropped.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use eggs_client_core::keepalive::{Batch, KEEP_AFTER};
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, Retry, ServiceError, ShardError, ShardId, pb};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Result};

/// Number of shards that are contacted concurrently, so that an unresponsive shard does not delay the files
/// on other shards.
const SHARDS_IN_FLIGHT: usize = 16;

/// Files being written on one shard, with their cookies. On drop, the unpublished files are abandoned, unless
/// they were left for another process to resume.
#[derive(Debug)]
pub(crate) struct Unpublished {
    shared: Arc<ClientShared>,
    shard: ShardId,
    files: BTreeMap<InodeId, u64>,
    left: bool,
    /// The runtime that abandons the files, stored because a writer may be dropped on any thread.
    runtime: Handle,
}

impl Unpublished {
    /// Starts files on a shard, and returns a result for each operation. The request continues even if the
    /// writer is dropped, so that files which no longer have a writer are abandoned too.
    pub async fn begin(
        shared: &Arc<ClientShared>,
        shard: ShardId,
        ops: Vec<write_op::Op>,
    ) -> Result<(Vec<pb::WriteResult>, Unpublished)> {
        let sender = Arc::clone(shared);
        Unpublished::begun_by(shared, shard, Box::pin(async move { sender.shard_write(shard, ops).await }))
            .await
    }

    /// Like `begin`, for any write that starts files.
    pub async fn begun_by(
        shared: &Arc<ClientShared>,
        shard: ShardId,
        write: BoxFuture<'static, Result<Vec<pb::WriteResult>>>,
    ) -> Result<(Vec<pb::WriteResult>, Unpublished)> {
        let shared = shared.clone();
        let runtime = Handle::current();
        let mut begun = Unpublished { shared, shard, files: BTreeMap::new(), left: false, runtime };
        let tasks = begun.shared.tasks.clone();
        let asking = tasks.spawn(async move {
            let asked = begun.shared.elapsed();
            let results = write.await?;
            for result in &results {
                if let Some(write_result::Result::Eden(reply)) = &result.result {
                    begun.files.insert(InodeId(reply.file), reply.cookie);
                }
            }
            begun.shared.keep(&begun.files, asked).map(|()| (results, begun))
        });
        asking.await.map_err(|error| ClientError::local("files to write", std::io::Error::other(error)))?
    }

    /// Adopts an unfinished file that another writer left to be resumed. `asked` is the time of the request
    /// with which the caller extends the file's deadline.
    pub fn again(
        shared: &Arc<ClientShared>,
        file: InodeId,
        cookie: u64,
        asked: Duration,
    ) -> Result<Unpublished> {
        let mut begun = Unpublished::of(shared, file, cookie, asked)?;
        begun.leave();
        Ok(begun)
    }

    /// Takes ownership of an unfinished file that was started on the cluster before this writer existed.
    pub fn of(
        shared: &Arc<ClientShared>,
        file: InodeId,
        cookie: u64,
        asked: Duration,
    ) -> Result<Unpublished> {
        let shared = shared.clone();
        let runtime = Handle::current();
        let files = BTreeMap::from([(file, cookie)]);
        shared.keep(&files, asked)?;
        Ok(Unpublished { shared, shard: file.shard(), files, left: false, runtime })
    }

    /// Marks the files as resumable. Dropping this value then leaves them on the cluster until their
    /// deadlines, so that another process can resume them.
    pub fn leave(&mut self) {
        self.left = true;
        let mut keeper = self.shared.keeper.lock();
        self.files.keys().for_each(|&file| keeper.leave(file));
    }

    /// Stops tracking a file, because it has been published.
    pub fn published(&mut self, file: InodeId) {
        self.files.remove(&file);
        self.shared.keeper.lock().forget(file);
    }

    /// Abandons the unpublished files, and waits for the shard's reply.
    pub async fn give_up(mut self) {
        if let Some(batch) = self.take() {
            self.shared.abandon(batch).await;
        }
    }

    fn take(&mut self) -> Option<Batch> {
        let files = std::mem::take(&mut self.files);
        for &file in files.keys() {
            self.shared.keeper.lock().forget(file);
        }
        (!files.is_empty()).then(|| (self.shard, files.into_iter().collect()))
    }
}

impl Drop for Unpublished {
    fn drop(&mut self) {
        let Some(batch) = self.take().filter(|_| !self.left) else { return };
        let shared = self.shared.clone();
        self.shared.tasks.spawn_on(async move { shared.abandon(batch).await }, &self.runtime);
    }
}

/// # Stopping all writers
impl Client {
    /// Abandons all files that this client and its clones are writing, and waits for the cluster to confirm.
    /// Intended for a program that is shutting down: no file can be started afterwards. Files that another
    /// process may resume ([`crate::FileWriter::leave`]) are kept.
    pub async fn give_up(&self) {
        let batches = self.shared.keeper.lock().end();
        stream::iter(batches).for_each_concurrent(SHARDS_IN_FLIGHT, |batch| self.shared.abandon(batch)).await;
        self.shared.give_back_all_places().await;
    }
}

impl ClientShared {
    /// Starts extending the deadlines of these files, so that they do not expire.
    fn keep(self: &Arc<Self>, files: &BTreeMap<InodeId, u64>, asked: Duration) -> Result<()> {
        let mut keeper = self.keeper.lock();
        if !files.iter().all(|(&file, &cookie)| keeper.begin(file, cookie, asked)) {
            return Err(ClientError::Invalid("the client is shutting down".to_owned()));
        }
        drop(keeper);
        let mut keeping = self.keeping.lock();
        // If the task ended with its runtime, restart it on the current runtime.
        if !files.is_empty() && keeping.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            *keeping = Some(AbortOnDropHandle::new(tokio::spawn(keep(Arc::downgrade(self)))));
        }
        Ok(())
    }

    /// Extends the deadlines of a batch of files. Extensions that get no reply are retried later.
    async fn extend_deadlines(self: &Arc<Self>, (shard, files): Batch) {
        let asked = self.elapsed();
        let extend = |&(file, cookie): &(InodeId, u64)| {
            write_op::Op::ExtendEden(pb::ExtendEden {
                file: file.0,
                cookie,
                certify: None,
                span: None,
                ..Default::default()
            })
        };
        let results = match self.shard_write(shard, files.iter().map(extend).collect()).await {
            Ok(results) => results,
            Err(error) => {
                return tracing::warn!(%shard, %error, "deadlines of unfinished files not extended yet");
            }
        };
        for ((file, _), result) in files.into_iter().zip(results) {
            match result.result {
                Some(write_result::Result::Error(error)) if is_permanent(&error) => {
                    // The file has been published or abandoned in the meantime, possibly so recently that its
                    // writer has not received the reply yet.
                    if self.keeper.lock().forget(file) {
                        tracing::info!(%file, error = error.message, "a file is no longer being written");
                    }
                }
                Some(write_result::Result::Error(error)) => {
                    tracing::warn!(%file, error = error.message, "deadline of an unfinished file not extended yet");
                }
                _ => self.keeper.lock().kept(file, asked),
            }
        }
    }

    pub(crate) async fn abandon(self: &Arc<Self>, (shard, files): Batch) {
        let abandon = |(InodeId(file), cookie)| write_op::Op::AbandonEden(pb::AbandonEden { file, cookie });
        if let Err(error) = self.shard_write(shard, files.into_iter().map(abandon).collect()).await {
            tracing::debug!(%error, "unfinished files not discarded; they will expire");
        }
    }
}

/// Extends the deadlines of unpublished files for as long as the client exists.
async fn keep(shared: Weak<ClientShared>) {
    while let Some(client) = shared.upgrade() {
        let due = client.keeper.lock().due(client.elapsed());
        stream::iter(due).for_each_concurrent(SHARDS_IN_FLIGHT, |batch| client.extend_deadlines(batch)).await;
        let now = client.elapsed();
        // A file that starts after this point needs no deadline extension before `next`.
        let next = client.keeper.lock().next().unwrap_or(now + KEEP_AFTER);
        drop(client);
        tokio::time::sleep(next.saturating_sub(now)).await;
    }
}

/// Returns whether the error is permanent, so that a retry would not help.
fn is_permanent(error: &pb::Error) -> bool {
    ShardError::from_code(error.code)
        .is_none_or(|code| code.retry() == Retry::Never && code != ShardError::NoSpace)
}
