//! A simulated `eggs-shard`, a store of metadata shards.

mod leases;
mod readers;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::reads::{Ended, Readable, Reads, Unconfirmed, Waiting};
use eggs_consensus_core::{Grant, GroupId, ProposeError, Role};
use eggs_machine::group::{self, Applied};
use eggs_machine::hash::StateHash;
use eggs_machine::{MemoryTable, Table, TableError, Tx};
use eggs_proto::access::Caller;
use eggs_proto::limits::LEVEL;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{ServiceError, SessionId, ShardError, ShardId, Time, pb};
use eggs_shard_core::leases::Effect;
use eggs_shard_core::read_mode::{Next, Present, ReadKind};
use eggs_shard_core::schema::META_KEY;
use eggs_shard_core::shared_holds::SharedHoldAdmission;
use eggs_shard_core::{Admitted, ShardMachine, admit, check_room};
use prost::Message;
use rand::Rng;

use super::{
    Cluster, NodeContext, Process, RegistryConnection, decode, encode, purge_check, reply_header, whole_map,
};
use crate::bug::backups::lacks_clock;
use crate::bug::{Bug, BuggyShard};
use crate::kernel::{Envelope, Kernel, MILLISECOND, Rpc, Timer};
use crate::release::Release;
use crate::store::{ProposalOutcome, Store, TurnOutput, Waiter};

pub(crate) struct ShardStore {
    pub me: NodeContext,
    cluster: Cluster,
    pub store: Store<BuggyShard>,
    /// The block services, as last reported by the registry.
    services: eggs_shard_core::Cluster,
    line: RegistryConnection,
    joined: bool,
    /// Reads of the current state that are waiting for leadership to be confirmed.
    reads: Reads<PendingShardRead>,
    /// Historical reads that must be retried.
    parked: Vec<(Waiter, ShardId, Op)>,
    /// Groups whose clock is being advanced by an empty command.
    settling: BTreeSet<GroupId>,
    leases: leases::Leases,
    readers: readers::Readers,
    /// The release that the store runs. Stores are upgraded while they serve, and may be rolled back.
    release: Release,
    /// The level of that release, shared with the state machines of the store's groups.
    program: Arc<AtomicU32>,
    /// Programs below this level can no longer open the store's directory.
    closed_below: u32,
    pub full: bool,
}

/// A read of groups that this store leads, with the result of its last execution.
struct PendingShardRead {
    waiter: Waiter,
    shard: ShardId,
    op: Op,
    share: Option<pb::Share>,
    /// The result, or `None` if this store does not lead the shard.
    found: Option<Result<Answer, TableError>>,
    shared: Option<pb::Shared>,
}

impl PendingShardRead {
    fn new(waiter: Waiter, shard: ShardId, op: Op, share: Option<pb::Share>) -> PendingShardRead {
        PendingShardRead { waiter, shard, op, share, found: None, shared: None }
    }
}

/// A write that is not proposed yet.
struct PendingShardWrite {
    waiter: Waiter,
    shard: ShardId,
    header: pb::RequestHeader,
    authorized: bool,
    write: pb::Write,
    checked: Option<pb::PurgeCheck>,
    came: Duration,
}

/// The groups of this store, as reads see them.
struct Groups<'a> {
    store: &'a mut Store<BuggyShard>,
    services: &'a eggs_shard_core::Cluster,
    readers: &'a mut readers::Readers,
    leader: readers::LeaderContext,
    me: &'a NodeContext,
    kernel: &'a mut Kernel,
}

impl Readable<PendingShardRead> for Groups<'_> {
    fn confirm(&mut self, group: GroupId) -> Result<Grant, ProposeError> {
        self.store.read(self.kernel, self.me, group).ok_or(ProposeError::NotLeader)
    }

    fn run(&mut self, read: &mut PendingShardRead) -> BTreeSet<GroupId> {
        let seen = RefCell::new(BTreeSet::new());
        let now = self.store.read_time(read.shard.into(), self.me.wall(self.kernel));
        let granted = self.grant(read);
        let view = |shard: ShardId| {
            let view = self.store.view(shard.into())?;
            seen.borrow_mut().insert(shard.into());
            Some(view)
        };
        let found = match granted.and(now.map_err(TableError)) {
            Ok(now) => eggs_shard_core::look(view, read.shard, (&read.op, None), self.services, now),
            Err(error) => Some(Err(error)),
        };
        let with_homes = |mut answer| self.readers.holds.add_homes(view, &mut answer).map(|()| answer);
        read.found = found.map(|found| found.and_then(with_homes));
        seen.into_inner()
    }
}

