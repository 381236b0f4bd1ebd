//! The task that owns the transaction driver. The task creates a driver when this metadata daemon becomes the
//! leader of the coordinator, passes events to the driver in order, performs its outputs, and drops it when
//! this daemon stops leading.
//!
//! All of a driver's state can be recovered from the coordinator's rows and the shards. A driver can
//! therefore be dropped at any point, and another created here or elsewhere, across any number of terms.
//! Waiting callers then get no reply. They retry with the next leader, which finds their call by session and
//! sequence.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus::{Applied, ConsensusError, Event as ConsensusEvent, GroupId, Handle, Role};
use eggs_crossdir_core::driver::RECORD_TIMEOUT;
use eggs_crossdir_core::{Awaited, Callers, Driver, Effect, Input, Output, Wait};
use eggs_daemon::clock::Stopwatch;
use eggs_machine::TableError;
use eggs_proto::pb::crossdir_reply::Result as Answer;
use eggs_proto::{Message, SessionId, Time, pb};
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::TaskTracker;

use crate::shards::ShardDispatcher;

/// Maximum number of transactions in a listing.
const LIST_MAX: usize = 1000;
/// Timeout for creating a driver, after which the attempt is repeated.
const RECOVER_MAX: Duration = Duration::from_secs(10);
/// The pause between attempts to create a driver.
const RECOVER_PAUSE: Duration = Duration::from_millis(100);
/// Maximum interval between wake-ups of the task while there are transactions to drive.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);
/// If the driver's task slept for longer than this, the process was stopped or the machine was suspended.
/// Another metadata daemon may have led the coordinator meanwhile, so the task continues only with a new
/// driver, which a quorum must confirm.
const STALL_MAX: Duration = Duration::from_secs(4);

/// The channel for a waiting caller's reply. `None` is sent if the driver does not know the transaction, or
/// no longer does. A dropped sender means that this metadata daemon is no longer the leader.
pub(crate) type Caller = oneshot::Sender<Option<Answer>>;

/// A message to the task that owns the transaction driver.
#[derive(Debug)]
pub(crate) enum DriverEvent {
    /// Effects of applied commands, and changes of the leader, in the order in which they happened.
    Consensus(ConsensusEvent<Effect>),
    Input(Box<Input>),
    /// Asks whether one more transaction like the given one may begin.
    Admit(Box<pb::BeginTransaction>, oneshot::Sender<Result<(), pb::Error>>),
    Wait(Awaited, Caller),
    List(oneshot::Sender<Vec<pb::TransactionInfo>>),
}

/// A handle through which other tasks reach the task that owns the transaction driver.
#[derive(Debug, Clone)]
pub(crate) struct Driving {
    pub(crate) events: mpsc::UnboundedSender<DriverEvent>,
    /// The number of unfinished transactions after the driver task's last step. 0 if this metadata daemon
    /// does not lead the coordinator.
    pub(crate) unfinished: Arc<AtomicUsize>,
}

/// The coordinator's consensus group.
pub(crate) const GROUP: GroupId = GroupId::CROSSDIR;

/// Creates the driver task's event channel. The channel can be unbounded, because the driver's admission
/// control limits the number of effects and waiting callers, and its requests in flight limit the number of
/// shard replies.
pub(crate) fn channel() -> (Driving, mpsc::UnboundedReceiver<DriverEvent>) {
    let (events, receiver) = mpsc::unbounded_channel();
    (Driving { events, unfinished: Arc::default() }, receiver)
}

