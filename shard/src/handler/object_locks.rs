//! Asks the registry whether a request may lock its files and rename its directories (ADR 0081).

use std::collections::BTreeMap;
use std::sync::Arc;

use eggs_consensus::{GroupId, Views};
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::{InodeId, ServiceError as _, ShardError, ShardId, Time, pb};
use eggs_shard_core::object_lock::{self, RefusedRenames};

use super::{Reach, ShardHandler};

impl ShardHandler {
    /// Returns the directories in which the request must not lock files, each with its error.
    pub(super) async fn refused_locks(
        &self,
        shard: ShardId,
        write: &pb::Write,
        reach: &Reach,
    ) -> Result<BTreeMap<u64, pb::Error>, pb::Error> {
        let mut refused = BTreeMap::new();
        for question in object_lock::questions(write) {
            let refusal = Box::pin(self.refusal_to_lock(shard, question, reach)).await?;
            refused.extend(refusal.map(|refusal| (question.directory, refusal)));
        }
        Ok(refused)
    }

    pub(super) async fn refused_renames(
        &self,
        shard: ShardId,
        write: &pb::Write,
    ) -> Result<RefusedRenames, pb::Error> {
        if !self.cluster.borrow().has_object_locks {
            return Ok(RefusedRenames::new());
        }
        // Ignore the rest of an oversized batch, which `prepare` refuses anyway.
        let renames = write.ops.iter().take(BATCH_OPS_MAX).flat_map(object_lock::renames).collect::<Vec<_>>();
        if renames.is_empty() {
            return Ok(RefusedRenames::new());
        }
        Box::pin(self.ask_about_renames(shard.into(), renames)).await
    }

    async fn ask_about_renames(
        &self,
        group: GroupId,
        renames: Vec<pb::AllowMove>,
    ) -> Result<RefusedRenames, pb::Error> {
        let look = move |views: &Views<'_>, _: Time| {
            views.get(group).map(|view| object_lock::of_directories(view, renames.clone()))
        };
        let Some(questions) = self.shell.agreed(group, self.shell.consensus.read(vec![group], look)).await?
        else {
            return Err(self.shell.not_leader(group).await);
        };
        let mut refused = RefusedRenames::new();
        for question in questions.map_err(|error| ShardError::Internal.with(error))? {
            let registry = self.registry.get().ok_or(ShardError::Busy)?;
            let entry = (question.directory, question.name.clone());
            let refusal = registry.allow_move(question).await.map_err(|why| ShardError::Busy.with(why))?;
            refused.extend(
                refusal.map(|message| (entry, pb::Error { message, ..ShardError::ObjectLocked.bare() })),
            );
        }
        Ok(refused)
    }

    async fn refusal_to_lock(
        &self,
        shard: ShardId,
        question: pb::AllowLock,
        reach: &Reach,
    ) -> Result<Option<pb::Error>, pb::Error> {
        let asked_at = self.shell.consensus.now();
        if self.allowed_locks.lock().covers(question, asked_at) {
            return Ok(None);
        }
        let Some(registry) = self.checker()? else {
            let what = "object locks cannot be used until all hosts are upgraded";
            return Ok(Some(ShardError::UnsupportedVersion.with(what)));
        };
        let directory = InodeId(question.directory);
        if !directory.is_directory() || directory.shard() != shard {
            return Ok(Some(ShardError::Malformed.with(format_args!("directory {directory}"))));
        }
        if let Some(reach) = reach
            && let Some(refusal) = self.refusal_of_writer(directory, Arc::clone(reach)).await?
        {
            return Ok(Some(refusal));
        }
        let refusal = registry.allow_lock(question).await.map_err(|why| ShardError::Busy.with(why))?;
        if refusal.is_none() {
            self.allowed_locks.lock().add(question, asked_at);
        }
        Ok(refusal.map(|message| pb::Error { message, ..ShardError::Malformed.bare() }))
    }

    async fn refusal_of_writer(
        &self,
        directory: InodeId,
        reach: Arc<pb::Reach>,
    ) -> Result<Option<pb::Error>, pb::Error> {
        let group = GroupId::from(directory.shard());
        let look = move |views: &Views<'_>, _: Time| {
            views.get(group).map(|view| object_lock::check_writer(view, &reach, directory))
        };
        match self.shell.agreed(group, self.shell.consensus.read(vec![group], look)).await? {
            Some(checked) => Ok(checked.err()),
            None => Err(self.shell.not_leader(group).await),
        }
    }
}
