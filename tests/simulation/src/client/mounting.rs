//! A simulated mount whose programs lock files, using the production locks core (MT-14).
//!
//! A file has a few cells. A program reads the cells that it has locked, and stamps them if its lock is
//! exclusive. It may miss an earlier stamp only if that stamp is never published, because the writer's mount
//! has died or lost its lease. Occasionally a mount stalls for longer than its leases last. `jobs` is the
//! shell.

mod jobs;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use eggs_mount_core::locks::{Action, Event, Key, LockCall, LockOwner, Locks, Mode, Output, Range};
use eggs_mount_core::{HandleId, NodeId, RequestId};
use eggs_proto::limits::LEVEL_PLACEHOLDERS;
use eggs_proto::pb::LockKind;
use eggs_proto::{InodeId, InodeType, ShardId};

use self::jobs::{LIFETIME, OpenFile};
use super::Task;
use super::workload::Workload;
use crate::WorkloadKind;
use crate::bug::Bug;
use crate::kernel::{MILLISECOND, SECOND};
use crate::violation::Check;

/// The number of consecutive mount operations in every `PERIOD` operations of all clients. They are
/// consecutive so that the mounts contend.
const MOUNTS: usize = 3;
const PERIOD: usize = 200;
const CELLS: usize = 3;
const PROGRAMS: u64 = 2;
const CALLS: usize = 6;
/// A call that waits longer than this is considered hung, because no fault lasts that long.
const HANGS_AFTER: u64 = 300 * SECOND;

/// The stamp of each cell. The stamps of a cell count from 1.
type Cells = [u32; CELLS];
/// A stamp, identified by lock kind, cell and value. There is one file for each kind of lock.
type Stamp = (LockKind, usize, u32);

/// The stamps that the programs of all mounts have written.
#[derive(Debug, Default)]
pub(crate) struct Stamps {
    latest: BTreeMap<LockKind, Cells>,
    /// The contents of each version, keyed by the operation that created it.
    versions: BTreeMap<u32, Cells>,
    published: BTreeSet<Stamp>,
    missed: BTreeSet<Stamp>,
}

struct Mount {
    workload: Workload,
    core: RefCell<Locks>,
    files: RefCell<BTreeMap<Key, OpenFile>>,
    /// Whether each answered call has succeeded.
    answers: RefCell<BTreeMap<RequestId, bool>>,
    programs: Cell<u64>,
    spawned: RefCell<Vec<Task>>,
    stops: Cell<bool>,
}

/// Whether the client's next operation is to mount.
pub(super) fn is_due(workload: &Workload) -> bool {
    workload.port().cluster.workload == WorkloadKind::Locks
        && workload.calls.map.borrow().level >= LEVEL_PLACEHOLDERS
        && workload.common.left.get() % PERIOD < MOUNTS
}

/// Runs a mount until its programs have ended and all locks are released.
pub(super) async fn run(workload: Workload) {
    let mount = Rc::new(Mount {
        workload,
        core: RefCell::default(),
        files: RefCell::default(),
        answers: RefCell::default(),
        programs: PROGRAMS.into(),
        spawned: RefCell::default(),
        stops: false.into(),
    });
    (0..PROGRAMS).for_each(|number| mount.spawn(Rc::clone(&mount).program(number)));
    let mut tasks = Vec::new();
    let mut stop = None;
    poll_fn(|context| {
        if mount.stops.take() {
            stop = Some(Box::pin(mount.workload.port().sleep(2 * LIFETIME.as_nanos() as u64)));
        }
        if stop.as_mut().is_some_and(|stop| stop.as_mut().poll(context).is_pending()) {
            return Poll::Pending;
        }
        stop = None;
        loop {
            tasks.append(&mut mount.spawned.borrow_mut());
            tasks.retain_mut(|task| task.as_mut().poll(context).is_pending());
            if mount.spawned.borrow().is_empty() && mount.answers.borrow().is_empty() {
                let is_done = mount.programs.get() == 0 && mount.files.borrow().is_empty();
                return if is_done { Poll::Ready(()) } else { Poll::Pending };
            }
        }
    })
    .await;
}

