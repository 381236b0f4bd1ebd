//! Cluster-wide locks. Steps [`Locks`] with the calls of programs, and carries out its outputs.
//!
//! As with the namespace core, whichever component has an event steps the core under a mutex. `jobs` runs the
//! work that the core asks for, and `leases` manages the mount's leases. A call that waits for the holder of
//! a lock has no deadline, and ends when its program gets a signal.

mod expiry;
mod jobs;
mod leases;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client::{Fence, Lease};
use eggs_mount_core::locks::family::Family;
use eggs_mount_core::locks::{Action, Event, Key, LockCall, LockOwner, Locks, Mode, Output};
use eggs_mount_core::request::NameInDir;
use eggs_mount_core::{Errno, FileRequest, HandleId, NodeId, Reply, RequestId};
use eggs_proto::pb::LockKind;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use self::leases::MountLockLeases;
use crate::dispatch::RunningMount;
use crate::kernel::Responder;
use crate::options::{MoreOptions, Options};

/// How long a lock call that would be refused immediately waits for a pending RELEASE. close(2) does not wait
/// for the RELEASE that drops a handle's locks, so the program's next call can overtake that RELEASE.
const RELEASE_WITHIN: Duration = Duration::from_millis(20);

/// The locks of a mount.
#[derive(Debug)]
pub(crate) struct LockTable {
    /// Whether the mount handles locks. Otherwise the kernel does, for this host only.
    pub is_on: bool,
    /// Lock order: take this before the namespace core's mutex, never after it.
    state: Mutex<LockTableState>,
    leases: MountLockLeases,
    /// Held while the kernel's cached names are invalidated after a lock grant, because the next grant also
    /// relies on that invalidation being complete.
    expiring: tokio::sync::Mutex<()>,
    grace: Duration,
    started: Instant,
    /// Cancelled at unmount, to stop the lock-handling tasks.
    unmounted: CancellationToken,
}

#[derive(Debug, Default)]
struct LockTableState {
    core: Locks,
    /// The context of each lock key that the lock core tracks.
    files: BTreeMap<Key, LockKeyContext>,
    families: BTreeMap<Family, BTreeSet<Key>>,
    /// Waiting calls, keyed by the kernel's request numbers, which interrupts refer to.
    callers: BTreeMap<RequestId, (Key, Responder)>,
    /// The waiting calls whose programs have received a signal, which may have killed them.
    interrupted: BTreeSet<RequestId>,
    /// Handles that were open when their lock was lost.
    lost: BTreeSet<HandleId>,
}

#[derive(Debug, Clone, Default)]
struct LockKeyContext {
    family: Option<Family>,
    lease: Option<Arc<Lease>>,
    /// Whether no lease is available for the file, so that its locks apply to this host only.
    is_local: bool,
    /// Whether a program has asked for an exclusive lock.
    is_exclusive: bool,
    /// Whether a program has asked for an exclusive lock, or has made a lock call with the file open for
    /// writing.
    may_write: bool,
    /// The last handle that was opened while a program that may write still held a lock.
    last_handle: Option<HandleId>,
    /// Handles that are not released, and when a descriptor of each was last closed.
    flushed: BTreeMap<HandleId, Instant>,
}

impl LockTableState {
    fn set_family(&mut self, key: Key, family: Option<Family>) {
        let before = std::mem::replace(&mut self.files.entry(key).or_default().family, family.clone());
        if let Some(before) = before
            && self.families.get_mut(&before).is_some_and(|keys| keys.remove(&key) && keys.is_empty())
        {
            self.families.remove(&before);
        }
        if let Some(family) = family {
            self.families.entry(family).or_default().insert(key);
        }
    }

    fn keys_of(&self, family: &Family) -> impl Iterator<Item = Key> + use<'_> {
        self.families.get(family).into_iter().flatten().copied()
    }
}

impl LockTable {
    pub fn new(options: &Options, more: MoreOptions) -> LockTable {
        LockTable {
            is_on: more.locks_across_hosts(options),
            state: Mutex::default(),
            leases: MountLockLeases::new(&options.host, more.lock_lifetime),
            expiring: tokio::sync::Mutex::default(),
            grace: options.grace,
            started: Instant::now(),
            unmounted: CancellationToken::new(),
        }
    }

    /// Returns the lease of a lock that covers the name `place`, or the file with this identity. If there are
    /// several, prefers one that has ended or may have expired.
    fn lease_over(&self, place: &NameInDir, identity: Option<u64>) -> Option<Arc<Lease>> {
        let state = self.state.lock();
        let keys = identity.into_iter().flat_map(Key::both).chain(state.keys_of(&Family::of(place)));
        let leases = keys
            .filter(|key| state.core.is_claimed(*key))
            .filter_map(|key| state.files.get(&key)?.lease.as_ref());
        leases.min_by_key(|lease| (!lease.has_ended(), lease.is_trusted())).cloned()
    }

