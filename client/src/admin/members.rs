//! Reads and changes which metadata stores have the replicas of each replication group, and waits for such
//! changes to take effect.

use std::time::{Duration, Instant};

use eggs_proto::pb::registry_request;
use eggs_proto::{GroupId, StoreId, pb};

use crate::Client;
use crate::error::Result;

/// Interval at which the cluster map is polled during a wait.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time without a reply before a wait reports the registry as unreachable. The last polls of a wait
/// have very short timeouts, so their failure alone means little.
const SILENCE_MIN: Duration = Duration::from_secs(2);

/// # Administration: replicas
impl Client {
    /// Sets the metadata stores that should be voters in `group`, and the preferred leader (`None` leaves it
    /// unchanged). The group's leader applies the change step by step, and [`Client::wait_for`] can wait for
    /// it. `force` allows the change even if too few replicas would be left to be safe. Requires
    /// [`crate::Options::secret`].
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

    /// Raises the number of replicas of every group to 3 or 5. The cluster creates the new replicas
    /// automatically. Fails if the cluster has fewer hosts than that, or already keeps more replicas.
    /// Requires an admin or [`crate::Options::secret`].
    pub async fn raise_replicas(&self, replicas: u32) -> Result<()> {
        self.shared.ask_registry(pb::RaiseReplicas { replicas }).await.map(drop)
    }

    /// Moves every replica off a host. If `undo` is set, allows the host to hold replicas again. Requires
    /// [`crate::Options::secret`].
    pub async fn drain_host(&self, host: &str, undo: bool) -> Result<()> {
        let op = registry_request::Op::DrainHost(pb::DrainHost { host: host.to_owned(), undo });
        self.shared.tell_registry(op).await
    }

    /// Polls the cluster map until `judge` returns a value. Returns `None` if that does not happen within
    /// `timeout`. `judge` sees every map, so it can report progress. Keeps waiting if shuckle (the registry)
    /// is temporarily offline.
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
            match self.shared.fetch_map(left.max(POLL_INTERVAL).min(self.shared.options.timeout)).await {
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
            tokio::time::sleep(POLL_INTERVAL.min(left)).await;
        }
    }
}
