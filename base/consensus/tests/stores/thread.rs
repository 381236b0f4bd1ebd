//! Tests the consensus thread on real files: replies, restarts, damaged state, and failing storage.

mod busy;
mod crowd;
mod damage;
mod refused;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_consensus::{Applied, ConsensusError, Event, GroupId, Handle, Options, Role, Runner, Views, spawn};
use eggs_machine::{Machine, Outcome, Table, TableError, Tx};
use eggs_proto::{SessionId, StoreId, Time};
use tokio::sync::{mpsc, oneshot};

const STORE: StoreId = StoreId(7);

/// A state machine that appends each command to its only row, and replies with the whole row. It also emits
/// the command as an effect.
struct Append;

impl Machine for Append {
    type Effect = Bytes;

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        _time: Time,
        command: &[u8],
    ) -> Result<Outcome<Bytes>, TableError> {
        let mut row = tx.get(b"row")?.unwrap_or_default().to_vec();
        row.extend_from_slice(command);
        tx.put(&b"row"[..], row.clone())?;
        Ok(Outcome { reply: row.into(), effects: vec![Bytes::copy_from_slice(command)] })
    }
}

fn options(directory: &Path) -> Options {
    Options {
        name: "test",
        directory: directory.to_owned(),
        store: STORE,
        lease: false,
        snapshot_bytes_per_second: 64 << 20,
    }
}

fn machine_of(group: GroupId) -> Option<Append> {
    (group.0 < 256).then_some(Append)
}

type Events = mpsc::UnboundedReceiver<Event<Bytes>>;

fn start_with_events(options: &Options) -> (Handle, Runner, Events) {
    let (sender, events) = mpsc::unbounded_channel();
    let (handle, runner) = spawn(options, machine_of, move |event| drop(sender.send(event))).unwrap();
    handle.found((0..300).map(|group| (GroupId(group), vec![STORE])).collect());
    (handle, runner, events)
}

/// Starts a store that leads its 256 groups.
async fn start(directory: &Path) -> (Handle, Runner) {
    start_with(&options(directory)).await
}

async fn start_with(options: &Options) -> (Handle, Runner) {
    let (handle, runner, mut events) = start_with_events(options);
    let mut led = 0;
    while led < 256 {
        if let Event::Role(_, Role::Leader { .. }) = events.recv().await.unwrap() {
            led += 1;
        }
    }
    (handle, runner)
}

async fn write(handle: &Handle, group: u16, sequence: u64, command: &'static [u8]) -> Applied {
    let command = Bytes::from_static(command);
    handle.write(GroupId(group), SessionId(1), sequence, move |_, _| Ok(command)).await.unwrap()
}

fn reply(bytes: &'static [u8]) -> Applied {
    Applied::Reply(Bytes::from_static(bytes))
}

fn row_of(views: &Views<'_>, group: u16) -> Bytes {
    views.get(GroupId(group)).unwrap().get(b"row").unwrap().unwrap_or_default()
}

async fn row(handle: &Handle, group: u16) -> Bytes {
    handle.read(vec![], move |views, _| row_of(views, group)).await.unwrap()
}

async fn row_briefly(handle: &Handle, group: u16) -> Bytes {
    handle.read_briefly(vec![], move |views, _| row_of(views, group)).await.unwrap()
}

/// Blocks the consensus thread while both requests are sent, so that it handles them in the same turn.
async fn in_one_turn<T>(
    handle: &Handle,
    first: impl Future<Output = T>,
    second: impl Future<Output = T>,
) -> (T, T) {
    let (holds, is_held) = oneshot::channel();
    let (release, released) = std::sync::mpsc::channel();
    let hold = handle.local(move |_, _| {
        holds.send(()).unwrap();
        released.recv().unwrap();
    });
    let send = async {
        is_held.await.unwrap();
        tokio::join!(biased; first, second, async { release.send(()).unwrap() })
    };
    let (_, (first, second, ())) = tokio::join!(hold, send);
    (first, second)
}

/// Stops the store, and leaves its files as they would be after a reboot.
fn crash(runner: Runner, directory: &Path) {
    runner.stop();
    fs::remove_file(directory.join("written.boot")).unwrap();
}

#[tokio::test]
async fn writes_are_deduplicated_across_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(write(&handle, 3, 1, b"a").await, reply(b"a"));
    assert_eq!(write(&handle, 3, 1, b"a").await, reply(b"a"));
    let refusal =
        handle.write(GroupId(3), SessionId(2), 1, |_, _| Err(Bytes::from_static(b"no"))).await.unwrap();
    assert_eq!(refusal, Applied::Refused(Bytes::from_static(b"no")));
    runner.stop();
    assert_eq!(handle.stopped().await, None);
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(write(&handle, 3, 1, b"a").await, reply(b"a"));
    assert_eq!(write(&handle, 3, 2, b"b").await, reply(b"ab"));
    assert_eq!(write(&handle, 3, 1, b"a").await, Applied::Stale);
    assert_eq!(
        handle.write(GroupId(999), SessionId(1), 1, |_, _| Ok(Bytes::new())).await,
        Err(ConsensusError::NotLeader { leader: None })
    );
    crash(runner, directory.path());
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(row(&handle, 3).await, "ab");
    runner.stop();
}

