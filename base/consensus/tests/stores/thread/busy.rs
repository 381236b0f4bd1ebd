//! Tests that long commands and long reads delay only the requests that must be ordered after them.

use std::sync::{Arc, Barrier};
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus::{Applied, ConsensusError, Event, GroupId, Handle, Role, Runner, spawn};
use eggs_machine::{Machine, Outcome, Table, TableError, Tx};
use eggs_proto::{SessionId, Time};
use parking_lot::RwLock;
use tokio::sync::mpsc;

use super::{Append, STORE, options, reply, row, row_briefly, row_of, write};

const LONG: &[u8] = &[b'x'; 20_000];

/// Like [`Append`], but a long command blocks until it can take a read lock on the gate.
struct Gated(Arc<RwLock<()>>);

impl Machine for Gated {
    type Effect = Bytes;

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        time: Time,
        command: &[u8],
    ) -> Result<Outcome<Bytes>, TableError> {
        let _open = (command == LONG).then(|| self.0.read());
        Append.apply(tx, time, command)
    }
}

async fn start_gated(directory: &std::path::Path, gate: &Arc<RwLock<()>>) -> (Handle, Runner) {
    let (gate, (sender, mut events)) = (Arc::clone(gate), mpsc::unbounded_channel());
    let machine_of = move |_| Some(Gated(Arc::clone(&gate)));
    let (handle, runner) =
        spawn(&options(directory), machine_of, move |event| drop(sender.send(event))).unwrap();
    handle.found((0..2).map(|group| (GroupId(group), vec![STORE])).collect());
    for _ in 0..2 {
        while !matches!(events.recv().await.unwrap(), Event::Role(_, Role::Leader { .. })) {}
    }
    (handle, runner)
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "only the workers of the store wait for it")]
async fn bulk_writes_queue_up_and_small_requests_overtake_them() {
    let directory = tempfile::tempdir().unwrap();
    let gate = Arc::new(RwLock::new(()));
    let (handle, runner) = start_gated(directory.path(), &gate).await;
    let closed = gate.write();
    let mut writes = tokio::task::JoinSet::new();
    for _ in 0..5 {
        let handle = handle.clone();
        writes.spawn(
            async move { handle.write_bulk(GroupId(0), SessionId(0), 0, |_, _| Ok(LONG.into())).await },
        );
    }
    assert_eq!(writes.join_next().await.unwrap().unwrap(), Err(ConsensusError::Overloaded));
    assert_eq!(write(&handle, 1, 1, b"a").await, reply(b"a"));
    assert_eq!(row_briefly(&handle, 0).await, "");
    drop(closed);
    assert!(writes.join_all().await.iter().all(|written| matches!(written, Ok(Applied::Reply(_)))));
    assert_eq!(row(&handle, 0).await.len(), 4 * LONG.len());
    runner.stop();
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "only the workers of the store wait for it")]
async fn retry_of_a_bulk_write_in_flight_learns_that_the_store_is_overloaded() {
    let directory = tempfile::tempdir().unwrap();
    let gate = Arc::new(RwLock::new(()));
    let (handle, runner) = start_gated(directory.path(), &gate).await;
    let closed = gate.write();
    let attempt = || {
        let handle = handle.clone();
        async move { handle.write_bulk(GroupId(0), SessionId(7), 1, |_, _| Ok(LONG.into())).await }
    };
    let mut attempts = tokio::task::JoinSet::from_iter([attempt(), attempt()]);
    let answered = tokio::time::timeout(Duration::from_secs(60), attempts.join_next()).await;
    drop(closed);
    assert_eq!(answered.unwrap().unwrap().unwrap(), Err(ConsensusError::Overloaded));
    assert_eq!(attempts.join_all().await, [attempt().await]);
    assert_eq!(row(&handle, 0).await.len(), LONG.len());
    runner.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn long_read_sees_a_consistent_view_during_writes() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start_gated(directory.path(), &Arc::default()).await;
    write(&handle, 0, 1, b"a").await;
    let keep =
        async || handle.read_to_keep(GroupId(0), |views, _| views.keep(GroupId(0))).await.unwrap().unwrap();
    let written = Arc::new(Barrier::new(2));
    let theirs = Arc::clone(&written);
    let reading = tokio::spawn(keep().await.read(move |views| {
        theirs.wait();
        row_of(views, 0)
    }));
    write(&handle, 0, 2, b"b").await;
    write(&handle, 0, 3, b"c").await;
    tokio::task::block_in_place(|| written.wait());
    assert_eq!(reading.await.unwrap(), Ok(Some("a".into())));
    assert_eq!(keep().await.read(|views| views.get(GroupId(1)).is_some()).await, Ok(None));
    runner.stop();
}
