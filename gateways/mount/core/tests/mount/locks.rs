//! Tests the locks of one mount, in scripted cases and against a plain per-byte table. The simulation runs
//! several mounts against real shards.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_mount_core::locks::Action::{Test, Try, Unlock, Wait};
use eggs_mount_core::locks::Mode::{Exclusive, Shared};
use eggs_mount_core::locks::{
    Action, Blocker, Event, Job, KEPT_FOR, Key, LockCall, LockOwner, Locks, Mode, Output, Range,
};
use eggs_mount_core::{Errno, HandleId, NodeId, RequestId};
use eggs_proto::pb::{self, LockAction, LockKind};
use proptest::prelude::*;

const KEY: Key = Key { identity: 7, kind: LockKind::Fcntl };
const BYTES: usize = 12;
const GRANTED: Option<Answer> = Some(Ok(None));

type Answer = Result<Option<Blocker>, Errno>;

/// A test host. Each lock owner uses its own number as its request id and handle.
#[derive(Default)]
struct Host {
    locks: Locks,
    now: Duration,
    node: u64,
    is_in_doubt: bool,
    /// Whether another host holds all ranges.
    is_taken: bool,
    running: Option<Job>,
    answers: BTreeMap<u64, Answer>,
    in_cluster: [Option<Mode>; BYTES],
    is_forgotten: bool,
}

fn range(first: u64, last: u64, mode: Mode) -> Range {
    Range { first, last, mode }
}

impl Host {
    fn step(&mut self, event: Event) {
        for output in self.locks.step(KEY, event, self.now, !self.is_in_doubt) {
            self.is_forgotten = output == Output::Forget;
            match output {
                Output::Reply(id, answer) => assert_eq!(self.answers.insert(id.0, answer), None),
                Output::Run(job) => assert_eq!(self.running.replace(job), None),
                Output::Wake(_) | Output::Forget => {}
            }
        }
    }

    /// Runs jobs until none are left, and returns them.
    fn work(&mut self) -> Vec<Job> {
        let mut jobs = Vec::new();
        while let Some(job) = self.running.take() {
            if let Job::Take(action, Range { first, last, mode })
            | Job::Tell(action, Range { first, last, mode }) = job
                && !matches!(action, LockAction::Cancel | LockAction::Keep)
            {
                self.in_cluster[first as usize..=last as usize]
                    .fill((action != LockAction::Unlock).then_some(mode));
            }
            let queued = self.is_taken && matches!(job, Job::Take(LockAction::Wait, _));
            self.step(Event::Done(Ok(pb::LockReply {
                number: (!self.is_taken).into(),
                queued,
                ..Default::default()
            })));
            jobs.push(job);
        }
        jobs
    }

    /// Makes a call, and returns its answer if it arrives without running any job.
    fn ask(&mut self, owner: u64, action: Action, range: Range) -> Option<Answer> {
        let node = NodeId(self.node);
        let handle = HandleId(owner);
        self.step(Event::Asked(
            RequestId(owner),
            LockCall { action, range, owner: LockOwner(owner), pid: 1, node, handle },
        ));
        self.answers.remove(&owner)
    }

    fn call(&mut self, owner: u64, action: Action, range: Range) -> Option<Answer> {
        let answer = self.ask(owner, action, range);
        self.work();
        answer.or(self.answers.remove(&owner))
    }

    fn rest(&mut self) -> Vec<Job> {
        self.now += KEPT_FOR;
        self.step(Event::Woken);
        self.work()
    }
}

const ALL: Range = Range { first: 0, last: 9, mode: Exclusive };
const GIVE_BACK: [Job; 2] = [Job::Publish, Job::Tell(LockAction::Unlock, Range { mode: Shared, ..ALL })];

fn holding() -> Host {
    let mut host = Host::default();
    assert_eq!(host.call(1, Wait, ALL), GRANTED);
    host
}

