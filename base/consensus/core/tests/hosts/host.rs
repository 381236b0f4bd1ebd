//! Tests of a single host on in-memory stores: proposals, crashes, rebuilding and snapshots.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use eggs_consensus_core::memory::{MemoryLog, MemorySnapshots, MemoryState, rows};
use eggs_consensus_core::{
    AppliedRow, ApplyJob, ApplyPool, GroupCommit, GroupId, LogChange, LogStore as _, LogWrite, Now, Proposal,
    ProposalId, Replicas, ReplicasOptions, StateStore, StorageError, Turn,
};
use eggs_machine::group::Applied;
use eggs_machine::hash::StateHash;
use eggs_machine::{Machine, MemoryTable, Outcome, Table, TableError, Tx};
use eggs_proto::{SessionId, StoreId, Time};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const GROUPS: u16 = 5;

/// A test state machine. The command `key=value` stores a row and replies with the old value.
struct KeyValue;

impl Machine for KeyValue {
    type Effect = ();

    fn genesis<T: Table + ?Sized>(&self, tx: &mut Tx<'_, T>) -> Result<(), TableError> {
        tx.put(&b"born"[..], &b"yes"[..])
    }

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        _time: Time,
        command: &[u8],
    ) -> Result<Outcome<()>, TableError> {
        let at = command.iter().position(|&byte| byte == b'=').unwrap_or(command.len());
        let key = command[..at].to_vec();
        let value = command[at..].to_vec();
        let old = tx.get(&key)?.unwrap_or_default();
        tx.put(key, value)?;
        Ok(Outcome { reply: old, effects: Vec::new() })
    }
}

type TestReplicas = Replicas<KeyValue, MemoryLog, MemoryState, MemorySnapshots>;

const ME: StoreId = StoreId(7);

fn options() -> ReplicasOptions {
    ReplicasOptions { store: ME, seed: 1, lease: false, snapshot_bytes_per_second: 64 << 20 }
}

fn turn(host: &mut TestReplicas) -> Turn<()> {
    host.turn(Now::default(), &mut |_, _| panic!("a lonely store has nobody to tell")).unwrap()
}

fn open(log: MemoryLog, state: MemoryState, snapshots: MemorySnapshots) -> TestReplicas {
    let mut host = Replicas::open(options(), |_| Some(KeyValue), log, state, snapshots).unwrap();
    host.found(&(0..GROUPS).map(|id| (GroupId(id), vec![ME])).collect::<Vec<_>>()).unwrap();
    while host.has_work() {
        turn(&mut host);
    }
    assert!(!host.needs_ticks());
    host
}

fn new() -> TestReplicas {
    open(MemoryLog::default(), MemoryState::default(), MemorySnapshots::default())
}

fn propose(host: &mut TestReplicas, group: u16, command: String, sequence: u64) -> ProposalId {
    let session = SessionId(u64::from(group) + 1);
    let proposal = Proposal { time: Time(sequence), session, sequence, command: command.into() };
    host.propose(GroupId(group), proposal).unwrap()
}

fn reply(applied: &Applied<()>) -> Bytes {
    match applied {
        Applied::Ran(outcome) => outcome.reply.clone(),
        Applied::Repeated(reply) => reply.clone(),
        Applied::Stale | Applied::Malformed => panic!("not answered: {applied:?}"),
    }
}

fn hash_of(host: &TestReplicas, group: u16) -> StateHash {
    let mut hash = StateHash::default();
    for (key, value) in rows(host.local_view(GroupId(group)).unwrap()) {
        hash.insert(&key, &value);
    }
    hash
}

#[test]
fn log_is_synced_once_for_all_groups_and_never_when_idle() {
    let mut host = new();
    let before = host.log().syncs();
    let waiting: Vec<_> = (0..GROUPS).map(|group| propose(&mut host, group, "a=1".into(), 1)).collect();
    let answers = turn(&mut host).answers;
    assert_eq!(host.log().syncs(), before + 1);
    let answered: Vec<_> = answers.iter().filter_map(|answer| answer.proposal).collect();
    assert_eq!(answered, waiting);
    assert!(!host.has_work());
    assert!(turn(&mut host).answers.is_empty());
    assert_eq!(host.log().syncs(), before + 1);
}

