//! Builds requests to the shards and the coordinator, and interprets their replies.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client_core::reply_times::ReplyTimes;
use eggs_proto::limits::{BATCH_OPS_MAX, ENVELOPE_BYTES_MAX, MESSAGE_BYTES_MAX};
use eggs_proto::pb::crossdir_service_client::CrossdirServiceClient;
use eggs_proto::pb::shard_service_client::ShardServiceClient;
use eggs_proto::pb::{crossdir_reply, crossdir_request};
use eggs_proto::pb::{shard_reply, shard_request, write_op, write_result};
use eggs_proto::{GroupId, InodeId, Message as _, Retry, ServiceError, SessionId, ShardError, ShardId, pb};
use eggs_wire::entropy;
use eggs_wire_core::ask::Outcome;
use eggs_wire_core::leaders::Target;
use eggs_wire_core::replies;
use eggs_wire_core::retry::Backoff;
use futures_util::future::BoxFuture;
use tracing::debug_span;

use crate::connection::ask::{Deadline, unrecoverable, within};
use crate::connection::link_count;
use crate::connection::map::Map;
use crate::connection::peer::DaemonConnections;
use crate::connection::requests::{CrossdirRequest, ShardRead};
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Result};
use crate::metrics::MeasuredRequestKind;
use crate::types::ClusterSecret;

/// Timeout for one attempt of a metadata request. The coordinator itself replies "in progress" after 10 s.
/// Other replicas are tried while the attempt is still running.
pub(super) const TRY_MAX: Duration = Duration::from_secs(15);
/// How long a write is retried when no block services are available. This covers the time after which an
/// offline disk counts as stale, within which such disks come back. A longer wait would not help a full
/// cluster. The janitor does not wait, and moves on to other repairs.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a write that needs a newer feature level is retried. Shards support new features within seconds
/// after the last host has been upgraded, or after the cluster was created.
pub(crate) const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);

/// The session and sequence number of a write. Both are zero for reads.
pub(super) type Ids = (SessionId, u64);
pub(super) const READ: Ids = (SessionId(0), 0);

/// A shard's reply, and the shared holds (read delegations) that were granted with it.
pub(super) type WithGrant = (shard_reply::Result, Option<pb::Shared>);

/// Returns how long a write is retried when no block services are available. If the cluster replies slowly,
/// the heartbeats of its disks may only be late.
pub(crate) fn no_space_timeout(replies: &ReplyTimes) -> Duration {
    NO_SPACE_TIMEOUT.saturating_add(replies.heartbeat_delay())
}

/// The attempts that a write has made so far.
#[derive(Debug, Default)]
struct WriteAttempts {
    /// The time since the first reply. A cluster that has just come back needs a moment for its disks,
    /// however long it was offline.
    refused_for: Duration,
    replies: ReplyTimes,
}

/// Returns whether a rejected operation may succeed on a retry.
fn is_retryable(op: &write_op::Op, result: &pb::WriteResult, attempts: &WriteAttempts, map: &Map) -> bool {
    let Some(write_result::Result::Error(error)) = &result.result else { return false };
    match ShardError::from_code(error.code) {
        Some(ShardError::NoBlockServices) => {
            let repairs = matches!(op, write_op::Op::PlaceReplacements(_));
            let narrows = matches!(op, write_op::Op::ReplaceBlocks(op) if op.may_narrow);
            !repairs && !narrows && attempts.refused_for < no_space_timeout(&attempts.replies)
        }
        // The shards of an upgraded cluster are still raising their feature levels, which takes long on a
        // busy host.
        Some(ShardError::UnsupportedVersion) => map.is_upgraded || attempts.refused_for < UPGRADE_TIMEOUT,
        Some(code) => code.retry() == Retry::Later,
        None => false,
    }
}

fn is_refused(result: &pb::WriteResult) -> bool {
    matches!(&result.result, Some(write_result::Result::Error(_)))
}

fn is_held(result: &pb::WriteResult) -> bool {
    matches!(&result.result, Some(write_result::Result::Error(error)) if error.held != 0)
}

