//! Tests two processes that have the same store id. A copy of a data directory has outdated votes and an
//! outdated log, and must not act as the store.

use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_proto::limits::STALE_AFTER;

use super::cluster::{Cluster, GROUP, OTHER, Store, eventually, row};

async fn row_of(store: &Store) -> Bytes {
    store.handle().local(|views, _| row(views.local(GROUP))).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_of_a_running_store_is_excluded_but_a_moved_store_rejoins() {
    let mut cluster = Cluster::start(3).await;
    cluster.write(GROUP, 1, b"a").await;
    cluster.same_everywhere(GROUP, b"a").await;
    cluster.stop_one(2).await;
    let directory = cluster.copy(2);
    cluster.start_one(2).await;
    // Make the original store a follower, so that it acknowledges the leader's writes.
    for group in [GROUP, OTHER] {
        cluster.lead_from(group, 0).await;
    }
    cluster.write(GROUP, 2, b"b").await;
    cluster.same_everywhere(GROUP, b"ab").await;

    let mut copy = cluster.start_copy(2, directory).await;
    let begun = Instant::now();
    let mut written = b"ab".to_vec();
    for sequence in 3.. {
        cluster.write(GROUP, sequence, b"c").await;
        written.push(b'c');
        cluster.same_everywhere(GROUP, &written).await;
        assert_eq!(row_of(&copy).await, "a", "the copy was sent entries");
        if begun.elapsed() > STALE_AFTER + Duration::from_secs(1) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    copy.stop().await;

    // An up-to-date directory at a new address counts as a store that has moved.
    cluster.stop_one(2).await;
    let mut moved = cluster.start_copy(2, cluster.copy(2)).await;
    cluster.write(GROUP, written.len() as u64 + 1, b"d").await;
    written.push(b'd');
    eventually("the others find it where it is", async || row_of(&moved).await == written).await;
    moved.stop().await;
    cluster.stop().await;
}