#[test]
fn failed_log_write_acknowledges_nothing() {
    let mut host = new();
    propose(&mut host, 0, "a=1".into(), 1);
    host.log().fail_next("no space left on device");
    assert!(host.turn(Now::default(), &mut |_, _| {}).is_err());
}

#[test]
fn log_with_lost_entries_is_rejected() {
    let mut host = new();
    host.log().skip_sync();
    propose(&mut host, 0, "a=1".into(), 1);
    assert_eq!(turn(&mut host).answers.len(), 1);
    let (log, state, snapshots) = host.into_stores();
    let state = state.crashed();
    let snapshots = snapshots.crashed();
    let error = Replicas::open(options(), |_| Some(KeyValue), log.crashed(), state, snapshots).unwrap_err();
    assert!(error.to_string().contains("the log is missing or truncated"), "{error}");
}

#[test]
fn unreadable_entry_is_reported_when_host_stops() {
    let mut host = new();
    for sequence in 1..4 {
        propose(&mut host, 0, "a=1".into(), sequence);
    }
    turn(&mut host);
    let (log, _, snapshots) = host.into_stores();
    let mut host =
        Replicas::open(options(), |_| Some(KeyValue), log.crashed(), MemoryState::default(), snapshots)
            .unwrap();
    assert!(host.log().flip(GroupId(0), 1, 0));
    let failed = std::iter::repeat_with(|| host.turn(Now::default(), &mut |_, _| {})).find_map(Result::err);
    let error = failed.unwrap().to_string();
    assert!(error.contains("differs from what was written"), "{error}");
}

/// No single log is long enough to justify a snapshot, but the logs together are too long.
#[test]
fn logs_larger_than_their_snapshot_are_shortened() {
    let mut host = new();
    let mut shortened = |bytes: [usize; GROUPS as usize], sequence: u64, times: u64| {
        let before = (0..GROUPS).map(|group| host.status(GroupId(group)).unwrap().snapshot_index);
        let before: Vec<u64> = before.collect();
        for (group, bytes) in (0..).zip(bytes) {
            propose(&mut host, group, format!("a={}", "x".repeat(bytes)), sequence);
        }
        turn(&mut host);
        assert!(!host.has_work());
        let count = host.shorten_logs(times);
        while host.has_work() {
            turn(&mut host);
        }
        let groups = (0..GROUPS).filter(|&group| {
            host.status(GroupId(group)).unwrap().snapshot_index > before[usize::from(group)]
        });
        let groups: Vec<u16> = groups.collect();
        assert_eq!(groups.len() as u64, count);
        groups
    };
    assert_eq!(shortened([100_000, 10, 500_000, 10, 10], 1, 1), [0, 2]);
    let none = shortened([100_000, 10, 500_000, 10, 10], 2, 1);
    assert!(none.is_empty(), "no larger than their snapshots: {none:?}");
    assert_eq!(shortened([150_000, 10, 10, 10, 70_000], 3, 1), [0, 4]);
    assert_eq!(
        shortened([10; GROUPS as usize], 4, 3),
        [2],
        "much too long: it was half as large as it had to be"
    );
}

/// A replica was removed and added again, and the state store has lost both changes.
#[test]
fn state_of_removed_replica_is_ignored_without_error() {
    for (removed, opens) in [(true, true), (false, false)] {
        let mut host = new();
        propose(&mut host, 0, "a=1".into(), 1);
        turn(&mut host);
        let (log, state, snapshots) = host.into_stores();
        let applied = state.applied(GroupId(0)).unwrap().unwrap();
        let floor = if removed { (applied.term, applied.index) } else { (applied.term, applied.index - 1) };
        let mut hard = log.load(GroupId(0)).unwrap().unwrap().hard;
        hard.commit = 0;
        // The new log has already received its first entry again.
        let mut entries = log.entries(GroupId(0), applied.index, applied.index + 1, u64::MAX).unwrap();
        entries[0].index = 1;
        let change = Some(LogChange::Restart { floor });
        log.write(vec![LogWrite { group: GroupId(0), hard: Some(hard), entries, change }]).unwrap();
        let host = Replicas::open(options(), |_| Some(KeyValue), log.crashed(), state, snapshots);
        match host {
            Ok(host) => {
                assert!(opens);
                assert_eq!(host.status(GroupId(0)).unwrap().applied_index, 0);
                assert!(host.local_view(GroupId(0)).is_none_or(|view| view.get(b"a").unwrap().is_none()));
            }
            Err(error) => {
                assert!(!opens, "{error}");
                assert!(error.to_string().contains("the log is missing or truncated"), "{error}");
            }
        }
    }
}

