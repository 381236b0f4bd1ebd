//! Handles reads. A long read of a single shard runs on a worker thread, against the state that the shard had
//! when the read was confirmed.

use std::sync::Arc;

use bytes::Bytes;
use eggs_consensus::{GroupId, Views};
use eggs_machine::TableError;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{Message as _, ServiceError as _, SessionId, ShardError, ShardId, Time, pb};
use eggs_shard_core::read_mode::{Next, Present};
use eggs_shard_core::{Cluster, leases, read_access, totals};

use super::{AnswerWithDelegations, Reach, ShardHandler, internal};

/// Maximum number of attempts for one historical read. One attempt may wait for the requested instant, one
/// may wait for the shard to start, and one may advance the clocks of shards. The next one succeeds, unless
/// the local replica is removed.
const HISTORY_READ_ATTEMPTS_MAX: usize = 8;

/// A read request with all the context needed to run it on any thread.
struct ReadRequest {
    shard: ShardId,
    op: Op,
    reach: Reach,
    cluster: Arc<Cluster>,
}

impl ShardHandler {
    /// Reads the current state.
    pub(super) async fn read(
        &self,
        shard: ShardId,
        op: Op,
        present: Present,
        reach: Reach,
        share: Option<pb::Share>,
    ) -> Result<AnswerWithDelegations, pb::Error> {
        let read = Arc::new(ReadRequest { shard, op, reach, cluster: Arc::clone(&self.cluster.borrow()) });
        // Only a confirmed leader grants read delegations.
        let share = share.filter(|_| present != Present::Old);
        let is_of_all_shards = matches!(read.op, Op::ListDue(_) | Op::ListUntold(_));
        let mut found = None;
        if present != Present::Brief && !is_of_all_shards {
            found = Box::pin(self.read_on_worker(&read, present, share.clone())).await?;
        }
        if found.is_none() {
            found = self.read_in_turn(&read, present, share).await?;
        }
        match found {
            None => Err(self.shell.not_leader(shard.into()).await),
            Some((answer, shared)) => Ok((signed(answer, &read.cluster), shared)),
        }
    }