    /// Returns the fence that a publication must carry, so that it is refused after its lock was lost (LE-2).
    pub fn fence(&self, place: &NameInDir, identity: u64) -> Option<Fence> {
        self.lease_over(place, Some(identity)).map(|lease| lease.fence())
    }

    /// Returns whether a lock covers a name. Waits while that lock's lease may have expired, and fails if the
    /// lease is lost.
    pub async fn covers(&self, place: &NameInDir) -> Result<bool, Errno> {
        let Some(lease) = self.lease_over(place, None) else { return Ok(false) };
        self.confirm(&lease).await.map(|()| true)
    }

    async fn confirm(&self, lease: &Lease) -> Result<(), Errno> {
        let is_trusted =
            tokio::time::timeout(self.grace, lease.trusted()).await.map_err(|_| Errno::TIMEDOUT)?;
        if is_trusted { Ok(()) } else { Err(Errno::IO) }
    }

    /// Returns the calls that are still waiting after a signal, and their threads.
    pub fn interrupted(&self) -> Vec<(RequestId, u32)> {
        let state = self.state.lock();
        state.interrupted.iter().filter_map(|id| Some((*id, state.callers.get(id)?.1.caller))).collect()
    }

    pub fn is_lost(&self, handle: HandleId) -> bool {
        self.state.lock().lost.contains(&handle)
    }

    /// Stops lock handling because the mount is ending. Locks stay held until [`LockTable::give_back`].
    pub fn stop(&self) {
        self.unmounted.cancel();
    }

    /// Ends all leases, after everything is published.
    pub async fn give_back(&self) {
        self.leases.end().await;
    }
}

/// A guard that releases a process's locks when it is dropped, which is just before the process's close is
/// answered. By then the file's writer knows whether the process was killed (MT-1).
#[derive(Debug)]
pub(crate) struct Closing {
    mount: Arc<RunningMount>,
    keys: Vec<Key>,
    handle: HandleId,
    owner: LockOwner,
}

impl Drop for Closing {
    fn drop(&mut self) {
        for &key in &self.keys {
            let mut state = self.mount.locks().state.lock();
            if let Some(file) = state.files.get_mut(&key) {
                file.flushed.insert(self.handle, Instant::now());
            }
            if key.kind == LockKind::Fcntl {
                self.mount.step_locks(state, key, Event::Flushed(self.owner));
            }
        }
    }
}

impl RunningMount {
    pub fn locks(&self) -> &LockTable {
        &self.writable.shared.locks
    }

    /// Marks the locked files at a name as possibly stale, after this mount has removed or replaced the name.
    /// A concurrent lookup may have kept an open node from noticing the change. The next holder of the file's
    /// lock must see the change, even if the lock has never left this host.
    pub fn doubt_locks_at(&self, place: &NameInDir) {
        let mut state = self.locks().state.lock();
        if state.keys_of(&Family::of(place)).next().is_some() {
            let identities = self.names().open_identities(place);
            identities.into_iter().flat_map(Key::both).for_each(|key| state.core.doubt(key));
        }
    }

    /// Handles a call of flock(2) or fcntl(2).
    pub fn ask_lock(self: &Arc<Self>, id: RequestId, kind: LockKind, call: LockCall, responder: Responder) {
        if !matches!(call.action, Action::Try | Action::Test) || !self.is_being_closed(&call) {
            return self.take_call(id, kind, call, responder);
        }
        let mount = Arc::clone(self);
        self.spawn(async move {
            tokio::time::sleep(RELEASE_WITHIN).await;
            mount.take_call(id, kind, call, responder);
        });
    }

    /// Whether the RELEASE of another handle of the file may be on its way.
    fn is_being_closed(&self, call: &LockCall) -> bool {
        let keys = self.keys(call.node);
        let state = self.locks().state.lock();
        let held = keys.iter().filter(|key| state.core.nodes(**key).next().is_some());
        let mut flushed = held.filter_map(|key| state.files.get(key)).flat_map(|file| &file.flushed);
        flushed.any(|(handle, at)| *handle != call.handle && at.elapsed() < RELEASE_WITHIN)
    }

