//! `/readyz` of a host: whether it has caught up, so that the next host may stop. [`Readiness`] has the rule.
//!
//! A probe gets the last answer, so strangers cannot make the host ask the registry more often. The judging begins with the first probe,
//! so a host that nobody probes asks for no maps.

use std::time::Duration;

use eggs_daemon::registry::{JoinError, Registry};
use eggs_daemon::{CancellationToken, Secret};
use eggs_proto::ClusterId;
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
        loop {
            let map = registry.map(false).await.ok();
            let obstacle = readiness.step(map.as_ref(), began.elapsed());
            let was_ready = self.obstacle.send_replace(obstacle.clone()).is_none();
            match &obstacle {
                None if !was_ready => tracing::info!(host, "/readyz passes"),
                Some(why) if was_ready => tracing::warn!(host, %why, "/readyz fails"),
                _ => {}
            }
            tokio::time::sleep(if obstacle.is_none() { WHILE_READY } else { WHILE_UNREADY }).await;
        }
    }
}
