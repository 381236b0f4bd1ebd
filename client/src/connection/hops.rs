//! Records which hosts an operation contacted for metadata, and how long each request took. Recording only
//! happens if a caller asks for it.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_proto::GroupId;

use crate::connection::map::Map;

/// Maximum number of requests (hops) recorded for one operation. Later requests are not recorded.
const HOPS_MAX: usize = 10_000;

/// One request to one host.
#[derive(Debug, Clone)]
pub struct Hop {
    /// The group that the request was sent to: a shard, the coordinator or the registry.
    pub group: GroupId,
    pub address: Arc<str>,
    /// The name of the host, if the cluster map has it.
    pub host: Option<String>,
    pub took: Duration,
}

tokio::task_local! {
    static HOPS: RefCell<Vec<Hop>>;
}

/// Records a request that was sent at `started`, if the caller wants a report.
pub(crate) fn record(map: &Map, group: GroupId, address: &Arc<str>, started: Instant) {
    let _ = HOPS.try_with(|hops| {
        let mut hops = hops.borrow_mut();
        if hops.len() < HOPS_MAX {
            let host = map.host(address).map(str::to_owned);
            hops.push(Hop { group, address: address.clone(), host, took: started.elapsed() });
        }
    });
}

/// Runs `work`, and returns its result together with the requests that it sent.
pub(crate) async fn with_hops<T>(work: impl Future<Output = T>) -> (T, Vec<Hop>) {
    HOPS.scope(RefCell::default(), async {
        let done = work.await;
        (done, HOPS.with(RefCell::take))
    })
    .await
}
