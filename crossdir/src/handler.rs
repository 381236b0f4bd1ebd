//! Handles requests, independently of the transport.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus::{Applied, GroupId};
use eggs_crossdir_core::driver::{QUEUE_MAX, Received};
use eggs_crossdir_core::{
    Admitted, Answer as Known, Awaited, Room, WAIT_MAX, admit, areas, object_lock, operation, prepare,
    purges, settings,
};
use eggs_daemon::Secret;
use eggs_daemon::audit::{self, Object};
use eggs_daemon::registry::Registry;
use eggs_daemon::registry::notes::is_recorded;
use eggs_machine::Table;
use eggs_proto::access::{Caller, Needs};
use eggs_proto::limits::{LEVEL_0_4_0, SLOW_TRANSACTION, SLOW_TRANSACTIONS_MAX, TRANSACTION_STEP_BYTES_MAX};
use eggs_proto::pb::begin_transaction::Op as Intent;
use eggs_proto::pb::crossdir_reply::Result as Answer;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::retention::Lifetime;
use eggs_proto::{
    ClusterId, CrossdirError, InodeId, Message, ServiceError, SessionId, ShardError, ShardId, Time,
    TransactionId, pb,
};
use eggs_replica::{Measured, Quotas, Reported, Shell, ShellOptions, Unanswered};
use tokio::sync::oneshot;

use crate::credit;
use crate::driving::{DriverEvent, Driving, GROUP};
use crate::shards::ShardDispatcher;

/// Maximum time that a heartbeat waits for the transaction list.
const LIST_MAX: Duration = Duration::from_millis(100);

/// The consensus timeout, and the errors returned when consensus gives no reply.
pub(crate) const SHELL: ShellOptions =
    ShellOptions { agree_max: Duration::from_secs(5), refusal: unanswered };

/// Handles coordinator requests, and holds all the state that they need. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct CrossdirHandler {
    pub(crate) shell: Shell,
    pub(crate) driving: Driving,
    pub(crate) secret: Secret,
    /// The cluster's ID and the dispatcher for its shards. Set once this host has joined a cluster.
    pub(crate) joined: Arc<OnceLock<(ClusterId, ShardDispatcher)>>,
    pub(crate) registry: Arc<OnceLock<Registry>>,
    pub(crate) quotas: Quotas,
}

impl CrossdirHandler {
    /// Handles one request. Failures are returned as replies too.
    pub(crate) async fn call(&self, request: pb::CrossdirRequest, caller: &Caller) -> pb::CrossdirReply {
        let asked = request.op.as_ref().map(|op| (operation(op), object(op), op.needs()));
        let name = asked.as_ref().map(|(name, ..)| *name);
        let measured = Measured::begin("eggs_crossdir_request_seconds", name)
            .in_history(&self.shell, !caller.is_daemon());
        let result = self.answer_recorded(request, caller).await.unwrap_or_else(Answer::Error);
        let error = if let Answer::Error(error) = &result { Some(error) } else { None };
        measured.end(error.is_some());
        // Daemons' requests are not audited, because the janitor purges directories all the time.
        if let Some((name, object, needs)) = asked.filter(|_| !caller.is_daemon()) {
            // For operations that non-admins may perform, the audit log names the affected entry only if the
            // request was refused.
            let named = (error.is_some() || needs == Needs::ADMIN).then_some(object);
            audit::answered(caller, name, named.as_slice(), error);
        }
        pb::CrossdirReply { header: self.shell.header(), result: Some(result) }
    }

    /// Handles a request, and records it in the audit log if it is a purge by an admin (ADR 0078).
    async fn answer_recorded(
        &self,
        request: pb::CrossdirRequest,
        caller: &Caller,
    ) -> Result<Answer, pb::Error> {
        let level = self.joined.get().map_or(0, |(_, shards)| shards.level());
        let registry = self.registry.get().filter(|registry| level.max(registry.level()) >= LEVEL_0_4_0);
        let (Some(Op::PurgeInode(op)), Some(registry)) =
            (&request.op, registry.filter(|_| is_recorded(caller)))
        else {
            return self.answer(request, caller).await;
        };
        let note = pb::NoteChange {
            operation: "purge".to_owned(),
            directory: op.directory,
            name: op.name.clone(),
            purged: 1,
            ..Default::default()
        };
        let handler = self.clone();
        let admin = caller.clone();
        let answering = Box::pin(async move {
            let answered = handler.answer(request, &admin).await;
            let is_done = answered.as_ref().is_ok_and(|answer| !matches!(answer, Answer::Error(_)));
            (answered, Vec::from_iter(is_done.then_some(note)))
        });
        registry.recorded(caller, answering).await.map_err(|why| CrossdirError::Busy.with(why))?
    }

