//! One complete host in its own process. Its directory has the same layout as with the five separate daemons,
//! so a host can switch between the two.

use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use eggs_blockd::args::{DiskSpec, DisksArgs, IndexArgs};
use eggs_client::{Client, ClusterSecret};
use eggs_daemon::args::{CommonArgs, DataArgs, HostArgs, ReplicaArgs};
use eggs_daemon::memory::MetadataArgs;
use eggs_daemon::registry::{JoinError, Registry};
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{CancellationToken, Secret, metrics, systemd};
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::{BlockServiceId, ClusterId};
use eggs_shuckle::args::FoundingArgs;
use tokio::net::TcpListener;

use crate::error::StartError;
use crate::host::{HostServicesConfig, RunningHost};
use crate::loss;

/// Interval for polling for the secret that the first host creates.
const SECRET_PAUSE: Duration = Duration::from_millis(200);

/// A whole host of an EggsFS cluster in one process, on one port: registry, shards, coordinator, disks and
/// janitor
///
/// It is meant for containers and small sites. A cluster that it creates is closed.
#[derive(Debug, Parser)]
#[command(name = "eggs-host", version)]
#[command(mut_arg("listen", |arg| arg.required(false).default_value("127.0.0.1:5000")))]
pub struct HostSettings {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    replica: ReplicaArgs,
    /// File with the cluster secret. The first of --peers creates it if it does not exist, and the others
    /// wait for a copy [default: DIR/secret]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    founding: FoundingArgs,
    #[command(flatten)]
    certificate: eggs_dashboard::DashboardArgs,
    /// A disk: its directory and its storage class, as in /disks/0:FLASH, or a bucket, as in
    /// s3://bucket/prefix:CLOUD. Can be repeated. An empty or missing directory becomes a new disk, unless
    /// the cluster remembers a disk there
    #[arg(long = "disk", value_name = "PATH:CLASS", required = true)]
    disk: Vec<DiskSpec>,
    /// The failure domain of these disks, such as a rack [default: the host's name]
    #[arg(long, value_name = "NAME", value_parser = eggs_blockd::args::domain)]
    failure_domain: Option<String>,
    /// The id of a permanently lost disk, so that a new one can take its place immediately. Can be repeated
    #[arg(long, value_name = "ID")]
    replaced: Vec<BlockServiceId>,
    #[command(flatten)]
    memory: MetadataArgs,
    #[command(flatten)]
    index: IndexArgs,
    /// Serve S3 as well, on this address and port
    #[arg(long, value_name = "ADDR:PORT", value_parser = eggs_daemon::args::listen_address, help_heading = "S3")]
    s3: Option<SocketAddr>,
    #[command(flatten, next_help_heading = "S3")]
    gateway: eggs_s3::args::Settings,
    #[command(flatten, next_help_heading = "Janitor (repairs, checks, cleans up)")]
    janitor: eggs_janitor::Settings,
}