#[test]
fn damaged_state_is_rebuilt_and_good_state_is_kept() {
    let mut host = new();
    for group in 0..GROUPS {
        propose(&mut host, group, "a=1".into(), 1);
    }
    turn(&mut host);
    let (log, mut state, snapshots) = host.into_stores();
    state.damage(GroupId(3));
    let host = open(log.crashed(), state.crashed(), snapshots);
    assert_eq!(host.rebuilt(), [GroupId(3)]);
    for group in 0..GROUPS {
        assert_eq!(host.view(GroupId(group)).unwrap().get(b"a").unwrap().unwrap(), "=1");
        assert_eq!(host.status(GroupId(group)).unwrap().state_hash, hash_of(&host, group));
    }
}

#[test]
fn a_snapshot_that_cannot_be_written_is_tried_again_later() {
    let mut snapshots = MemorySnapshots::default();
    snapshots.fail_next("no space left on device");
    let mut host = open(MemoryLog::default(), MemoryState::default(), snapshots);
    host.request_snapshot(GroupId(0));
    turn(&mut host);
    assert!(host.take_snapshot_failure().unwrap().to_string().contains("no space"));
    assert!(!host.has_work());
    propose(&mut host, 0, "a=1".into(), 1);
    assert_eq!(turn(&mut host).answers.len(), 1);
    host.request_snapshot(GroupId(0));
    while host.has_work() {
        turn(&mut host);
    }
    assert_eq!(host.status(GroupId(0)).unwrap().snapshot_index, 3);
}

/// The retry happens without any further write to the group.
#[test]
fn failed_snapshot_is_retried_when_space_is_available() {
    let mut snapshots = MemorySnapshots::default();
    snapshots.fail_next("no space left on device");
    let mut host = open(MemoryLog::default(), MemoryState::default(), snapshots);
    propose(&mut host, 0, format!("a={}", "x".repeat(1 << 20)), 1);
    turn(&mut host);
    let finish = |host: &mut TestReplicas| {
        while host.has_work() {
            turn(host);
        }
        host.status(GroupId(0)).unwrap().snapshot_index
    };
    assert_eq!(host.renew_snapshots(), 1);
    assert_eq!(finish(&mut host), 0);
    assert!(host.take_snapshot_failure().is_some());
    assert_eq!(host.renew_snapshots(), 0, "while there is no room, each try costs as much as the last");
    host.retry_snapshots();
    assert_eq!(finish(&mut host), 3);
}

/// Removing rows produces far less log than writing those rows did.
#[test]
fn failed_snapshot_is_retried_when_rows_may_have_been_removed() {
    let mut snapshots = MemorySnapshots::default();
    snapshots.fail_next("no space left on device");
    let mut host = open(MemoryLog::default(), MemoryState::default(), snapshots);
    let mut renewed = |command: String, number| {
        propose(&mut host, 0, command, number);
        turn(&mut host);
        let renewed = host.renew_snapshots();
        while host.has_work() {
            turn(&mut host);
        }
        (renewed, host.status(GroupId(0)).unwrap().snapshot_index)
    };
    assert_eq!(renewed(format!("a={}", "x".repeat(1 << 20)), 1), (1, 0));
    assert_eq!(renewed("b=1".into(), 2), (0, 0));
    assert_eq!(renewed(format!("a={}", "x".repeat(5000)), 3), (1, 5));
}

