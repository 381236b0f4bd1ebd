//! Handles requests to the registry. The transports are thin wrappers around [`Registry::handle`].
//!
//! Both cores run only on the consensus thread, between its iterations. [`Health`], which holds the heartbeat
//! state, checks a request against the current rows, and anything worth logging is proposed immediately.
//! Other threads take its lock only to record that a heartbeat was forwarded. `Health` starts empty whenever
//! this replica becomes the leader, so the heartbeats that a former leader received are lost.
//!
//! Replicas that do not lead either name the leader or forward requests to it. They also answer `Hello`.

mod guards;
mod known;
mod snapshots;
mod turns;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus::{Applied, ConsensusError, GroupId, Views};
use eggs_daemon::clock::Stopwatch;
use eggs_daemon::server::{address_of, caller_of, is_private};
use eggs_daemon::{Secret, audit};
use eggs_machine::{Table, TableError};
use eggs_proto::access::{Caller, Needs, Role};
use eggs_proto::limits::{PROTOCOL_VERSION, USER_NAME_BYTES_MAX};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{ClusterId, Date, InodeId, Message, RegistryError, ServiceError, Time, pb};
use eggs_replica::{Joined, Shell, ShellOptions, Store, Unanswered};
use eggs_shuckle_core::{
    Admitted, Health, SharedMap, Step, WriteId, admit, audited, backups, bind_to_secret, doubts, limited,
    operation_name,
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::{Extensions, Request, Status};

use self::turns::SerializedWriter;
use crate::changes;
use crate::directories::DirectoryResolver;
use crate::purges::PurgeChecker;
use crate::rights::PassCredential;
use crate::service::GROUP;

const NO_PASS: &str = "this cluster is closed, and the request has no valid pass: log in (`eggsctl login`), or ask the cluster's administrator";

/// Timeout and error mapping for requests that consensus does not answer.
const SHELL: ShellOptions = ShellOptions { agree_max: Duration::from_millis(900), refusal: unanswered };

/// Answers requests. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Registry {
    pub(crate) inner: Arc<Inner>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub shell: Shell,
    pub secret: Secret,
    cluster: Arc<OnceLock<ClusterId>>,
    patience: Duration,
    /// The monotonic clock that timestamps heartbeats, which do not use the hybrid clock.
    pub stopwatch: Stopwatch,
    started: Time,
    pub health: Arc<Mutex<Health>>,
    /// Wakes the planner.
    news: Notify,
    /// Serializes the writes that set the wanted replicas or leaders of groups.
    placement: SerializedWriter,
    /// Wakes the task that finds the ancestor directories of access areas.
    pub areas_changed: Notify,
    /// This store's connection to the cluster, for sending requests to other replicas.
    joined: OnceLock<Joined>,
    purges: PurgeChecker,
    pub credit: crate::credit::QuotaCreditState,
    pub directories: DirectoryResolver,
}

impl Registry {
    pub(crate) fn new(
        store: &Store,
        secret: Secret,
        patience: Duration,
        stopwatch: Stopwatch,
        health: Arc<Mutex<Health>>,
        advertised: &str,
    ) -> Registry {
        let inner = Inner {
            shell: store.shell(SHELL),
            directories: DirectoryResolver::new(advertised, secret.clone()),
            secret,
            cluster: Arc::clone(store.cluster()),
            patience,
            stopwatch,
            started: stopwatch.now(),
            health,
            news: Notify::new(),
            placement: SerializedWriter::new(store.handle().clone()),
            areas_changed: Notify::new(),
            joined: OnceLock::new(),
            credit: Default::default(),
            purges: PurgeChecker::new(),
        };
        Registry { inner: Arc::new(inner) }
    }

