//! A host's `/readyz` endpoint, which reports whether the host has caught up so that the next host may stop.
//! [`Readiness`] implements the rule.
//!
//! A probe gets the cached result, so outsiders cannot make the host query the registry more often. Checking
//! starts with the first probe, so a host that is never probed requests no maps.

use std::time::Duration;

use eggs_daemon::registry::{JoinError, Registry};
use eggs_daemon::{CancellationToken, Secret};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{ClusterId, pb};
use eggs_report::stopping::{Obstacle, Readiness};
use tokio::sync::watch;
use tokio::time::Instant;

/// Intervals between map requests, while the host is not ready and while it is.
const WHILE_UNREADY: Duration = Duration::from_secs(1);
const WHILE_READY: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct ReadinessChecker {
    obstacle: watch::Sender<Option<Obstacle>>,
    probed: CancellationToken,
}

impl ReadinessChecker {
    pub fn new() -> ReadinessChecker {
        ReadinessChecker {
            obstacle: watch::Sender::new(Some(Obstacle::OutOfTouch)),
            probed: CancellationToken::new(),
        }
    }

    /// Returns the function that answers probes. That function fails once the checker has stopped.
    pub fn probe(&self) -> impl Fn() -> Result<(), String> + Send + Sync + use<> {
        let obstacle = self.obstacle.subscribe();
        let probed = self.probed.clone();
        move || {
            probed.cancel();
            obstacle.has_changed().map_err(|_| "stopping".to_owned())?;
            obstacle.borrow().as_ref().map_or(Ok(()), |obstacle| Err(obstacle.to_string()))
        }
    }

    /// Checks readiness in a loop. Returns only if the host cannot join its cluster.
    pub async fn run(
        self,
        host: &str,
        shuckles: &[String],
        secret: Secret,
        cluster: ClusterId,
    ) -> Result<(), JoinError> {
        self.probed.cancelled().await;
        let registry =
            Registry::join(shuckles, Some(secret), Some(cluster), &CancellationToken::new()).await?;
        let began = Instant::now();
        let mut readiness = Readiness::new(host);
        let mut known = None;
        loop {
            let map = next_map(&registry, known.take()).await;
            let obstacle = readiness.step(map.as_ref(), began.elapsed());
            let was_ready = self.obstacle.send_replace(obstacle.clone()).is_none();
            match &obstacle {
                None if !was_ready => tracing::info!(host, "/readyz passes"),
                Some(why) if was_ready => tracing::warn!(host, %why, "/readyz fails"),
                _ => {}
            }
            // An unready host always fetches a full cluster map, because it is waiting for a newer timestamp
            // on the shards' counts, and that timestamp does not change the map's version.
            known = map.filter(|_| obstacle.is_none());
            tokio::time::sleep(if obstacle.is_none() { WHILE_READY } else { WHILE_UNREADY }).await;
        }
    }
}

/// Fetches the next map. The registry builds a new map, querying its replicas, for each caller without a
/// known version. Callers that pass a known version share a recent map.
async fn next_map(registry: &Registry, known: Option<pb::ClusterMapReply>) -> Option<pb::ClusterMapReply> {
    let Some(known) = known else { return registry.map(false).await.ok() };
    let op = Op::Map(pb::ClusterMap { known_version: known.version, ..Default::default() });
    let Ok(Answer::Map(map)) = registry.call(op).await else { return None };
    Some(if map.unchanged { known } else { map })
}
