//! A shard service's life: open, join the cluster, serve, stop.

use eggs_daemon::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use eggs_consensus::{ConsensusError, GroupId, PeerHandler};
use eggs_daemon::CancellationToken;
use eggs_daemon::registry::MapWatch;
use eggs_daemon::server::Routes;
use eggs_machine::Table;
use eggs_proto::{Message, SessionId, ShardId, Time, pb};
use eggs_replica::{Reported, Settings, StartError, Store};
use eggs_shard_core::{Cluster, ShardMachine};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::grpc;
use crate::handler::{Handler, SHELL};

/// How often the deadlines of files in writing are checked. They are an hour long.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The shards of one process.
#[derive(Debug)]
pub struct Service {
    handler: Handler,
    cluster: watch::Sender<Arc<Cluster>>,
    store: Store,
}

impl Service {
    /// Opens the data directory and applies the log to the state of every replica. Blocks; must be called within a
    /// tokio runtime, on a thread that may block.
    ///
    /// # Errors
    /// See [`Store::open`].
    pub fn open(config: Config) -> Result<Service, StartError> {
        let Config { data, secret, shuckle, host, read_lease, snapshot_bytes_per_second } = config;
        let kind = pb::StoreKind::StoreShard;
        let settings = Settings {
            data,
            kind,
            host,
            secret: secret.clone(),
            shuckle,
            read_lease,
            snapshot_bytes_per_second,
        };
        let machine = |group: GroupId| group.shard().map(|shard| ShardMachine { shard });
        let store = Store::open(settings, machine, |_| {})?;
        let (cluster, receiver) =
            watch::channel(Arc::new(Cluster::from_map(&pb::ClusterMapReply::default())));
        let handler = Handler {
            shell: store.shell(SHELL),
            secret,
            cluster_id: Arc::clone(store.cluster()),
            space: Arc::clone(store.space()),
            cluster: receiver,
        };
        Ok(Service { handler, cluster, store })
    }

    /// Its routes on the port, without those for other stores: see [`peers`](Service::peers).
    pub fn router(&self) -> Router {
        grpc::router(self.handler.clone())
    }

    /// The handler for other stores. The port has one `peer_streams` for all stores behind it.
    pub fn peers(&self) -> PeerHandler {
        self.store.peers()
    }

    /// Lets the port speak TLS with other hosts, which reach it at `advertised`.
    pub fn encrypted(&self, routes: Routes, advertised: &str) -> Routes {
        self.store.encrypted(routes, advertised)
    }

    /// Checks the service.
    ///
    /// # Errors
    /// A message for people if it does not work as it should.
    pub fn health(&self) -> Result<(), String> {
        self.store.health()
    }

    /// Joins the cluster and stays part of it until `stop`: registers as `advertised`, follows the cluster map, and
    /// expires files without a writer. At the end it hands over its leaderships.
    ///
    /// # Errors
    /// Those that no retry solves, and the end of the consensus thread.
    pub fn run<'a>(
        &'a self,
        advertised: &'a str,
        stop: CancellationToken,
    ) -> BoxFuture<'a, Result<(), StartError>> {
        Box::pin(async move {
            let Some(joined) = self.store.join(true, &stop).await? else { return Ok(()) };
            let reported = || -> BoxFuture<'_, Reported> { Box::pin(self.reported()) };
            tokio::select! {
                result = self.store.serve(&joined, advertised, &reported, stop) => result,
                () = self.follow(joined.map.clone()) => Ok(()),
                () = self.expire() => Ok(()),
                () = self.raise_levels() => Ok(()),
            }
        })
    }

    /// What the shards that are led here have, for the heartbeat.
    async fn reported(&self) -> Reported {
        let weights = self.handler.shell.consensus.local(|views, _| {
            let weight = |shard: ShardId| {
                let group = GroupId::from(shard);
                Some((group, eggs_shard_core::weight(views.get(group)?).ok()?))
            };
            ShardId::all().filter_map(weight).collect()
        });
        // There is no answer only if this store stops.
        Reported { weights: weights.await.unwrap_or_default(), ..Reported::default() }
    }

    /// Does not end.
    async fn follow(&self, mut map: MapWatch) {
        while map.changed().await {
            self.cluster.send_replace(Arc::new(Cluster::from_map(&map.get())));
        }
        std::future::pending::<()>().await;
    }

    /// Does not end.
    async fn expire(&self) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let due = |view: &dyn Table, now| eggs_shard_core::expiry(view, now).ok().flatten();
            match self.tidy(due).await {
                // Who leads now will.
                Ok(()) | Err(ConsensusError::NotLeader { .. }) => {}
                Err(error) => tracing::warn!(%error, "files past their deadline could not be expired"),
            }
        }
    }

    /// Raises the shards that are led here to the level that the cluster has switched to. Does not end.
    async fn raise_levels(&self) {
        let mut clusters = self.cluster.subscribe();
        loop {
            // A failed write is tried again after this time at the latest.
            let _ = tokio::time::timeout(EXPIRY_INTERVAL, clusters.changed()).await;
            let cluster = Arc::clone(&clusters.borrow_and_update());
            let due = move |view: &dyn Table, _| eggs_shard_core::level::due(view, &cluster).ok().flatten();
            if let Err(error) = self.tidy(due).await {
                tracing::warn!(%error, "shards could not be raised to a new level");
            }
        }
    }

    /// Proposes a command for each shard that is led here and needs one. If this host no longer leads a shard, the
    /// command is refused.
    async fn tidy(
        &self,
        due: impl Fn(&dyn Table, Time) -> Option<pb::ShardCommand> + Send + 'static,
    ) -> Result<(), ConsensusError> {
        let consensus = &self.handler.shell.consensus;
        let commands = consensus.local(move |views, now| {
            let due = |shard: ShardId| Some((shard, due(views.get(GroupId::from(shard))?, now)?));
            ShardId::all().filter_map(due).collect::<Vec<_>>()
        });
        let mut writes = JoinSet::new();
        for (shard, command) in commands.await? {
            let (consensus, command) = (consensus.clone(), Bytes::from(command.encode_to_vec()));
            writes.spawn(async move {
                let written = consensus.write(shard.into(), SessionId(0), 0, move |_, _| Ok(command));
                tokio::time::timeout(EXPIRY_INTERVAL, written).await
            });
        }
        while let Some(written) = writes.join_next().await {
            match written {
                // Who leads now will do it.
                Ok(Ok(Ok(_) | Err(ConsensusError::NotLeader { .. })) | Err(_)) | Err(_) => {}
                Ok(Ok(Err(error))) => return Err(error),
            }
        }
        Ok(())
    }

    /// Finishes what was accepted and makes the state durable. Blocks for as long as that takes.
    pub fn stop(self) {
        self.store.stop();
    }
}