impl HostSettings {
    /// Serves until `stop` is cancelled, then hands over the groups that this host leads.
    ///
    /// # Errors
    /// Returns only errors that retrying cannot fix.
    pub async fn serve(self, stop: CancellationToken) -> anyhow::Result<()> {
        if let Some(bytes) = self.memory.metadata_memory {
            eggs_consensus::set_memory(bytes);
        }
        let listener = server::bind(self.common.listen).await?;
        let gateway = eggs_s3::Gateway::bind_if(self.s3, &self.gateway).await?;
        let Some(parts) = stop.run_until_cancelled(self.parts(&listener)).await.transpose()? else {
            return Ok(());
        };
        let config = self.founding.apply(eggs_shuckle::Config { closed: true, ..parts.shuckle() });
        let mut shuckle = eggs_shuckle::Service::open(config.clone()).await?;
        let cluster = match shuckle.cluster() {
            Some(cluster) => cluster,
            None => {
                // Duplicate the listener, so that the port stays open while the registry restarts.
                let same_port = TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())?;
                let Some(cluster) = find_cluster(shuckle, &parts, same_port, &stop).await? else {
                    return Ok(());
                };
                shuckle = eggs_shuckle::Service::open(config).await?;
                cluster
            }
        };
        shuckle.dashboard().use_certificate(&self.certificate).map_err(anyhow::Error::msg)?;
        shuckle.dashboard().serve_links(&self.certificate).await.map_err(anyhow::Error::msg)?;
        if let Some((gateway, (host, _))) = gateway.as_ref().zip(parts.advertised.rsplit_once(':')) {
            shuckle.dashboard().set_s3_endpoint(gateway.endpoint(host));
        }
        let mut host = RunningHost::start(&parts, cluster, shuckle, listener).await?;
        tracing::info!(address = parts.advertised, %cluster, version = eggs_daemon::VERSION, "ready");
        systemd::ready();
        let gateway = gateway.map(|gateway| {
            let secret = ClusterSecret::new(parts.secret.to_bytes()).closed(parts.secret.gate().is_closed());
            gateway.spawn(Client::builder().addresses(&parts.shuckles).secret(secret))
        });
        let failed = stop.run_until_cancelled(host.failed()).await;
        if let Some(gateway) = gateway {
            gateway.stop().await;
        }
        host.stop(true).await;
        failed.map_or(Ok(()), |why| Err(why.into()))
    }

    async fn parts(&self, listener: &TcpListener) -> anyhow::Result<HostServicesConfig> {
        let folder = self.data.data.clone();
        let peers = &self.founding.peers;
        let io_error = |error| StartError::Io { path: folder.clone(), error };
        let advertised = self.common.advertised(listener.local_addr().map_err(io_error)?, peers).await;
        let advertised = advertised.map_err(anyhow::Error::msg)?;
        let disks = DisksArgs {
            disk: self.disk.clone(),
            failure_domain: self.failure_domain.clone(),
            replaced: self.replaced.clone(),
            no_format: false,
            cloud: self.janitor.cloud.clone(),
        };
        let name = self.host.name().map_err(anyhow::Error::msg)?;
        self.founding.check(&folder.join("shuckle"), &name, &advertised).map_err(anyhow::Error::msg)?;
        let buckets = disks.buckets().map_err(anyhow::Error::msg)?;
        let disks = disks.configs(&self.host).map_err(anyhow::Error::msg)?;
        let disk_count = disks.len();
        if peers.iter().all(|peer| *peer == advertised) {
            let folders = self.disk.iter().filter(|disk| disk.storage_class != CLASS_CLOUD);
            loss::check_founding(&folder, &folders.map(|disk| disk.path.clone()).collect::<Vec<_>>())?;
        }
        std::fs::create_dir_all(&folder).map_err(io_error)?;
        let path = self.secret_file.clone().unwrap_or_else(|| folder.join("secret"));
        let makes_secret = peers.first().is_none_or(|first| *first == advertised) && !self.founding.founded;
        if !makes_secret && !path.exists() {
            tracing::warn!(file = %path.display(), "waiting for a copy of the cluster secret");
            while !path.exists() {
                tokio::time::sleep(SECRET_PAUSE).await;
            }
        }
        let others = peers.iter().filter(|peer| **peer != advertised);
        Ok(HostServicesConfig {
            name,
            shuckles: std::iter::once(&advertised).chain(others).cloned().collect(),
            advertised,
            secret: Secret::load_or_create(&path)?,
            read_lease: self.replica.read_lease,
            snapshot_bytes_per_second: self.replica.snapshot_bytes_per_second(),
            disks: self.index.limit(disks, disk_count),
            buckets,
            janitor: Some(self.janitor.clone()),
            folder,
        })
    }
}

/// Runs a new registry on its own until a cluster exists, because the disks need the cluster's ID. Returns
/// `None` if stopped before that.
async fn find_cluster(
    shuckle: eggs_shuckle::Service,
    parts: &HostServicesConfig,
    listener: TcpListener,
    stop: &CancellationToken,
) -> Result<Option<ClusterId>, StartError> {
    let close = CancellationToken::new();
    let waiting = || Err("waiting for the other hosts".to_owned());
    let router = shuckle.router().merge(metrics::router(waiting)).merge(metrics::ready_router(waiting));
    let routes = shuckle.encrypted(Routes::from(router));
    let served = tokio::spawn(server::serve(listener, routes, close.clone()));
    systemd::ready();
    let found = tokio::select! {
        Err(error) = shuckle.found_or_join() => Err(error.into()),
        joined = Registry::join(&parts.shuckles, Some(parts.secret.clone()), None, stop) => match joined {
            Err(JoinError::Stopped { .. }) => Ok(None),
            joined => joined.map(|registry| Some(registry.cluster())).map_err(StartError::from),
        },
    };
    close.cancel();
    let _ = served.await;
    shuckle.stop().await;
    found
}
