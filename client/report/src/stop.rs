//! Queries a cluster for whether a host may stop. The rule is in [`stopping`](crate::stopping).

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use eggs_client::Client;
use eggs_proto::pb;

use crate::stopping::{Obstacle, StopCheck};
use crate::{Result, Wait};

/// How long [`obstacle_to_stop`] waits while the result is still uncertain. It is usually certain after two
/// heartbeats.
const KNOWN_WITHIN: Duration = Duration::from_secs(10);

/// Returns why `host` must not stop now, or `None` if it may stop. The result takes into account files that
/// were written just before the call.
pub async fn obstacle_to_stop(client: &Client, host: &str) -> Result<Option<Obstacle>> {
    let mut check = StopCheck::new(host);
    let mut last = Some(Obstacle::Listening);
    let judge = |map: &pb::ClusterMapReply| {
        last = check.step(map);
        (!last.as_ref().is_some_and(Obstacle::is_uncertainty)).then_some(())
    };
    client.wait_for(KNOWN_WITHIN, judge).await?;
    Ok(last)
}

impl Wait<'_> {
    /// Waits until `host` may stop.
    pub async fn until_may_stop(self, host: &str) -> Result<()> {
        let mut check = StopCheck::new(host);
        let judge = |map: &pb::ClusterMapReply| match check.step(map) {
            None => Break(()),
            // Print no progress while waiting for fresh span counts, because that happens on every call and
            // ends quickly.
            Some(Obstacle::Counting) if map.spans.as_ref().is_some_and(|spans| spans.shards_unknown == 0) => {
                Continue(String::new())
            }
            Some(obstacle) => Continue(format!("{host} cannot be stopped safely yet: {obstacle}")),
        };
        self.until(judge).await
    }
}