    /// Returns the cluster id, once it is known.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.inner.cluster.get().copied()
    }

    /// Whether this replica leads, as far as it knows.
    pub fn leads(&self) -> bool {
        self.inner.shell.consensus.leader(GROUP) == Some(self.inner.shell.consensus.store())
    }

    pub(crate) fn directories(&self) -> &DirectoryResolver {
        &self.inner.directories
    }

    pub(crate) fn joined(&self, joined: Joined) {
        let _ = self.inner.joined.set(joined);
    }

    /// Refuses an unauthenticated request in a closed cluster. Other services leave this check to the
    /// listening port, but some registry requests are open to unauthenticated callers. A client whose access
    /// token has expired gets a new one when it receives this status.
    fn refuse_stranger(&self, request: &pb::RegistryRequest, extensions: &Extensions) -> Result<(), Status> {
        let caller = caller_of(extensions);
        if !caller.is_stranger() {
            return Ok(());
        }
        let has_secret =
            request.header.as_ref().is_some_and(|header| self.inner.secret.matches(&header.secret));
        match &request.op {
            Some(op) if !caller.may(op.needs(), has_secret) => {
                audit::refused(&caller, operation_name(op), "the cluster");
                Err(Status::unauthenticated(NO_PASS))
            }
            _ => Ok(()),
        }
    }

    /// Handles a call, locally or through the leader. In both cases a wrong login or invitation is logged
    /// here, because only this port knows the caller's address.
    pub(crate) async fn call(
        &self,
        request: Request<pb::RegistryRequest>,
    ) -> Result<pb::RegistryReply, Status> {
        let (metadata, extensions, request) = request.into_parts();
        self.refuse_stranger(&request, &extensions)?;
        let tried = request.op.as_ref().and_then(shown);
        let here = |request| self.handle(request, &extensions);
        let reply = self.inner.shell.relay.answer(request, &metadata, &extensions, here).await?;
        if let (Some((operation, object)), Some(Answer::Error(error))) = (&tried, &reply.result)
            && error.code == RegistryError::Unauthorized.code()
        {
            audit::refused(&caller_of(&extensions), operation, object);
        }
        Ok(reply)
    }

    /// Handles one request. Errors are returned inside the reply. The port has recorded the caller in
    /// `extensions`.
    pub async fn handle(&self, request: pb::RegistryRequest, extensions: &Extensions) -> pb::RegistryReply {
        let result = self.answer(request, extensions).await.unwrap_or_else(Answer::Error);
        let reply = pb::RegistryReply { header: self.inner.shell.header(), result: Some(result) };
        if let Some(Answer::Map(_)) = &reply.result {
            metrics::counter!("eggs_shuckle_map_bytes_total").increment(reply.encoded_len() as u64);
        }
        reply
    }

    async fn answer(
        &self,
        request: pb::RegistryRequest,
        extensions: &Extensions,
    ) -> Result<Answer, pb::Error> {
        let caller = caller_of(extensions);
        let operation = request.op.as_ref().map_or("none", operation_name);
        metrics::counter!("eggs_shuckle_requests_total", "op" => operation).increment(1);
        let passed_on = request.header.as_ref().is_some_and(|header| header.passed_on);
        let observe = |time| {
            self.inner.shell.consensus.observe(time);
        };
        let is_secret = |secret: &Bytes| self.inner.secret.matches(secret);
        let admitted = admit(request, self.cluster(), observe, &caller, is_secret);
        let Admitted { mut op, has_secret, is_limited, write } = admitted.inspect_err(|error| {
            if error.code == RegistryError::Unauthorized.code() {
                audit::refused(&caller, operation, "the cluster");
            }
        })?;
        if !caller.may(Needs::DAEMON, has_secret)
            && let Some(refusal) = self.refusal_for_lock(&op).await?
        {
            audit::refused(&caller, operation, &changes::object(&op).unwrap_or_default());
            return Err(refusal);
        }
        let limited =
            if is_limited { Some(Box::pin(self.in_directory(&mut op, &caller)).await?) } else { None };
        if let Op::NoteChange(note) = &mut op {
            Box::pin(self.add_path(note)).await;
        }
        if let Op::RemoveShareLink(op) = &mut op {
            Box::pin(self.name_maker(op, &caller)).await?;
        }
        if let Op::AllowLock(op @ pb::AllowLock { search: 0, .. }) = &op {
            Box::pin(self.inner.directories.check_object_lock(InodeId(op.directory))).await?;
        }
        if let Op::AllowMove(op) = &op {
            Box::pin(self.inner.directories.check_move(op)).await?;
        }
        self.refuse_purge_in_doubt(&op).await?;
        let changed = changes::object(&op);
        let entry = changes::entry(&op, &caller, has_secret, address_of(extensions).filter(|_| !passed_on));
        bind_to_secret(&mut op, &self.inner.secret.trust().authority());
        if matches!(op, Op::RegisterStore(_) | Op::RegisterBlockServices(_)) {
            let mut health = self.inner.health.lock();
            if passed_on {
                health.passed_on(&op, self.inner.stopwatch.now());
            } else {
                health.arrived_directly(&op);
            }
        }
        if let Op::RegisterJanitor(pb::RegisterJanitor { backups: Some(report), .. }) = &mut op {
            report.now = self.inner.shell.consensus.now().0;
        }
        let answer = match op {
            Op::Hello(_) => Answer::Hello(self.hello().await?),
            Op::Map(op) if is_limited => Answer::Map(limited::map(&self.map(op).await?)),
            Op::Map(op) => Answer::Map(self.map(op).await?),
            Op::RegisterStore(pb::RegisterStore { clock: Some(report), .. }) => {
                let answer = self.run(op, write, entry, limited).await?;
                self.with_clock(answer, report).await?
            }
            Op::ListPins(op) => {
                // Raising the purge fence writes to the log, so only do it for admins. Shards refuse purges
                // by other callers anyway.
                if caller.may(Needs::ADMIN, has_secret) || caller.has_grant(Role::Admin) {
                    self.fence_purge(Time(op.purges_until)).await?;
                }
                Answer::ListPins(Box::pin(self.covering_pins(&caller, is_limited)).await?)
            }
            Op::CheckPurge(op) if op.only_locks => Answer::PurgeCheck(self.check_locks(&op).await?),
            Op::CheckPurge(op) => Answer::PurgeCheck(self.check_purge(op, limited).await?),
            Op::TakeCredit(op) => Answer::Credits(Box::pin(self.take_credit(op)).await?),
            Op::Whoami(_) => Answer::Identity(eggs_shuckle_core::identity(&caller)),
            Op::GetPass(op) => Answer::Pass(Box::pin(self.pass(PassCredential::Login(op))).await?),
            Op::ListGrants(op) if is_limited && !op.own => Box::pin(self.managed_grants(op, &caller)).await?,
            // Require a local or encrypted connection, because these replies contain secrets.
            Op::Join(_) | Op::AddAccessKey(_) | Op::GetAccessKey(_) | Op::ReadRegistry(_)
                if !is_private(extensions) =>
            {
                audit::refused(&caller, operation, "an unencrypted connection");
                let what = match op {
                    Op::Join(_) => "a host can join",
                    Op::ReadRegistry(_) => "a backup is read",
                    _ => "an access key is sent",
                };
                let message = format!("permission denied: {what} only over an encrypted connection");
                return Err(pb::Error { message, ..RegistryError::Unauthorized.bare() });
            }
            Op::GetAccessKey(op) => self.access_key(op).await?,
            Op::ListShareLinks(op) => Box::pin(self.managed_share_links(&op.user, &caller)).await?,
            Op::OpenShareLink(op) => self.open_share_link(op).await?,
            Op::PassOf(op) => Answer::Pass(Box::pin(self.pass(PassCredential::OfDaemon(op))).await?),
            Op::ReadRegistry(op) => Answer::RegistryRows(self.rows(op).await?),
            Op::RenewUser(_) => self.renew_user(op, write, entry).await?,
            Op::AddAccessKey(op) => Box::pin(self.add_access_key(op, write, entry, limited)).await?,
            op => self.run(op, write, entry, limited).await?,
        };
        if let Some(object) = changed.filter(|_| !matches!(answer, Answer::Error(_))) {
            audit::changed(&caller, has_secret, operation, &object);
        }
        Ok(answer)
    }

    /// Returns the identity of the cluster. Any shuckle with a replica can answer this.
    pub(crate) async fn hello(&self) -> Result<pb::HelloReply, pb::Error> {
        let cluster = self.cluster().ok_or_else(pb::Error::no_cluster)?;
        let consensus = &self.inner.shell.consensus;
        let rows = consensus
            .local(|views: &Views<'_>, _| views.local(GROUP).map_or(Ok(None), eggs_shuckle_core::hello));
        let rows = rows.await.map_err(|error| unanswered(GROUP, error.into()))?;
        let hello = rows.map_err(|error| storage(&error))?;
        let store = consensus.store().0;
        let hello = match (hello, self.inner.joined.get()) {
            (Some(hello), _) => hello,
            // This shuckle has no replica of the registry, or no longer has one, but knows the cluster from
            // the others.
            (None, Some(joined)) => pb::HelloReply {
                cluster_id: Bytes::copy_from_slice(&cluster.0),
                version: PROTOCOL_VERSION,
                replicas: joined.registry.replicas(),
                created_at: 0,
                store,
                level: joined.map.get().level.max(joined.registry.level()),
                access: None,
            },
            (None, None) => {
                let what = format!("this replica of cluster {cluster} has no data yet");
                return Err(RegistryError::Busy.with(what));
            }
        };
        self.learn(hello.access.as_ref());
        Ok(pb::HelloReply { store, access: Some(self.inner.secret.gate().access()), ..hello })
    }

    /// Gives this process's listening port the state that it needs to check access tokens. Newer state that
    /// the port has learned elsewhere is kept.
    pub(crate) fn learn(&self, access: Option<&pb::Access>) {
        if let Some(access) = access {
            self.inner.secret.gate().learn(access);
        }
    }

    /// Returns whether unauthenticated callers are refused, as far as this replica knows.
    pub(crate) fn is_closed(&self) -> bool {
        self.inner.secret.gate().access().closed
    }

    /// Returns the current cluster map, with keys only on request (RG-8). The leader confirms its leadership
    /// with the other replicas, unless the caller already has this map.
    async fn map(&self, op: pb::ClusterMap) -> Result<pb::ClusterMapReply, pb::Error> {
        if op.known_version != 0 {
            let here = self.map_here(op).await?;
            if here.is_known(&op) {
                return Ok(self.finished(&here, op));
            }
        }
        let read = self.inner.shell.consensus.read(vec![GROUP], self.map_reader(op));
        Ok(self.finished(&*self.as_leader(read).await?, op))
    }

    /// Returns all snapshots. The leader confirms its leadership first, because a deposed leader may not know
    /// the newest snapshots, and the data that they protect would be collected. A `limited` caller gets only
    /// the snapshots whose names a purge check may reveal to it.
    pub(crate) async fn pins(&self, limited: Option<Caller>) -> Result<pb::ListPinsReply, pb::Error> {
        let date = self.inner.shell.consensus.deadline_date();
        let read = move |views: &Views<'_>, now| {
            let view = views.get(GROUP)?;
            Some(eggs_shuckle_core::list_pins_by(view, now, date.unwrap_or(Date::uncorrected(now))).and_then(
                |all| match &limited {
                    Some(caller) => limited::snapshots(view, all, caller),
                    None => Ok(all),
                },
            ))
        };
        self.as_leader(self.inner.shell.consensus.read(vec![GROUP], read)).await
    }

    /// Returns rows for a backup. The leader confirms its leadership first, so that the rows include every
    /// acknowledged write.
    async fn rows(&self, op: pb::ReadRegistry) -> Result<pb::RegistryRows, pb::Error> {
        let read =
            move |views: &Views<'_>, _: Time| views.get(GROUP).map(|view| backups::read_rows(view, &op));
        self.as_leader(self.inner.shell.consensus.read(vec![GROUP], read)).await
    }

    /// Renews a login. The reply does not say which access tokens became invalid, so this daemon reads that
    /// from the rows. Other daemons learn it through their heartbeats.
    async fn renew_user(
        &self,
        op: Op,
        write: WriteId,
        entry: Option<pb::AuditEntry>,
    ) -> Result<Answer, pb::Error> {
        let answer = self.run(op, write, entry, None).await?;
        self.hello().await?;
        Ok(answer)
    }

    /// Returns an access key for a gateway, with an access token of the key's user.
    async fn access_key(&self, op: pb::GetAccessKey) -> Result<Answer, pb::Error> {
        let secret = self.inner.secret.to_array();
        let epoch = self.inner.secret.gate().access().epoch;
        let health = Arc::clone(&self.inner.health);
        let read = move |views: &Views<'_>, time: Time| {
            let answer = eggs_shuckle_core::get_access_key(views.get(GROUP)?, &op, &secret, epoch);
            if let Ok(Answer::AccessKey(pb::OpenAccessKey { key: Some(key), .. })) = &answer {
                health.lock().note_use(&key.user, time);
            }
            Some(answer)
        };
        self.as_leader(self.inner.shell.consensus.read(vec![GROUP], read)).await
    }

    /// Adds an access key. The log never sees the secret in plain text, so it is added to the answer here.
    async fn add_access_key(
        &self,
        mut op: pb::AddAccessKey,
        write: WriteId,
        entry: Option<pb::AuditEntry>,
        limited: Option<Caller>,
    ) -> Result<Answer, pb::Error> {
        let cluster_secret = self.inner.secret.to_array();
        let secret = eggs_shuckle_core::seal_access_key(&cluster_secret, op.key.get_or_insert_default())?;
        let asked_id = op.key.as_ref().map(|key| key.id.clone());
        let mut answer = self.run(Op::AddAccessKey(op), write, entry, limited).await?;
        if let Answer::AccessKey(added) = &mut answer
            && added.key.as_ref().map(|key| &key.id) == asked_id.as_ref()
        {
            added.secret = secret;
        }
        Ok(answer)
    }

    /// Returns the cluster map as this leader knows it. Leadership is not confirmed, so a sleeping group
    /// stays asleep.
    async fn map_here(&self, op: pb::ClusterMap) -> Result<Arc<SharedMap>, pb::Error> {
        self.as_leader(self.inner.shell.consensus.local(self.map_reader(op))).await
    }

    /// Awaits a read that returns `None` on a replica that does not lead.
    pub(crate) async fn as_leader<T>(
        &self,
        read: impl Future<Output = Result<Option<Result<T, TableError>>, ConsensusError>>,
    ) -> Result<T, pb::Error> {
        match self.inner.shell.agreed(GROUP, read).await? {
            Some(rows) => rows.map_err(|error| storage(&error)),
            None => Err(self.inner.shell.not_leader(GROUP).await),
        }
    }

    /// Returns a closure that gets the map on the consensus thread, if this replica leads. Replies are copied
    /// from that map on other threads.
    fn map_reader(
        &self,
        op: pb::ClusterMap,
    ) -> impl Fn(&Views<'_>, Time) -> Option<Result<Arc<SharedMap>, TableError>> + Send + use<> {
        let health = Arc::clone(&self.inner.health);
        let stopwatch = self.inner.stopwatch;
        move |views, _| {
            let view = views.get(GROUP)?;
            let mut health = health.lock();
            let before = health.map_builds();
            let map = health.shared_map(view, &op, stopwatch.now());
            metrics::counter!("eggs_shuckle_map_builds_total").increment(health.map_builds() - before);
            Some(map)
        }
    }

    /// Builds the reply to `op`, and adds the fields that the deterministic core cannot know.
    fn finished(&self, map: &SharedMap, op: pb::ClusterMap) -> pb::ClusterMapReply {
        let mut map = map.answer(&op, self.inner.stopwatch.now());
        if let Some(counts) = &mut map.access_counts {
            let plain = self.inner.secret.gate().plain_connections();
            counts.plain_connections = u32::try_from(plain).unwrap_or(u32::MAX);
        }
        map
    }

    /// Runs a request on the consensus thread. Anything worth logging is logged before the reply, together
    /// with its audit `entry`. `limited` is the caller, if only its grants can authorize the request.
    pub(crate) async fn run(
        &self,
        op: Op,
        write: WriteId,
        entry: Option<pb::AuditEntry>,
        limited: Option<Caller>,
    ) -> Result<Answer, pb::Error> {
        let write = self.in_log(write, &op).await?;
        let sets_replicas = matches!(op, Op::SetReplicas(_));
        let changes_areas = matches!(op, Op::SetGrant(_) | Op::FinishArea(_) | Op::ChangeHandover(_));
        let health = Arc::clone(&self.inner.health);
        let stopwatch = self.inner.stopwatch;
        let date = self.inner.shell.consensus.deadline_date();
        let prepare = move |view: &dyn Table, time: Time| {
            let failed = |error| encode(Answer::Error(storage(&error)));
            let mut health = health.lock();
            let step = match (&op, &limited) {
                (Op::Join(op), _) => eggs_shuckle_core::let_in(view, op, time),
                (op, Some(caller)) => health.limited_request(
                    view,
                    op,
                    caller,
                    stopwatch.now(),
                    date.map_or(time, Date::as_time),
                ),
                (op, None) => health.request(view, op, stopwatch.now()),
            };
            match step.map_err(failed)? {
                Step::Log(command) => {
                    let command = doubts::dated(view, command, date).map_err(failed)?;
                    Ok(audited(view, command, entry).map_err(failed)?.encode_to_vec().into())
                }
                Step::Answer(answer) => Err(encode(answer)),
            }
        };
        let written = async {
            if sets_replicas {
                self.inner.placement.write(write, prepare).await
            } else {
                self.inner.shell.consensus.write(GROUP, write.session, write.sequence, prepare).await
            }
        };
        let applied = self.inner.shell.agreed(GROUP, written).await?;
        let is_logged = matches!(applied, Applied::Reply(_));
        if is_logged {
            self.inner.news.notify_one();
            if changes_areas {
                self.inner.areas_changed.notify_one();
            }
        }
        let answer = decode(applied)?;
        if !is_logged && write != WriteId::NONE && matches!(answer, Answer::Error(_)) {
            self.confirm_leader().await?;
        }
        Ok(self.complete(answer))
    }

    /// Confirms with the other replicas that this one still leads. A deposed leader would refuse writes based
    /// on outdated rows (RG-31).
    async fn confirm_leader(&self) -> Result<(), pb::Error> {
        let read = |views: &Views<'_>, _: Time| views.get(GROUP).map(|_| Ok(()));
        self.as_leader(self.inner.shell.consensus.read(vec![GROUP], read)).await
    }

    /// Returns the id under which the log remembers the reply (RG-31).
    async fn in_log(&self, write: WriteId, op: &Op) -> Result<WriteId, pb::Error> {
        if write == WriteId::NONE {
            return Ok(write);
        }
        let op = op.clone();
        let secret = self.inner.secret.to_array();
        let read = move |views: &Views<'_>, _| {
            views.local(GROUP).map_or(Ok(WriteId::NONE), |view| write.in_log(view, &op, &secret))
        };
        let write = self.inner.shell.agreed(GROUP, self.inner.shell.consensus.local(read)).await?;
        write.map_err(|error| storage(&error))
    }

    /// Completes a reply with the fields that the deterministic core cannot know.
    fn complete(&self, answer: Answer) -> Answer {
        let secret = &self.inner.secret;
        match answer {
            Answer::Registered(registered) => {
                self.learn(registered.access.as_ref());
                Answer::Registered(pb::Registered { access: Some(secret.gate().access()), ..registered })
            }
            Answer::Authority(_) => {
                let key_hash = Bytes::copy_from_slice(&secret.trust().authority());
                Answer::Authority(pb::Authority { key_hash })
            }
            Answer::Caches(caches) => {
                let secret = eggs_shuckle_core::group_secret(&secret.to_array(), caches.group);
                Answer::Caches(pb::Caches { secret: Bytes::copy_from_slice(&secret), ..caches })
            }
            Answer::Join(_) => Answer::Join(pb::JoinReply { secret: secret.to_bytes() }),
            answer => answer,
        }
    }

    // ---- leading ----

    /// Waits until the planner should run.
    pub(crate) async fn news(&self) {
        self.inner.news.notified().await;
    }

    /// Logs the changes that the leader makes on its own: expiries, epochs, the planner's changes, and the
    /// history.
    pub(crate) async fn plan(&self) -> Result<(), pb::Error> {
        if !self.leads() {
            return Ok(());
        }
        let health = Arc::clone(&self.inner.health);
        let stopwatch = self.inner.stopwatch;
        let epoch = self.inner.secret.gate().access().epoch;
        let date = self.inner.shell.consensus.deadline_date();
        let prepare = move |view: &dyn Table, time: Time| {
            let (mut health, now) = (health.lock(), stopwatch.now());
            health.saw_epoch(epoch);
            let next = match eggs_shuckle_core::due_expiry(view, date.unwrap_or(Date::uncorrected(time))) {
                Ok(None) => health.next_command(view, now),
                Ok(Some(due)) => doubts::dated(view, due, date).map(Some),
                Err(error) => Err(error),
            };
            let next = match next {
                Ok(None) => health.record_history(view, now, time),
                next => next,
            };
            match next {
                Ok(Some(command)) => Ok(command.encode_to_vec().into()),
                Ok(None) => Err(encode(Answer::Registered(pb::Registered::default()))),
                Err(error) => Err(encode(Answer::Error(storage(&error)))),
            }
        };
        let written = self.inner.placement.write(WriteId::NONE, prepare);
        let applied = self.inner.shell.agreed(GROUP, written).await?;
        let is_logged = matches!(applied, Applied::Reply(_));
        match decode(applied)? {
            Answer::Error(error) => return Err(error),
            Answer::Registered(pb::Registered { access: Some(access), .. }) => {
                tracing::debug!(epoch = access.epoch, "passes have ended");
                self.learn(Some(&access));
            }
            Answer::Events(_) => {}
            _ if is_logged => tracing::debug!("the leader has logged a plan or a note"),
            _ => {}
        }
        Ok(())
    }
}

