//! `/readyz` of a host: whether it has caught up, so that the next host may stop. [`Readiness`] has the rule.
//!
//! A probe gets the last answer, so strangers cannot make the host ask the registry more often. The judging
//! begins with the first probe, so a host that nobody probes asks for no maps.

use std::time::Duration;

use eggs_daemon::registry::{JoinError, Registry};
use eggs_daemon::{CancellationToken, Secret};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{ClusterId, pb};
use eggs_report::stopping::{Obstacle, Readiness};
use tokio::sync::watch;
use tokio::time::Instant;

/// The pauses between two maps.
const WHILE_UNREADY: Duration = Duration::from_secs(1);
const WHILE_READY: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Judge {
    obstacle: watch::Sender<Option<Obstacle>>,
    probed: CancellationToken,
}

impl Judge {
    pub fn new() -> Judge {
        Judge { obstacle: watch::Sender::new(Some(Obstacle::OutOfTouch)), probed: CancellationToken::new() }
    }

    /// What answers probes. It fails once the judge has ended.
    pub fn probe(&self) -> impl Fn() -> Result<(), String> + Send + Sync + use<> {
        let obstacle = self.obstacle.subscribe();
        let probed = self.probed.clone();
        move || {
            probed.cancel();
            obstacle.has_changed().map_err(|_| "stopping".to_owned())?;
            obstacle.borrow().as_ref().map_or(Ok(()), |obstacle| Err(obstacle.to_string()))
        }
    }

    /// Ends only if the host cannot join its cluster.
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
            // The time of the shards' counts, which an unready host waits for, does not change the version of
            // a map.
            known = map.filter(|_| obstacle.is_none());
            tokio::time::sleep(if obstacle.is_none() { WHILE_READY } else { WHILE_UNREADY }).await;
        }
    }
}

/// The registry builds a map for each caller that knows none, and asks its replicas. Callers that know one
/// share a recent map.
async fn next_map(registry: &Registry, known: Option<pb::ClusterMapReply>) -> Option<pb::ClusterMapReply> {
    let Some(known) = known else { return registry.map(false).await.ok() };
    let op = Op::Map(pb::ClusterMap { known_version: known.version, ..Default::default() });
    let Ok(Answer::Map(map)) = registry.call(op).await else { return None };
    Some(if map.unchanged { known } else { map })
}