    /// Runs the read on the consensus thread. Returns `None` if this store does not lead the shard.
    async fn read_in_turn(
        &self,
        read: &Arc<ReadRequest>,
        present: Present,
        share: Option<pb::Share>,
    ) -> Result<Option<AnswerWithDelegations>, pb::Error> {
        let shard = read.shard;
        let read = Arc::clone(read);
        let readers = Arc::clone(&self.readers);
        let look = move |views: &Views<'_>, now: Time| -> Result<Option<AnswerWithDelegations>, TableError> {
            let shared = readers.grant(views, shard, share.as_ref(), read.reach.as_deref())?;
            let Some(mut answer) = read.look_at_present(views, now).transpose()? else { return Ok(None) };
            readers.add_homes(views, &mut answer)?;
            Ok(Some((answer, shared)))
        };
        let shell = &self.shell;
        let group = GroupId::from(shard);
        let answer = match present {
            Present::Old => shell.agreed(group, shell.consensus.local(look)).await?,
            Present::Brief => shell.agreed(group, shell.consensus.read_briefly(vec![group], look)).await?,
            Present::Long => shell.agreed(group, shell.consensus.read(vec![group], look)).await?,
        };
        answer.map_err(|error| internal(shard, &error))
    }

    /// Runs the read on a worker thread. Returns `None` if the read also needs other shards, or if this store
    /// does not lead the shard.
    async fn read_on_worker(
        &self,
        read: &Arc<ReadRequest>,
        present: Present,
        share: Option<pb::Share>,
    ) -> Result<Option<AnswerWithDelegations>, pb::Error> {
        let shell = &self.shell;
        let shard = read.shard;
        let group = GroupId::from(read.shard);
        let reach = read.reach.clone();
        let readers = Arc::clone(&self.readers);
        // Grant read delegations, and determine which directory's delegation covers each inode, at the same
        // instant as the state being read.
        let keep = move |views: &Views<'_>, now: Time| {
            let shared = readers.grant(views, shard, share.as_ref(), reach.as_deref());
            Some((views.keep(group)?, now, shared, readers.homes(shard)))
        };
        let kept = match present {
            Present::Old => shell.agreed(group, shell.consensus.local(keep)).await?,
            Present::Brief | Present::Long => {
                shell.agreed(group, shell.consensus.read_to_keep(group, keep)).await?
            }
        };
        let Some((kept, now, shared, homes)) = kept else { return Ok(None) };
        let read = Arc::clone(read);
        let look = move |views: &Views<'_>| -> Result<Option<AnswerWithDelegations>, TableError> {
            let Some(mut answer) = read.look_at_present(views, now).transpose()? else { return Ok(None) };
            homes.zip(views.get(group)).map_or(Ok(()), |(homes, view)| homes.add(view, &mut answer))?;
            Ok(Some((answer, shared?)))
        };
        let answer = shell.agreed(group, kept.read(look)).await?;
        answer.unwrap_or(Ok(None)).map_err(|error| internal(shard, &error))
    }

    /// Waits for a change. While waiting, the request occupies no slot in the consensus queues, and the group
    /// may sleep.
    pub(super) async fn await_change(
        &self,
        shard: ShardId,
        op: pb::AwaitChange,
        reach: Reach,
    ) -> Result<Answer, pb::Error> {
        let waiter = self.leases.listen(shard, leases::subject(&op));
        let (answer, _) =
            self.read(shard, Op::AwaitChange(op.clone()), Present::Long, reach.clone(), None).await?;
        let Some((waiter, longest)) = waiter.zip(leases::keeps(&op, &answer)) else { return Ok(answer) };
        waiter.wait(longest).await;
        let (answer, _) = self.read(shard, Op::AwaitChange(op), Present::Long, reach, None).await?;
        Ok(answer)
    }

    /// Reads historical state. Each attempt either returns the answer or says what must happen before the
    /// next attempt.
    pub(super) async fn look_back(&self, shard: ShardId, op: Op, reach: Reach) -> Result<Answer, pb::Error> {
        let at = eggs_shard_core::instant(&op);
        let group = GroupId::from(shard);
        let read = Arc::new(ReadRequest { shard, op, reach, cluster: Arc::clone(&self.cluster.borrow()) });
        for _ in 0..HISTORY_READ_ATTEMPTS_MAX {
            match self.look_back_once(&read).await?.map_err(|error| internal(shard, &error))? {
                Next::Answer(answer) => return Ok(*answer),
                // This read fails with an error that names the leader, unless the shard is still starting
                // here.
                Next::AskLeader => {
                    self.shell
                        .agreed(group, self.shell.consensus.read_briefly(vec![group], |_, _| ()))
                        .await?;
                }
                Next::Wait(ahead) => {
                    tokio::time::sleep(ahead).await;
                    // The cluster's time may have been stalled, waiting for the hosts' clocks to catch up
                    // with it.
                    self.shell.consensus.observe(at);
                }
                Next::Settle(open) => {
                    for shard in open {
                        self.settle(shard).await?;
                    }
                }
            }
        }
        Err(ShardError::Busy.with(format_args!("shard {shard}")))
    }

    async fn look_back_once(&self, read: &Arc<ReadRequest>) -> Result<Result<Next, TableError>, pb::Error> {
        let shell = &self.shell;
        let group = GroupId::from(read.shard);
        let keep = move |views: &Views<'_>, now: Time| Some((views.keep(group)?, now));
        if matches!(read.op, Op::List(_))
            && let Some((kept, now)) = shell.agreed(group, shell.consensus.local(keep)).await?
        {
            let read = Arc::clone(read);
            if let Some(next) =
                shell.agreed(group, kept.read(move |views| read.look_at_past(views, now))).await?
            {
                return Ok(next);
            }
        }
        let read = Arc::clone(read);
        shell.agreed(group, shell.consensus.local(move |views, now| read.look_at_past(views, now))).await
    }

    /// Advances the shard's own clock to the current time by writing an empty command.
    async fn settle(&self, shard: ShardId) -> Result<(), pb::Error> {
        let empty = Bytes::from(pb::ShardCommand::default().encode_to_vec());
        let written = self.shell.consensus.write(shard.into(), SessionId(0), 0, move |_, _| Ok(empty));
        self.shell.agreed(shard.into(), written).await.map(drop)
    }
}

impl ReadRequest {
    /// Reads the current state. Returns `None` if this store does not lead the shard.
    fn look_at_present(&self, views: &Views<'_>, now: Time) -> Option<Result<Answer, TableError>> {
        let shard = self.shard;
        let op = &self.op;
        let reach = self.reach.as_deref();
        let led = |shard: ShardId| views.get(shard.into());
        let Op::ListUntold(untold) = op else {
            return eggs_shard_core::look(led, shard, (op, reach), &self.cluster, now);
        };
        let is_idle = |shard: ShardId| views.is_idle(shard.into());
        let list = || totals::read::list_unpropagated(led, is_idle, untold, now).map(Answer::ListUntold);
        read_access::within(reach, led, shard, op, list)
    }

    fn look_at_past(&self, views: &Views<'_>, now: Time) -> Result<Next, TableError> {
        let local = |shard: ShardId| views.local(shard.into());
        let led = |shard: ShardId| views.get(shard.into());
        let asked = (&self.op, self.reach.as_deref());
        eggs_shard_core::look_back(local, led, self.shard, asked, &self.cluster, now)
    }
}

/// Signs the blocks in `answer`. `cluster` must be the one that the read used, so that access to a block in a
/// bucket (an object) is authorized only if the read knew that the block was in a bucket (BK-2).
fn signed(mut answer: Answer, cluster: &Cluster) -> Answer {
    match &mut answer {
        Answer::ListGarbage(garbage) => eggs_shard_core::sign_garbage(garbage, cluster),
        Answer::StatEden(eden) => eggs_shard_core::sign_blocks(&mut eden.blocks, cluster),
        _ => {}
    }
    answer
}
