//! Files that this client has begun and not published (CL-15). Their deadlines are extended while their
//! writers live, and they are given up when the writers are gone.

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
use crate::connection::shared::Shared;
use crate::error::{ClientError, Result};

/// Shards that are asked at the same time: one that is silent does not hold up the files of the others.
const SHARDS_IN_FLIGHT: usize = 16;

/// Files being written on one shard, with their cookies. On drop, the unpublished ones are given up, unless they are
/// left for another process to continue.
#[derive(Debug)]
pub(crate) struct Unpublished {
    shared: Arc<Shared>,
    shard: ShardId,
    files: BTreeMap<InodeId, u64>,
    left: bool,
    /// Writers are dropped on any thread.
    runtime: Handle,
}

impl Unpublished {
    /// Has a shard begin files. Returns a result for each operation. The request continues if its writer is
    /// dropped meanwhile, so that files that the shard has begun for no writer are given up too.
    pub async fn begin(
        shared: &Arc<Shared>,
        shard: ShardId,
        ops: Vec<write_op::Op>,
    ) -> Result<(Vec<pb::WriteResult>, Unpublished)> {
        let sender = Arc::clone(shared);
        Unpublished::begun_by(shared, shard, Box::pin(async move { sender.shard_write(shard, ops).await }))
            .await
    }

    /// The same for any write that begins files.
    pub async fn begun_by(
        shared: &Arc<Shared>,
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

    /// A file that another writer has left. The caller pushes its deadline out with a request at `asked`.
    pub fn again(shared: &Arc<Shared>, file: InodeId, cookie: u64, asked: Duration) -> Result<Unpublished> {
        let mut begun = Unpublished::of(shared, file, cookie, asked)?;
        begun.leave();
        Ok(begun)
    }

    /// A file that has begun before it got this writer.
    pub fn of(shared: &Arc<Shared>, file: InodeId, cookie: u64, asked: Duration) -> Result<Unpublished> {
        let shared = shared.clone();
        let runtime = Handle::current();
        let files = BTreeMap::from([(file, cookie)]);
        shared.keep(&files, asked)?;
        Ok(Unpublished { shared, shard: file.shard(), files, left: false, runtime })
    }

    /// From now on, dropping this leaves the files to their deadlines, so that another process can continue them.
    pub fn leave(&mut self) {
        self.left = true;
        let mut keeper = self.shared.keeper.lock();
        self.files.keys().for_each(|&file| keeper.leave(file));
    }

    /// The file has its name.
    pub fn published(&mut self, file: InodeId) {
        self.files.remove(&file);
        self.shared.keeper.lock().forget(file);
    }

    /// Gives up the files that are not published, and waits until the shard knows.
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
    /// Gives up all files that this client and its clones are writing, and waits until the cluster knows.
    /// This is for a program that was asked to stop: no file can be begun afterwards. Files that another
    /// process may continue ([`crate::FileWriter::leave`]) stay.
    pub async fn give_up(&self) {
        let batches = self.shared.keeper.lock().end();
        stream::iter(batches).for_each_concurrent(SHARDS_IN_FLIGHT, |batch| self.shared.abandon(batch)).await;
        self.shared.give_back_all_places().await;
    }
}

impl Shared {
    /// From now on these files do not expire.
    fn keep(self: &Arc<Self>, files: &BTreeMap<InodeId, u64>, asked: Duration) -> Result<()> {
        let mut keeper = self.keeper.lock();
        if !files.iter().all(|(&file, &cookie)| keeper.begin(file, cookie, asked)) {
            return Err(ClientError::Invalid("the client is shutting down".to_owned()));
        }
        drop(keeper);
        let mut keeping = self.keeping.lock();
        // One that ended with its runtime is begun again on this one.
        if !files.is_empty() && keeping.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            *keeping = Some(AbortOnDropHandle::new(tokio::spawn(keep(Arc::downgrade(self)))));
        }
        Ok(())
    }

    /// Pushes deadlines out. What is not answered is asked again.
    async fn push_out(self: &Arc<Self>, (shard, files): Batch) {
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
                Some(write_result::Result::Error(error)) if is_for_good(&error) => {
                    // One that was published or given up meanwhile is not written any more; or it was just now, and its writer
                    // has not heard it yet.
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

/// Keeps files for as long as there is a client.
async fn keep(shared: Weak<Shared>) {
    while let Some(client) = shared.upgrade() {
        let due = client.keeper.lock().due(client.elapsed());
        stream::iter(due).for_each_concurrent(SHARDS_IN_FLIGHT, |batch| client.push_out(batch)).await;
        let now = client.elapsed();
        // What begins after this is not due before.
        let next = client.keeper.lock().next().unwrap_or(now + KEEP_AFTER);
        drop(client);
        tokio::time::sleep(next.saturating_sub(now)).await;
    }
}

/// Whether asking again would not help.
fn is_for_good(error: &pb::Error) -> bool {
    ShardError::from_code(error.code)
        .is_none_or(|code| code.retry() == Retry::Never && code != ShardError::NoSpace)
}
