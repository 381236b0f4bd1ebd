//! Tests that a turn with many requests uses the thread pool, and gives the same replies as any other turn
//! (CS-12).

use std::sync::{Arc, Barrier};

use bytes::Bytes;
use eggs_consensus::{Applied, GroupId};
use eggs_proto::SessionId;
use futures_util::future::{join, join_all};
use parking_lot::Mutex;

use super::{reply, row, row_of, start};

const GROUPS: u16 = 64;

#[tokio::test]
async fn thread_pool_preserves_the_order_within_each_group() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    let threads = Arc::new(Mutex::new(Vec::new()));
    let note_thread = || {
        let threads = Arc::clone(&threads);
        move || threads.lock().push(std::thread::current().name().unwrap().to_owned())
    };
    let write = |group: u16, session: u64, command: &'static str| {
        let note_thread = note_thread();
        handle.write(GroupId(group), SessionId(session), 1, move |_, _| {
            note_thread();
            if command == "refused" { Err(command.into()) } else { Ok(command.into()) }
        })
    };
    let read = |group: u16| {
        let note_thread = note_thread();
        handle.read(vec![GroupId(group)], move |views, _| {
            note_thread();
            row_of(views, group)
        })
    };
    let commands = [(1, "a"), (2, "refused"), (3, "b"), (1, "a")];
    let writes = commands
        .iter()
        .flat_map(|&(session, command)| (0..GROUPS).map(move |group| (group, session, command)));
    let writes = join_all(
        writes.map(|(group, session, command)| tokio::task::unconstrained(write(group, session, command))),
    );
    let reads = join_all((0..GROUPS).map(|group| tokio::task::unconstrained(read(group))));
    let mut all = std::pin::pin!(join(writes, reads));

    // Send all requests while the consensus thread is blocked, so that one turn handles them all.
    let gate = Arc::new(Barrier::new(2));
    let its_gate = Arc::clone(&gate);
    let mut holding = std::pin::pin!(handle.local(move |_, _| (its_gate.wait(), its_gate.wait())));
    assert!(futures_util::poll!(&mut holding).is_pending());
    gate.wait();
    assert!(futures_util::poll!(&mut all).is_pending());
    gate.wait();
    let (written, read) = all.await;

    let expected = [reply(b"a"), Applied::Refused(Bytes::from("refused")), reply(b"ab"), reply(b"a")];
    for (answers, expected) in written.chunks(GROUPS.into()).zip(expected) {
        assert!(answers.iter().all(|answer| answer.as_ref() == Ok(&expected)), "{answers:?}");
    }
    assert_eq!(read, vec![Ok(Bytes::new()); GROUPS.into()]);
    for group in 0..GROUPS {
        assert_eq!(row(&handle, group).await, "ab");
    }
    let has_cores = std::thread::available_parallelism().unwrap().get() > 1;
    let expected = if has_cores { "meta-pool" } else { "test-consensus" };
    assert_eq!(*threads.lock(), vec![expected; 5 * usize::from(GROUPS)]);
    runner.stop();
}
