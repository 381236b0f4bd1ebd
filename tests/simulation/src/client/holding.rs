//! The `holds` workload: a client changes a directory through write delegations ([`Holds`]), while a
//! competing client without delegations reads and changes the same directory.
//!
//! A single future plays both clients, one request at a time, so a simple map predicts every reply. The
//! holder misbehaves: it stalls for longer than its lease, disappears with a full queue, and
//! crashes so that a successor replays its journal. Contents that
//! need blocks are covered by the tests with real processes.

mod conflict;
mod crash;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::holds::{Change, Done, Holds, Job, JobId, LIFETIME, Now, Read, Urgency, Work};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Request;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, pb};
use eggs_wire_core::ask::Link;

use self::crash::JournalFile;
use super::calls::Calls;
use super::port::Sleep;
use super::workload::Workload;
use crate::bug::Bug;
use crate::history::Outcome;
use crate::kernel::{MILLISECOND, SECOND};
use crate::release::Release;
use crate::violation::Check;

const STEPS: usize = 30;
const NAMES: usize = 5;
/// A timeout long enough to retry a request until the faults have ended, so that its outcome is always known.
const PATIENCE: u64 = 3600 * SECOND;

/// File names and their sizes. Every file has a different size.
type Names = BTreeMap<Bytes, u64>;
type Running<'a> = Pin<Box<dyn Future<Output = (JobId, Done)> + 'a>>;

/// The observations that the holder's shell has made about its lease.
#[derive(Default)]
struct LeaseObservations {
    /// The lease, and the send time of its last answered renewal.
    renewed: Option<(u64, Duration)>,
    /// A lease that has ended, as shown by the competing client getting past it.
    ended: Option<u64>,
    wrong: Vec<String>,
}

struct Session<'a> {
    workload: &'a Workload,
    seen: &'a RefCell<LeaseObservations>,
    directory: InodeId,
    holds: Holds,
    journal: Option<JournalFile>,
    running: Vec<Running<'a>>,
    timer: Option<(Duration, Sleep)>,
    /// The holder's names after each change since its last sync. The last element is the state that was
    /// acknowledged to the holder.
    states: Vec<Names>,
    competitor_names: Names,
    size: u64,
    began: Duration,
}

impl Workload {
    pub(super) async fn one_of_holds(&self) {
        let id = self.begin("hold".to_owned(), Vec::new());
        // A session sends many requests, so only a few turns run one.
        let seen = RefCell::default();
        let percent = if self.calls.reader.is_some() { 60 } else { 12 };
        if self.port().chance(percent)
            && let Some(directory) = self.own_directory(id).await
        {
            self.common.readers.borrow_mut().held = Some(directory);
            let mut holds = Holds::new(self.prefix.clone(), self.port().entropy(), self.port().chance(75));
            // The competing client sets no attributes, so this is true at every level.
            holds.set_covers_files(true);
            let journal = (holds.defers() && self.calls.reader.is_none()).then(JournalFile::default);
            if journal.is_some() {
                holds.start_journal(self.port().entropy());
            }
            let running = Vec::new();
            let states = vec![Names::new()];
            let began = Link::now(self.port());
            let workload = self;
            let seen = &seen;
            let competitor_names = Names::new();
            Box::pin(
                Session {
                    workload,
                    seen,
                    directory,
                    holds,
                    journal,
                    running,
                    timer: None,
                    states,
                    competitor_names,
                    size: 0,
                    began,
                }
                .run(),
            )
            .await;
        }
        seen.take()
            .wrong
            .into_iter()
            .for_each(|wrong| self.common.history.borrow_mut().fail(Check::Holds, wrong));
        self.end(id, Outcome::Acknowledged, Vec::new());
    }