impl Mount {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawned.borrow_mut().push(Box::pin(task));
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.workload.port().now())
    }

    fn has_bug(&self, bug: Bug) -> bool {
        self.workload.port().cluster.bug == Some(bug)
    }

    fn fail(&self, what: String) {
        self.workload.common.history.borrow_mut().fail(Check::MountLocks, what);
    }

    fn step(self: &Rc<Self>, key: Key, event: Event) {
        let outputs = self.core.borrow_mut().step(key, event, self.now(), self.is_trusted(key));
        for output in outputs {
            let mount = Rc::clone(self);
            match output {
                Output::Reply(id, answer) => drop(self.answers.borrow_mut().insert(id, answer.is_ok())),
                Output::Run(job) => self.spawn(mount.run_job(key, job)),
                Output::Wake(at) => self.spawn(async move {
                    mount.sleep_until(at).await;
                    mount.step(key, Event::Woken);
                }),
                Output::Forget => drop(self.files.borrow_mut().remove(&key)),
            }
        }
    }

    async fn sleep_until(&self, at: Duration) {
        self.workload.port().sleep(at.saturating_sub(self.now()).as_nanos() as u64).await;
    }

    /// Returns the lock identity of the file for `kind`. One file has its locks on its own shard. The other
    /// has them on a different shard, as after a move.
    fn identity(&self, kind: LockKind) -> u64 {
        InodeId::new(InodeType::File, ShardId((kind as usize % self.workload.common.shards) as u8), 1 << 40).0
    }

    async fn program(self: Rc<Self>, number: u64) {
        let port = self.workload.port();
        for _ in 0..CALLS {
            let kind = if port.chance(50) { LockKind::Flock } else { LockKind::Fcntl };
            let mut key = Key { identity: self.identity(kind), kind };
            if self.has_bug(Bug::LocksByVersion)
                && let Ok((Some(version), _)) = self.newest(kind).await
            {
                key.identity = version.0;
            }
            let owner = LockOwner(number);
            let handle = HandleId(number);
            let action = [Action::Wait, Action::Wait, Action::Try, Action::Test][port.below(4)];
            let call = LockCall { action, range: self.range(kind), owner, pid: 1, node: NodeId(2), handle };
            self.lock_and_use(key, call).await;
            if port.chance(30) {
                // Convert the lock or add another one. The program must not wait, because deadlocks between
                // hosts are not detected.
                self.lock_and_use(key, LockCall { action: Action::Try, range: self.range(kind), ..call })
                    .await;
            }
            if port.chance(50) {
                self.call(key, LockCall { action: Action::Unlock, ..call }).await;
            }
            self.step(key, Event::Released(handle));
            port.sleep(port.below(200) as u64 * MILLISECOND).await;
        }
        self.programs.set(self.programs.get() - 1);
    }

    fn range(&self, kind: LockKind) -> Range {
        let port = self.workload.port();
        let mode = if port.chance(60) { Mode::Exclusive } else { Mode::Shared };
        let first = port.below(CELLS);
        match kind {
            LockKind::Flock => Range::whole(mode),
            LockKind::Fcntl => Range { first: first as u64, last: (first + port.below(2)) as u64, mode },
        }
    }

    /// Returns whether the call has succeeded. Some callers are killed.
    async fn call(self: &Rc<Self>, key: Key, call: LockCall) -> bool {
        let port = self.workload.port();
        let id = RequestId(call.owner.0);
        let patience = if port.chance(15) { port.below(50) as u64 * MILLISECOND } else { HANGS_AFTER };
        self.files.borrow_mut().entry(key).or_default();
        self.step(key, Event::Asked(id, call));
        let mut signal = pin!(port.sleep(patience));
        poll_fn(|context| {
            if !self.answers.borrow().contains_key(&id) && signal.as_mut().poll(context).is_ready() {
                if patience == HANGS_AFTER {
                    self.fail(format!("{call:?} on {key:?} hangs"));
                }
                self.step(key, Event::Killed(id));
            }
            self.answers.borrow_mut().remove(&id).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    async fn lock_and_use(self: &Rc<Self>, key: Key, call: LockCall) {
        if !self.call(key, call).await || call.action == Action::Test {
            return;
        }
        let port = self.workload.port();
        let stamps = &self.workload.common.stamps;
        let cells = call.range.first as usize..=call.range.last.min(CELLS as u64 - 1) as usize;
        cells.clone().for_each(|cell| self.read_and_stamp(key, cell, call.range.mode));
        self.check_stamps();
        let before = stamps.borrow().latest[&key.kind];
        self.stops.set(port.chance(5));
        port.sleep(port.below(50) as u64 * MILLISECOND).await;
        if self.is_trusted(key) && stamps.borrow().latest[&key.kind][cells.clone()] != before[cells] {
            self.fail(format!("LE-3: another program has written within {call:?} on {key:?}"));
        }
    }

    fn read_and_stamp(&self, key: Key, cell: usize, mode: Mode) {
        let (stamps, mut files) = (&mut *self.workload.common.stamps.borrow_mut(), self.files.borrow_mut());
        let file = files.entry(key).or_default();
        let latest = &mut stamps.latest.entry(key.kind).or_default()[cell];
        let read = file.draft.get(&cell).copied().unwrap_or(file.base[cell]);
        stamps.missed.extend((read + 1..=*latest).map(|stamp| (key.kind, cell, stamp)));
        if mode == Mode::Exclusive {
            *latest += 1;
            file.draft.insert(cell, *latest);
        }
    }

    fn note_published(&self, kind: LockKind, cells: Cells) {
        let stamps = cells.into_iter().enumerate().map(|(cell, stamp)| (kind, cell, stamp));
        self.workload.common.stamps.borrow_mut().published.extend(stamps);
        self.check_stamps();
    }

    fn check_stamps(&self) {
        let Stamps { missed, published, .. } = &mut *self.workload.common.stamps.borrow_mut();
        for stamp in missed.extract_if(.., |stamp| published.contains(stamp)) {
            self.fail(format!(
                "MT-14: {stamp:?} was published, and a later holder of its lock did not read it"
            ));
        }
    }
}
