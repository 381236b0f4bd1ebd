//! Starts and stops the consensus thread, and the stand-in thread that replaces it during slow log writes.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fmt, io};

use eggs_consensus_core::{GroupError, GroupId, Role, StorageError};
use eggs_daemon::watchdog::Pulse;
use eggs_machine::Machine;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::any_machine::{AnyMachine, typed};
use crate::cause::is_full;
use crate::clock::SharedClock;
use crate::error::ConsensusError;
use crate::event::Event;
use crate::event_loop::{EventLoop, EventLoopAction, IdleState, OnEvent};
use crate::handle::Handle;
use crate::last_run;
use crate::open::{MachineOf, OpenedReplicas, Options, StoreOpener, machine, raise_clock, suspect};
use crate::shared::SharedStoreState;
use crate::space::StoreSpace;

/// If the disk is full again within this time after the store was reopened, the store rebuilds its state. If
/// it has just rebuilt its state, it stops instead.
const REOPEN_INTERVAL: Duration = Duration::from_secs(5);
/// If the state is damaged again within this time after it was rebuilt, the store stops.
const HEAL_INTERVAL: Duration = Duration::from_secs(600);

/// Owns the consensus thread.
pub struct Runner {
    shared: Arc<SharedStoreState>,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for Runner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Runner")
    }
}

/// Opens the groups in the directory, and runs them in a dedicated thread. The groups of a large store start
/// only after this function has returned ([`Handle::unchecked`]), and requests wait for them.
///
/// `machine_of` creates the state machine for a group, or returns `None` if this store never hosts groups of
/// that kind. `on_event` is called on the consensus thread, so it must not block. Must be called within a
/// tokio runtime, on which the streams to other stores will run.
///
/// # Errors
/// Fails if the files cannot be opened, or contain something that cannot be rebuilt. Returns `Damaged` if
/// they have lost acknowledged data.
pub fn spawn<M>(
    options: &Options,
    machine_of: impl Fn(GroupId) -> Option<M> + Send + 'static,
    mut on_event: impl FnMut(Event<M::Effect>) + Send + 'static,
) -> Result<(Handle, Runner), ConsensusError>
where
    M: Machine<Effect: Send> + Send + 'static,
{
    let machine_of = move |group| machine_of(group).map(AnyMachine::new);
    let on_event = move |event| on_event(typed(event));
    spawn_any(options, Arc::new(Mutex::new(machine_of)), Box::new(on_event))
}

fn spawn_any(
    options: &Options,
    machine_of: MachineOf,
    on_event: OnEvent,
) -> Result<(Handle, Runner), ConsensusError> {
    let runtime = tokio::runtime::Handle::current();
    let name = options.name;
    let space = StoreSpace::new(&options.directory);
    let knows = {
        let machine_of = Arc::clone(&machine_of);
        Box::new(move |group| machine(&machine_of, group).is_some())
    };
    let shared =
        Arc::new(SharedStoreState::new(name, options.store, SharedClock::open(&options.directory), knows));
    let woken = Arc::clone(&shared);
    let wake = Arc::new(move || woken.wake());
    let opener = StoreOpener { options: options.clone(), machine_of, space: Arc::clone(&space), wake };
    space.measure();
    let (replicas, roles) = open_in_new_thread(&opener, false)?;
    raise_clock(&replicas, &shared).inspect_err(|_| last_run::write_failed(&options.directory))?;
    let (stopped_sender, stopped) = watch::channel(None);
    let closing = Arc::clone(&shared);
    let theirs = Arc::clone(&space);
    let event_loop = Box::new(EventLoop::new(replicas, &space, Arc::clone(&shared), runtime, on_event));
    let idle = Arc::new(IdleState::new());
    let idle_state = Arc::clone(&idle);
    let builder = move || std::thread::Builder::new().name(format!("{name}-consensus"));
    let thread = builder()
        .spawn(move || {
            let result = std::thread::scope(|scope| {
                // Closing the inbox also ends the stand-in thread.
                let _closed = CloseAtEnd(Arc::clone(&closing));
                let stand_in = builder().spawn_scoped(scope, || idle.stand_in(&closing.inbox));
                stand_in.map_err(|error| failed(no_thread(error).to_string()))?;
                run(event_loop, &idle, roles, &theirs, |rebuild| open_in_new_thread(&opener, rebuild))
            });
            if let Err(error) = &result {
                tracing::error!(host = name, %error, "consensus stopped: storage failed");
            }
            let _ =
                stopped_sender.send(Some(result.err().map(|error| error.to_string()).unwrap_or_default()));
        })
        .map_err(no_thread)?;
    Ok((
        Handle { shared: Arc::clone(&shared), idle_state, space, stopped },
        Runner { shared, thread: Some(thread) },
    ))
}

