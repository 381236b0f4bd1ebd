//! Handles shard requests, independently of the transport they arrived on.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus::{Applied, GroupId};
use eggs_daemon::registry::Registry;
use eggs_daemon::{Secret, audit};
use eggs_machine::Table;
use eggs_proto::access::{Caller, Role};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{
    ClusterId, InodeId, Message, ServiceError, SessionId, ShardError, ShardId, Time, backups, pb,
};
use eggs_replica::{Loads, Measured, Shell, ShellOptions, Unanswered};
use eggs_shard_core::prepare::{ChoiceSources, prepare_with};
use eggs_shard_core::quota::MissingQuotaInput;
use eggs_shard_core::read_mode::ReadKind;
use eggs_shard_core::rotation::DomainRotation;
use eggs_shard_core::shared_holds::{SharedHoldAdmission, WRITE_WAIT_MAX};
use eggs_shard_core::{
    Admitted, Cluster, admit, check_room, holds, limited_purge, locked, object_lock, settings,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::changes;
use crate::credit::{CreditManager, WriteQuotaState, sets_quota};
use crate::leases::LeaseTracker;
use crate::load::LoadTarget;
use crate::readers::ReadDelegations;

mod acts;
mod object_locks;
mod reads;

/// A write with at least this many operations is a bulk write, and waits while this daemon is busy with other
/// bulk writes.
const BULK_OPS: usize = 32;
/// Maximum number of quota credit requests to the registry for one write. After that, the write fails as
/// busy.
const FETCHES_MAX: usize = 32;
/// Timeout and error mapping for requests that consensus does not answer.
pub(crate) const SHELL: ShellOptions =
    ShellOptions { agree_max: Duration::from_secs(5), refusal: unanswered };

/// Access limits of a caller whose request is authorized only by grants.
type Reach = Option<Arc<pb::Reach>>;

/// A response, and the read delegations granted with it.
type AnswerWithDelegations = (Answer, Option<pb::Shared>);

/// The caller of a write, and the results of the registry's checks on that write.
struct WriteContext {
    caller: Caller,
    authorized: bool,
    reach: Reach,
    locks: Option<pb::PurgeCheck>,
    /// Directories in which files must not be locked, each with the error to return.
    refused_locks: BTreeMap<u64, pb::Error>,
    refused_renames: object_lock::RefusedRenames,
    /// The write's quota state, or `None` in a cluster without quotas.
    bill: Option<Mutex<WriteQuotaState>>,
    rotation: Arc<Mutex<DomainRotation>>,
}

/// Outcome of one attempt at a write.
enum WriteAttempt {
    Answered(pb::WriteReply),
    /// The write is blocked by read delegations, at most until this time on the [`ReadDelegations::now`] clock.
    Waits(Duration),
    /// The quota check needs a reply from the registry first.
    Lacks(MissingQuotaInput),
}

/// Shared state needed to handle requests. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ShardHandler {
    pub(crate) shell: Shell,
    pub(crate) secret: Secret,
    /// The cluster's id, set once it is known.
    pub(crate) cluster_id: Arc<OnceLock<ClusterId>>,
    /// The block services in the latest cluster map from shuckle.
    pub(crate) cluster: watch::Receiver<Arc<Cluster>>,
    pub(crate) leases: Arc<LeaseTracker>,
    pub(crate) readers: Arc<ReadDelegations>,
    /// The registry client, set once this daemon has joined the cluster.
    pub(crate) registry: Arc<OnceLock<Registry>>,
    pub(crate) loads: Arc<Loads>,
    pub(crate) credit: Arc<CreditManager>,
    pub(crate) allowed_locks: Arc<Mutex<object_lock::AllowedLocksCache>>,
    /// How many more bytes of waiting contents this host accepts. Each heartbeat computes the value again.
    pub(crate) waiting_allowance: Arc<Mutex<u64>>,
    /// Shared by all shards that this daemon leads.
    pub(crate) rotation: Arc<Mutex<DomainRotation>>,
}

