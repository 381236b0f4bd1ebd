//! Asks a cluster whether a host may stop. [`stopping`](crate::stopping) has the rule.

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use eggs_client::Client;
use eggs_proto::pb;

use crate::stopping::{Obstacle, StopCheck};
use crate::{Result, Wait};

/// How long [`obstacle_to_stop`] waits for an answer that is not known yet. That takes two heartbeats as a rule.
const KNOWN_WITHIN: Duration = Duration::from_secs(10);

/// Why `host` must not stop now. `None`: it may. The answer includes the files that were written a moment ago.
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
            // This happens at every call, and is over in a moment.
            Some(Obstacle::Counting) if map.spans.as_ref().is_some_and(|spans| spans.shards_unknown == 0) => {
                Continue(String::new())
            }
            Some(obstacle) => Continue(format!("{host} must not stop yet: {obstacle}")),
        };
        self.until(judge).await
    }
}