    async fn answer(&self, request: pb::CrossdirRequest, caller: &Caller) -> Result<Answer, pb::Error> {
        let joined = self.joined.get();
        let observe = |time| self.shell.consensus.observe(time);
        let is_secret = |secret: &Bytes| self.secret.matches(secret);
        let cluster = joined.map(|(cluster, _)| *cluster);
        let Admitted { header, op, placing } = admit(request, cluster, observe, caller, is_secret)?;
        let session = SessionId(header.session);
        let sequence = header.sequence;
        match op {
            Op::ListTransactions(_) => {
                let transactions = self.ask(DriverEvent::List).await?;
                Ok(Answer::ListTransactions(pb::ListTransactionsReply { transactions }))
            }
            Op::ReadLog(op) => self.shell.read_log(GROUP, op).await.map(Answer::ReadLog),
            Op::ResolveMove(op) => {
                // Confirm that this metadata daemon is the leader at some moment after the request arrived.
                // Then no other daemon can have made an earlier decision that this driver does not know
                // about.
                self.shell.agreed(GROUP, self.shell.consensus.read(vec![GROUP], |_, _| ())).await?;
                self.wait(Awaited::Move(TransactionId(op.transaction)), session, sequence).await
            }
            mut op => {
                let Some((_, shards)) = joined else { return Err(CrossdirError::Busy.bare()) };
                if shards.is_read_only() {
                    let message = eggs_proto::backups::READ_ONLY.to_owned();
                    return Err(pb::Error { message, ..CrossdirError::Unauthorized.bare() });
                }
                // Clients try the followers while the leader is slow. On a follower, refuse early, because
                // the checks below would put needless load on the shards.
                if self.shell.consensus.followed(GROUP).is_some() {
                    return Err(self.shell.not_leader(GROUP).await);
                }
                let shard = shards.place(&op, placing);
                let room = shards.room(&op, shard, self.shell.consensus.is_almost_full());
                let mut areas = areas_of(&op, caller, shards).await;
                if areas.is_ok() && !caller.may(Needs::DAEMON, is_secret(&header.secret)) {
                    areas = self.check_purge(&mut op, caller, shards.level()).await.and(areas);
                }
                if areas.is_ok() && shards.has_object_locks() {
                    areas = Box::pin(self.check_object_locks(&op, shards)).await.and(areas);
                }
                if areas.is_ok() && shards.has_quotas() {
                    areas = Box::pin(self.check_quotas(&op, (header.session, sequence))).await.and(areas);
                }
                self.transaction(op, session, sequence, (shards.level(), shard), room, (caller.name(), areas))
                    .await
            }
        }
    }

    /// Prevents a user with grants from purging data that is still needed (GC-13), and a cluster admin from
    /// purging data in a locked snapshot (BK-7).
    async fn check_purge(&self, op: &mut Op, caller: &Caller, level: u32) -> Result<(), pb::Error> {
        let is_limited = areas::check_role(op, caller, &[]).is_err();
        let Op::PurgeInode(op) = op else { return Ok(()) };
        let registry = self.registry.get().ok_or(CrossdirError::Busy)?;
        if level.max(registry.level()) < LEVEL_0_4_0 {
            return Ok(());
        }
        let entries = vec![purges::entry(op)];
        let checked = if is_limited {
            // Discard the caller's justification for the removal, because only the garbage collector may
            // supply its own.
            op.removal = None;
            registry.check_purge(entries, caller.grants()).await
        } else {
            registry.check_locks(entries).await
        };
        purges::guard(op, checked.map_err(|why| CrossdirError::Busy.with(why))?)
    }