/// Tests `write_each_time`, which the coordinator uses.
#[tokio::test]
async fn retry_of_write_without_deduplication_gets_busy_while_first_attempt_is_in_flight() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    let send = |prepared: Result<&'static str, &'static str>| {
        let prepared = prepared.map(Bytes::from).map_err(Bytes::from);
        handle.write_each_time(GroupId(3), SessionId(1), 1, |_, _| prepared)
    };
    let (first, again) = in_one_turn(&handle, send(Ok("a")), send(Err("full"))).await;
    assert_eq!((first, again), (Ok(reply(b"a")), Err(ConsensusError::Busy)));
    assert_eq!(send(Ok("a")).await, Ok(reply(b"aa")));
    assert_eq!(send(Err("full")).await, Ok(Applied::Refused("full".into())));
    runner.stop();
}

/// A retry could otherwise be rejected because the disk has filled up since the first attempt.
#[tokio::test]
async fn retry_gets_busy_while_first_attempt_is_in_flight() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    let first = handle.write(GroupId(3), SessionId(1), 1, |_, _| Ok(Bytes::from_static(b"a")));
    let refuse = || handle.write(GroupId(3), SessionId(1), 1, |_, _| Err(Bytes::from_static(b"full")));
    let (first, again) = in_one_turn(&handle, first, refuse()).await;
    assert_eq!(first, Ok(reply(b"a")));
    assert_eq!(again, Err(ConsensusError::Busy));
    assert_eq!(refuse().await, Ok(reply(b"a")));
    runner.stop();
}

/// Each run writes less than the amount that triggers a snapshot.
#[tokio::test]
async fn log_growth_across_restarts_triggers_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    for sequence in 1..=8 {
        let (handle, runner) = start(directory.path()).await;
        write(&handle, 3, sequence, &[b'a'; 1 << 20]).await;
        runner.stop();
    }
    let (handle, runner) = start(directory.path()).await;
    write(&handle, 3, 9, b"a").await;
    let deadline = Instant::now() + Duration::from_secs(30);
    while handle.status().await[3].snapshot_index == 0 {
        assert!(Instant::now() < deadline, "the log is not cut");
        tokio::task::yield_now().await;
    }
    runner.stop();
}

#[tokio::test]
async fn missing_or_damaged_state_is_rebuilt() {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path().join("state");
    let (handle, runner) = start(directory.path()).await;
    for (sequence, group) in (0..256).enumerate() {
        write(&handle, group, sequence as u64 + 1, b"a").await;
    }
    handle.snapshot(GroupId(5)).unwrap();
    while handle.status().await[5].snapshot_index == 0 {
        tokio::task::yield_now().await;
    }
    write(&handle, 5, 1000, b"b").await;
    runner.stop();

    let damages: [&dyn Fn(); 4] = [
        &|| fs::remove_dir_all(&state).unwrap(),
        &|| {
            let path = state.join("1/sled/db");
            let mut bytes = fs::read(&path).unwrap();
            let middle = bytes.len() / 3;
            bytes[middle..2 * middle].fill(0xa5);
            fs::write(&path, bytes).unwrap();
        },
        &|| fs::write(state.join("1/sled/conf"), b"not a configuration").unwrap(),
        &|| {
            let path = state.join("1/sled/db");
            let length = fs::metadata(&path).unwrap().len();
            fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(length / 2).unwrap();
        },
    ];
    for (n, damage) in damages.iter().enumerate() {
        damage();
        let (handle, runner) = start(directory.path()).await;
        for group in 0..256 {
            let expected = if group == 5 { "ab" } else { "a" };
            assert_eq!(row(&handle, group).await, expected, "damage {n}, group {group}");
        }
        runner.stop();
    }
}

#[tokio::test]
async fn missing_snapshot_of_a_truncated_log_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    write(&handle, 5, 1, b"a").await;
    handle.snapshot(GroupId(5)).unwrap();
    while handle.status().await[5].snapshot_index == 0 {
        tokio::task::yield_now().await;
    }
    write(&handle, 5, 2, b"b").await;
    runner.stop();
    fs::remove_file(directory.path().join("snapshots/00005.snap")).unwrap();
    let error = spawn(&options(directory.path()), machine_of, |_| {}).unwrap_err();
    assert!(matches!(&error, ConsensusError::Damaged(why) if why.contains("snapshot")), "{error:?}");
}