impl Groups<'_> {
    fn grant(&mut self, read: &mut PendingShardRead) -> Result<(), TableError> {
        let group = read.shard.into();
        let (Some(share), Some(view)) = (&read.share, self.store.view(group)) else { return Ok(()) };
        let has_applied_all = self.store.replicas().is_some_and(|replicas| replicas.has_applied_all(group));
        read.shared = self.readers.grant((read.shard, view), share, has_applied_all, self.leader)?;
        Ok(())
    }
}

fn storage(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl ShardStore {
    pub fn new(kernel: &mut Kernel, me: NodeContext, cluster: Cluster, release: Release) -> ShardStore {
        let bug = cluster.bug;
        let line = RegistryConnection::new(&me, &cluster);
        let program = Arc::new(AtomicU32::new(release.level()));
        let here = Arc::clone(&program);
        let store = Store::new(kernel, &cluster, move |id: GroupId| {
            let shard = ShardId::try_from(u32::from(id.0)).ok()?;
            Some(BuggyShard { machine: ShardMachine { shard }, bug, program: here.load(Ordering::Relaxed) })
        });
        // A store that joins closes its directory below the level of the cluster before it registers.
        let closed_below = cluster.founder.level();
        ShardStore {
            me,
            cluster,
            store,
            services: eggs_shard_core::Cluster::default(),
            line,
            joined: false,
            reads: Reads::default(),
            parked: Vec::new(),
            settling: BTreeSet::new(),
            leases: leases::Leases::default(),
            readers: readers::Readers::default(),
            release,
            program,
            closed_below,
            full: false,
        }
    }

    pub fn is_old(&self) -> bool {
        self.release != Release::Today
    }

    pub fn forwards_requests(&self) -> bool {
        self.release.forwards_requests()
    }

    /// Installs the new release, effective at the store's next start.
    pub fn upgrade(&mut self) {
        self.install(Release::Today);
    }

    /// Reinstalls the old release, effective at the store's next start. Returns false if that release cannot
    /// open the directory.
    pub fn go_back(&mut self) -> bool {
        let old = self.cluster.founder;
        let opens = old.level() >= self.closed_below || self.cluster.bug == Some(Bug::OpenDirectories);
        if opens {
            self.install(old);
        }
        opens
    }

    fn install(&mut self, release: Release) {
        self.release = release;
        self.program.store(release.level(), Ordering::Relaxed);
    }

    /// Returns the level of a shard that this store leads.
    pub fn level(&self, shard: ShardId) -> u32 {
        let row = self.view(shard).and_then(|view| view.get(META_KEY).ok().flatten());
        row.and_then(|row| pb::ShardMetaRow::decode(row).ok()).map_or(0, |row| row.level)
    }

    /// Returns the table of a shard, if this store leads it.
    pub fn view(&self, shard: ShardId) -> Option<&MemoryTable> {
        self.store.view(shard.into())
    }

    fn answer(&mut self, kernel: &mut Kernel, waiter: Waiter, result: Answer) {
        self.answer_and_grant(kernel, waiter, result, None);
    }

    fn answer_and_grant(
        &mut self,
        kernel: &mut Kernel,
        waiter: Waiter,
        mut result: Answer,
        shared: Option<pb::Shared>,
    ) {
        if let Answer::ListGarbage(garbage) = &mut result {
            if let Some(bug @ (Bug::EraseLive | Bug::BlocksFirst)) = self.cluster.bug
                && waiter.tag.is_multiple_of(8)
            {
                let views = self.store.led().into_iter().filter_map(|group| self.store.view(group));
                garbage
                    .blocks
                    .extend(views.into_iter().find_map(|view| crate::bug::early_garbage(view, bug)));
            }
            if self.cluster.bug == Some(Bug::ReturnEarly) && waiter.tag.is_multiple_of(32) {
                let views = self.store.led().into_iter().filter_map(|group| self.store.view(group));
                garbage.loans.extend(views.flat_map(|view| crate::bug::loans::of_nameless(view)));
            }
            eggs_shard_core::sign_garbage(garbage, &self.services);
        }
        self.recall(kernel, &result);
        let time = self.store.clock.now(self.me.wall(kernel));
        let reply =
            pb::ShardReply { header: reply_header(time), result: Some(result), tickets: Vec::new(), shared };
        self.me.reply(kernel, waiter.from, waiter.tag, Rpc::Shard, vec![encode(&reply)]);
    }

    fn not_leader(&self, shard: ShardId) -> Answer {
        let leader = self.store.hint(shard.into());
        Answer::Error(pb::Error { leader, ..ShardError::NotLeader.bare() })
    }

    /// Handles a request. Returns `None` if the answer will be sent in a later turn.
    fn take(
        &mut self,
        kernel: &mut Kernel,
        waiter: Waiter,
        caller: &Caller,
        checked: Option<pb::PurgeCheck>,
        mut request: pb::ShardRequest,
    ) -> Result<Option<Answer>, String> {
        let share = request.share.take();
        let wall = self.me.wall(kernel);
        let cluster = &self.cluster;
        let store = &mut self.store;
        let observe = |time| store.clock.observe(time, wall);
        let is_secret = |secret: &Bytes| *secret == cluster.secret;
        let admitted = admit(request, Some(cluster.id), observe, caller, is_secret);
        let Admitted { header, shard, op, authorized } = match admitted {
            Ok(admitted) => admitted,
            Err(error) => return Ok(Some(Answer::Error(error))),
        };
        if let (Op::ReadLog(op), Some(Bug::StaleLog)) = (&op, self.cluster.bug)
            && let Some(reply) = self.store.read_log_unconfirmed(op)
        {
            return Ok(Some(Answer::ReadLog(reply)));
        }
        match op {
            Op::Write(write) => {
                let came = self.me.now(kernel).monotonic;
                self.write(
                    kernel,
                    PendingShardWrite { waiter, shard, header, authorized, write, checked, came },
                )
            }
            Op::ReadLog(op) => Ok(match self.store.read_log(kernel, &self.me, shard.into(), op, waiter) {
                Ok(()) => None,
                Err(ProposeError::Busy) => Some(Answer::Error(ShardError::Busy.bare())),
                Err(_) => Some(self.not_leader(shard)),
            }),
            read if self.keep(kernel, waiter, shard, &read) => Ok(None),
            read => self.read(kernel, PendingShardRead::new(waiter, shard, read, share)),
        }
    }

    fn read(&mut self, kernel: &mut Kernel, mut read: PendingShardRead) -> Result<Option<Answer>, String> {
        let shard = read.shard;
        let present = match eggs_shard_core::read_kind(&read.op) {
            ReadKind::Present(present) => present,
            ReadKind::Past => return self.look_back(kernel, read.waiter, shard, read.op),
        };
        if present == Present::Old || self.cluster.bug == Some(Bug::StaleReads) {
            // Assume that the store is still the leader, without confirming it.
            self.groups(kernel).run(&mut read);
            return self.found(read).map(Some);
        }
        if let Some(ended) = self.go_on(kernel, Waiting::new(read), vec![shard.into()]) {
            self.end(kernel, ended)?;
        }
        Ok(None)
    }

    // ---- reads of the current state ----

    fn groups<'a>(&'a mut self, kernel: &'a mut Kernel) -> Groups<'a> {
        let leader = self.leader(kernel);
        Groups {
            store: &mut self.store,
            services: &self.services,
            readers: &mut self.readers,
            leader,
            me: &self.me,
            kernel,
        }
    }

    /// Confirms and executes a read using the production rules. Returns `None` if the read has to wait.
    fn go_on(
        &mut self,
        kernel: &mut Kernel,
        read: Waiting<PendingShardRead>,
        groups: Vec<GroupId>,
    ) -> Option<Ended<PendingShardRead>> {
        let mut reads = std::mem::take(&mut self.reads);
        let ended = reads.go_on(read, groups, &mut self.groups(kernel));
        self.reads = reads;
        ended
    }

    /// Answers a read that is no longer waiting for consensus.
    fn end(
        &mut self,
        kernel: &mut Kernel,
        Ended { mut read, result }: Ended<PendingShardRead>,
    ) -> Result<(), String> {
        let waiter = read.waiter;
        let shard = read.shard;
        let shared = read.shared.take().filter(|_| result.is_ok());
        let answer = match (result, &read.op) {
            (Ok(()), Op::AwaitRecall(op)) => self.renew_reader(kernel, waiter, shard, op.clone())?,
            (Ok(()), _) => Some(self.found(read)?),
            (Err(Unconfirmed::Busy), _) => Some(Answer::Error(ShardError::Busy.bare())),
            (Err(Unconfirmed::NotLeader(_)), _) => Some(self.not_leader(shard)),
        };
        if let Some(answer) = answer {
            self.answer_and_grant(kernel, waiter, answer, shared);
        }
        Ok(())
    }

    fn found(&self, read: PendingShardRead) -> Result<Answer, String> {
        read.found.unwrap_or_else(|| Ok(self.not_leader(read.shard))).map_err(storage)
    }

    // ---- historical reads ----

    /// Serves a historical read. Returns `None` if it will be retried after the next turn, or once the
    /// instant has passed.
    fn look_back(
        &mut self,
        kernel: &mut Kernel,
        waiter: Waiter,
        shard: ShardId,
        op: Op,
    ) -> Result<Option<Answer>, String> {
        let now = self.store.clock.now(self.me.wall(kernel));
        let local = |shard: ShardId| self.store.local_view(shard.into());
        let led = |shard: ShardId| self.view(shard);
        let next = eggs_shard_core::look_back(local, led, shard, (&op, None), &self.services, now);
        match next.map_err(storage)? {
            Next::Answer(answer) => return Ok(Some(*answer)),
            Next::AskLeader => return Ok(Some(self.not_leader(shard))),
            Next::Wait(ahead) => self.me.timer(kernel, ahead.as_nanos() as u64, Timer::Tick),
            Next::Settle(open) => {
                for shard in open {
                    self.settle(kernel, shard.into())?;
                }
            }
        }
        self.parked.push((waiter, shard, op));
        Ok(None)
    }

    fn look_again(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        for (waiter, shard, op) in std::mem::take(&mut self.parked) {
            if let Some(answer) = self.look_back(kernel, waiter, shard, op)? {
                self.answer(kernel, waiter, answer);
            }
        }
        self.tick_readers(kernel)?;
        self.tick_leases(kernel)
    }

    /// Advances a group's clock to the current time with an empty command, unless one is already in flight.
    fn settle(&mut self, kernel: &mut Kernel, group: GroupId) -> Result<(), String> {
        if self.settling.insert(group) {
            self.store.propose(kernel, &self.me, group, encode(&pb::ShardCommand::default()))?;
        }
        Ok(())
    }

    fn write(&mut self, kernel: &mut Kernel, writing: PendingShardWrite) -> Result<Option<Answer>, String> {
        let PendingShardWrite { waiter, shard, ref header, authorized, ref write, ref checked, .. } = writing;
        let leader = self.leader(kernel);
        let session = SessionId(header.session);
        let wall = self.me.wall(kernel);
        let services = &self.services;
        let rng = &mut kernel.rng;
        let bug = self.cluster.bug;
        let mut room = check_room(shard, write, authorized, services, self.store.is_almost_full);
        if bug == Some(Bug::FullRefusesAll) && self.store.is_almost_full && !authorized {
            room = Err(ShardError::NoSpace.bare());
        }
        let heard = lacks_clock(bug, header, write).then(|| std::mem::take(&mut self.store.clock));
        let mut chosen = None;
        let mut admission = None;
        let prepare = |view: &MemoryTable, now| {
            room?;
            let mut entropy = || rng.next_u64();
            let asked = matches!(bug, Some(Bug::SwapUnproven | Bug::EarlyCommands)).then(|| write.clone());
            let mut command = eggs_shard_core::prepare(
                shard,
                view,
                write.clone(),
                authorized,
                now,
                &mut entropy,
                services,
            )?;
            match asked {
                Some(asked) if bug == Some(Bug::EarlyCommands) => crate::bug::log_early(asked, &mut command),
                Some(asked) => crate::bug::believe_swaps(view, asked, &mut command),
                None => {}
            }
            checked.iter().for_each(|checked| eggs_shard_core::locked::guard(&mut command, checked));
            let admitted = self.readers.admit((shard, view), &mut command, write.reader, leader);
            admission = admitted.map_err(|error| ShardError::Internal.with(error))?;
            if matches!(admission, Some(SharedHoldAdmission::Wait(_))) {
                return Err(ShardError::Busy.bare());
            }
            let command = encode(&command);
            chosen = Some((now, command.clone()));
            Ok(command)
        };
        let offered =
            self.store.write(shard.into(), session, header.sequence, wall, Some(waiter), prepare)?;
        if let Some(heard) = heard {
            self.store.clock = heard;
        }
        match (admission, &offered) {
            (Some(SharedHoldAdmission::Wait(until)), _) => return Ok(self.hold_back(kernel, writing, until)),
            (Some(SharedHoldAdmission::Propose(flight)), ProposalOutcome::Proposed) => {
                self.readers.proposed(waiter, flight);
            }
            _ => {}
        }
        match offered {
            ProposalOutcome::Proposed => {
                self.store.go_on(kernel, &self.me);
                if self.cluster.bug == Some(Bug::AckBeforeCommit) {
                    return Ok(chosen.and_then(|(now, command)| self.guess(shard, header, now, command)));
                }
                Ok(None)
            }
            ProposalOutcome::Repeated(reply) => Ok(Some(self.signed(reply))),
            ProposalOutcome::Refused(error) => Ok(Some(Answer::Error(error))),
            ProposalOutcome::NotLeader => Ok(Some(self.not_leader(shard))),
            ProposalOutcome::Busy => Ok(Some(Answer::Error(ShardError::Busy.bare()))),
        }
    }

    /// Returns the answer that the entry would produce if it were applied now, for [`Bug::AckBeforeCommit`].
    fn guess(&self, shard: ShardId, header: &pb::RequestHeader, now: Time, command: Bytes) -> Option<Answer> {
        let mut tx = Tx::new(self.view(shard)?, StateHash::default());
        let entry = pb::LogEntry { time: now.0, session: header.session, sequence: header.sequence, command };
        let machine = BuggyShard { machine: ShardMachine { shard }, bug: None, program: LEVEL };
        match group::apply(&machine, &mut tx, &entry.encode_to_vec()) {
            Ok(Applied::Ran(outcome)) => Some(self.signed(outcome.reply)),
            _ => None,
        }
    }

    fn signed(&self, reply: Bytes) -> Answer {
        match pb::WriteReply::decode(reply) {
            Ok(mut reply) => match eggs_shard_core::sign(&mut reply, &self.services) {
                Ok(()) => Answer::Write(reply),
                Err(error) => Answer::Error(error),
            },
            Err(error) => Answer::Error(ShardError::Internal.with(error)),
        }
    }

    fn turn(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        let (early, rest) = self.store.turn(kernel, &self.me)?;
        self.handle_turn_output(kernel, early)?;
        self.handle_turn_output(kernel, rest?)?;
        if let Some((waiter, read)) = self.store.answer_log_read(kernel, &self.me)? {
            let refusal = pb::Error { leader: self.store.hint(read.group), ..ShardError::NotLeader.bare() };
            self.answer(kernel, waiter, read.reply.map_or(Answer::Error(refusal), Answer::ReadLog));
        }
        self.look_again(kernel)
    }

    /// Handles the output of one half of a turn.
    fn handle_turn_output(&mut self, kernel: &mut Kernel, turned: TurnOutput<Effect>) -> Result<(), String> {
        for (waiter, answer) in turned.answers {
            self.settling.remove(&answer.group);
            if let Applied::Ran(outcome) = &answer.applied {
                self.on_effects(kernel, answer.group, &outcome.effects);
            }
            let Some(waiter) = waiter else { continue };
            if let Some(flight) = self.readers.take_flight(waiter) {
                self.readers.holds.landed(flight);
            }
            let result = match answer.applied {
                Applied::Ran(outcome) => self.signed(outcome.reply),
                Applied::Repeated(reply) => self.signed(reply),
                Applied::Stale => Answer::Error(ShardError::StaleSession.bare()),
                Applied::Malformed => Answer::Error(ShardError::Internal.bare()),
            };
            self.answer(kernel, waiter, result);
        }
        // The outcome is unknown here, so the client must retry with the current leader.
        for waiter in turned.dropped {
            self.readers.take_flight(waiter);
            let answer = Answer::Error(ShardError::NotLeader.bare());
            self.answer(kernel, waiter, answer);
        }
        for (group, role) in turned.roles {
            self.on_role(kernel, group, role)?;
            if !matches!(role, Role::Leader { .. }) {
                self.settling.remove(&group);
            }
        }
        for ended in self.reads.lost(&turned.lost) {
            self.end(kernel, ended)?;
        }
        for read in self.reads.confirmed(&turned.confirmed) {
            if let Some(ended) = self.go_on(kernel, read, Vec::new()) {
                self.end(kernel, ended)?;
            }
        }
        Ok(())
    }

    /// Runs the daemon's housekeeping: expires files whose writers are gone, and raises the level of groups
    /// once all stores support it.
    fn tidy(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        let now = self.store.clock.now(self.me.wall(kernel));
        for group in self.store.led() {
            let Some(view) = self.store.view(group) else { continue };
            let raise = eggs_shard_core::level::due(view, &self.services).map_err(storage)?;
            let expire = eggs_shard_core::expiry(view, now).map_err(storage)?;
            let count = eggs_shard_core::shapes::due(view, &self.services).map_err(storage)?;
            for command in raise.into_iter().chain(expire).chain(count) {
                self.store.propose(kernel, &self.me, group, encode(&command))?;
            }
        }
        Ok(())
    }

    fn heartbeat(&mut self, kernel: &mut Kernel) {
        let mut register = self.store.register(&self.me, pb::StoreKind::StoreShard);
        for group in &mut register.led {
            let view = ShardId::try_from(group.group).ok().and_then(|shard| self.view(shard));
            group.weight = view.and_then(|view| eggs_shard_core::weight(view).ok()).unwrap_or(0);
            group.spans =
                view.and_then(|view| eggs_shard_core::shapes::report(view, &self.services).ok().flatten());
            if self.cluster.bug == Some(Bug::UncountedIsSafe) {
                group.spans.get_or_insert_default();
            }
            group.disks_hash = self.services.disks_hash;
        }
        register.full = self.store.is_almost_full;
        register.level = self.release.level();
        register.closed_below = self.closed_below;
        let time = self.store.clock.now(self.me.wall(kernel));
        let ops = vec![pb::registry_request::Op::RegisterStore(register), whole_map(true)];
        self.line.ask(kernel, &self.me, &self.cluster, time, ops);
        let delay = if self.joined { self.line.pause() } else { 50 * MILLISECOND };
        self.me.timer(kernel, delay, Timer::Heartbeat);
    }
}

impl Process for ShardStore {
    fn start(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        self.store.recycles_log = self.release.recycles_log();
        self.store.open(kernel, &self.me)?;
        self.store.set_full(self.full);
        self.services = eggs_shard_core::Cluster::default();
        self.joined = false;
        self.line.start(kernel, &self.me, &self.cluster);
        self.me.timer(kernel, 0, Timer::Heartbeat);
        Ok(())
    }

    fn crash(&mut self, kernel: &mut Kernel) {
        self.parked.clear();
        self.reads = Reads::default();
        self.settling.clear();
        self.leases = leases::Leases::default();
        self.readers = readers::Readers::default();
        let state = self.store.random_state_after(kernel);
        kernel.note(format_args!("{} state store: {state:?}", self.me.id));
        self.store.crash(kernel, &self.me, state);
    }

    fn on_request(&mut self, kernel: &mut Kernel, request: Envelope) -> Result<(), String> {
        let Some(message) = decode::<pb::ShardRequest>(&request.parts) else { return Ok(()) };
        let waiter = Waiter::new(&request, message.header.as_ref());
        let caller = self.cluster.caller(&request.parts);
        if let Some(answer) = self.take(kernel, waiter, &caller, purge_check(&request.parts), message)? {
            self.answer(kernel, waiter, answer);
        }
        if self.readers.holds.next().is_some() {
            self.arm(kernel);
        }
        Ok(())
    }

    /// Handles a reply or timeout for a request to the registry.
    fn on_reply(&mut self, kernel: &mut Kernel, tag: u64, parts: Option<Vec<Bytes>>) -> Result<(), String> {
        if !self.line.arrived(tag, parts) {
            return Ok(());
        }
        let Some((time, map)) = self.line.go_on(kernel, &self.me) else { return Ok(()) };
        self.store.clock.observe(time, self.me.wall(kernel));
        self.services = eggs_shard_core::Cluster::from_map(&map);
        let common = eggs_proto::level::of_cluster(&map).min(self.release.level());
        self.closed_below = self.closed_below.max(common);
        self.joined = true;
        self.store.follow(kernel, &self.me, &map)
    }

    fn on_timer(&mut self, kernel: &mut Kernel, timer: Timer) -> Result<(), String> {
        match timer {
            Timer::Turn => self.turn(kernel)?,
            Timer::RaftTick(at) => self.store.tick(kernel, &self.me, at)?,
            Timer::Heartbeat => {
                self.tidy(kernel)?;
                self.heartbeat(kernel);
            }
            Timer::Expired(tag) => self.on_reply(kernel, tag, None)?,
            Timer::Tick => self.look_again(kernel)?,
            Timer::Disk(_) => {}
        }
        Ok(())
    }
}