/// Drives transactions whenever this metadata daemon leads the coordinator. Runs until all event senders are
/// dropped or the coordinator's state cannot be read.
pub(crate) async fn drive(
    mut events: mpsc::UnboundedReceiver<DriverEvent>,
    driving: Driving,
    consensus: Handle,
    shards: ShardDispatcher,
) -> Result<(), String> {
    let mut task = DriverTask {
        stopwatch: Stopwatch::start(),
        driver: None,
        recover_at: None,
        callers: Callers::default(),
        driving,
        consensus,
        shards,
        tracker: TaskTracker::new(),
    };
    let mut awake = task.stopwatch.now();
    loop {
        let wake = task.until_wake();
        let event = tokio::select! {
            event = events.recv() => match event {
                Some(event) => event,
                None => return Ok(()),
            },
            () = tokio::time::sleep(wake.unwrap_or(Duration::MAX)), if wake.is_some() => DriverEvent::Input(Box::new(Input::Tick)),
        };
        let before = std::mem::replace(&mut awake, task.stopwatch.now());
        if wake.is_some() && task.driver.is_some() && awake.since(before) > STALL_MAX {
            task.restart_driver();
        }
        task.on(event);
        if task.recover_at.is_some_and(|at| at <= task.stopwatch.now()) {
            task.recover().await?;
            awake = task.stopwatch.now();
        }
    }
}

struct DriverTask {
    stopwatch: Stopwatch,
    /// The transaction driver, present while this metadata daemon leads the coordinator.
    driver: Option<Driver>,
    /// When to try creating a driver. Set if this metadata daemon leads the coordinator and needs one.
    recover_at: Option<Time>,
    callers: Callers<Caller>,
    driving: Driving,
    consensus: Handle,
    shards: ShardDispatcher,
    tracker: TaskTracker,
}

impl DriverTask {
    fn until_wake(&self) -> Option<Duration> {
        let now = self.stopwatch.now();
        let driver = self.driver.as_ref().filter(|driver| !driver.is_idle());
        let due = driver.map(|driver| {
            driver.next_deadline().map_or(WAKE_INTERVAL, |at| at.since(now)).min(WAKE_INTERVAL)
        });
        let recover = self.recover_at.map(|at| at.since(now));
        due.into_iter().chain(recover).min()
    }

    fn on(&mut self, event: DriverEvent) {
        match event {
            DriverEvent::Consensus(ConsensusEvent::Role(GROUP, role)) => self.on_role(role),
            DriverEvent::Consensus(ConsensusEvent::Effects(GROUP, effects)) => {
                for effect in effects {
                    self.step(Input::Effect(effect));
                }
            }
            // Ignore the remaining consensus events, because this task serves only the coordinator's group.
            DriverEvent::Consensus(_) => {}
            DriverEvent::Input(input) => self.step(*input),
            // If there is no driver, the sender is dropped, which the caller notices.
            DriverEvent::Admit(begin, answer) => {
                if let Some(driver) = &self.driver {
                    let _ = answer.send(driver.admit(&begin));
                }
            }
            DriverEvent::Wait(awaited, caller) => self.wait(awaited, caller),
            DriverEvent::List(answer) => {
                if let Some(driver) = &self.driver {
                    let _ = answer.send(driver.list(LIST_MAX));
                }
            }
        }
    }

    fn on_role(&mut self, role: Role) {
        match role {
            // A new term has begun, so rebuild the driver. Only the coordinator's rows record what happened
            // since the previous term.
            Role::Leader { term } => {
                tracing::debug!(term, "this store is now the coordinator's leader");
                self.restart_driver();
            }
            Role::Follower { .. } | Role::Removed => {
                if self.driver.is_some() {
                    tracing::debug!("this store is no longer the coordinator's leader");
                }
                self.drop_driver();
                self.recover_at = None;
            }
        }
    }

    fn restart_driver(&mut self) {
        self.drop_driver();
        self.recover_at = Some(self.stopwatch.now());
    }

    fn drop_driver(&mut self) {
        self.driver = None;
        // The dismissed callers retry with the new leader.
        self.callers.dismiss();
        self.driving.unfinished.store(0, Ordering::Relaxed);
    }