impl ShardHandler {
    /// Handles one request. Errors are returned inside the reply.
    pub(crate) async fn call(&self, request: pb::ShardRequest, caller: &Caller) -> pb::ShardReply {
        let measured = Measured::begin("eggs_shard_request_seconds", request.op.as_ref().map(Op::name));
        let is_of_user = |op: &Op| op.needs().role <= Role::Writer && op.kept_for().is_zero();
        let is_counted = !caller.is_daemon() && request.op.as_ref().is_some_and(is_of_user);
        let measured = measured.in_history(&self.shell, is_counted);
        let subject = LoadTarget::of(&request).filter(|_| is_counted);
        let asked = request.op.as_ref().filter(|_| *caller != Caller::Anybody);
        let asked = asked.map(|op| (op.operation(), changes::asked(op)));
        let answered = self.answer_recorded(request, caller).await;
        let (result, shared) = answered.unwrap_or_else(|error| (Answer::Error(error), None));
        if let Some(subject) = subject {
            subject.count(&result, &self.loads);
        }
        if let Answer::List(page) = &result {
            eggs_daemon::metrics::count_listed(page.entries.len());
        }
        for directory in holds::wanted(&result) {
            self.recall(directory).await;
        }
        let error = if let Answer::Error(error) = &result { Some(error) } else { None };
        measured.end(error.is_some());
        if let Some((name, tried)) = asked {
            if let Some(object) = changes::beyond_grants(&tried, &result) {
                audit::refused(caller, name, &object);
            }
            audit::answered(caller, name, &changes::made(tried, &result), error);
        }
        let tickets = self.secret.gate().ticket_key().office(caller).issue(&result);
        pb::ShardReply { header: self.shell.header(), result: Some(result), tickets, shared }
    }

    async fn answer(
        &self,
        mut request: pb::ShardRequest,
        caller: &Caller,
    ) -> Result<AnswerWithDelegations, pb::Error> {
        let share = request.share.take();
        let cluster = self.cluster_id.get().copied();
        let observe = |time| self.shell.consensus.observe(time);
        let is_secret = |secret: &Bytes| self.secret.matches(secret);
        let Admitted { header, shard, op, authorized } = admit(request, cluster, observe, caller, is_secret)?;
        let office = self.secret.gate().ticket_key().office(caller);
        let reach = office.reach(op.needs().role, &header.tickets).filter(|_| !authorized).map(Arc::new);
        let answer = match self.with_horizon(op)? {
            Op::Write(write) => self.write(shard, &header, (caller.clone(), authorized, reach), write).await,
            Op::Status(_) => self.status(shard).await,
            Op::ReadLog(op) => self.shell.read_log(shard.into(), op).await.map(Answer::ReadLog),
            Op::AwaitChange(op) => Box::pin(self.await_change_or_end(shard, op, reach)).await,
            Op::AwaitRecall(op) => Box::pin(self.readers.await_recall(&self.shell, shard, op, reach)).await,
            read => match eggs_shard_core::read_kind(&read) {
                ReadKind::Present(present) => return self.read(shard, read, present, reach, share).await,
                ReadKind::Past => self.look_back(shard, read, reach).await,
            },
        };
        Ok((answer?, None))
    }

    async fn write(
        &self,
        shard: ShardId,
        header: &pb::RequestHeader,
        (caller, authorized, reach): (Caller, bool, Reach),
        write: pb::Write,
    ) -> Result<Answer, pb::Error> {
        self.cluster.borrow().check_writable(&write)?;
        let locks = if authorized || reach.is_some() { None } else { self.locks(&write).await? };
        let refused_locks = self.refused_locks(shard, &write, &reach).await?;
        let refused_renames = self.refused_renames(shard, &write).await?;
        let reach = match reach {
            Some(reach) => Some(self.with_purges(reach, &write).await?),
            None => None,
        };
        let bill = self.bill(header, &write).await?.map(Mutex::new);
        let rotation = Arc::clone(&self.rotation);
        let writer = Arc::new(WriteContext {
            caller,
            authorized,
            reach,
            locks,
            refused_locks,
            refused_renames,
            bill,
            rotation,
        });
        let reply = self.attempts(shard, header, &writer, &write).await;
        if let Some((bill, registry)) = writer.bill.as_ref().zip(self.registry.get()) {
            match &reply {
                Ok(reply) => self.credit.release(registry, &write, reply),
                Err(_) => {
                    self.credit.quotas.will_repeat((header.session, header.sequence), bill.lock().asked_at);
                }
            }
        }
        reply.map(Answer::Write)
    }

