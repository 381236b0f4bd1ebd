//! One host of the cluster: all services on one port.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use eggs_consensus::peer_streams;
use eggs_daemon::registry::{JoinError, Registry};
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{CancellationToken, Secret, metrics};
use eggs_proto::tiers::is_bucket;
use eggs_proto::{ClusterId, ShardId};
use eggs_shard::StoreService as _;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};

use crate::error::StartError;
use crate::grown::Grown;
use crate::readyz::ReadinessChecker;

/// How long in-flight requests get to finish once all hosts are told to stop. After that, no hosts are left
/// to commit a write.
const GRACE: Duration = Duration::from_millis(300);

/// The configuration of one host's services.
#[derive(Debug, Clone)]
pub(crate) struct HostServicesConfig {
    pub name: String,
    /// The folder that contains the `shuckle`, `shard` and `crossdir` folders.
    pub folder: PathBuf,
    pub advertised: String,
    pub shuckles: Vec<String>,
    pub secret: Secret,
    pub read_lease: bool,
    pub snapshot_bytes_per_second: u64,
    pub disks: Vec<eggs_blockd::DiskConfig>,
    pub buckets: Vec<eggs_cloud::Bucket>,
    pub janitor: Option<eggs_janitor::Settings>,
}

/// A running host.
#[derive(Debug)]
pub(crate) struct RunningHost {
    name: String,
    tasks: JoinSet<Result<(), StartError>>,
    /// Tells the services to hand over their leadership and stop.
    stop: CancellationToken,
    /// Closes the port.
    close: CancellationToken,
    served: Option<JoinHandle<()>>,
    shuckle: Arc<eggs_shuckle::Service>,
    shard: Arc<eggs_shard::Service>,
    crossdir: Arc<eggs_crossdir::Service>,
    blockd: eggs_blockd::Service,
}

impl HostServicesConfig {
    /// The settings of a registry that joins the others.
    pub fn shuckle(&self) -> eggs_shuckle::Config {
        eggs_shuckle::Config {
            directory: self.folder.join("shuckle"),
            secret: eggs_shuckle::SecretSource::Given(self.secret.clone()),
            host: self.name.clone(),
            advertised: self.advertised.clone(),
            peers: self.shuckles.clone(),
            replicas: 0,
            read_lease: self.read_lease,
            snapshot_bytes_per_second: self.snapshot_bytes_per_second,
            replace_after: eggs_shuckle::Config::REPLACE_AFTER,
            patience: eggs_shuckle::Config::PATIENCE,
            closed: false,
        }
    }
}

impl RunningHost {
    /// Opens the host's remaining services and starts serving.
    pub async fn start(
        parts: &HostServicesConfig,
        cluster: ClusterId,
        shuckle: eggs_shuckle::Service,
        listener: TcpListener,
    ) -> Result<RunningHost, StartError> {
        let (shard, crossdir, blockd) = open_services(parts, cluster).await?;
        let shuckle = Arc::new(shuckle);
        let judge = ReadinessChecker::new();
        let probe = judge.probe();
        let is_well = health(&shuckle, &shard, &crossdir, &blockd);
        let router = shuckle
            .router()
            .merge(shard.router())
            .merge(crossdir.router())
            .merge(blockd.router_with(&parts.secret))
            .merge(metrics::router(health(&shuckle, &shard, &crossdir, &blockd)))
            // Always run the probe, because the first probe starts the readiness checker (`ReadinessChecker`).
            .merge(metrics::ready_router(move || is_well().and(probe())));
        let close = CancellationToken::new();
        let routes = Routes::from(router).with(peer_streams(vec![
            shuckle.peers(),
            shard.store().peers(),
            crossdir.store().peers(),
        ]));
        let routes = shuckle.encrypted(routes);
        let served = Some(tokio::spawn(server::serve(listener, routes, close.clone())));
        let mut host = RunningHost {
            name: parts.name.clone(),
            tasks: JoinSet::new(),
            stop: CancellationToken::new(),
            close,
            served,
            shuckle,
            shard,
            crossdir,
            blockd,
        };
        host.run(parts, cluster);
        host.judge_readiness(judge, parts.clone(), cluster);
        Ok(host)
    }