    pub(super) async fn own_directory(&self, id: u32) -> Option<InodeId> {
        let mkdir = pb::LocalMkdir {
            parent: InodeId::ROOT.0,
            names: vec![format!("held{id}").into()],
            ..Default::default()
        };
        match self.send(InodeId::ROOT, Op::LocalMkdir(mkdir), 0).await? {
            Written::LocalMkdir(made) => Some(InodeId(made.inode)),
            _ => None,
        }
    }

    /// Returns the client to use for `token`. The competing client has no token and does not use the holder's
    /// read delegations.
    fn calls_of(&self, token: u64) -> Calls {
        if token == 0 { self.calls.without_reader() } else { self.calls.clone() }
    }

    async fn send(&self, at: InodeId, op: Op, token: u64) -> Option<Written> {
        self.result_of(at, op, token).await?.result
    }

    /// Retries a write while another client has a delegation on its directory.
    async fn result_of(&self, at: InodeId, op: Op, token: u64) -> Option<pb::WriteResult> {
        loop {
            let write =
                pb::Write { ops: vec![pb::WriteOp { op: Some(op.clone()) }], token, ..Default::default() };
            let calls = self.calls_of(token);
            let result =
                calls.write_as_is(at.shard(), write, self.port().now() + PATIENCE).await.ok()?.pop()?;
            match &result.result {
                Some(Written::Error(error)) if error.held != 0 => self.port().sleep(50 * MILLISECOND).await,
                _ => return Some(result),
            }
        }
    }

    async fn ask_shard(&self, at: InodeId, request: Request) -> Option<Reply> {
        let calls = match &request {
            Request::Walk(pb::Walk { token, .. }) | Request::List(pb::List { token, .. }) => {
                self.calls_of(*token)
            }
            _ => self.calls.clone(),
        };
        let reply = calls.read(at.shard(), request, self.port().now() + PATIENCE).await.ok()?;
        Some(reply.unwrap_or_else(|error| Reply::Error(error.into())))
    }

    async fn perform(&self, at: InodeId, id: &JobId, work: Work, seen: &RefCell<LeaseObservations>) -> Done {
        let write = match work {
            Work::Write(write, _) => conflict::with_bug(write, self.port().cluster.bug),
            Work::Read(request) => {
                return self
                    .ask_shard(at, request)
                    .await
                    .map_or(Done::Unanswered, |it| Done::Read(Box::new(it)));
            }
            Work::Store(_) => return Done::Unanswered,
        };
        let lease = write.queue.as_ref().and_then(|queue| Some(queue.ops.first()?.lease));
        let is_ended = lease.is_some() && lease == seen.borrow().ended;
        let sent = Link::now(self.port());
        let until = self.port().now() + PATIENCE;
        let written =
            match id.journaled().filter(|_| self.port().cluster.bug != Some(Bug::JournalSkipsSession)) {
                Some(it) => {
                    self.calls.write_in_session(at.shard(), write, (it.session, it.sequence), until).await
                }
                None => self.calls.write_as_is(at.shard(), write, until).await,
            };
        let Ok(results) = written else { return Done::Unanswered };
        match results.first().and_then(|first| first.result.as_ref()) {
            Some(Written::Error(_)) => self.port().sleep(10 * MILLISECOND).await,
            Some(Written::Lease(reply)) => seen.borrow_mut().renewed = Some((reply.lease, sent)),
            _ if is_ended => {
                seen.borrow_mut().wrong.push("HO-2: a queue was applied after its lease".to_owned());
            }
            _ => {}
        }
        Done::Written(results)
    }
}