    /// Starts quota accounting for a write. Returns `None` if the cluster has no quotas.
    async fn bill(
        &self,
        header: &pb::RequestHeader,
        write: &pb::Write,
    ) -> Result<Option<WriteQuotaState>, pb::Error> {
        let has_quotas = self.credit.has_quotas(&self.cluster.borrow());
        if !has_quotas && !sets_quota(write) {
            return Ok(None);
        }
        let Some(registry) = self.checker()? else { return Ok(None) };
        if !has_quotas {
            Box::pin(self.credit.note_quotas(registry)).await.map_err(|why| ShardError::Busy.with(why))?;
        }
        Box::pin(self.credit.extend(registry, write)).await;
        Ok(Some(WriteQuotaState::new(self.credit.quotas.asked_at((header.session, header.sequence)))))
    }

    /// Waits for a change, or fails if a quota requires the lease to end. On an error, the holder of the
    /// write delegation flushes its queue and ends its lease (QU-4).
    async fn await_change_or_end(
        &self,
        shard: ShardId,
        op: pb::AwaitChange,
        reach: Reach,
    ) -> Result<Answer, pb::Error> {
        let lease = op.lease;
        tokio::select! {
            answer = self.await_change(shard, op, reach) => answer,
            () = self.credit.until_ending(lease) => Err(ShardError::Changed.with("a quota has too little space left for queued writes")),
        }
    }

    /// Retries a write until it gets a reply, or until it has waited too long for readers or for quota
    /// credit.
    async fn attempts(
        &self,
        shard: ShardId,
        header: &pb::RequestHeader,
        writer: &Arc<WriteContext>,
        write: &pb::Write,
    ) -> Result<pb::WriteReply, pb::Error> {
        let give_up_at = self.readers.now() + WRITE_WAIT_MAX;
        let mut fetches = 0;
        let mut failures = Vec::new();
        loop {
            let released = self.readers.released(shard);
            // Only queue as a bulk write before the first credit fetch. The fetched credit could expire while
            // the write waits in the queue again.
            let is_bulk = write.ops.len() >= BULK_OPS && fetches == 0;
            let until =
                match self.attempt((shard, header), Arc::clone(writer), write.clone(), is_bulk).await? {
                    WriteAttempt::Answered(reply) => return Ok(reply),
                    WriteAttempt::Waits(until) => until,
                    WriteAttempt::Lacks(lack) => {
                        // Tolerate one failure: it may have been a fetch of reserve credit, which the write does
                        // not need.
                        if fetches >= FETCHES_MAX || (failures.len() > 1 && self.readers.now() >= give_up_at)
                        {
                            let why = failures
                                .pop()
                                .unwrap_or_else(|| "quota credit did not arrive in time".to_owned());
                            return Err(ShardError::Busy.with(why));
                        }
                        let (bill, registry) =
                            writer.bill.as_ref().zip(self.registry.get()).ok_or(ShardError::Busy)?;
                        failures.extend(Box::pin(self.credit.fetch(registry, lack, bill)).await.err());
                        fetches += 1;
                        continue;
                    }
                };
            let now = self.readers.now();
            if now >= give_up_at {
                return Err(ShardError::Busy.with(format_args!(
                    "shard {shard} is waiting for a mount that is reading the directory"
                )));
            }
            let _ = tokio::time::timeout(until.min(give_up_at).saturating_sub(now), released).await;
        }
    }