    /// Creates a driver from a quorum-confirmed read of the coordinator's rows, after logging a takeover so
    /// that decisions of earlier drivers can no longer be recorded. Commands applied after that read arrive
    /// as effects. Effects that the rows already contain are harmless, as the driver's documentation states.
    /// If a later role change says that this metadata daemon is not the leader, the driver is dropped again.
    async fn recover(&mut self) -> Result<(), String> {
        let now = self.stopwatch.now();
        let consensus = self.consensus.clone();
        let take_over = Bytes::from(Driver::take_over().encode_to_vec());
        let read = async move {
            let taken = consensus.write(GROUP, SessionId(0), 0, move |_, _| Ok(take_over)).await?;
            let Some(number) = number_of(taken) else { return Ok(None) };
            let made = consensus.read(vec![GROUP], move |views, _| {
                Driver::taken_over(views.get(GROUP)?, number, now).transpose()
            });
            made.await
        };
        let recovered: Option<Result<_, TableError>> = match tokio::time::timeout(RECOVER_MAX, read).await {
            Ok(Ok(recovered)) => recovered,
            Ok(Err(
                error @ (ConsensusError::Stopped | ConsensusError::Storage(_) | ConsensusError::Damaged(_)),
            )) => {
                return Err(error.to_string());
            }
            // The quorum did not confirm the takeover, or another driver has taken over since. Wait for the
            // next role change or the next attempt.
            Ok(Err(ConsensusError::NotLeader { .. } | ConsensusError::Busy | ConsensusError::Overloaded))
            | Err(_) => None,
        };
        match recovered {
            Some(recovered) => {
                let (driver, outputs) = recovered.map_err(|error| error.to_string())?;
                self.recover_at = None;
                self.driver = Some(driver);
                self.perform(outputs);
            }
            None => self.recover_at = Some(self.stopwatch.now().saturating_add(RECOVER_PAUSE)),
        }
        Ok(())
    }

    fn step(&mut self, input: Input) {
        let Some(driver) = &mut self.driver else { return };
        let outputs = driver.step(input, self.stopwatch.now());
        for (caller, answer) in self.callers.answers(driver, &outputs) {
            let _ = caller.send(Some(answer));
        }
        self.perform(outputs);
    }

    fn wait(&mut self, awaited: Awaited, caller: Caller) {
        let Some(driver) = &self.driver else { return };
        // A caller that retries has abandoned its earlier wait.
        self.callers.give_up(awaited, Caller::is_closed);
        match self.callers.wait(driver, awaited, caller) {
            Wait::Over(caller, answer) => drop(caller.send(Some(answer))),
            Wait::Unknown(caller) => drop(caller.send(None)),
            Wait::Begun => {}
        }
    }

    fn perform(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::SendWrite { shard, op, tag } => {
                    let shards = self.shards.clone();
                    let events = self.driving.events.clone();
                    self.tracker.spawn(async move {
                        let received = shards.write(shard, op).await;
                        let _ = events.send(DriverEvent::Input(Box::new(Input::Write { tag, received })));
                    });
                }
                Output::SendStat { inode, tag } => {
                    let shards = self.shards.clone();
                    let events = self.driving.events.clone();
                    self.tracker.spawn(async move {
                        let received = shards.stat(inode).await;
                        let _ = events.send(DriverEvent::Input(Box::new(Input::Stat { tag, received })));
                    });
                }
                Output::Propose(command) => {
                    let consensus = self.consensus.clone();
                    let command = Bytes::from(command.encode_to_vec());
                    self.tracker.spawn(async move {
                        // A failure can be ignored, because the driver repeats lost proposals after a while.
                        // It learns from the state machine's effect which proposal succeeded.
                        let proposed = consensus.write(GROUP, SessionId(0), 0, move |_, _| Ok(command));
                        if let Ok(Err(error)) = tokio::time::timeout(RECORD_TIMEOUT, proposed).await {
                            tracing::debug!(%error, "could not record the completion of transactions");
                        }
                    });
                }
                // The reply was already sent to the callers in `step`.
                Output::Answer { .. } => {}
                Output::Replaced => return self.restart_driver(),
            }
        }
        let unfinished = self.driver.as_ref().map_or(0, Driver::unfinished);
        self.driving.unfinished.store(unfinished, Ordering::Relaxed);
    }
}

/// Extracts the new driver's number from the takeover reply.
fn number_of(taken: Applied) -> Option<u64> {
    let Applied::Reply(reply) = taken else { return None };
    pb::TransactionAccepted::decode(reply).ok().map(|accepted| accepted.driver)
}