    async fn check_object_locks(&self, op: &Op, shards: &ShardDispatcher) -> Result<(), pb::Error> {
        let mut questions = object_lock::questions(op);
        for removal in object_lock::removals(op) {
            let own = match shards.stat(InodeId(removal.target)).await {
                Received::Answer(stat) => stat.attributes.and_then(|found| found.policies),
                Received::Refused(_) => None,
                Received::Lost(why) => return Err(CrossdirError::Busy.with(why)),
            };
            questions.extend(own.and_then(|own| Lifetime::ObjectLock.in_policies(&own)).map(|_| removal));
        }
        for question in questions {
            let registry = self.registry.get().ok_or(CrossdirError::Busy)?;
            if let Some(message) =
                registry.allow_move(question).await.map_err(|why| CrossdirError::Busy.with(why))?
            {
                return Err(pb::Error { message, ..CrossdirError::ObjectLocked.bare() });
            }
        }
        Ok(())
    }

    async fn check_quotas(&self, op: &Op, write: (u64, u64)) -> Result<(), pb::Error> {
        // Only the leader acquires quota credit, because credit acquired by another replica would be wasted.
        if self.shell.consensus.leader(GROUP) != Some(self.shell.consensus.store()) {
            return Err(self.shell.not_leader(GROUP).await);
        }
        credit::admit(&self.quotas, self.registry.get().ok_or(CrossdirError::Busy)?, op, write).await
    }

    /// Returns the transaction statistics for the heartbeat.
    pub(crate) async fn reported(&self) -> Reported {
        let unfinished = self.driving.unfinished.load(Ordering::Relaxed);
        if unfinished == 0 {
            return Reported::default();
        }
        let (answer, answered) = oneshot::channel();
        // No reply means that this metadata daemon is no longer the leader, or that the driver task is busy
        // and will report next time.
        let _ = self.driving.events.send(DriverEvent::List(answer));
        let slow = tokio::time::timeout(LIST_MAX, answered).await;
        let mut slow = slow.ok().and_then(Result::ok).unwrap_or_default();
        let now = self.shell.consensus.now();
        slow.retain(|info| !info.finished && now.since(Time(info.started_at)) > SLOW_TRANSACTION);
        slow.truncate(SLOW_TRANSACTIONS_MAX);
        for info in &mut slow {
            info.step.truncate(info.step.floor_char_boundary(TRANSACTION_STEP_BYTES_MAX));
        }
        let transactions = u32::try_from(unfinished).unwrap_or(u32::MAX);
        Reported { transactions, slow, ..Reported::default() }
    }

    async fn transaction(
        &self,
        op: Op,
        session: SessionId,
        sequence: u64,
        (level, shard): (u32, Option<ShardId>),
        room: Room,
        (by, areas): (Arc<str>, Result<Vec<u64>, pb::Error>),
    ) -> Result<Answer, pb::Error> {
        // No lock queue can be longer than the number of unfinished transactions, so the driver only has to
        // be consulted when that number is high.
        if self.driving.unfinished.load(Ordering::Relaxed) >= QUEUE_MAX {
            let begin = Box::new(pb::BeginTransaction { op: intent(&op), ..pb::BeginTransaction::default() });
            self.ask(|answer| DriverEvent::Admit(begin, answer)).await??;
        }
        let prepare = move |view: &dyn Table, _: Time| {
            let has_room = room.check(view, session, sequence);
            match has_room.and_then(|()| prepare(view, &op, session, sequence, level, shard)) {
                Ok(mut command) => {
                    let areas = match areas {
                        Ok(areas) => areas,
                        Err(error) => return Err(unless_repeated(view, session, sequence, &error)),
                    };
                    // Older replicas cannot store the caller's login in their rows.
                    if let Some(pb::crossdir_command::Command::Begin(begin)) = &mut command.command
                        && level >= eggs_proto::limits::LEVEL_TOTALS
                    {
                        // No directory belongs to an access area below that feature level, so omitting the
                        // list there loses nothing.
                        (begin.by, begin.areas) = (by.to_string(), areas);
                    }
                    Ok(Bytes::from(command.encode_to_vec()))
                }
                Err(error) => Err(Bytes::from(error.encode_to_vec())),
            }
        };
        // The coordinator's state machine tracks client sessions itself, instead of leaving that to
        // consensus, because a call is answered long after its log entry is applied.
        let written = self.shell.consensus.write_each_time(GROUP, session, sequence, prepare);
        let accepted = match self.shell.agreed(GROUP, written).await? {
            Applied::Reply(reply) => {
                pb::TransactionAccepted::decode(reply).map_err(|error| internal(&error))?
            }
            Applied::Refused(error) if error.is_empty() => return self.repeated(session, sequence).await,
            Applied::Refused(error) => {
                return Err(pb::Error::decode(error).unwrap_or_else(|error| internal(&error)));
            }
            Applied::Stale => return Err(CrossdirError::StaleSession.bare()),
        };
        if let Some(error) = accepted.error {
            return Err(error);
        }
        self.wait(Awaited::Answer(TransactionId(accepted.transaction)), session, sequence).await
    }

