//! Which stores replicate each group: reads and changes that, and waits for changes.

use std::time::{Duration, Instant};

use eggs_proto::pb::registry_request;
use eggs_proto::{GroupId, StoreId, pb};

use crate::Client;
use crate::error::Result;

/// Between looks at a cluster that is being waited for.
const LOOKED_EVERY: Duration = Duration::from_millis(200);
/// The last looks of a wait have little time. A registry that has been silent for less than this is not called unreachable because of them.
const SILENCE_MIN: Duration = Duration::from_secs(2);

/// # Administration: replicas
impl Client {
    /// Sets which stores should have a vote in `group`, and which of them should lead (`None`: no change).
    /// The group's leader makes the change step by step; [`Client::wait_for`] waits for it. `force` allows it
    /// even if too few replicas would be left to be safe. Needs [`crate::Options::secret`].
    pub async fn set_replicas(
        &self,
        group: GroupId,
        wanted: &[StoreId],
        preferred: Option<StoreId>,
        force: bool,
    ) -> Result<()> {
        let op = pb::SetReplicas {
            group: group.0.into(),
            wanted: wanted.iter().map(|store| store.0).collect(),
            preferred: preferred.map_or(0, |store| store.0),
            force,
        };
        self.shared.tell_registry(registry_request::Op::SetReplicas(op)).await
    }

    /// Has the cluster keep 3 or 5 replicas of every group from now on, which it then makes by itself. Refused if it has fewer hosts,
    /// or more replicas. Needs an admin or [`crate::Options::secret`].
    pub async fn raise_replicas(&self, replicas: u32) -> Result<()> {
        self.shared.ask_registry(pb::RaiseReplicas { replicas }).await.map(drop)
    }

    /// Moves every replica off a host, or (`undo`) lets the host take part again. Needs
    /// [`crate::Options::secret`].
    pub async fn drain_host(&self, host: &str, undo: bool) -> Result<()> {
        let op = registry_request::Op::DrainHost(pb::DrainHost { host: host.to_owned(), undo });
        self.shared.tell_registry(op).await
    }

    /// Fetches the map again and again until `judge` returns something. Returns `None` if it does not within
    /// `timeout`. `judge` sees every map, so it can report progress. If shuckle is away meanwhile, this waits
    /// for it too.
    pub async fn wait_for<T>(
        &self,
        timeout: Duration,
        mut judge: impl FnMut(&pb::ClusterMapReply) -> Option<T>,
    ) -> Result<Option<T>> {
        let started = Instant::now();
        let mut answered_at: Option<Instant> = None;
        loop {
            let left = timeout.saturating_sub(started.elapsed());
            let has_just_answered = answered_at.is_some_and(|at| at.elapsed() < SILENCE_MIN);
            match self.shared.fetch_map(left.max(LOOKED_EVERY).min(self.shared.options.timeout)).await {
                Ok(map) => {
                    answered_at = Some(Instant::now());
                    self.shared.learn(&map);
                    if let Some(found) = judge(&map) {
                        return Ok(Some(found));
                    }
                }
                Err(error) if error.is_unreachable() && (!left.is_zero() || has_just_answered) => {
                    tracing::debug!(%error, "waiting for the registry");
                }
                Err(error) => return Err(error),
            }
            if left.is_zero() {
                return Ok(None);
            }
            tokio::time::sleep(LOOKED_EVERY.min(left)).await;
        }
    }
}