#[tokio::test]
async fn damaged_acknowledged_records_are_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    let path = directory.path().join("log/0000000000000001.raftlog");
    write(&handle, 3, 1, b"a").await;
    let before = fs::metadata(&path).unwrap().len();
    drop(handle);
    crash(runner, directory.path());
    let length = fs::metadata(&path).unwrap().len();
    assert!(before >= length, "the file is longer than what is written while it is open");
    let mut bytes = fs::read(&path).unwrap();
    for at in [bytes.len() / 2, bytes.len() - 3] {
        bytes[at] ^= 1;
        fs::write(&path, &bytes).unwrap();
        let written = fs::read(directory.path().join("log.written")).unwrap();
        let error = spawn(&options(directory.path()), machine_of, |_| {}).unwrap_err();
        assert!(matches!(&error, ConsensusError::Damaged(why) if why.contains("log")), "{error:?}");
        assert!(!error.to_string().contains('\n'));
        bytes[at] ^= 1;
        fs::write(&path, &bytes).unwrap();
        fs::write(directory.path().join("log.written"), written).unwrap();
    }
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(row(&handle, 3).await, "a");
    runner.stop();
}

/// raft-engine caches the last block that a thread has read from any log. In this test, the blocks of two
/// logs are at the same offsets.
#[tokio::test]
async fn logs_opened_by_one_thread_are_not_mixed_up() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    for (directory, command) in directories.iter().zip([b"a", b"b"]) {
        let (handle, runner) = start(directory.path()).await;
        write(&handle, 3, 1, command).await;
        crash(runner, directory.path());
        // Remove the state, so that the log must be read again.
        fs::remove_dir_all(directory.path().join("state")).unwrap();
    }
    let opened = directories
        .each_ref()
        .map(|directory| spawn(&options(directory.path()), machine_of, |_| {}).unwrap());
    for ((handle, runner), expected) in opened.into_iter().zip(["a", "b"]) {
        let local = handle.local(|views, _| views.local(GroupId(3)).unwrap().get(b"row").unwrap());
        assert_eq!(local.await.unwrap().unwrap(), expected);
        runner.stop();
    }
}

#[tokio::test]
async fn effects_are_delivered_after_the_leader_role_event() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner, mut events) = start_with_events(&options(directory.path()));
    let group = GroupId(3);
    let mut of_group = Vec::new();
    for (sequence, command) in [&b"a"[..], b"b"].into_iter().enumerate() {
        // Retry, because creating the group and electing its leader take a turn.
        while let Err(error) = handle
            .write(group, SessionId(1), sequence as u64 + 1, move |_, _| Ok(Bytes::from_static(command)))
            .await
        {
            assert_eq!(error, ConsensusError::NotLeader { leader: None });
        }
    }
    runner.stop();
    while let Some(event) = events.recv().await {
        match event {
            Event::Role(of, role) if of == group => of_group.push(format!("{role:?}")),
            Event::Effects(of, effects) if of == group => of_group.push(format!("{effects:?}")),
            _ => {}
        }
    }
    let leads = of_group.iter().position(|event| event.starts_with("Leader")).unwrap();
    assert_eq!(of_group[leads + 1..], ["[b\"a\"]", "[b\"b\"]"], "{of_group:?}");
    assert_eq!(handle.leader(group), Some(STORE));
    assert_eq!(handle.leader_address(group), None);
}

/// Returns the total number of context switches of the threads named `name`.
fn switches(name: &str) -> u64 {
    let tasks = fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
    let ours =
        tasks.filter(|task| fs::read_to_string(task.join("comm")).is_ok_and(|comm| comm.trim_end() == name));
    let status: Vec<_> = ours.filter_map(|task| fs::read_to_string(task.join("status")).ok()).collect();
    assert!(!status.is_empty());
    let lines = status.iter().flat_map(|status| status.lines());
    let switches = lines.filter(|line| line.contains("ctxt_switches"));
    switches.map(|line| line.rsplit_once('\t').unwrap().1.parse::<u64>().unwrap()).sum()
}

/// No consensus thread runs while there are no requests, and brief reads do not wake one. (sled and
/// raft-engine have their own timers.)
#[tokio::test]
async fn idle_store_without_peers_sleeps() {
    const READS: u64 = 1000;
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start_with(&Options { name: "rest", ..options(directory.path()) }).await;
    write(&handle, 3, 1, b"a").await;
    // Wait until the state has been written to files. A thread that keeps ticking would never get below the
    // limit, because each sample spans fifteen ticks.
    let mut samples = Vec::new();
    while samples.last().is_none_or(|&switched| switched > 3) {
        assert!(samples.len() < 40, "no rest: {samples:?} switches");
        let before = switches("rest-consensus");
        tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
        samples.push(switches("rest-consensus") - before);
    }
    let before = switches("rest-consensus");
    for _ in 0..READS {
        assert_eq!(row_briefly(&handle, 3).await, "a");
    }
    let woken = switches("rest-consensus") - before;
    assert!(woken < READS / 10, "{woken} switches");
    runner.stop();
}

/// A read sees all writes that were acknowledged before it, whichever thread it runs on.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn reads_see_all_acknowledged_writes() {
    const WRITES: usize = 300;
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    let clients = (0..8_u16).map(|group| {
        let handle = handle.clone();
        tokio::spawn(async move {
            for written in 1..=WRITES {
                write(&handle, group, written as u64, b"a").await;
                assert_eq!(row_briefly(&handle, group).await.len(), written);
                assert_eq!(row(&handle, group).await.len(), written);
            }
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await.unwrap();
    }
    runner.stop();
}