    /// Records in `data` which hosts join this one.
    pub fn follow_others(&mut self, grown: Grown, data: PathBuf) {
        let shuckle = Arc::clone(&self.shuckle);
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(grown.follow(data, &shuckle)).await;
            Ok(())
        });
    }

    fn judge_readiness(&mut self, judge: ReadinessChecker, parts: HostServicesConfig, cluster: ClusterId) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let judging = judge.run(&parts.name, &parts.shuckles, parts.secret.clone(), cluster);
            Ok(stop.run_until_cancelled(judging).await.unwrap_or(Ok(()))?)
        });
    }

    fn run(&mut self, parts: &HostServicesConfig, cluster: ClusterId) {
        let advertised = parts.advertised.clone();
        let service = Arc::clone(&self.shuckle);
        let stop = self.stop.clone();
        self.tasks.spawn(async move { Ok(service.run(stop).await?) });
        let service = Arc::clone(&self.shard);
        let address = advertised.clone();
        let stop = self.stop.clone();
        self.tasks.spawn(async move { service.run(&address, stop).await.map_err(StartError::Shard) });
        let service = Arc::clone(&self.crossdir);
        let address = advertised.clone();
        let stop = self.stop.clone();
        self.tasks.spawn(async move { service.run(&address, stop).await.map_err(StartError::Crossdir) });
        let service = self.blockd.clone();
        let host = self.name.clone();
        let stop = self.stop.clone();
        let shuckles = parts.shuckles.clone();
        let secret = parts.secret.clone();
        let address = advertised.clone();
        self.tasks.spawn(async move {
            let registry = match Registry::join(&shuckles, Some(secret.clone()), Some(cluster), &stop).await {
                Err(JoinError::Stopped { .. }) => return Ok(()),
                joined => joined?,
            };
            let Some(opened) = stop.run_until_cancelled(service.take_over_disks(&registry)).await else {
                return Ok(());
            };
            opened?;
            tokio::select! {
                ended = service.run_registration(&registry, host, address, stop) => Ok(ended?),
                why = service.run_buckets(&registry, &secret) => Err(StartError::Io { path: "bucket".into(), error: std::io::Error::other(why) }),
            }
        });
        // Every host runs a janitor, and the janitors share the work.
        let Some(settings) = parts.janitor.clone() else { return };
        let janitor = eggs_janitor::Service::new(eggs_janitor::Config {
            shuckle: parts.shuckles.clone(),
            secret: parts.secret.clone(),
            cluster: Some(cluster),
            host: self.name.clone(),
            advertised,
            settings,
        });
        let stop = self.stop.clone();
        self.tasks.spawn(async move { Ok(janitor.run(stop).await?) });
    }

    /// Returns how many of the host's shard replicas are still being checked after its start.
    pub fn unchecked(&self) -> usize {
        self.shard.store().handle().unchecked()
    }

    /// Raises the shards that this host leads to the cluster's feature level, without waiting for the next
    /// cluster map. Returns the shards whose replicas on this host are still below that level.
    pub async fn raise_levels(&self) -> BTreeSet<ShardId> {
        self.shard.raise_levels().await;
        self.shard.shards_below_level().await
    }

    /// Returns how many of the host's disks are healthy, or have been since it started.
    pub fn disks(&self) -> usize {
        // Disks that a restored cluster has yet to take over are all opened and registered together, or all
        // refused, so count them as one.
        if self.blockd.is_waiting() {
            return 1;
        }
        self.blockd
            .registration("")
            .block_services
            .iter()
            .filter(|disk| !is_bucket(disk.storage_class, &disk.path))
            .count()
    }

    /// Waits until a part of the host stops unexpectedly, and returns the reason.
    pub async fn failed(&mut self) -> StartError {
        let RunningHost { name, tasks, served, .. } = self;
        let Some(served) = served else { return StartError::Ended(format!("{name}: its port is closed")) };
        tokio::select! {
            ended = tasks.join_next() => match ended {
                Some(Ok(Err(error))) => error,
                Some(Err(error)) => StartError::Ended(format!("{name}: {error}")),
                Some(Ok(Ok(()))) | None => StartError::Ended(format!("{name}: no reason given")),
            },
            closed = served => {
                self.served = None;
                let why = closed.err().map(|error| error.to_string()).unwrap_or_default();
                StartError::Ended(format!("{}: its port is closed {why}", self.name))
            }
        }
    }

    /// See [`eggs_blockd::Service::report_last_changes`].
    pub async fn report_last_changes(&self) {
        self.blockd.report_last_changes().await;
    }

    /// Stops accepting requests, finishes those in flight, and makes everything durable.
    pub async fn stop(mut self, others_go_on: bool) {
        self.report_last_changes().await;
        if others_go_on {
            self.stop.cancel();
            while self.tasks.join_next().await.is_some() {}
        } else {
            // All hosts are stopping, so skip the handover of leadership.
            self.tasks.shutdown().await;
        }
        self.close.cancel();
        let mut served = self.served.take();
        if let Some(served) = &mut served {
            // A write that is waiting for stopped hosts ends only when consensus stops, so limit the wait.
            let _ = tokio::time::timeout(GRACE, served).await;
        }
        self.blockd.stop().await;
        let RunningHost { shuckle, shard, crossdir, .. } = self;
        let shard = Arc::into_inner(shard);
        let crossdir = Arc::into_inner(crossdir);
        let stopped = tokio::task::spawn_blocking(move || {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    if let Some(crossdir) = crossdir {
                        crossdir.stop();
                    }
                });
                if let Some(shard) = shard {
                    shard.stop();
                }
            });
        });
        let _ = stopped.await;
        if let Some(shuckle) = Arc::into_inner(shuckle) {
            shuckle.stop().await;
        }
        if let Some(served) = served.filter(|served| !served.is_finished()) {
            let _ = served.await;
        }
    }
}

