//! Tests three stores in one process, over real connections: writes are replicated, a store that was offline
//! catches up, leaders change, and unauthorized peers are rejected.

mod cluster;
mod copies;
mod strangers;
mod suspend;

use std::time::Instant;

use bytes::Bytes;
use cluster::{Cluster, GROUP, OTHER, TEST_TIMEOUT, eventually, reply};
use eggs_consensus::{Applied, ConsensusError, GroupId};
use eggs_consensus_core::TICK;
use eggs_proto::{SessionId, pb};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_replicated_and_followers_report_the_leader() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader(GROUP).await;
    assert_eq!(cluster.write(GROUP, 1, b"a").await, reply(b"a"));
    assert_eq!(cluster.write(GROUP, 2, b"b").await, reply(b"ab"));
    cluster.same_everywhere(GROUP, b"ab").await;
    for store in cluster.stores() {
        let leads = store.id() == leader;
        let written = store.handle().write(GROUP, SessionId(9), 1, |_, _| Ok(Bytes::new())).await;
        let read = store.handle().read(vec![GROUP], |views, _| cluster::row(views.get(GROUP))).await;
        let unconfirmed = store.handle().read(vec![], |views, _| views.get(GROUP).is_some()).await;
        assert_eq!(unconfirmed, Ok(leads));
        if leads {
            assert_eq!(read, Ok(Bytes::from_static(b"ab")));
            assert!(written.is_ok());
        } else {
            let address = cluster.address(leader);
            assert_eq!(written, Err(ConsensusError::NotLeader { leader: Some(address.clone()) }));
            assert_eq!(read, Err(ConsensusError::NotLeader { leader: Some(address) }));
            assert_eq!(store.handle().leader(GROUP), Some(leader));
        }
    }
    cluster.stop().await;
}

/// A brief read runs on the caller's thread. It wakes the consensus thread for confirmation, instead of
/// waiting for the next tick.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brief_reads_are_confirmed_without_waiting_for_a_tick() {
    const READS: u32 = 50;
    let mut cluster = Cluster::start(3).await;
    cluster.lead_from(GROUP, 0).await;
    cluster.write(GROUP, 1, b"a").await;
    let handle = cluster.store(0).handle();
    let mut late = 0;
    for _ in 0..READS {
        // As a baseline, measure how long a confirmation currently takes on this machine, using a read on the
        // consensus thread.
        let began = Instant::now();
        handle.read(vec![GROUP], |_, _| ()).await.unwrap();
        let usual = began.elapsed();
        // Let the consensus thread fall asleep.
        tokio::time::sleep(TICK / 20).await;
        let began = Instant::now();
        let read = handle.read_briefly(vec![GROUP], |views, _| cluster::row(views.get(GROUP)));
        assert_eq!(read.await, Ok(Bytes::from_static(b"a")));
        late += u32::from(began.elapsed() > usual + TICK / 4);
    }
    // Allow some late reads, because on a busy machine either read may be slower. Reads that waited for a
    // tick would nearly always be late.
    assert!(late < READS * 3 / 4, "{late} of {READS} reads were late");
    cluster.stop().await;
}

/// Every group that a read accesses is confirmed, whether or not the caller listed it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multi_group_read_reruns_until_all_groups_are_confirmed() {
    let mut cluster = Cluster::start(3).await;
    for group in [GROUP, OTHER] {
        cluster.lead_from(group, 0).await;
    }
    cluster.write(GROUP, 1, b"a").await;
    cluster.write(OTHER, 1, b"b").await;
    let mut runs = 0;
    let read = cluster.store(0).handle().read(vec![GROUP], move |views, _| {
        runs += 1;
        (cluster::row(views.get(GROUP)), cluster::row(views.get(OTHER)), runs)
    });
    // The read runs once with the first group confirmed, and once with both.
    assert_eq!(read.await, Ok((Bytes::from_static(b"a"), Bytes::from_static(b"b"), 2)));
    // An isolated store still believes that it leads, but cannot confirm anything.
    cluster.isolate(0).await;
    let believes = cluster.store(0).handle().local(|views, _| views.get(GROUP).is_some()).await;
    assert_eq!(believes, Ok(true));
    let read = cluster.store(0).handle().read(vec![], |views, _| cluster::row(views.get(GROUP)));
    assert!(matches!(read.await, Err(ConsensusError::NotLeader { .. })));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_store_catches_up_at_a_new_address() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead_from(GROUP, 0).await;
    cluster.write(GROUP, 1, b"a").await;
    cluster.stop_one(2).await;
    for sequence in 2..=20 {
        cluster.write(GROUP, sequence, b"b").await;
    }
    cluster.start_one(2).await;
    cluster.same_everywhere(GROUP, b"abbbbbbbbbbbbbbbbbbb").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_returns_the_original_reply_to_a_retry() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead_from(GROUP, 0).await;
    assert_eq!(cluster.write(GROUP, 1, b"a").await, reply(b"a"));
    cluster.isolate(0).await;
    // Wait for a new leader, by which time all of the old leader's streams have closed.
    cluster.leader(GROUP).await;
    let before = cluster.store(0).handle().clone();
    let lost = before.write(GROUP, SessionId(1), 2, |_, _| Ok(Bytes::from_static(b"lost"))).await;
    // A write that is retried at another store gets its original reply, and is not applied again.
    assert_eq!(cluster.write(GROUP, 1, b"a").await, reply(b"a"));
    assert_eq!(cluster.write(GROUP, 2, b"b").await, reply(b"ab"));
    assert!(matches!(lost, Err(ConsensusError::NotLeader { .. })), "{lost:?}");
    cluster.heal(0).await;
    cluster.same_everywhere(GROUP, b"ab").await;
    assert_eq!(cluster.write(GROUP, 2, b"b").await, reply(b"ab"));
    // Another store also takes over after a graceful shutdown of the leader.
    let leader = cluster.leader_position(GROUP).await;
    cluster.stop_one(leader).await;
    assert_eq!(cluster.write(GROUP, 3, b"c").await, reply(b"abc"));
    cluster.stop().await;
}