    /// Prepares a write, and proposes it unless read delegations block it (HO-9).
    async fn attempt(
        &self,
        (shard, header): (ShardId, &pb::RequestHeader),
        writer: Arc<WriteContext>,
        write: pb::Write,
        is_bulk: bool,
    ) -> Result<WriteAttempt, pb::Error> {
        let cluster = Arc::clone(&self.cluster.borrow());
        let is_full = self.shell.consensus.is_almost_full();
        let room = check_room(shard, &write, writer.authorized, &cluster, is_full);
        let date = self.shell.consensus.lock_date();
        let admission = Arc::new(OnceLock::new());
        let lacking = Arc::new(OnceLock::new());
        let prepare = {
            let cluster = Arc::clone(&cluster);
            let admission = Arc::clone(&admission);
            let readers = Arc::clone(&self.readers);
            let credit = Arc::clone(&self.credit);
            let lacking = Arc::clone(&lacking);
            let allowance = Arc::clone(&self.waiting_allowance);
            move |view: &dyn Table, now: Time| {
                let refusal = |error: pb::Error| Bytes::from(error.encode_to_vec());
                let reader = write.reader;
                let command = room.and_then(|()| writer.command(shard, view, write, now, &cluster));
                let mut command = command.map_err(refusal)?;
                eggs_shard_core::waiting::charge(&mut command, &mut allowance.lock());
                object_lock::set_date(view, &mut command, date)
                    .map_err(|error| refusal(internal(shard, &error)))?;
                if let Some(bill) = &writer.bill {
                    let lack = credit.admit((shard, view), &mut command, &bill.lock(), now);
                    if let Some(lack) = lack.map_err(|error| refusal(internal(shard, &error)))? {
                        let _ = lacking.set(lack);
                        return Err(Bytes::new());
                    }
                }
                let admitted = readers.admit(shard, view, &mut command, reader);
                let admitted = admitted.map_err(|error| refusal(internal(shard, &error)))?;
                match admission.get_or_init(|| admitted) {
                    SharedHoldAdmission::Propose(_) => Ok(Bytes::from(command.encode_to_vec())),
                    SharedHoldAdmission::Wait(_) => Err(Bytes::new()),
                }
            }
        };
        let session = SessionId(header.session);
        let consensus = &self.shell.consensus;
        let group = GroupId::from(shard);
        let applied = if is_bulk {
            self.shell.agreed(group, consensus.write_bulk(group, session, header.sequence, prepare)).await?
        } else {
            self.shell.agreed(group, consensus.write(group, session, header.sequence, prepare)).await?
        };
        if let Some(lack) = lacking.get() {
            return Ok(WriteAttempt::Lacks(lack.clone()));
        }
        match admission.get() {
            Some(&SharedHoldAdmission::Wait(until)) => return Ok(WriteAttempt::Waits(until)),
            Some(&SharedHoldAdmission::Propose(flight)) => self.readers.landed(flight),
            None => {}
        }
        match applied {
            Applied::Reply(reply) => {
                let mut reply = pb::WriteReply::decode(reply).map_err(|error| internal(shard, &error))?;
                eggs_shard_core::sign(&mut reply, &cluster)?;
                Ok(WriteAttempt::Answered(reply))
            }
            Applied::Refused(error) => {
                Err(pb::Error::decode(error).unwrap_or_else(|error| internal(shard, &error)))
            }
            Applied::Stale => Err(ShardError::StaleSession.bare()),
        }
    }

    /// Asks the registry to check the purges in a request, and adds the result to `reach` (GC-13).
    async fn with_purges(
        &self,
        mut reach: Arc<pb::Reach>,
        write: &pb::Write,
    ) -> Result<Arc<pb::Reach>, pb::Error> {
        let entries = limited_purge::entries(write);
        if entries.is_empty() {
            return Ok(reach);
        }
        if let Some(registry) = self.checker()? {
            let checked = registry.check_purge(entries, &reach.grants).await;
            Arc::make_mut(&mut reach).purges = Some(checked.map_err(|why| ShardError::Busy.with(why))?);
        }
        Ok(reach)
    }

    /// Asks the registry about locked snapshots, if the request needs that check (BK-7).
    async fn locks(&self, write: &pb::Write) -> Result<Option<pb::PurgeCheck>, pb::Error> {
        let Some(entries) = locked::question(write) else { return Ok(None) };
        let Some(registry) = self.checker()? else { return Ok(None) };
        registry.check_locks(entries).await.map(Some).map_err(|why| ShardError::Busy.with(why))
    }

    /// Delays garbage collection for a janitor that is unaware of backups, because it runs 0.3.0 or has a
    /// stale cluster map (BK-2). Janitors are recognized by `with_loans`, which no other caller sets.
    fn with_horizon(&self, mut op: Op) -> Result<Op, pb::Error> {
        if let Op::ListGarbage(list) = &mut op
            && list.with_loans
            && list.horizon.is_none()
            && self.checker()?.is_some()
        {
            list.horizon = Some(backups::unconditional_horizon(self.shell.consensus.now()));
        }
        Ok(op)
    }

    /// Returns the registry, if the cluster has reached the feature level at which the registry checks
    /// purges.
    fn checker(&self) -> Result<Option<&Registry>, pb::Error> {
        let registry = self.registry.get().ok_or(ShardError::Busy)?;
        // Use the registry's feature level if it is higher, because this daemon may not have a cluster map
        // yet.
        let level = self.cluster.borrow().level.max(registry.level());
        Ok((level >= LEVEL_0_4_0).then_some(registry))
    }

