//! Tests of the client's metrics.

use std::time::Duration;

use eggs_client::{Client, CreateOptions, Metrics, Options, RequestMetrics};

use crate::{World, bytes, options};

fn of<'a>(metrics: &'a Metrics, kind: &str) -> &'a RequestMetrics {
    metrics.requests.iter().find(|requests| requests.kind == kind).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_bytes_and_failures_are_counted() {
    let world = World::start().await;
    let client = &world.client;
    let size = 3 << 20;
    assert_eq!(of(&client.metrics(), "shard_write").count, 0);
    client.put_bytes("/f", bytes(size, 1), &CreateOptions::default()).await.unwrap();
    client.open("/f").await.unwrap().read_all(u64::MAX).await.unwrap();
    assert!(client.stat("/nothing").await.unwrap_err().is_not_found());

    let metrics = client.metrics();
    for kind in ["shard_read", "shard_write", "registry", "block_fetch", "block_write"] {
        let requests = of(&metrics, kind);
        assert!(requests.count > 0 && requests.time > Duration::ZERO, "{requests:?}");
        assert!(requests.latencies.is_sorted_by_key(|(_, count)| *count), "{requests:?}");
    }
    assert_eq!(of(&metrics, "shard_read").errors, 0);
    assert!(metrics.block_bytes_written > size as u64 && metrics.block_bytes_read >= size as u64);
    let text = metrics.to_prometheus();
    let reads = of(&metrics, "shard_read").count;
    for line in [
        "# TYPE eggs_client_request_seconds histogram".to_owned(),
        format!("eggs_client_requests_total{{kind=\"shard_read\"}} {reads}"),
        format!("eggs_client_request_seconds_bucket{{kind=\"shard_read\",le=\"+Inf\"}} {reads}"),
        format!("eggs_client_block_read_bytes_total {}", metrics.block_bytes_read),
    ] {
        assert!(text.lines().any(|has| has == line), "{line}\n{text}");
    }

    let hasty = Options { timeout: Duration::from_secs(3), ..options(world.cluster.address()) };
    let hasty = Client::connect(hasty).await.unwrap();
    world.stop().await;
    assert!(hasty.stat("/f").await.unwrap_err().is_unreachable());
    let metrics = hasty.metrics();
    let reads = of(&metrics, "shard_read");
    assert!(reads.errors > 0 && reads.errors == reads.count && reads.retries > 0, "{reads:?}");
}