    fn take_call(self: &Arc<Self>, id: RequestId, kind: LockKind, call: LockCall, responder: Responder) {
        let locks = self.locks();
        let Some(file) = self.names().lockable_through(call.node, call.handle) else {
            return responder.send(Err(Errno::STALE));
        };
        if call.action != Action::Unlock && (locks.is_lost(call.handle) || locks.unmounted.is_cancelled()) {
            return responder.send(Err(Errno::IO));
        }
        let (key, mut state) = (Key { identity: file.identity, kind }, locks.state.lock());
        let known = state.files.entry(key).or_default();
        known.is_local |= !file.is_present;
        known.is_exclusive |= call.range.mode == Mode::Exclusive;
        known.may_write |= known.is_exclusive || !self.names().is_reading(call.handle);
        if file.family.is_some() && known.family != file.family {
            state.set_family(key, file.family);
        }
        state.callers.insert(id, (key, responder));
        self.step_locks(state, key, Event::Asked(id, call));
    }

    /// Handles a signal sent to a request's program. A signal interrupts only calls that wait for the holder
    /// of a lock.
    pub fn interrupt(self: &Arc<Self>, id: RequestId) {
        let mut state = self.locks().state.lock();
        if let Some(&(key, _)) = state.callers.get(&id) {
            state.interrupted.insert(id);
            self.step_locks(state, key, Event::Interrupted(id));
            self.waiting.some.notify_one();
        }
    }

    /// Answers a lock call whose program was killed.
    pub fn end_lock_call(self: &Arc<Self>, id: RequestId) {
        let state = self.locks().state.lock();
        if let Some(&(key, _)) = state.callers.get(&id) {
            self.step_locks(state, key, Event::Killed(id));
        }
    }

    /// Returns a file's lock keys that are in use.
    fn keys(&self, node: NodeId) -> Vec<Key> {
        if self.locks().state.lock().files.is_empty() {
            return Vec::new();
        }
        let file = self.names().lockable(node);
        let state = self.locks().state.lock();
        file.iter()
            .flat_map(|file| Key::both(file.identity))
            .filter(|key| state.files.contains_key(key))
            .collect()
    }

    /// Handles a close(2). The close of a read-only handle is answered immediately.
    pub fn flush(
        self: &Arc<Self>,
        (node, handle): (NodeId, HandleId),
        owner: LockOwner,
        mut responder: Responder,
    ) {
        let keys = self.keys(node);
        responder.closing =
            (!keys.is_empty()).then(|| Closing { mount: Arc::clone(self), keys, handle, owner });
        if self.names().is_reading(handle) {
            return responder.send(Ok(Reply::Done));
        }
        self.ask_file((node, handle), FileRequest::Flush, responder);
    }

    /// Releases a handle's locks after its last descriptor is gone.
    pub fn release_locks(self: &Arc<Self>, node: NodeId, handle: HandleId) {
        self.keys(node).into_iter().for_each(|key| self.report_lock(key, Event::Released(handle)));
        self.locks().state.lock().lost.remove(&handle);
    }

    fn report_lock(self: &Arc<Self>, key: Key, event: Event) {
        self.step_locks(self.locks().state.lock(), key, event);
    }

    fn step_locks(self: &Arc<Self>, mut state: MutexGuard<'_, LockTableState>, key: Key, event: Event) {
        let is_held = state.core.nodes(key).next().is_some();
        let Some(file) = state.files.get_mut(&key) else { return };
        if let Event::Released(handle) = &event {
            file.flushed.remove(handle);
        }
        if is_held && file.may_write {
            file.last_handle = Some(self.names().last_handle());
        }
        let is_trusted = file.lease.as_ref().is_none_or(|lease| lease.is_trusted());
        let started = self.locks().started;
        let mut replies = Vec::new();
        for output in state.core.step(key, event, started.elapsed(), is_trusted) {
            let mount = Arc::clone(self);
            match output {
                Output::Reply(id, answer) => {
                    state.interrupted.remove(&id);
                    replies.extend(state.callers.remove(&id).zip(Some(answer)));
                }
                Output::Run(job) => self.while_mounted(mount.run_job(key, job)),
                Output::Wake(at) => self.while_mounted(async move {
                    tokio::time::sleep_until((started + at).into()).await;
                    mount.report_lock(key, Event::Woken);
                }),
                Output::Forget => {
                    state.set_family(key, None);
                    state.files.remove(&key);
                }
            }
        }
        drop(state);
        for ((_, responder), answer) in replies {
            responder.send(answer.map(|blocker| blocker.map_or(Reply::Done, Reply::Blocked)));
        }
    }

    fn while_mounted(&self, work: impl Future<Output = ()> + Send + 'static) {
        let unmounted = self.locks().unmounted.clone();
        self.spawn(async move { unmounted.run_until_cancelled(work).await.unwrap_or_default() });
    }
}