/// At startup the log is only sampled, so the host may miss the one entry that removed all rows.
#[test]
fn restart_assumes_every_log_may_have_removed_rows() {
    let mut host = new();
    propose(&mut host, 0, "a=1".into(), 1);
    turn(&mut host);
    assert!(!host.needs().has_shrunk);
    let (log, state, snapshots) = host.into_stores();
    let mut host = open(log.crashed(), state.closed(), snapshots);
    assert!(host.renew_snapshots() > 0);
    while host.has_work() {
        turn(&mut host);
    }
    assert!(!host.needs().has_shrunk);
}

#[test]
fn a_busy_group_is_snapshotted_once_per_growth() {
    let mut host = new();
    let value = "x".repeat(1 << 20);
    for n in 0..6 {
        propose(&mut host, 0, format!("k{n}={value}"), n + 1);
        turn(&mut host);
    }
    while host.has_work() {
        turn(&mut host);
    }
    assert_eq!(host.truncations(), 1);
}

/// Runs random proposals, snapshots and crashes, and checks against a map that every acknowledged write was
/// applied, in order.
fn random_run(seed: u64) {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut host = new();
    let mut model: BTreeMap<(u16, String), String> = BTreeMap::new();
    let mut sequence = 1;
    let mut old_state = MemoryState::default();
    for _ in 0..300 {
        match random.random_range(0..20) {
            0 => host.request_snapshot(GroupId(random.random_range(0..GROUPS))),
            1 => old_state = host.state_mut().clone(),
            2 => {
                let (log, state, snapshots) = host.into_stores();
                let state = match random.random_range(0..5) {
                    0 => MemoryState::default(),
                    1 => {
                        let mut damaged = state.crashed();
                        damaged.damage(GroupId(random.random_range(0..GROUPS)));
                        damaged
                    }
                    2 => old_state.clone().crashed(),
                    3 => state.closed(),
                    _ => state.crashed(),
                };
                host = open(log.crashed(), state, snapshots.crashed());
                for group in 0..GROUPS {
                    let status = host.status(GroupId(group)).unwrap();
                    assert_eq!(status.state_hash, hash_of(&host, group), "seed {seed}");
                    // An old copy of the state must not be trusted as if it had been closed cleanly.
                    assert!(status.applied_index >= status.snapshot_index, "seed {seed}");
                }
            }
            _ => {
                let mut waiting = BTreeMap::new();
                for _ in 0..random.random_range(1..40) {
                    let group = random.random_range(0..GROUPS);
                    let key = format!("k{}", random.random_range(0..50));
                    let value = format!("={}", random.random::<u32>());
                    let proposal = propose(&mut host, group, format!("{key}{value}"), sequence);
                    sequence += 1;
                    waiting.insert(proposal, (group, key, value));
                }
                for answer in turn(&mut host).answers {
                    let (group, key, value) = waiting.remove(&answer.proposal.unwrap()).unwrap();
                    let old = model.insert((group, key), value).unwrap_or_default();
                    assert_eq!(reply(&answer.applied), old, "seed {seed}");
                }
                assert!(waiting.is_empty(), "seed {seed}");
            }
        }
    }
    for ((group, key), value) in model {
        let stored = host.view(GroupId(group)).unwrap().get(key.as_bytes()).unwrap();
        assert_eq!(stored.unwrap(), value, "seed {seed}");
    }
}

#[test]
#[ignore = "in the full suite"]
fn random_crashes_lose_no_acknowledged_write() {
    for seed in 0..40 {
        random_run(seed);
    }
}