impl Session<'_> {
    /// Runs the session. It ends early if a request is rejected (for example on a full disk) or the holder
    /// disappears.
    async fn run(mut self) -> Option<()> {
        let port = self.workload.port();
        for _ in 0..STEPS {
            match port.below(20) {
                0..8 => self.save().await?,
                8..10 => self.remove_or_rename().await?,
                10..13 => self.look_up().await?,
                13 if port.chance(50) => self.sync().await?,
                13 => {
                    self.sync().await?;
                    return self.competitor_lists(false).await;
                }
                14 => self.beside(port.sleep(port.below(1500) as u64 * MILLISECOND)).await,
                15 => self.competitor_lists(true).await?,
                16 => self.competitor_puts(true).await?,
                17 if port.chance(30) => self.competitor_lists(false).await?,
                18 if port.chance(30) => self.competitor_puts(false).await?,
                19 if port.chance(20) => return self.competitor_lists(false).await,
                19 if port.chance(40) => return self.conflict().await,
                17 | 18 if self.journal.is_some() => self.crash().await?,
                19 if self.journal.is_some() => return self.cut_power().await,
                _ => {}
            }
        }
        self.sync().await?;
        self.holds.end();
        self.until(|holds| holds.is_idle().then_some(())).await;
        self.competitor_lists(false).await
    }

    fn steady(&self) -> Duration {
        Link::now(self.workload.port())
    }

    fn told(&self) -> Names {
        self.states.last().cloned().unwrap_or_default()
    }

    fn expect(&self, is_right: bool, what: impl FnOnce() -> String) -> Option<()> {
        if !is_right {
            self.seen.borrow_mut().wrong.push(format!("directory {}: {}", self.directory, what()));
        }
        is_right.then_some(())
    }

    // ---- the shell ----

    /// Runs the holder's jobs as far as they can go now.
    fn pump(&mut self, context: &mut Context<'_>) {
        loop {
            let workload = self.workload;
            let seen = self.seen;
            let at = self.directory;
            let now = self.steady();
            for Job { id, work } in self.holds.jobs(now) {
                if let Some(journaled) = id.journaled() {
                    self.write_journal(journaled.after);
                }
                self.running.push(Box::pin(async move {
                    let done = workload.perform(at, &id, work, seen).await;
                    (id, done)
                }));
            }
            let mut polled = self.running.iter_mut().map(|job| job.as_mut().poll(context)).enumerate();
            let ended =
                polled.find_map(|(n, job)| if let Poll::Ready(end) = job { Some((n, end)) } else { None });
            let Some((n, (id, done))) = ended else { break };
            drop(self.running.remove(n));
            self.holds.done(id, done, now);
        }
        let due_at = self.holds.due_at();
        let now = self.steady();
        if due_at != self.timer.as_ref().map(|(at, _)| *at) || due_at.is_some_and(|at| at <= now) {
            self.timer = due_at.map(|at| (at, Link::sleep(self.workload.port(), at.saturating_sub(now))));
        }
    }

    async fn until<T>(&mut self, mut ask: impl FnMut(&mut Holds) -> Option<T>) -> T {
        poll_fn(|context| {
            let answer = ask(&mut self.holds);
            self.pump(context);
            answer.or_else(|| ask(&mut self.holds)).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Runs `work` while the holder's jobs keep running.
    async fn beside<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            self.pump(context);
            work.as_mut().poll(context)
        })
        .await
    }

    async fn write(&mut self, op: Op, urgency: &Urgency) -> Option<Written> {
        let workload = self.workload;
        let shard = self.directory.shard();
        let change = |holds: &mut Holds| {
            let now = Now { steady: Link::now(workload.port()), time: workload.port().time() };
            Some(holds.change(shard, &op, urgency.clone(), now))
                .filter(|change| !matches!(change, Change::Later))
        };
        let written = match self.until(change).await {
            Change::Answered(result) => {
                if workload.port().cluster.bug != Some(Bug::AnswerSkipsJournal) {
                    self.write_journal(self.holds.journal_end());
                }
                result.result
            }
            Change::Awaited(sequence) => self.until(|holds| holds.outcome(sequence)).await.result,
            Change::Later | Change::Unforeseen => {
                let pass = self.holds.pass(shard, std::slice::from_ref(&op), self.steady());
                self.until(|holds| holds.has_passed(pass.after).then_some(())).await;
                let result = self.beside(workload.result_of(self.directory, op, self.holds.token())).await;
                match &result {
                    Some(result) => self.holds.have_written(
                        pass,
                        std::slice::from_ref(result),
                        Link::now(workload.port()),
                    ),
                    None => self.holds.have_passed(pass, false),
                }
                result?.result
            }
        };
        written.filter(|written| !matches!(written, Written::Error(_)))
    }

    /// Looks up `name` and returns the attributes of its target.
    async fn find(&mut self, name: &Bytes) -> Option<Option<pb::Attributes>> {
        let start = self.directory.0;
        let components = vec![name.clone()];
        let mut request =
            Request::Walk(pb::Walk { start, components, want_attributes: true, ..Default::default() });
        let now = if self.workload.port().cluster.bug == Some(Bug::HoldsForEver) {
            self.began
        } else {
            self.steady()
        };
        let reply = match self.holds.read(self.directory.shard(), &mut request, now) {
            Read::Answered(reply) => *reply,
            Read::Send(barrier, asked) => {
                self.until(|holds| holds.has_passed(barrier).then_some(())).await;
                let mut reply = self.beside(self.workload.ask_shard(self.directory, request.clone())).await?;
                self.holds.on_read_reply(&request, asked, &mut reply, self.steady());
                reply
            }
        };
        let Reply::Walk(walk) = reply else { return None };
        self.holds.take_failures().is_empty().then(|| walk.attributes.filter(|_| walk.consumed == 1))
    }

    // ---- the holder ----

    fn some_name(&self, of: &str) -> Bytes {
        format!("{of}{}", self.workload.port().below(NAMES)).into()
    }

    fn put(&mut self, name: &Bytes) -> pb::PutSmall {
        self.size += 1;
        let bytes = vec![7; self.size as usize].into();
        let replace = pb::Replace::File.into();
        pb::PutSmall { directory: self.directory.0, name: name.clone(), bytes, replace, ..Default::default() }
    }

    fn changed(&mut self, change: impl FnOnce(&mut Names)) {
        let mut names = self.told();
        change(&mut names);
        self.states.push(names);
    }

    /// Creates a file or its next version, as a mount does.
    async fn save(&mut self) -> Option<()> {
        let name = self.some_name("h");
        self.save_as(name).await
    }

    async fn save_as(&mut self, name: Bytes) -> Option<()> {
        let mut put = self.put(&name);
        // A hard link is replaced like any other name.
        if let Some(old) = self.find(&name).await?.filter(|old| old.linked.is_none()) {
            let identity = if old.identity == 0 { old.inode } else { old.identity };
            put.expected = old.inode;
            put.more = Some(pb::MoreAttributes { identity, ..Default::default() });
        }
        let size = self.size;
        self.write(Op::PutSmall(put), &Urgency::Usual).await?;
        self.changed(|names| _ = names.insert(name, size));
        Some(())
    }

    async fn remove_or_rename(&mut self) -> Option<()> {
        let name = self.some_name("h");
        let new_name = self.some_name("h");
        let directory = self.directory.0;
        let Some(&size) = self.told().get(&name) else { return Some(()) };
        let has_links = self.workload.port().cluster.founder == Release::Today;
        if has_links && size.is_multiple_of(2) && !self.told().contains_key(&new_name) {
            return self.link_and_unlink(name, new_name, size).await;
        }
        let op = if name == new_name {
            Op::Unlink(pb::Unlink { directory, name: name.clone(), expected: 0, ..Default::default() })
        } else {
            let old_name = name.clone();
            let new_name = new_name.clone();
            let replace = pb::Replace::File.into();
            Op::Rename(pb::Rename { directory, old_name, new_name, replace })
        };
        self.write(op, &Urgency::Usual).await?;
        self.changed(|names| {
            names.insert(new_name, size);
            names.remove(&name);
        });
        Some(())
    }

    /// Moves a file with a link and an unlink, as git does. Half of the time a lookup comes between the two,
    /// so that they are not merged.
    async fn link_and_unlink(&mut self, name: Bytes, new_name: Bytes, size: u64) -> Option<()> {
        let Some(file) = self.find(&name).await?.filter(|file| file.linked.is_none()) else {
            return Some(());
        };
        let directory = self.directory.0;
        let link = pb::HardLink {
            file: file.inode,
            directory,
            name: name.clone(),
            new_directory: directory,
            new_name: new_name.clone(),
            replace: pb::Replace::Refuse.into(),
        };
        let urgency = if self.holds.defers() { Urgency::Deferred } else { Urgency::Usual };
        self.write(Op::HardLink(link), &urgency).await?;
        self.changed(|names| _ = names.insert(new_name.clone(), size));
        if size.is_multiple_of(4) {
            self.check_name(&new_name).await?;
        }
        let unlink = pb::Unlink { directory, name: name.clone(), ..Default::default() };
        self.write(Op::Unlink(unlink), &Urgency::Usual).await?;
        self.changed(|names| _ = names.remove(&name));
        Some(())
    }

    async fn look_up(&mut self) -> Option<()> {
        let name = self.some_name(if self.workload.port().chance(50) { "h" } else { "r" });
        self.check_name(&name).await
    }

    async fn check_name(&mut self, name: &Bytes) -> Option<()> {
        let expected = self.told().get(name).or(self.competitor_names.get(name)).copied();
        let found = self.find(name).await?.map(|found| found.size);
        self.expect(found == expected, || {
            format!("HO-3: the holder finds {found:?} for {name:?}, not {expected:?}")
        })
    }

    async fn sync(&mut self) -> Option<()> {
        let barrier = self.holds.sync();
        if self.workload.port().cluster.bug != Some(Bug::SyncSkipsQueue) {
            self.until(|holds| holds.has_passed(barrier).then_some(())).await;
        }
        self.states = vec![self.told()];
        self.holds.take_failures().is_empty().then_some(())
    }

    // ---- the competing client ----

    /// Runs a request of the competing client. Unless `holder_runs` is set, the holder is stalled until the
    /// reply arrives.
    async fn run_competitor<T>(&mut self, holder_runs: bool, work: impl Future<Output = T>) -> T {
        if holder_runs { self.beside(work).await } else { work.await }
    }

    async fn competitor_puts(&mut self, holder_runs: bool) -> Option<()> {
        let name = self.some_name("r");
        let put = Op::PutSmall(self.put(&name));
        let Written::Link(_) =
            self.run_competitor(holder_runs, self.workload.send(self.directory, put, 0)).await?
        else {
            return None;
        };
        self.competitor_names.insert(name.clone(), self.size);
        self.check_name(&name).await
    }

    /// Returns the holder's names as listed by the competing client.
    async fn listed(&mut self, holder_runs: bool) -> Option<Names> {
        let list = Request::List(pb::List {
            directory: self.directory.0,
            want_attributes: true,
            ..Default::default()
        });
        let Reply::List(page) =
            self.run_competitor(holder_runs, self.workload.ask_shard(self.directory, list)).await?
        else {
            return None;
        };
        let entries = page.entries.into_iter().filter(|entry| entry.name.starts_with(b"h"));
        Some(entries.map(|entry| (entry.name, entry.attributes.unwrap_or_default().size)).collect())
    }

    async fn competitor_lists(&mut self, holder_runs: bool) -> Option<()> {
        let found = self.listed(holder_runs).await?;
        if !self.holds.take_failures().is_empty() || found == self.told() {
            return Some(());
        }
        self.expect(self.states.contains(&found), || {
            format!("HO-4, HO-5: {found:?} is not among {:?}", self.states)
        })?;
        let (lease, renewed) = self.seen.borrow().renewed?;
        self.seen.borrow_mut().ended = Some(lease);
        self.expect(self.steady() > renewed + LIFETIME * 4 / 5, || {
            format!("HO-1: a rival has listed {found:?} under the lease")
        })
    }
}