/// Returns whether a shard or the coordinator rejected the request as unauthorized. All services use the same
/// error code for that.
fn is_denied<T>(answer: &Result<Result<T, pb::Error>>) -> bool {
    matches!(answer, Ok(Err(error)) if error.code == ShardError::Unauthorized.code())
}

/// How many operations of a write were denied.
fn count_denied(answer: &Result<shard_reply::Result, pb::Error>) -> usize {
    let Ok(shard_reply::Result::Write(reply)) = answer else { return 0 };
    let is_denied = |result: &&pb::WriteResult| match &result.result {
        Some(write_result::Result::Error(error)) => error.code == ShardError::Unauthorized.code(),
        _ => false,
    };
    reply.results.iter().filter(is_denied).count()
}

/// Returns whether a request is so large that pings and short requests should not wait behind it. Writes from
/// a client with write delegations (holds) are exempt: that client's lease is short, so it must find a new
/// leader quickly.
fn is_large(op: &shard_request::Op) -> bool {
    matches!(op, shard_request::Op::Write(write) if write.token == 0 && write.encoded_len() > ENVELOPE_BYTES_MAX)
}

impl ClientShared {
    pub fn deadline(&self) -> Deadline {
        Deadline::unless_slowed(self.options.timeout)
    }

    pub(super) fn header_of(&self, (session, sequence): Ids, pass_on: bool) -> pb::RequestHeader {
        pb::RequestHeader { session: session.0, sequence, pass_on, ..self.header() }
    }

    /// Sends a write with the session and sequence number of a session slot. A write that failed or was
    /// dropped may still be in progress, so only a reply frees the slot for the next write.
    pub(super) async fn with_session_slot<T, F: Future<Output = Result<T>>>(
        &self,
        write: impl FnOnce(Ids) -> F,
    ) -> Result<T> {
        let slot = self.session_slots.lock().take(entropy);
        let answer = write((slot.session, slot.sequence)).await?;
        self.session_slots.lock().answered(slot);
        Ok(answer)
    }

    /// Reads from a shard. Refusals are returned as they are, so that the caller can name the path.
    pub async fn shard_read<R: ShardRead>(
        self: &Arc<Self>,
        shard: ShardId,
        request: R,
    ) -> Result<Result<R::Reply, pb::Error>> {
        match self.read_or_recall(shard, request.op()).await? {
            Ok(result) => R::reply(result).map(Ok),
            Err(refusal) => Ok(Err(refusal)),
        }
    }

    /// Sends a read to the shard even if this client could answer it from a delegation (hold), in order to
    /// get the access tickets that come with the reply. Returns `None` if the read is rejected.
    pub async fn read_past_holds<R: ShardRead>(
        self: &Arc<Self>,
        shard: ShardId,
        request: R,
    ) -> Result<Option<R::Reply>> {
        self.shard_call(shard, request.op(), READ, self.deadline()).await?.ok().map(R::reply).transpose()
    }

    /// Like [`Shared::shard_read`], for a request about the whole shard. A rejection becomes an error that
    /// names the shard.
    pub async fn ask_shard<R: ShardRead>(self: &Arc<Self>, shard: ShardId, request: R) -> Result<R::Reply> {
        let reply = self.shard_read(shard, request).await?;
        reply.map_err(|error| ClientError::from_shard(&error, format_args!("shard {shard}")))
    }

    /// Like `shard_read`, for a request about an inode. A rejection becomes an error that names the inode.
    pub async fn ask_about<R: ShardRead>(self: &Arc<Self>, inode: InodeId, request: R) -> Result<R::Reply> {
        let reply = self.shard_read(inode.shard(), request).await?;
        reply.map_err(|error| ClientError::from_shard(&error, format_args!("inode {inode}")))
    }