#[test]
fn snapshot_is_consistent_under_concurrent_writes() {
    let mut host = new();
    for n in 0..3000 {
        propose(&mut host, 0, format!("k{n:04}=first"), n + 1);
    }
    turn(&mut host);
    let at = host.status(GroupId(0)).unwrap();
    host.request_snapshot(GroupId(0));
    let mut sequence = 10_000;
    let mut changed = 0;
    while host.status(GroupId(0)).unwrap().snapshot_index == 0 {
        for n in [1, 1500, 2999, 3001 + changed] {
            sequence += 1;
            propose(&mut host, 0, format!("k{n:04}=second{changed}"), sequence);
        }
        changed += 1;
        turn(&mut host);
    }
    assert!(changed > 3, "the snapshot took more than one step");
    // The snapshot and the rest of the log give the same state.
    let after = host.status(GroupId(0)).unwrap();
    assert_eq!(after.snapshot_index, at.applied_index + 4, "taken after the four of the first turn");
    let (log, _, snapshots) = host.into_stores();
    let host = open(log.crashed(), MemoryState::default(), snapshots);
    assert_eq!(host.status(GroupId(0)).unwrap().state_hash, after.state_hash);
    assert!(host.rebuilt().contains(&GroupId(0)));
}

/// Runs turns, and the jobs that they create, until no work is left. Returns the replies.
fn settle_with_jobs(host: &mut TestReplicas) -> Vec<Bytes> {
    let mut replies = Vec::new();
    while host.has_work() {
        replies.extend(turn(host).answers.iter().map(|answer| reply(&answer.applied)));
        for job in host.take_jobs() {
            host.finish_job(job.run());
        }
    }
    replies
}

#[test]
fn other_groups_progress_while_one_applies_large_entries_in_the_background() {
    let mut host = new();
    host.use_jobs(100);
    let long = format!("={}", "x".repeat(200));
    propose(&mut host, 0, format!("a{long}"), 1);
    propose(&mut host, 1, "a=1".into(), 1);
    let groups = |turn: Turn<()>| turn.answers.iter().map(|answer| answer.group.0).collect::<Vec<_>>();
    assert_eq!(groups(turn(&mut host)), [1]);
    let job = host.take_jobs().pop().unwrap();
    propose(&mut host, 0, "a=2".into(), 2);
    propose(&mut host, 1, "a=2".into(), 2);
    assert_eq!(groups(turn(&mut host)), [1], "the short entry follows the long one");
    assert!(!host.has_work() && host.has_entries());
    assert_eq!(host.view(GroupId(0)).unwrap().get(b"a").unwrap(), None);
    host.finish_job(job.run());
    assert_eq!(settle_with_jobs(&mut host), ["", &long]);
    assert!(!host.has_entries());
    assert_eq!(host.status(GroupId(0)).unwrap().state_hash, hash_of(&host, 0));
}

#[test]
fn busy_host_waits_for_small_apply_jobs_but_not_for_large_ones() {
    static CROWDS: Mutex<Vec<usize>> = Mutex::new(Vec::new());
    let mut host = new();
    host.use_jobs(100);
    let run = |jobs: Vec<ApplyJob<_, _>>| {
        CROWDS.lock().unwrap().push(jobs.len());
        jobs.into_iter().rev().map(ApplyJob::run).collect()
    };
    host.use_thread_pool(ApplyPool { threads: 2, entries_min: 3, run });
    let groups = |turn: Turn<()>| turn.answers.iter().map(|answer| answer.group.0).collect::<Vec<_>>();
    propose(&mut host, 0, "a=1".into(), 1);
    propose(&mut host, 1, "a=1".into(), 1);
    assert_eq!(groups(turn(&mut host)), [0, 1]);
    propose(&mut host, 0, "a=2".into(), 2);
    propose(&mut host, 1, "a=2".into(), 2);
    propose(&mut host, 1, "a=3".into(), 3);
    propose(&mut host, 2, format!("a={}", "x".repeat(200)), 1);
    assert_eq!(groups(turn(&mut host)), [1, 1, 0]);
    assert_eq!(*CROWDS.lock().unwrap(), [2]);
    assert_eq!(host.view(GroupId(1)).unwrap().get(b"a").unwrap().unwrap(), "=3");
    let job = host.take_jobs().pop().unwrap();
    host.finish_job(job.run());
    assert_eq!(settle_with_jobs(&mut host).len(), 1);
    assert!(!host.has_entries());
    for group in 0..3 {
        assert_eq!(host.status(GroupId(group)).unwrap().state_hash, hash_of(&host, group));
    }
}