/// Returns the operation and a description of the credential that an unauthenticated caller presents, for the
/// audit log.
fn shown(op: &Op) -> Option<(&'static str, String)> {
    let object = match op {
        // Truncate the name, because unauthenticated callers choose it.
        Op::GetPass(login) | Op::GetAccessKey(pb::GetAccessKey { login: Some(login), .. }) => {
            format!("the login of {}", login.name.chars().take(USER_NAME_BYTES_MAX).collect::<String>())
        }
        Op::Join(_) => "an invitation".to_owned(),
        _ => return None,
    };
    Some((operation_name(op), object))
}

/// Builds the error for a request that consensus did not answer.
fn unanswered(_: GroupId, why: Unanswered) -> pb::Error {
    match why {
        Unanswered::NotLeader { leader, why } => {
            let why = why.map(|why| RegistryError::NotLeader.with(format_args!("the registry: {why}")));
            pb::Error { leader, ..why.unwrap_or_else(|| RegistryError::NotLeader.bare()) }
        }
        Unanswered::NotAgreed(why) => RegistryError::Busy.with(format_args!("the registry: {why}")),
        Unanswered::Busy | Unanswered::Overloaded => RegistryError::Busy.bare(),
        Unanswered::Stopping => RegistryError::Busy.with("the registry is stopping"),
        Unanswered::Storage(error) => RegistryError::Internal.with(error),
    }
}