/// Builds the `/healthz` check, which passes when every service is healthy.
fn health(
    shuckle: &Arc<eggs_shuckle::Service>,
    shard: &Arc<eggs_shard::Service>,
    crossdir: &Arc<eggs_crossdir::Service>,
    blockd: &eggs_blockd::Service,
) -> impl Fn() -> Result<(), String> + Send + Sync + 'static {
    let blockd = blockd.health();
    let shuckle = shuckle.health();
    let shard = Arc::downgrade(shard);
    let crossdir = Arc::downgrade(crossdir);
    move || {
        let stopping = || "stopping".to_owned();
        shuckle()?;
        shard.upgrade().ok_or_else(stopping)?.store().health()?;
        crossdir.upgrade().ok_or_else(stopping)?.store().health()?;
        blockd()
    }
}

async fn open_services(
    parts: &HostServicesConfig,
    cluster: ClusterId,
) -> Result<(Arc<eggs_shard::Service>, Arc<eggs_crossdir::Service>, eggs_blockd::Service), StartError> {
    let [shard, crossdir] = ["shard", "crossdir"].map(|part| eggs_shard::Config {
        data: parts.folder.join(part),
        secret: parts.secret.clone(),
        shuckle: parts.shuckles.clone(),
        host: parts.name.clone(),
        read_lease: parts.read_lease,
        snapshot_bytes_per_second: parts.snapshot_bytes_per_second,
    });
    let blockd = eggs_blockd::Config { cluster, disks: parts.disks.clone() };
    let buckets = parts.buckets.clone();
    let shard = tokio::task::spawn_blocking(|| eggs_shard::Service::open(shard));
    let crossdir = tokio::task::spawn_blocking(|| eggs_crossdir::Service::open(crossdir));
    let blockd = tokio::task::spawn_blocking(|| eggs_blockd::Service::open_or_wait(blockd, buckets));
    let panicked = |error: tokio::task::JoinError| StartError::Ended(error.to_string());
    let (shard, crossdir, blockd) = tokio::join!(shard, crossdir, blockd);
    let shard = shard.map_err(panicked)?.map_err(StartError::Shard)?;
    let crossdir = crossdir.map_err(panicked)?.map_err(StartError::Crossdir)?;
    Ok((Arc::new(shard), Arc::new(crossdir), blockd.map_err(panicked)??))
}
