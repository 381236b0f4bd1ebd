//! The I/O driver for [`Answers`]. When a shard does not respond, reads are served from its cached earlier
//! replies.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::holds::changed_by;
use eggs_client_core::offline::{Answers, Question};
use eggs_proto::pb::{crossdir_request, shard_reply, shard_request, write_op};
use eggs_proto::{InodeId, ShardId, pb};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::Client;
use crate::connection::shared::ClientShared;
use crate::error::Result;

/// Time without a reply after which a shard counts as offline. Longer than an election, so that the loss of
/// one host does not cause stale replies.
const OFFLINE_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Offline {
    answers: Mutex<Answers>,
    /// The shards that are offline. Each has a task that retries one read until the shard is back.
    offline_shards: Mutex<BTreeSet<ShardId>>,
}

/// A guard that invalidates cached replies when a change ends, whatever its outcome. It invalidates the
/// listed names, or everything if there is no list.
pub(crate) struct InvalidationGuard<'a>(&'a Offline, Option<Vec<(InodeId, Bytes)>>);

impl Drop for InvalidationGuard<'_> {
    fn drop(&mut self) {
        let mut answers = self.0.answers.lock();
        match &self.1 {
            Some(names) => names.iter().for_each(|(inode, name)| answers.forget(*inode, name)),
            None => answers.forget_all(),
        }
    }
}

/// # Offline operation
impl Client {
    /// Enables offline reads. The client then resolves paths one name at a time, and caches about 64 MiB of
    /// listings, attributes and lookups. If a shard has not replied for 3 s, the client serves the cached
    /// replies until the shard is back, although they may be out of date. With a [`Cache`](crate::Cache),
    /// recently read files stay readable.
    pub fn answer_offline(&self) {
        self.shared.offline.get_or_init(Offline::default);
        if let Some(partition) = self.shared.partition.get() {
            partition.takes_all.store(true, std::sync::atomic::Ordering::Relaxed);
        }
    }
}

type Reply = Result<Result<shard_reply::Result, pb::Error>>;

impl ClientShared {
    pub(super) fn read_or_recall(
        self: &Arc<Self>,
        shard: ShardId,
        mut op: shard_request::Op,
    ) -> BoxFuture<'_, Reply> {
        let Some((offline, question)) = self.offline.get().and_then(|it| Some((it, Question::of(&mut op)?)))
        else {
            return self.read_held(shard, op);
        };
        Box::pin(async move {
            let read = offline.answers.lock().asked(&question);
            let recall = async {
                if !offline.offline_shards.lock().contains(&shard) {
                    tokio::time::sleep(OFFLINE_AFTER).await;
                }
                offline.answers.lock().last(&question)
            };
            tokio::select! {
                biased;
                Some(last) = recall => {
                    self.counters.offline_answers.add(1);
                    if offline.offline_shards.lock().insert(shard) {
                        tokio::spawn(await_return(Arc::downgrade(self), shard, question.clone(), op));
                    }
                    Ok(match last {
                        shard_reply::Result::Error(refusal) => Err(refusal),
                        answer => Ok(answer),
                    })
                }
                reply = self.read_held(shard, op.clone()) => {
                    let answer = reply.clone()?.unwrap_or_else(shard_reply::Result::Error);
                    offline.answers.lock().answered(&question, read, answer);
                    reply
                }
            }
        })
    }

    pub(super) fn changing<'a>(
        &self,
        ops: impl IntoIterator<Item = &'a write_op::Op>,
    ) -> Option<InvalidationGuard<'_>> {
        let offline = self.offline.get()?;
        let names: Option<Vec<_>> = ops.into_iter().map(changed_by).collect();
        Some(InvalidationGuard(offline, names.map(|names| names.concat())))
    }

    pub(super) fn transacting(&self, op: &crossdir_request::Op) -> Option<InvalidationGuard<'_>> {
        use crossdir_request::Op;
        let offline = self.offline.get()?;
        let itself = Bytes::new();
        let names = match op {
            Op::Mkdir(op) => vec![(op.parent, &op.name)],
            Op::MkdirPath(op) => vec![(op.parent, op.names.first().unwrap_or(&itself))],
            Op::Rmdir(op) => vec![(op.parent, &op.name), (op.target, &itself)],
            Op::Move(op) => {
                vec![(op.old_directory, &op.old_name), (op.new_directory, &op.new_name), (op.target, &itself)]
            }
            _ => return Some(InvalidationGuard(offline, None)),
        };
        Some(InvalidationGuard(
            offline,
            Some(names.into_iter().map(|(inode, name)| (InodeId(inode), name.clone())).collect()),
        ))
    }
}

async fn await_return(shared: Weak<ClientShared>, shard: ShardId, question: Question, op: shard_request::Op) {
    tracing::warn!(%shard, "a shard is not responding; using its cached replies");
    while let Some(shared) = shared.upgrade() {
        let Some(offline) = shared.offline.get() else { return };
        let read = offline.answers.lock().asked(&question);
        match shared.read_held(shard, op.clone()).await {
            Err(error) if error.is_unreachable() => continue,
            Err(_) => {}
            Ok(reply) => offline.answers.lock().answered(
                &question,
                read,
                reply.unwrap_or_else(shard_reply::Result::Error),
            ),
        }
        tracing::info!(%shard, "the shard is responding again");
        offline.offline_shards.lock().remove(&shard);
        return;
    }
}