    /// Runs operations on one shard in one request, and returns their results in order. Operations that fail
    /// with a temporary error, such as a locked directory entry, are retried until the deadline.
    pub fn shard_write<'a>(
        self: &'a Arc<Self>,
        shard: ShardId,
        ops: Vec<write_op::Op>,
    ) -> BoxFuture<'a, Result<Vec<pb::WriteResult>>> {
        self.write_and_repeat(shard, ops, self.deadline(), is_retryable)
    }

    /// Sends a write and retries its operations as needed. Every write from a caller goes through this
    /// function. An operation is retried while another client has a delegation (hold) on its directory
    /// (HO-6), or if `repeats` returns true.
    fn write_and_repeat(
        self: &Arc<Self>,
        shard: ShardId,
        mut ops: Vec<write_op::Op>,
        deadline: Deadline,
        repeats: fn(&write_op::Op, &pb::WriteResult, &WriteAttempts, &Map) -> bool,
    ) -> BoxFuture<'_, Result<Vec<pb::WriteResult>>> {
        if !self.moves_within.lock().is_empty() {
            // This client is moving files by copying them. Flag the copies as uploads, so that servers give
            // them the same space allowance as the parts of an upload.
            for op in &mut ops {
                if let write_op::Op::PutSmall(pb::PutSmall { is_of_upload, .. })
                | write_op::Op::LinkEden(pb::LinkEden { is_of_upload, .. }) = op
                {
                    *is_of_upload = true;
                }
            }
        }
        Box::pin(async move {
            let mut backoff = Backoff::default();
            let mut attempts = WriteAttempts::default();
            let mut sent_at = Instant::now();
            let mut results = self.try_write(shard, ops.clone(), deadline).await?;
            let answered_at = Instant::now();
            loop {
                if !results.iter().any(is_refused) {
                    return Ok(results);
                }
                attempts.replies.note(sent_at.elapsed());
                attempts.refused_for = answered_at.elapsed();
                let deadline = self.slowed.extend(deadline);
                let is_repeated = |n: usize| {
                    is_refused(&results[n]) && repeats(&ops[n], &results[n], &attempts, &self.cached_map())
                };
                let again: Vec<usize> =
                    (0..ops.len()).filter(|&n| is_held(&results[n]) || is_repeated(n)).collect();
                if again.is_empty() || !deadline.sleep(backoff.pause(entropy())).await {
                    return Ok(results);
                }
                let ops = again.iter().map(|&n| ops[n].clone()).collect();
                sent_at = Instant::now();
                let answers = match self.try_write(shard, ops, deadline).await {
                    Ok(answers) => answers,
                    // The unanswered write may still be applied. Return the error, because a caller that ties
                    // its write to a lock (a fence) must know that.
                    Err(error) if results.iter().all(is_held) => return Err(error),
                    // The retry got no answer. Return the earlier rejections, which are more informative.
                    Err(_) => return Ok(results),
                };
                for (n, answer) in again.into_iter().zip(answers) {
                    results[n] = answer;
                }
            }
        })
    }

    /// Runs one operation on the shard of an inode.
    pub async fn write_one(self: &Arc<Self>, at: InodeId, op: write_op::Op) -> Result<pb::WriteResult> {
        self.shard_write(at.shard(), vec![op]).await?.pop().ok_or_else(|| ClientError::other_reply("write"))
    }

    /// Runs an operation for each item, in batches. If a request fails, each item in its batch gets that
    /// error.
    pub async fn write_each<I, T>(
        self: &Arc<Self>,
        shard: ShardId,
        items: &[I],
        op: impl Fn(&I) -> write_op::Op,
        answer: impl Fn(&I, pb::WriteResult) -> Result<T>,
    ) -> Vec<Result<T>> {
        let mut answers = Vec::with_capacity(items.len());
        for batch in items.chunks(BATCH_OPS_MAX) {
            match self.shard_write(shard, batch.iter().map(&op).collect()).await {
                Ok(all) => answers.extend(batch.iter().zip(all).map(|(item, result)| answer(item, result))),
                Err(error) => answers.extend(batch.iter().map(|_| Err(error.clone()))),
            }
        }
        answers
    }

    /// Like [`Shared::shard_write`], but only retries operations that are blocked by a delegation (hold). Any
    /// other rejection is returned.
    pub async fn shard_write_once(
        self: &Arc<Self>,
        shard: ShardId,
        ops: Vec<write_op::Op>,
        deadline: Deadline,
    ) -> Result<Vec<pb::WriteResult>> {
        self.write_and_repeat(shard, ops, deadline, |_, _, _, _| false).await
    }

    async fn try_write(
        self: &Arc<Self>,
        shard: ShardId,
        ops: Vec<write_op::Op>,
        deadline: Deadline,
    ) -> Result<Vec<pb::WriteResult>> {
        let replaces: Vec<bool> = ops.iter().map(link_count::replaces).collect();
        let changing = self.changing(&ops);
        let results = self.send_write(shard, ops, deadline).await?;
        drop(changing);
        self.mark_links(shard, link_count::of(&replaces, &results)).await;
        Ok(results)
    }

    /// Sends a write directly to the shard, bypassing the queue of this client's write delegations (holds).
    /// If `deadline` is `None`, retries until there is a reply.
    pub fn send_as_is(
        self: &Arc<Self>,
        shard: ShardId,
        write: pb::Write,
        deadline: Option<Deadline>,
    ) -> BoxFuture<'_, Result<Vec<pb::WriteResult>>> {
        self.send_in_session(shard, write, None, deadline)
    }

    /// Like `send_as_is`, but uses the caller's session and sequence number if `own_ids` is set. The reply may
    /// then be the one to an earlier write with these ids, which may have had another number of operations.
    pub(super) fn send_in_session(
        self: &Arc<Self>,
        shard: ShardId,
        mut write: pb::Write,
        own_ids: Option<Ids>,
        deadline: Option<Deadline>,
    ) -> BoxFuture<'_, Result<Vec<pb::WriteResult>>> {
        Box::pin(async move {
            let writing = self.begin_own_write(shard, &mut write);
            let count = write.ops.len();
            let op = &shard_request::Op::Write(write);
            let send = move |ids| async move {
                loop {
                    match self
                        .shard_call(shard, op.clone(), ids, deadline.unwrap_or_else(|| self.deadline()))
                        .await
                    {
                        Err(error) if error.is_unreachable() && deadline.is_none() => {}
                        answer => return answer,
                    }
                }
            };
            let shown = self.shown();
            let mut answer = match own_ids {
                Some(ids) => send(ids).await?,
                None => self.with_session_slot(send).await?,
            };
            let denied = count_denied(&answer);
            // Resend the write only if none of its operations was applied.
            if denied > 0 && Box::pin(self.has_new_rights(shown)).await && denied == count {
                if own_ids.is_some() {
                    // A retry needs the session's next sequence number, so leave it to the caller.
                    let tried = "the write was denied before the user's rights changed".to_owned();
                    return Err(ClientError::Unreachable { tried, after: Duration::ZERO });
                }
                answer = Box::pin(self.with_session_slot(send)).await?;
            }
            match answer {
                Ok(shard_reply::Result::Write(reply)) if reply.results.len() == count => {
                    writing.end(&reply.results);
                    Ok(reply.results)
                }
                Ok(shard_reply::Result::Write(reply)) if own_ids.is_some() => Ok(reply.results),
                Ok(_) => Err(ClientError::protocol("wrong number of results from a shard")),
                // The whole request was rejected, so report the error for each operation.
                Err(error) => {
                    let refused =
                        pb::WriteResult { result: Some(write_result::Result::Error(error)), time: 0 };
                    Ok(vec![refused; count])
                }
            }
        })
    }

    pub(super) fn shard_call<'a>(
        self: &'a Arc<Self>,
        shard: ShardId,
        op: shard_request::Op,
        ids: Ids,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<Result<shard_reply::Result, pb::Error>>> {
        let calling = self.shard_call_sharing(shard, op, None, ids, deadline);
        Box::pin(async move { Ok(calling.await?.map(|(reply, _)| reply)) })
    }

    /// Like [`Shared::shard_call`], but also requests read delegations (shared holds).
    pub(super) fn shard_call_sharing<'a>(
        self: &'a Arc<Self>,
        shard: ShardId,
        op: shard_request::Op,
        share: Option<pb::Share>,
        ids: Ids,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<Result<WithGrant, pb::Error>>> {
        Box::pin(async move {
            let is_large = is_large(&op);
            let attempt = |peer: DaemonConnections, pass_on| {
                let peer = if is_large { peer.for_large_writes() } else { peer };
                let header = self.authorized(self.header_of(ids, pass_on), op.shows_secret());
                let tickets = self.tickets.show(|| eggs_proto::ticket::wanted(&op));
                let header = Some(pb::RequestHeader { tickets, ..header });
                let op = Some(op.clone());
                self.shard_try(
                    peer,
                    pb::ShardRequest { header, shard: shard.0.into(), op, share: share.clone() },
                )
            };
            let kind = if matches!(op, shard_request::Op::Write(_)) {
                MeasuredRequestKind::ShardWrite
            } else {
                MeasuredRequestKind::ShardRead
            };
            let deadline = if is_large { deadline.queued() } else { deadline.kept_for(op.kept_for()) };
            let asking = self
                .with_new_rights(|| self.ask(kind, Target::of(shard, &op), deadline, &attempt), is_denied);
            if let shard_request::Op::AwaitChange(_) | shard_request::Op::AwaitRecall(_) = &op {
                // The duration of a long poll is not a latency, so do not measure it.
                return asking.await;
            }
            self.counters.measure(kind, debug_span!("shard_request", %shard, op = op.name()), asking).await
        })
    }

    async fn shard_try(
        &self,
        peer: DaemonConnections,
        request: pb::ShardRequest,
    ) -> Outcome<Result<Result<WithGrant, pb::Error>>> {
        let call = async move {
            if request.op.as_ref().is_some_and(shard_request::Op::is_short)
                && let Some(reply) = peer.shard_calls.for_call().call(&request).await?
            {
                return Ok(tonic::Response::new(reply));
            }
            let mut client =
                ShardServiceClient::new(peer.meta).max_decoding_message_size(2 * MESSAGE_BYTES_MAX);
            Box::pin(client.call(request)).await
        };
        let mut reply: pb::ShardReply = match within(TRY_MAX, call).await {
            Ok(reply) => reply,
            Err(outcome) => return outcome,
        };
        self.tickets.add(std::mem::take(&mut reply.tickets));
        let granted = reply.shared.take();
        let outcome = replies::of_shard(reply, &mut self.clock.lock(), self.elapsed());
        let nothing = || unrecoverable(ClientError::protocol("empty reply from a shard"));
        outcome.map_or_else(nothing, |outcome| outcome.map(|answer| Ok(answer.map(|reply| (reply, granted)))))
    }

    /// Runs a coordinator transaction, retrying with the same session and sequence until there is a reply.
    /// `what` names the subject in errors.
    pub async fn transact<R: CrossdirRequest>(self: &Arc<Self>, request: R, what: &str) -> Result<R::Reply> {
        let reply = self.crossdir_make(request, pb::Placing::Unknown).await?;
        reply.map_err(|error| ClientError::from_crossdir(&error, what))
    }

    /// Like [`Shared::transact`], for creating directories. `placing` says where new subdirectories are
    /// placed, as reported by the parent's shard.
    pub async fn crossdir_make<R: CrossdirRequest>(
        self: &Arc<Self>,
        request: R,
        placing: pb::Placing,
    ) -> Result<Result<R::Reply, pb::Error>> {
        let op = request.op();
        self.make_way_for(&op).await?;
        let _changing = self.transacting(&op);
        let mut answer = self.with_session_slot(|ids| self.crossdir_call(op.clone(), ids, placing)).await?;
        // Retry once, because a directory may have been marked as part of an access area while the
        // transaction ran.
        if answer.as_ref().is_err_and(|error| error.code == eggs_proto::CrossdirError::OtherArea.code()) {
            answer = self.with_session_slot(|ids| self.crossdir_call(op, ids, placing)).await?;
        }
        match answer {
            Ok(result) => R::reply(result).map(Ok),
            Err(refusal) => Ok(Err(refusal)),
        }
    }

    pub async fn crossdir_read<R: CrossdirRequest>(self: &Arc<Self>, request: R) -> Result<R::Reply> {
        let result = self.crossdir_call(request.op(), READ, pb::Placing::Unknown).await?;
        R::reply(result.map_err(|error| ClientError::from_crossdir(&error, "the coordinator"))?)
    }

    fn crossdir_call<'a>(
        self: &'a Arc<Self>,
        op: crossdir_request::Op,
        ids: Ids,
        placing: pb::Placing,
    ) -> BoxFuture<'a, Result<Result<crossdir_reply::Result, pb::Error>>> {
        Box::pin(async move {
            let attempt = |peer: DaemonConnections, pass_on| {
                let header = self.authorized(self.header_of(ids, pass_on), op.shows_secret());
                let header = Some(header);
                let op = Some(op.clone());
                self.crossdir_try(peer, pb::CrossdirRequest { header, op, placing: placing.into() })
            };
            let ask = || {
                self.ask(
                    MeasuredRequestKind::Coordinator,
                    Target::Leader(GroupId::CROSSDIR),
                    self.deadline(),
                    &attempt,
                )
            };
            let asking = self.with_new_rights(ask, is_denied);
            self.counters
                .measure(MeasuredRequestKind::Coordinator, debug_span!("coordinator_request"), asking)
                .await
        })
    }

    async fn crossdir_try(
        &self,
        peer: DaemonConnections,
        request: pb::CrossdirRequest,
    ) -> Outcome<Result<Result<crossdir_reply::Result, pb::Error>>> {
        let client = CrossdirServiceClient::new(peer.meta);
        let mut client = client.max_decoding_message_size(2 * MESSAGE_BYTES_MAX);
        let reply = match within(TRY_MAX, client.call(request)).await {
            Ok(reply) => reply,
            Err(outcome) => return outcome,
        };
        let outcome = replies::of_crossdir(reply, &mut self.clock.lock(), self.elapsed());
        let nothing = || unrecoverable(ClientError::protocol("empty reply from the coordinator"));
        outcome.map_or_else(nothing, |outcome| outcome.map(Ok))
    }

    /// Adds the cluster secret to the header, if the request needs it and this client has it.
    pub(super) fn authorized(&self, header: pb::RequestHeader, shows_secret: bool) -> pb::RequestHeader {
        let secret = self.options.secret.as_ref().filter(|_| shows_secret);
        pb::RequestHeader { secret: secret.map(ClusterSecret::to_bytes).unwrap_or_default(), ..header }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_for_free_space_but_repairs_do_not() {
        let attempts = WriteAttempts::default();
        let refused = |error: ShardError| pb::WriteResult {
            result: Some(write_result::Result::Error(error.bare())),
            time: 0,
        };
        let writes = write_op::Op::StartEden(pb::StartEden::default());
        let map = Map::new(&pb::ClusterMapReply::default(), |_| None);
        let repairs = write_op::Op::PlaceReplacements(pb::PlaceReplacements::default());
        assert!(is_retryable(&writes, &refused(ShardError::NoBlockServices), &attempts, &map));
        assert!(!is_retryable(&repairs, &refused(ShardError::NoBlockServices), &attempts, &map));
        assert!(is_retryable(&repairs, &refused(ShardError::Busy), &attempts, &map));
        assert!(!is_retryable(&writes, &refused(ShardError::NotFound), &attempts, &map));
        assert!(is_retryable(&writes, &refused(ShardError::UnsupportedVersion), &attempts, &map));
    }

    #[test]
    fn writes_wait_longer_for_disks_if_the_cluster_is_slow() {
        let error = write_result::Result::Error(ShardError::NoBlockServices.bare());
        let refused = pb::WriteResult { result: Some(error), time: 0 };
        let write = write_op::Op::StartEden(pb::StartEden::default());
        let map = Map::new(&pb::ClusterMapReply::default(), |_| None);
        for (reply_ms, seconds, waits) in [(2, 4, true), (2, 5, false), (1250, 20, true), (1250, 21, false)] {
            let mut attempts =
                WriteAttempts { refused_for: Duration::from_secs(seconds), ..Default::default() };
            attempts.replies.note(Duration::from_millis(reply_ms));
            assert_eq!(is_retryable(&write, &refused, &attempts, &map), waits, "{reply_ms} ms, {seconds} s");
        }
    }
}