#[test]
fn a_log_that_is_mostly_unapplied_causes_no_snapshot() {
    let mut host = new();
    host.use_jobs(100);
    let value = "x".repeat(1 << 20);
    for n in 0..7 {
        propose(&mut host, 0, format!("k{n}={value}"), n + 1);
        while host.has_work() {
            turn(&mut host);
        }
    }
    assert_eq!(host.truncations(), 0);
    let job = host.take_jobs().pop().unwrap();
    host.finish_job(job.run());
    assert_eq!(settle_with_jobs(&mut host).len(), 7);
    assert!(host.truncations() > 0);
}

#[test]
fn requested_groups_start_first_and_serve_only_after_check() {
    let mut host = new();
    // Make each group too large to be started concurrently with another.
    for group in 0..GROUPS {
        propose(&mut host, group, format!("a={}", "x".repeat(17 << 20)), 1);
        host.request_snapshot(GroupId(group));
    }
    settle_with_jobs(&mut host);
    let (log, mut state, snapshots) = host.into_stores();
    state.damage(GroupId(3));
    state.reset_checks(true);
    let log = log.crashed();
    let state = state.crashed();
    let mut host = Replicas::open(options(), |_| Some(KeyValue), log, state, snapshots).unwrap();
    host.use_jobs(100);
    host.start_first(GroupId(3));
    host.start_first(GroupId(2));
    let mut order = Vec::new();
    while host.starting() > 0 {
        settle_with_jobs(&mut host);
        assert_eq!(host.groups().count(), order.len());
        host.state_mut().end_check();
        settle_with_jobs(&mut host);
        let new = host.groups().find(|group| !order.contains(&group.0)).unwrap();
        assert!(host.view(new).is_some() && !host.is_starting(new));
        assert_eq!(host.status(new).unwrap().state_hash, hash_of(&host, new.0));
        order.push(new.0);
    }
    assert_eq!(order, [3, 2, 0, 1, 4]);
    assert_eq!(host.rebuilt(), [GroupId(3)]);
}

/// A state store that panics if one commit contains many rows.
#[derive(Default)]
struct SmallCommitStore(MemoryState);

impl StateStore for SmallCommitStore {
    type Table = MemoryTable;

    fn check(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.0.check(group)
    }

    fn is_checked(&self, group: GroupId) -> bool {
        self.0.is_checked(group)
    }

    fn table(&self, group: GroupId) -> &MemoryTable {
        self.0.table(group)
    }

    fn applied(&self, group: GroupId) -> Result<Option<AppliedRow>, StorageError> {
        self.0.applied(group)
    }

    fn is_verified(&self, group: GroupId) -> bool {
        self.0.is_verified(group)
    }

    fn commit(&mut self, commits: Vec<GroupCommit>) -> Result<(), StorageError> {
        let rows: usize = commits.iter().map(|commit| commit.batch.changes.len()).sum();
        assert!(rows <= 300, "{rows} rows at once");
        self.0.commit(commits)
    }
}

#[test]
fn a_state_is_rebuilt_in_small_steps_from_log_and_snapshot() {
    let mut host = new();
    for n in 0..3000 {
        for group in 0..GROUPS {
            propose(&mut host, group, format!("k{n:04}=value"), n + 1);
        }
    }
    turn(&mut host);
    host.request_snapshot(GroupId(0));
    while host.has_work() {
        turn(&mut host);
    }
    let expected: Vec<_> = (0..GROUPS).map(|group| hash_of(&host, group)).collect();
    let (log, _, snapshots) = host.into_stores();
    let log = log.crashed();
    let mut host =
        Replicas::open(options(), |_| Some(KeyValue), log, SmallCommitStore::default(), snapshots).unwrap();
    let mut answers = Vec::new();
    while host.has_work() {
        answers.extend(host.turn(Now::default(), &mut |_, _| {}).unwrap().answers);
    }
    for group in 0..GROUPS {
        let status = host.status(GroupId(group)).unwrap();
        assert_eq!(status.state_hash, expected[usize::from(group)]);
        let of_group = answers.iter().filter(|answer| answer.group == GroupId(group)).count();
        assert_eq!(of_group, if group == 0 { 0 } else { 3000 });
    }
}