#[test]
fn unlocked_range_is_cached_then_released_after_publication() {
    let mut host = holding();
    host.step(Event::Flushed(LockOwner(1)));
    assert_eq!((host.ask(2, Try, ALL), host.ask(2, Unlock, ALL), host.running), (GRANTED, GRANTED, None));
    assert_eq!(host.rest(), GIVE_BACK);
    assert!(host.is_forgotten);
}

#[test]
fn waiting_remote_host_has_priority_over_local_waiters() {
    let mut host = holding();
    assert_eq!(host.call(2, Wait, ALL), None);
    host.step(Event::Wanted(ALL));
    host.step(Event::Tried(ALL));
    assert_eq!(host.work(), [Job::Tell(LockAction::Keep, ALL)]);
    host.step(Event::Released(HandleId(1)));
    let again = [Job::Take(LockAction::Wait, ALL), Job::Refresh { node: NodeId(0), grant: Some(1) }];
    assert_eq!(host.work(), [GIVE_BACK, again].concat());
    assert_eq!(host.answers.remove(&2), GRANTED);
}

#[test]
fn lock_covers_a_second_node_of_the_same_file_and_refreshes_that_node() {
    let mut host = Host { node: 1, ..holding() };
    assert_eq!(host.ask(2, Try, ALL), Some(Err(Errno::AGAIN)));
    host.step(Event::Released(HandleId(1)));
    assert_eq!(host.ask(2, Try, ALL), None);
    assert_eq!(host.work(), [Job::Refresh { node: NodeId(1), grant: None }]);
}

#[test]
fn possibly_stale_file_is_refreshed_for_the_next_local_holder() {
    let mut host = holding();
    assert_eq!(host.call(2, Wait, ALL), None);
    host.locks.doubt(KEY);
    host.step(Event::Released(HandleId(1)));
    assert_eq!(host.answers.remove(&2), None);
    assert_eq!(host.work(), [Job::Refresh { node: NodeId(0), grant: None }]);
    assert_eq!(host.answers.remove(&2), GRANTED);
}

#[test]
fn an_interrupted_call_leaves_the_queue() {
    let mut host = Host { is_taken: true, ..Host::default() };
    assert_eq!(host.call(1, Wait, ALL), None);
    host.step(Event::Interrupted(RequestId(1)));
    assert_eq!(host.answers[&1], Err(Errno::INTR));
    assert_eq!(host.work(), [Job::Tell(LockAction::Cancel, ALL)]);
    assert!(host.is_forgotten);
}

#[test]
fn signal_interrupts_only_calls_blocked_by_a_holder() {
    for action in [Test, Try, Wait] {
        for is_taken in [false, true] {
            let undisturbed = Host { is_taken, ..Host::default() }.call(1, action, ALL);
            let mut host = Host { is_taken, ..Host::default() };
            host.ask(1, action, ALL);
            host.step(Event::Interrupted(RequestId(1)));
            assert!(host.answers.is_empty(), "{action:?} ends before the cluster has answered");
            host.work();
            let expected = if is_taken && action == Wait { Some(Err(Errno::INTR)) } else { undisturbed };
            assert_eq!(host.answers.get(&1).copied(), expected, "{action:?}, taken: {is_taken}");
        }
    }
}

#[test]
fn signal_interrupts_a_call_sharing_a_queued_request() {
    let mut host = Host { is_taken: true, ..Host::default() };
    assert_eq!(host.call(1, Wait, ALL), None);
    assert_eq!(host.call(2, Wait, ALL), None);
    host.step(Event::Interrupted(RequestId(2)));
    assert_eq!(host.answers, BTreeMap::from([(2, Err(Errno::INTR))]));
}

#[test]
fn timed_out_lock_request_is_rolled_back() {
    let mut host = Host::default();
    host.ask(1, Wait, ALL);
    host.running = None;
    host.step(Event::Done(Err(Errno::TIMEDOUT)));
    assert_eq!(host.answers[&1], Err(Errno::TIMEDOUT));
    assert_eq!(host.rest(), [GIVE_BACK[1], Job::Tell(LockAction::Cancel, ALL)]);
}