pub(crate) fn encode(answer: Answer) -> Bytes {
    pb::RegistryReply { header: None, result: Some(answer) }.encode_to_vec().into()
}

pub(crate) fn decode(applied: Applied) -> Result<Answer, pb::Error> {
    let reply = match applied {
        Applied::Reply(reply) | Applied::Refused(reply) => reply,
        Applied::Stale => {
            return Err(RegistryError::Malformed.with("the session has already sent a later request"));
        }
    };
    let reply = pb::RegistryReply::decode(reply).map_err(|error| RegistryError::Internal.with(error))?;
    reply.result.ok_or_else(|| RegistryError::Internal.with("an empty reply"))
}

pub(crate) fn storage(error: &TableError) -> pb::Error {
    tracing::error!(%error, "registry rows cannot be read");
    RegistryError::Internal.with(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_log_describes_the_presented_credential() {
        let name = "x".repeat(2 * USER_NAME_BYTES_MAX);
        let (operation, object) = shown(&Op::GetPass(pb::GetPass { name, ..Default::default() })).unwrap();
        assert_eq!(
            (operation, object),
            ("get_pass", format!("the login of {}", "x".repeat(USER_NAME_BYTES_MAX)))
        );
        let join = Op::Join(pb::Join { number: Bytes::from_static(b"secret") });
        assert_eq!(shown(&join), Some(("join", "an invitation".to_owned())));
        assert_eq!(shown(&Op::Hello(pb::Hello {})), None);
    }
}