/// The main loop of the consensus thread.
fn run(
    mut event_loop: Box<EventLoop>,
    idle: &IdleState,
    roles: Vec<(GroupId, Role)>,
    space: &StoreSpace,
    open: impl Fn(bool) -> Result<OpenedReplicas, ConsensusError>,
) -> Result<(), GroupError> {
    let distrust = |error: &GroupError| {
        last_run::write_failed(&space.directory);
        if error.error.is_damage() {
            suspect(&space.directory);
        }
    };
    let gone = || failed("the state database is no longer available".to_owned());
    let mut is_stopping = false;
    let mut rebuild = false;
    let mut soon_until = Instant::now();
    let mut healed_until = Instant::now();
    let pulse = Pulse::of_this_thread();
    event_loop.begin(roles);
    let worked = loop {
        let (awake, notices) = event_loop.wait(idle, &pulse).ok_or_else(gone)?;
        event_loop = awake;
        is_stopping |= notices.stop;
        let is_soon = Instant::now() < soon_until;
        let mut turn = event_loop.begin_work(notices);
        if let Ok(Some(turn)) = &mut turn {
            event_loop = event_loop.write_log(turn, idle).ok_or_else(gone)?;
        }
        rebuild = match turn.and_then(|turn| event_loop.end_work(turn)) {
            Ok(EventLoopAction::Continue) => continue,
            Ok(EventLoopAction::End) => break Ok(()),
            Ok(EventLoopAction::RebuildState) => true,
            Err(error) if is_stopping => break Err(error),
            Err(error) if is_full(&error) && !(is_soon && rebuild) => {
                tracing::warn!(%error, "the disk is full: opening the store again");
                space.mark_full();
                is_soon
            }
            Err(error) if error.error.is_of_state() && !is_full(&error) && healed_until <= Instant::now() => {
                tracing::warn!(%error, "the state is damaged: reopening the store to rebuild the damaged parts");
                healed_until = Instant::now() + HEAL_INTERVAL;
                false
            }
            Err(error) => break Err(error),
        };
        last_run::write_failed(&space.directory);
        event_loop = pulse
            .waiting(|| event_loop.reopen(|| open(rebuild)))
            .map_err(|error| failed(error.to_string()))?;
        soon_until = Instant::now() + REOPEN_INTERVAL;
    };
    let worked = worked.inspect_err(distrust);
    // Stop the liveness monitoring first, because closing writes the changes of all groups, which may take a
    // long time.
    drop(pulse);
    event_loop.end();
    worked.and_then(|()| event_loop.close().inspect_err(distrust))
}

fn failed(why: String) -> GroupError {
    GroupError { group: GroupId(0), error: StorageError::new(why) }
}

