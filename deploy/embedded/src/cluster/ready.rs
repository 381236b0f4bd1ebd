//! Waits until all parts of a started cluster are serving.

use std::pin::pin;
use std::time::{Duration, Instant};

use eggs_daemon::BoxFuture;
use eggs_daemon::registry::Registry;
use eggs_proto::limits::SHARDS;
use eggs_proto::pb;
use futures_util::future::join_all;

use super::{Cluster, POLL_INTERVAL_MIN, READY_MAX, run_time};
use crate::error::StartError;
use crate::grown::is_grown;
use crate::host::RunningHost;

/// Interval for polling whether the shards have finished their startup checks, which may take minutes.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause between two checks for readiness.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// How long a start waits for hosts in other processes.
const OTHERS_MAX: Duration = Duration::from_secs(10);
/// The number of replicated groups: one per shard, plus the coordinator and the registry.
const GROUPS: usize = SHARDS as usize + 2;

impl Cluster {
    /// Returns the number of shard replicas that are still being checked or rebuilt after startup.
    pub fn unchecked(&self) -> usize {
        self.hosts.iter().flatten().map(RunningHost::unchecked).sum()
    }

    /// Returns a human-readable description of what was missing when [`Cluster::ready`] stopped waiting for
    /// hosts in other processes.
    pub fn awaited(&self) -> Option<&str> {
        self.awaited.as_deref()
    }

    /// Waits until the shards are checked, however long that takes, and everything is serving. The future can
    /// be cancelled and the method called again.
    ///
    /// # Errors
    /// Fails if a part of the cluster stops, or is not ready in time.
    pub fn ready(&mut self) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            while self.unchecked() > 0 {
                if let Ok(failure) = tokio::time::timeout(CHECK_INTERVAL, self.failed()).await {
                    return Err(failure);
                }
            }
            if !self.is_ready {
                let limit = if self.common.others.is_empty() { READY_MAX } else { OTHERS_MAX };
                match self.wait_until_ready(limit).await {
                    // Keep running although the cluster is not ready. After a power cut this host may be the
                    // first one back, and the next host needs it for a quorum.
                    Err(StartError::NotReady { what }) if is_grown(self.data()) => self.awaited = Some(what),
                    Err(error) => return Err(error),
                    Ok(()) => self.raise_levels().await,
                }
                self.is_ready = true;
                self.save_for_next_start().await;
            }
            Ok(())
        })
    }

    /// Raises all shards to the cluster's feature level. New shards start at level 0, where they keep no
    /// history and refuse later features.
    ///
    /// An attempt misses a shard whose leader changes meanwhile, so this repeats until some replica of each
    /// shard has reached the level.
    async fn raise_levels(&self) {
        let began = Instant::now();
        loop {
            let below = join_all(self.hosts.iter().flatten().map(RunningHost::raise_levels)).await;
            let below_everywhere = below.into_iter().reduce(|a, b| &a & &b).unwrap_or_default();
            // Do not wait if some hosts run in other processes, because leaders there raise the feature level
            // of their own shards.
            if below_everywhere.is_empty() || !self.common.others.is_empty() || began.elapsed() > READY_MAX {
                return;
            }
            tokio::time::sleep(poll_interval(began.elapsed())).await;
        }
    }

    /// Waits until the registry (shuckle) reports that every replicated group has a leader and all its
    /// replicas, and until it knows every disk that was opened.
    async fn wait_until_ready(&mut self, limit: Duration) -> Result<(), StartError> {
        let addresses = self.common.shuckles();
        let disks = self.hosts.iter().flatten().map(RunningHost::disks).sum();
        let buckets =
            self.common.more.buckets.iter().map(|bucket| bucket.address().to_string()).collect::<Vec<_>>();
        let id = self.id;
        let secret = self.common.secret.clone();
        let stop = self.stop.clone();
        let ready = async move {
            let mut what = "the registry is not responding".to_owned();
            let joining = Registry::join(&addresses, Some(secret), Some(id), &stop);
            let Some(joined) = run_time::timeout(limit * 2, joining).await else {
                return Err(StartError::NotReady { what });
            };
            let registry = joined?;
            let began = Instant::now();
            let mut best_progress = 0;
            let mut stalled = pin!(run_time::sleep(limit));
            loop {
                let poll = async {
                    tokio::time::sleep(poll_interval(began.elapsed())).await;
                    registry.map(false).await
                };
                let reply = tokio::select! {
                    biased;
                    reply = poll => reply,
                    () = &mut stalled => return Err(StartError::NotReady { what }),
                };
                match reply {
                    Ok(map) => {
                        let Some(missing) = missing(&map, disks, &buckets) else { return Ok(()) };
                        what = missing;
                        if progress(&map) > best_progress {
                            best_progress = progress(&map);
                            stalled.set(run_time::sleep(limit));
                        }
                    }
                    Err(error) if error.is_fatal() => return Err(error.into()),
                    Err(error) => what = error.to_string(),
                }
            }
        };
        tokio::select! {
            ready = ready => ready,
            failure = self.failed() => Err(failure),
        }
    }
}

/// Returns the pause before the next readiness check, after waiting for `waited`. Each check makes the
/// registry build a cluster map, so on a host that is short of CPU, frequent checks would slow down startup.
fn poll_interval(waited: Duration) -> Duration {
    (waited / 16).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
}

/// Returns a number that increases with each step of startup: a metadata store or disk registers, or a
/// replicated group gets a member or a leader.
fn progress(map: &pb::ClusterMapReply) -> usize {
    let of_group = |place: &pb::GroupPlace| {
        place.wanted.len()
            + 2 * place.voters.len()
            + place.learners.len()
            + usize::from(place.alive && place.leader != 0)
    };
    let stores = map.stores.iter().filter(|store| store.alive).count();
    stores + map.block_services.len() + map.groups.iter().map(of_group).sum::<usize>()
}

/// Describes what is still missing, or returns `None` if the cluster is ready.
fn missing(map: &pb::ClusterMapReply, disks: usize, buckets: &[String]) -> Option<String> {
    let ready = |place: &&pb::GroupPlace| {
        let has = |store| place.voters.contains(store);
        place.alive
            && place.leader != 0
            && place.learners.is_empty()
            && place.voters.len() == place.wanted.len()
            && place.wanted.iter().all(has)
            && place.voters.len() == map.replicas as usize
    };
    let groups = map.groups.iter().filter(ready).count();
    if groups < GROUPS {
        return Some(format!("{groups} of {GROUPS} replicated groups are complete"));
    }
    if let Some(store) = map.stores.iter().find(|store| store.alive && store.unchecked > 0) {
        return Some(format!("host {} is checking its metadata", store.host));
    }
    let is_heard_of = |bucket: &String| {
        map.block_services.iter().any(|service| service.path == *bucket && service.last_seen != 0)
    };
    if let Some(bucket) = buckets.iter().find(|bucket| !is_heard_of(bucket)) {
        return Some(format!("{bucket} is not known"));
    }
    let is_disk = |service: &&pb::BlockServiceInfo| {
        !service.address.is_empty() && !eggs_proto::flags::is_bucket(service.flags)
    };
    let known = map.block_services.iter().filter(is_disk).count();
    (known < disks).then(|| format!("{known} of {disks} disks have registered"))
}
