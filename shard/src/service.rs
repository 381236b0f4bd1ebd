//! Lifecycle of a shard service: open, join the cluster, serve, stop.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use bytes::Bytes;
use eggs_consensus::{ConsensusError, GroupId};
use eggs_daemon::registry::{MapWatch, Registry};
use eggs_daemon::{BoxFuture, CancellationToken};
use eggs_machine::Table;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, Message, SessionId, ShardId, Time, pb};
use eggs_replica::{Config, Reported, StartError, Store, StoreService};
use eggs_shard_core::{Cluster, ShardMachine, shapes, waiting};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::credit::CreditManager;
use crate::grpc;
use crate::handler::{SHELL, ShardHandler};
use crate::leases::LeaseTracker;
use crate::readers::ReadDelegations;

/// Interval between checks of the deadlines of files being written. The deadlines are one hour long.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of shards that recount their spans concurrently. Each recount step delays all shards on the
/// host.
const COUNTING_MAX: usize = 4;
/// Maximum pause between the steps of a span recount. The pause normally equals the step's duration, but a
/// step that was slow only because it got lost needs no pause.
const COUNTING_REST_MAX: Duration = Duration::from_secs(1);

/// The shards of one process.
#[derive(Debug)]
pub struct Service {
    handler: ShardHandler,
    cluster: watch::Sender<Arc<Cluster>>,
    /// Signals that a shard led by this store cannot report how its spans are distributed.
    uncounted: Notify,
    store: Store,
}

eggs_replica::methods_of_0_2_0!(Service);

impl StoreService for Service {
    fn open(config: Config) -> Result<Service, StartError> {
        let secret = config.secret.clone();
        let machine = |group: GroupId| group.shard().map(|shard| ShardMachine { shard });
        let leases = Arc::new(LeaseTracker::new());
        let readers = Arc::new(ReadDelegations::new());
        let on_event = {
            let leases = Arc::clone(&leases);
            let readers = Arc::clone(&readers);
            move |event| {
                readers.on_event(&event);
                leases.on_event(event);
            }
        };
        let store = Store::open(config.with_kind(pb::StoreKind::StoreShard), machine, on_event)?;
        let (cluster, receiver) =
            watch::channel(Arc::new(Cluster::from_map(&pb::ClusterMapReply::default())));
        let handler = ShardHandler {
            shell: store.shell(SHELL),
            secret,
            cluster_id: Arc::clone(store.cluster()),
            cluster: receiver,
            leases,
            readers,
            registry: Arc::default(),
            loads: Arc::clone(store.loads()),
            credit: Arc::new(CreditManager::new(store.handle().clone())),
            allowed_locks: Arc::default(),
            waiting_allowance: Arc::default(),
            rotation: Arc::default(),
        };
        Ok(Service { handler, cluster, uncounted: Notify::new(), store })
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn router(&self) -> Router {
        grpc::router(self.handler.clone())
    }

    /// Follows the cluster map, expires leases and abandoned files, raises feature levels and counts spans.
    fn run<'a>(
        &'a self,
        advertised: &'a str,
        stop: CancellationToken,
    ) -> BoxFuture<'a, Result<(), StartError>> {
        Box::pin(async move {
            let Some(joined) = self.store.join(true, &stop).await? else { return Ok(()) };
            let _ = self.handler.registry.set(joined.registry.clone());
            let shards = eggs_replica::ShardClient::new(
                joined.map.clone(),
                self.store.handle().clone(),
                joined.cluster(),
                self.handler.secret.clone(),
            );
            self.handler.credit.quotas.set_shards(shards);
            let reported = || -> BoxFuture<'_, Reported> { Box::pin(self.reported()) };
            tokio::select! {
                result = self.store.serve(&joined, advertised, &reported, stop) => result,
                () = self.handler.leases.expire(&self.handler.shell) => Ok(()),
                () = self.handler.readers.expire(&self.handler.shell) => Ok(()),
                () = self.follow(joined.map.clone()) => Ok(()),
                () = self.expire() => Ok(()),
                () = self.follow_level() => Ok(()),
                () = self.count_spans() => Ok(()),
                () = self.report_quotas(&joined.registry) => Ok(()),
            }
        })
    }

    fn stop(self) {
        self.store.stop();
    }
}

impl Service {
    /// Collects statistics for the heartbeat from the shards that this store leads.
    async fn reported(&self) -> Reported {
        let cluster = Arc::clone(&self.cluster.borrow());
        let reported = self.handler.shell.consensus.local(move |views, _| {
            let mut reported = Reported { disks_hash: cluster.disks_hash, ..Reported::default() };
            for group in ShardId::all().map(GroupId::from) {
                let Some(view) = views.get(group) else { continue };
                reported.weights.extend(eggs_shard_core::weight(view).ok().map(|weight| (group, weight)));
                reported.waiting_bytes.extend(waiting::bytes(view).ok().map(|bytes| (group, bytes)));
                let Ok(Some(mut spans)) = shapes::report(view, &cluster) else { continue };
                if group == eggs_proto::InodeId::ROOT.shard().into() {
                    spans.root_policies = shapes::root_policies(view).ok().flatten();
                }
                reported.spans.insert(group, spans);
            }
            reported
        });
        // This only fails while the store is stopping.
        let reported = reported.await.unwrap_or_default();
        if reported.spans.len() < reported.weights.len() {
            self.uncounted.notify_one();
        }
        let waiting_bytes = reported.waiting_bytes.values().sum();
        let free_bytes = self.handler.shell.consensus.free_bytes();
        *self.handler.waiting_allowance.lock() = waiting::allowance(waiting_bytes, free_bytes);
        reported
    }