    /// Waits for the driver's answer to a transaction. If the driver does not know the transaction, returns
    /// the recorded result instead.
    async fn wait(&self, awaited: Awaited, session: SessionId, sequence: u64) -> Result<Answer, pb::Error> {
        let waited = self.ask(|caller| DriverEvent::Wait(awaited, caller));
        match tokio::time::timeout(WAIT_MAX, waited).await {
            Err(_) => Err(awaited.in_progress()),
            Ok(answer) => match answer? {
                Some(answer) => Ok(answer),
                None => self.known(session, sequence).await,
            },
        }
    }

    /// Returns the recorded answer to a call whose transaction has finished and has been forgotten by the
    /// driver.
    async fn known(&self, session: SessionId, sequence: u64) -> Result<Answer, pb::Error> {
        self.recorded(session, sequence).await.map(Known::reply)
    }

    /// Returns the answer to a call that was accepted before, without logging it again.
    async fn repeated(&self, session: SessionId, sequence: u64) -> Result<Answer, pb::Error> {
        match self.recorded(session, sequence).await? {
            Known::InProgress(transaction) | Known::Done(transaction, _) => {
                self.wait(Awaited::Answer(transaction), session, sequence).await
            }
            Known::Stale => Err(CrossdirError::StaleSession.bare()),
            known @ Known::Unknown => Ok(known.reply()),
        }
    }

    async fn recorded(&self, session: SessionId, sequence: u64) -> Result<Known, pb::Error> {
        let read = self.shell.consensus.read(vec![GROUP], move |views, _| {
            views.get(GROUP).map(|view| eggs_crossdir_core::answer(view, session, sequence))
        });
        let Some(known) = self.shell.agreed(GROUP, read).await? else {
            return Err(self.shell.not_leader(GROUP).await);
        };
        known.map_err(|error| internal(&error))
    }

    /// Sends an event to the driver task and returns its reply. Fails if this metadata daemon is not, or is
    /// no longer, the leader.
    async fn ask<R>(&self, event: impl FnOnce(oneshot::Sender<R>) -> DriverEvent) -> Result<R, pb::Error> {
        let (answer, answered) = oneshot::channel();
        if self.driving.events.send(event(answer)).is_err() {
            return Err(CrossdirError::Busy.with("the daemon is stopping"));
        }
        match answered.await {
            Ok(answer) => Ok(answer),
            Err(_) if self.shell.consensus.leader(GROUP) == Some(self.shell.consensus.store()) => {
                Err(CrossdirError::Busy.with("the coordinator is resuming unfinished transactions"))
            }
            Err(_) => Err(self.shell.not_leader(GROUP).await),
        }
    }
}

/// Returns the encoded error for a new request. Returns empty bytes for a retried request, because its
/// directories may have changed since it was accepted.
///
/// The request is not logged in either case. The session of a retried request could expire before its command
/// is applied, and the command would then run as a new one.
fn unless_repeated(view: &dyn Table, session: SessionId, sequence: u64, error: &pb::Error) -> Bytes {
    match eggs_crossdir_core::answer(view, session, sequence) {
        Ok(Known::Unknown) => Bytes::from(error.encode_to_vec()),
        _ => Bytes::new(),
    }
}