#[test]
fn local_deadlock_returns_edeadlk() {
    let mut host = Host::default();
    let byte = |n| range(n, n, Exclusive);
    (0..3).for_each(|n| assert_eq!(host.call(n, Wait, byte(n)), GRANTED));
    (0..2).for_each(|n| assert_eq!(host.call(n, Wait, byte(n + 1)), None));
    assert_eq!(host.call(2, Wait, byte(0)), Some(Err(Errno::DEADLK)));
}

#[test]
fn no_lock_is_granted_under_an_untrusted_or_lost_lease() {
    let mut host = Host { is_in_doubt: true, ..holding() };
    assert_eq!((host.ask(1, Try, range(0, 9, Shared)), host.running), (None, Some(Job::Confirm)));
    host.step(Event::LeaseEnded);
    assert_eq!(host.answers.remove(&1), Some(Err(Errno::IO)));
    assert_eq!(host.work(), [Job::Confirm, Job::Discard { was_locked: true }]);
    assert_eq!((host.call(2, Wait, ALL), host.locks.is_claimed(KEY)), (None, true));
    host.is_in_doubt = false;
    host.step(Event::Released(HandleId(1)));
    assert_eq!(
        host.work()[..3],
        [Job::Discard { was_locked: false }, Job::LeaveLease, Job::Take(LockAction::Wait, ALL)]
    );
    assert_eq!(host.answers.remove(&2), GRANTED);
}

#[test]
fn shared_memory_lock_is_exclusive_across_hosts() {
    let probe = range(3, 3, Exclusive);
    let stay = range(3, 3, Shared);
    let mut host = Host::default();
    assert_eq!((host.call(1, Try, probe), host.call(1, Try, stay)), (GRANTED, GRANTED));
    assert!(matches!(host.call(2, Test, probe), Some(Ok(Some(_)))));
    assert_eq!(host.call(2, Try, stay), GRANTED);
    host.step(Event::Released(HandleId(1)));
    assert_eq!((host.rest(), host.in_cluster[3]), (vec![], Some(Exclusive)));

    let mut other = Host { is_taken: true, ..Host::default() };
    assert_eq!(other.call(1, Try, probe), Some(Err(Errno::AGAIN)));
    assert_eq!(other.call(1, Wait, stay), Some(Err(Errno::NOLCK)));
}

proptest! {
    #[test]
    fn range_locks_match_a_per_byte_model(
        calls in prop::collection::vec((0..3usize, 0..3usize, 0..BYTES - 1, 1..6usize, any::<bool>()), 1..40),
    ) {
        let mut host = Host::default();
        let mut table = [[None; 3]; BYTES];
        for (owner, mode, first, more, rests) in calls {
            let mode = [None, Some(Shared), Some(Exclusive)][mode];
            let last = (first + more).min(BYTES - 1);
            let is_blocked = mode.is_some() && table[first..=last].iter().any(|byte| {
                (0..3).any(|other| other != owner && byte[other].is_some() && byte[other].max(mode) == Some(Exclusive))
            });
            let range = range(first as u64, last as u64, mode.unwrap_or(Shared));
            let answer = host.call(owner as u64, mode.map_or(Unlock, |_| Try), range);
            prop_assert_eq!(answer, if is_blocked { Some(Err(Errno::AGAIN)) } else { GRANTED });
            if !is_blocked {
                table[first..=last].iter_mut().for_each(|byte| byte[owner] = mode);
            }
            let used = table.map(|byte| byte.into_iter().max().flatten());
            prop_assert!(used.iter().zip(&host.in_cluster).all(|(used, held)| used <= held));
            if rests {
                host.rest();
                prop_assert_eq!(used, host.in_cluster);
            }
        }
    }
}