    /// Keeps `cluster` up to date with the cluster map. Never returns.
    async fn follow(&self, mut map: MapWatch) {
        while map.changed().await {
            self.cluster.send_replace(Arc::new(Cluster::from_map(&map.get())));
        }
        std::future::pending::<()>().await;
    }

    /// Periodically expires files that are past their deadline. Never returns.
    async fn expire(&self) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let due = |view: &dyn Table, now| eggs_shard_core::expiry(view, now).ok().flatten();
            match self.tidy(usize::MAX, due).await {
                // The new leader will expire the files.
                Ok(_) | Err(ConsensusError::NotLeader { .. }) => {}
                Err(error) => tracing::warn!(%error, "files past their deadline could not be expired"),
            }
        }
    }

    /// Raises the shards that this daemon leads to the cluster's current feature level.
    pub fn raise_levels(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let cluster = Arc::clone(&self.cluster.borrow());
            let due = move |view: &dyn Table, _| eggs_shard_core::level::due(view, &cluster).ok().flatten();
            if let Err(error) = self.tidy(usize::MAX, due).await {
                tracing::warn!(%error, "shards could not be upgraded to a new feature level");
            }
        })
    }

    /// Returns the shards whose local replicas have not reached the cluster's feature level yet.
    pub fn shards_below_level(&self) -> BoxFuture<'_, BTreeSet<ShardId>> {
        let cluster = Arc::clone(&self.cluster.borrow());
        Box::pin(async move {
            let below = self.handler.shell.consensus.local(move |views, _| {
                let is_due = |view| matches!(eggs_shard_core::level::due(view, &cluster), Ok(Some(_)));
                ShardId::all().filter(|&shard| views.local(shard.into()).is_some_and(is_due)).collect()
            });
            // This only fails while the store is stopping.
            below.await.unwrap_or_default()
        })
    }

    /// Raises the shards' feature levels whenever the cluster map changes. Never returns.
    async fn follow_level(&self) {
        let mut clusters = self.cluster.subscribe();
        loop {
            // The timeout ensures that a failed write is retried even if the map does not change.
            let _ = tokio::time::timeout(EXPIRY_INTERVAL, clusters.changed()).await;
            clusters.mark_unchanged();
            self.raise_levels().await;
        }
    }

    /// Notifies the registry of quotas that were set below feature level 4, if this daemon leads the root
    /// directory's shard. Never returns.
    async fn report_quotas(&self, registry: &Registry) {
        let mut clusters = self.cluster.subscribe();
        loop {
            let _ = tokio::time::timeout(EXPIRY_INTERVAL, clusters.changed()).await;
            let cluster = Arc::clone(&clusters.borrow_and_update());
            if cluster.level < LEVEL_0_4_0 || cluster.has_quotas {
                continue;
            }
            let totals = self.handler.shell.consensus.local(|views, _| {
                let view = views.get(GroupId::from(InodeId::ROOT.shard()))?;
                eggs_shard_core::totals::read::report(view, InodeId::ROOT).ok()??.totals
            });
            if totals.await.ok().flatten().is_some_and(|totals| totals.quotas > 0)
                && let Err(why) = self.handler.credit.note_quotas(registry).await
            {
                tracing::warn!(why, "the registry could not be notified of quotas");
            }
        }
    }

    /// Logs new failure domains, and recounts spans where needed, pausing between steps for as long as they
    /// took. Never returns.
    async fn count_spans(&self) {
        let mut clusters = self.cluster.subscribe();
        loop {
            let (cluster, began) = (Arc::clone(&clusters.borrow_and_update()), Instant::now());
            let due = move |view: &dyn Table, _| shapes::due(view, &cluster).ok().flatten();
            let steps = self.tidy(COUNTING_MAX, due).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "shards could not count their spans");
                0
            });
            if steps > 0 {
                tokio::time::sleep(began.elapsed().min(COUNTING_REST_MAX)).await;
                continue;
            }
            tokio::select! {
                _ = clusters.changed() => {}
                () = self.uncounted.notified() => {}
            }
        }
    }

    /// Proposes a command for each shard that this store leads and that needs one, up to `max_shards` shards.
    /// Returns the number of proposals. A command is refused if this host no longer leads its shard.
    async fn tidy(
        &self,
        max_shards: usize,
        due: impl Fn(&dyn Table, Time) -> Option<pb::ShardCommand> + Send + 'static,
    ) -> Result<usize, ConsensusError> {
        let consensus = &self.handler.shell.consensus;
        let commands = consensus.local(move |views, now| {
            let due = |shard: ShardId| Some((shard, due(views.get(GroupId::from(shard))?, now)?));
            ShardId::all().filter_map(due).take(max_shards).collect::<Vec<_>>()
        });
        let mut writes = JoinSet::new();
        for (shard, command) in commands.await? {
            let consensus = consensus.clone();
            let command = Bytes::from(command.encode_to_vec());
            writes.spawn(async move {
                let written = consensus.write(shard.into(), SessionId(0), 0, move |_, _| Ok(command));
                tokio::time::timeout(EXPIRY_INTERVAL, written).await
            });
        }
        let proposed = writes.len();
        while let Some(written) = writes.join_next().await {
            match written {
                // The new leader will propose the command.
                Ok(Ok(Ok(_) | Err(ConsensusError::NotLeader { .. })) | Err(_)) | Err(_) => {}
                Ok(Ok(Err(error))) => return Err(error),
            }
        }
        Ok(proposed)
    }
}