/// Reads the list of access areas that contain a request's directories. An open cluster (one without logins)
/// has no access areas.
async fn areas_of(op: &Op, caller: &Caller, shards: &ShardDispatcher) -> Result<Vec<u64>, pb::Error> {
    let mut lists = Vec::new();
    for directory in areas::directories(op).into_iter().filter(|_| *caller != Caller::Anybody) {
        lists.push(list_of(directory, shards).await?);
    }
    if let Some(target) = areas::target(op).filter(|_| areas::check_role(op, caller, &[]).is_err())
        && let Some(list) = list_of(target, shards).await?
    {
        areas::check_role(op, caller, &list)?;
    }
    if let Some(removed) = settings::to_check(op, caller, shards.level())
        && let Some(removed) = attributes_of(removed, shards).await?
    {
        settings::check(&removed, caller)?;
    }
    areas::agreed(op, caller, lists)
}

async fn list_of(directory: InodeId, shards: &ShardDispatcher) -> Result<Option<Vec<u64>>, pb::Error> {
    Ok(attributes_of(directory, shards).await?.map(|attributes| attributes.areas))
}

async fn attributes_of(
    directory: InodeId,
    shards: &ShardDispatcher,
) -> Result<Option<pb::Attributes>, pb::Error> {
    match shards.stat(directory).await {
        Received::Answer(stat) => Ok(stat.attributes),
        // Invalid IDs are reported by `prepare`.
        Received::Refused(error)
            if error.code == ShardError::NotFound.code() || !directory.is_directory() =>
        {
            Ok(None)
        }
        Received::Refused(pb::Error { message: why, .. }) | Received::Lost(why) => {
            Err(CrossdirError::Busy.with(format_args!("shard {}: {why}", directory.shard())))
        }
    }
}

/// Returns the entry or path that a request acts on, for the audit log.
fn object(op: &Op) -> Object {
    match op {
        Op::Mkdir(op) => audit::entry(op.parent, &op.name),
        Op::MkdirPath(op) => audit::path(op.parent, &op.names),
        Op::Rmdir(op) => audit::entry(op.parent, &op.name),
        Op::Move(op) => audit::entry(op.old_directory, &op.old_name),
        Op::Exchange(op) => audit::entry(op.directory, &op.name),
        Op::UndeleteInode(op) => audit::entry(op.directory, &op.name),
        Op::PurgeInode(op) => audit::entry(op.directory, &op.name),
        Op::ListTransactions(_) | Op::ResolveMove(_) => Object::Other("transactions"),
        Op::ReadLog(_) => Object::Other("the log"),
    }
}

fn intent(op: &Op) -> Option<Intent> {
    match op {
        Op::Mkdir(op) => Some(Intent::Mkdir(op.clone())),
        Op::Rmdir(op) => Some(Intent::Rmdir(op.clone())),
        Op::Move(op) => Some(Intent::Move(op.clone())),
        Op::MkdirPath(op) => Some(Intent::MkdirPath(op.clone())),
        Op::Exchange(op) => Some(Intent::Exchange(op.clone())),
        Op::UndeleteInode(op) => Some(Intent::UndeleteInode(op.clone())),
        Op::PurgeInode(op) => Some(Intent::PurgeInode(op.clone())),
        Op::ListTransactions(_) | Op::ResolveMove(_) | Op::ReadLog(_) => None,
    }
}

/// Returns the error for a request that consensus did not answer.
fn unanswered(_: GroupId, why: Unanswered) -> pb::Error {
    match why {
        Unanswered::NotLeader { why: Some(why), .. } => {
            pb::Error { message: format!("the coordinator: {why}"), ..CrossdirError::NotLeader.bare() }
        }
        Unanswered::NotLeader { leader, why: None } => {
            pb::Error { leader, ..CrossdirError::NotLeader.bare() }
        }
        Unanswered::NotAgreed(why) => CrossdirError::Busy.with(format_args!("the coordinator: {why}")),
        Unanswered::Busy => CrossdirError::Busy.bare(),
        Unanswered::Overloaded => CrossdirError::Busy.bare().overloaded(),
        Unanswered::Stopping => CrossdirError::Busy.with("the daemon is stopping"),
        Unanswered::Storage(error) => internal(&error),
    }
}

fn internal(error: &dyn std::fmt::Display) -> pb::Error {
    tracing::error!(%error, "request failed");
    CrossdirError::Internal.with(error)
}