/// A new, empty store replaces a lost store. Changing the cluster map is enough to trigger the whole
/// replacement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_store_gets_a_snapshot_and_becomes_a_voter() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead_from(GROUP, 0).await;
    let big = Bytes::from(vec![b'x'; 100_000]);
    let mut expected = Vec::new();
    for sequence in 1..=20 {
        expected.extend_from_slice(&big);
        cluster.write_bytes(GROUP, sequence, big.clone()).await;
    }
    let first = cluster.store(0).handle();
    first.snapshot(GROUP).unwrap();
    eventually("a snapshot is taken", async || {
        first.status().await.iter().any(|status| status.group == GROUP && status.snapshot_index > 20)
    })
    .await;
    cluster.stop_one(2).await;
    let new = cluster.add_one().await;
    let wanted: Vec<u64> = [0, 1, new].iter().map(|&position| cluster.store(position).id().0).collect();
    let group = pb::GroupPlace { group: u32::from(GROUP.0), wanted, ..pb::GroupPlace::default() };
    cluster.follow(vec![group]);
    eventually("the new store is a voter and the old one is not", async || {
        let membership = cluster.membership(0, GROUP).await;
        membership.voters.contains(&cluster.store(new).id())
            && !membership.voters.contains(&cluster.store(2).id())
    })
    .await;
    let status = cluster.store(new).status(GROUP).await.unwrap();
    assert!(status.snapshot_index > 20, "{status:?}");
    cluster.write(GROUP, 21, b"!").await;
    expected.push(b'!');
    cluster.same_everywhere(GROUP, &expected).await;
    // The other two voters can continue without the old leader.
    cluster.isolate(0).await;
    assert_eq!(cluster.write(GROUP, 21, b"!").await, Applied::Reply(expected.into()));
    cluster.stop().await;
}

/// The store keeps running in this test, so only the handover can cause a leader change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hand_over_transfers_leadership() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead_from(GROUP, 0).await;
    cluster.store(0).handle().hand_over();
    eventually("another store leads", async || cluster.leader_position(GROUP).await != 0).await;
    assert_eq!(cluster.write(GROUP, 1, b"a").await, reply(b"a"));
    cluster.stop().await;
}

/// A store without a quorum commits nothing, and no caller waits forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_cannot_commit() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead_from(GROUP, 0).await;
    cluster.isolate(1).await;
    cluster.isolate(2).await;
    let write = cluster.store(0).handle().write(GROUP, SessionId(1), 1, |_, _| Ok(Bytes::from_static(b"a")));
    let answer = tokio::time::timeout(TEST_TIMEOUT, write).await.unwrap();
    assert_eq!(answer, Err(ConsensusError::NotLeader { leader: None }));
    cluster.heal(1).await;
    eventually("two lead again", async || {
        let leader = cluster.try_leader(GROUP).await;
        leader.is_some()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_groups_sleep_and_wake_on_request() {
    let mut cluster = Cluster::start(3).await;
    let asleep = |status: &eggs_consensus::GroupStatus| status.asleep;
    eventually("all sleep", async || {
        let mut statuses = Vec::new();
        for store in cluster.stores() {
            statuses.extend(store.handle().status().await);
        }
        statuses.len() == 6 && statuses.iter().all(asleep)
    })
    .await;
    cluster.write(GROUP, 1, b"a").await;
    cluster.same_everywhere(GROUP, b"a").await;
    let leader = cluster.leader_position(OTHER).await;
    cluster.isolate(leader).await;
    // The loss of the leader is detected even though its group is asleep on all stores.
    cluster.write(OTHER, 1, b"b").await;
    let unknown = cluster.store(0).handle().write(GroupId(300), SessionId(1), 1, |_, _| Ok(Bytes::new()));
    assert_eq!(unknown.await, Err(ConsensusError::NotLeader { leader: None }));
    cluster.stop().await;
}
