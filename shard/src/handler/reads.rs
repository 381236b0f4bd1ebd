//! Answers reads. A long read of one shard runs on a worker, on the state that the shard had when the read
//! was confirmed.

use std::sync::Arc;

use bytes::Bytes;
use eggs_consensus::{GroupId, Views};
use eggs_machine::TableError;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{Message as _, ServiceError as _, SessionId, ShardError, ShardId, Time, pb};
use eggs_shard_core::read_mode::{Next, Present};
use eggs_shard_core::{Cluster, leases, read_access, totals};

use super::{Granting, Handler, Reach, internal};

/// The most looks at the past for one request. One may have to wait for the instant, one for the shard to
/// start, one has shards settled, and the next one is answered, unless the replica here goes away.
const LOOKS_MAX: usize = 8;

/// A read, with all that it needs on any thread.
struct Read {
    shard: ShardId,
    op: Op,
    reach: Reach,
    cluster: Arc<Cluster>,
}

impl Handler {
    /// A read of the present.
    pub(super) async fn read(
        &self,
        shard: ShardId,
        op: Op,
        present: Present,
        reach: Reach,
        share: Option<pb::Share>,
    ) -> Result<Granting, pb::Error> {
        let read = Arc::new(Read { shard, op, reach, cluster: Arc::clone(&self.cluster.borrow()) });
        // Only a confirmed leader grants.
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

    /// `None`: the shard is not led here.
    async fn read_in_turn(
        &self,
        read: &Arc<Read>,
        present: Present,
        share: Option<pb::Share>,
    ) -> Result<Option<Granting>, pb::Error> {
        let shard = read.shard;
        let read = Arc::clone(read);
        let readers = Arc::clone(&self.readers);
        let look = move |views: &Views<'_>, now: Time| -> Result<Option<Granting>, TableError> {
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

    /// `None`: the read needs other shards too, or the shard is not led here.
    async fn read_on_worker(
        &self,
        read: &Arc<Read>,
        present: Present,
        share: Option<pb::Share>,
    ) -> Result<Option<Granting>, pb::Error> {
        let shell = &self.shell;
        let shard = read.shard;
        let group = GroupId::from(read.shard);
        let reach = read.reach.clone();
        let readers = Arc::clone(&self.readers);
        // Holds are granted, and homes decided, at the instant of the state that is read.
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
        let look = move |views: &Views<'_>| -> Result<Option<Granting>, TableError> {
            let Some(mut answer) = read.look_at_present(views, now).transpose()? else { return Ok(None) };
            homes.zip(views.get(group)).map_or(Ok(()), |(homes, view)| homes.add(view, &mut answer))?;
            Ok(Some((answer, shared?)))
        };
        let answer = shell.agreed(group, kept.read(look)).await?;
        answer.unwrap_or(Ok(None)).map_err(|error| internal(shard, &error))
    }

    /// While it waits, it takes no place in the queues of consensus, and the group may sleep.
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

    /// A read of the past. Each look says what must happen before the next one.
    pub(super) async fn look_back(&self, shard: ShardId, op: Op, reach: Reach) -> Result<Answer, pb::Error> {
        let at = eggs_shard_core::instant(&op);
        let group = GroupId::from(shard);
        let read = Arc::new(Read { shard, op, reach, cluster: Arc::clone(&self.cluster.borrow()) });
        for _ in 0..LOOKS_MAX {
            match self.look_back_once(&read).await?.map_err(|error| internal(shard, &error))? {
                Next::Answer(answer) => return Ok(*answer),
                // This names the leader, unless the shard is still starting here.
                Next::AskLeader => {
                    self.shell
                        .agreed(group, self.shell.consensus.read_briefly(vec![group], |_, _| ()))
                        .await?;
                }
                Next::Wait(ahead) => {
                    tokio::time::sleep(ahead).await;
                    // The cluster's time may have stood still until the clocks of the hosts reached it.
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

    async fn look_back_once(&self, read: &Arc<Read>) -> Result<Result<Next, TableError>, pb::Error> {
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

    /// Moves the shard's own clock to now with an empty command.
    async fn settle(&self, shard: ShardId) -> Result<(), pb::Error> {
        let empty = Bytes::from(pb::ShardCommand::default().encode_to_vec());
        let written = self.shell.consensus.write(shard.into(), SessionId(0), 0, move |_, _| Ok(empty));
        self.shell.agreed(shard.into(), written).await.map(drop)
    }
}

impl Read {
    /// `None`: the shard is not led here.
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

/// `cluster` is the one that the read has seen, so an object gets leave only if it was known to be one
/// (BK-2).
fn signed(mut answer: Answer, cluster: &Cluster) -> Answer {
    match &mut answer {
        Answer::ListGarbage(garbage) => eggs_shard_core::sign_garbage(garbage, cluster),
        Answer::StatEden(eden) => eggs_shard_core::sign_blocks(&mut eden.blocks, cluster),
        _ => {}
    }
    answer
}