/// Opens the store in a fresh thread. A thread must read only one log ([`log_files`](crate::log_files)), and
/// the caller's thread may open many stores.
fn open_in_new_thread(opener: &StoreOpener, rebuild: bool) -> Result<OpenedReplicas, ConsensusError> {
    std::thread::scope(|scope| {
        let opening = std::thread::Builder::new()
            .name(format!("{}-open", opener.options.name))
            .spawn_scoped(scope, || opener.open(rebuild))
            .map_err(no_thread)?;
        opening.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn no_thread(error: io::Error) -> ConsensusError {
    ConsensusError::Storage(format!("cannot start a thread: {error}"))
}

/// A drop guard that ensures that no caller is left waiting for the consensus thread, however the thread
/// exits.
struct CloseAtEnd(Arc<SharedStoreState>);

impl Drop for CloseAtEnd {
    fn drop(&mut self) {
        self.0.inbox.close();
        self.0.stopped.cancel();
    }
}

impl Runner {
    /// Hands the groups that this store leads over to other stores, finishes the accepted requests, makes the
    /// state durable, and joins the thread. Blocks until that is done. Without a quorum, the first two steps
    /// take a second.
    pub fn stop(mut self) {
        self.join();
    }

    fn join(&mut self) {
        let Some(thread) = self.thread.take() else { return };
        self.shared.inbox.notify(|notices| notices.stop = true);
        let _ = thread.join();
        self.shared.clock.save();
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.join();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use bytes::Bytes;
    use eggs_machine::{Outcome, Table, TableError, Tx};
    use eggs_proto::{SessionId, StoreId, Time};

    use super::*;

    const GROUP: GroupId = GroupId(1);
    /// A timeout that only a failing test reaches.
    const FAR: Duration = Duration::from_secs(60);

    /// A state machine that stores the last command.
    struct LastCommand;

    impl Machine for LastCommand {
        type Effect = ();

        fn apply<T: Table + ?Sized>(
            &self,
            tx: &mut Tx<'_, T>,
            _time: Time,
            command: &[u8],
        ) -> Result<Outcome<()>, TableError> {
            tx.put(&b"row"[..], command.to_vec())?;
            Ok(Outcome { reply: Bytes::new(), effects: Vec::new() })
        }
    }

    /// Waits until `poll` returns a value.
    async fn until<T>(mut poll: impl FnMut() -> Option<T>) -> T {
        loop {
            match poll() {
                Some(value) => return value,
                None => tokio::task::yield_now().await,
            }
        }
    }

    #[test]
    fn read_is_answered_while_the_log_write_is_blocked() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _entered = runtime.enter();
        let directory = tempfile::tempdir().unwrap();
        let store = StoreId(7);
        let options = Options {
            name: "test",
            directory: directory.path().to_owned(),
            store,
            lease: false,
            snapshot_bytes_per_second: 1 << 20,
        };
        let (handle, runner) = spawn(&options, |_| Some(LastCommand), |_| {}).unwrap();
        handle.found(vec![(GROUP, vec![store])]);
        runtime.block_on(until(|| handle.leader(GROUP)));
        let write = |sequence, command: &'static str| {
            handle.write(GROUP, SessionId(1), sequence, move |_, _| Ok(Bytes::from(command)))
        };
        // Unlike a brief read, this read never runs on the caller's thread.
        let read = || handle.read(vec![GROUP], |views, _| views.get(GROUP).unwrap().get(b"row").unwrap());
        runtime.block_on(write(1, "old")).unwrap();

        let log = runtime.block_on(until(|| handle.idle_state.log()));
        let blocked = log.block_writes();
        let mut writing = pin!(write(2, "new"));
        let reading = async {
            until(|| handle.shared.inbox.allows_stand_in().then_some(())).await;
            read().await
        };
        let row = runtime.block_on(async {
            tokio::select! {
                _ = &mut writing => panic!("the write was answered before it was durable"),
                row = tokio::time::timeout(FAR, reading) => row,
            }
        });
        drop(blocked);
        assert_eq!(row.expect("the read waits for the write").unwrap().unwrap(), "old");
        runtime.block_on(writing).unwrap();
        assert_eq!(runtime.block_on(read()).unwrap().unwrap(), "new");
        runner.stop();
    }
}