    /// Recalls the write delegation on a directory. If the recall fails, the next refused request retries it.
    async fn recall(&self, directory: InodeId) {
        let command = move |view: &dyn Table, _| {
            holds::recall_of(view, directory)
                .map(|command| command.encode_to_vec().into())
                .ok_or(Bytes::new())
        };
        let group = GroupId::from(directory.shard());
        let _ = self.shell.agreed(group, self.shell.consensus.write(group, SessionId(0), 0, command)).await;
    }

    async fn status(&self, shard: ShardId) -> Result<Answer, pb::Error> {
        let all = self.shell.consensus.status().await;
        let led = all.into_iter().find(|status| status.group == GroupId::from(shard) && status.leader);
        let Some(status) = led else { return Err(self.shell.not_leader(shard.into()).await) };
        Ok(Answer::Status(pb::ShardStatusReply {
            applied_index: status.applied_index,
            term: status.term,
            state_hash: Bytes::copy_from_slice(&status.state_hash.to_bytes()),
            log_bytes: status.log_bytes,
            snapshot_index: status.snapshot_index,
            leader: self.shell.consensus.store().0,
            committed_index: status.committed_index,
            membership: Some((&status.membership).into()),
        }))
    }
}

impl WriteContext {
    fn command(
        &self,
        shard: ShardId,
        view: &dyn Table,
        write: pb::Write,
        now: Time,
        cluster: &Cluster,
    ) -> Result<pb::ShardCommand, pb::Error> {
        // The command's instant will be later than all earlier ones, even if the local clock is behind.
        let now = now.max(eggs_machine::group::clock(view).unwrap_or(now));
        // Shards may be prepared on several threads. They choose at random rather than wait for each other.
        let mut rotation = self.rotation.try_lock();
        let sources = ChoiceSources { entropy: &mut entropy, rotation: rotation.as_deref_mut() };
        let mut command = prepare_with(shard, view, write, self.authorized, now, sources, cluster)?;
        drop(rotation);
        settings::guard(view, &mut command, &self.caller).map_err(|error| internal(shard, &error))?;
        if let Some(checked) = &self.locks {
            locked::guard(&mut command, checked);
        }
        object_lock::refuse(&mut command, &self.refused_locks);
        object_lock::refuse_renames(&mut command, &self.refused_renames);
        let by = self.caller.name().to_string();
        // Only reads use the list of ancestor directories (`ways`), so leave it out of the command.
        let reach = self.reach.as_deref().map(|reach| pb::Reach { ways: Vec::new(), ..reach.clone() });
        Ok(pb::ShardCommand { by, reach, ..command })
    }
}

pub(crate) fn entropy() -> u64 {
    // The system's entropy source worked at startup and is not expected to fail later. A cookie derived from
    // the clock could be guessed, so the only safe reaction is to abort.
    getrandom::u64().unwrap_or_else(|error| {
        tracing::error!(%error, "cannot get random numbers from the system");
        std::process::abort()
    })
}

/// Builds the error for a request that consensus did not answer.
fn unanswered(group: GroupId, why: Unanswered) -> pb::Error {
    match why {
        Unanswered::NotLeader { why: Some(why), .. } => {
            pb::Error { message: format!("{group}: {why}"), ..ShardError::NotLeader.bare() }
        }
        Unanswered::NotLeader { leader, why: None } => {
            pb::Error { leader, ..ShardError::NotLeader.with(group) }
        }
        Unanswered::NotAgreed(why) => ShardError::Busy.with(format_args!("{group}: {why}")),
        Unanswered::Busy => ShardError::Busy.with(group),
        Unanswered::Overloaded => ShardError::Busy
            .with(format_args!("{group}: other bulk writes are queued ahead of this one"))
            .overloaded(),
        Unanswered::Stopping => ShardError::Busy.with(format_args!("{group}: the daemon is stopping")),
        Unanswered::Storage(error) => internal(group, &error),
    }
}

pub(crate) fn internal(shard: impl Into<GroupId>, error: &dyn std::fmt::Display) -> pb::Error {
    let shard: GroupId = shard.into();
    tracing::error!(shard = shard.0, %error, "request failed");
    ShardError::Internal.with(format_args!("{shard}: {error}"))
}
