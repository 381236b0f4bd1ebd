//! Starting, supervising and stopping all hosts of a cluster.

mod ready;
mod run_time;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_client::{AttributeChanges, Client, ClientBuilder, ClientError, ClusterSecret};
use eggs_daemon::registry::Registry;
use eggs_daemon::{BoxFuture, CancellationToken, DataDirectory, Secret, descriptors, metrics, server};
use eggs_proto::limits::REPLICAS;
use eggs_proto::{BlockServiceId, ClusterId, pb};
use eggs_shuckle_core::{Kind, findings};
use futures_util::future::{join_all, select_all};
use tokio::net::TcpListener;

use crate::error::{StartError, refused};
use crate::grown::{Grown, is_grown};
use crate::host::RunningHost;
use crate::hosts::Hosts;
use crate::layout::ClusterLayout;
use crate::manifest::DISKS_MAX;
use crate::named::{DiskPath, NamedDisk, NamedDiskState};
use crate::{copies, loss, mishaps, plan, repair};

/// Startup fails if it makes no progress for this long after the shards have finished their startup checks.
/// Time in which the process waits for the CPU does not count.
pub(crate) const READY_MAX: Duration = Duration::from_secs(60);
/// The shortest pause between two checks for readiness. A whole start takes about a tenth of a second.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(3);
/// Timeout for optional registry requests, so that they cannot delay a start or a stop.
const NOTE_MAX: Duration = Duration::from_secs(2);
/// Number of attempts to find one consecutive free port for each host.
const PORT_TRIES: usize = 100;

/// Configuration of the cluster to start.
#[derive(Debug, Clone)]
pub struct Config {
    /// The cluster's data directory. It is created if it is missing.
    pub data: PathBuf,
    /// The address on which the first host serves all its services. The other hosts use the subsequent port
    /// numbers. Port 0 picks free ports.
    pub listen: SocketAddr,
    /// The number of disks. If unset, an existing cluster keeps its disks, and a new one gets 8, or 3 per
    /// host with 3 hosts, or 2 per host with 5 hosts. If it is more than the cluster has, new disks are
    /// added.
    pub disks: Option<usize>,
    /// The number of replicas, which is also the number of hosts: 1, 3 or 5. If unset, an existing cluster
    /// keeps its number, and a new one gets 1.
    pub replicas: Option<u32>,
    /// Whether leaders serve reads based on a lease.
    pub read_lease: bool,
    /// The janitor's settings, or `None` to run without a janitor.
    pub janitor: Option<eggs_janitor::Settings>,
}

/// Settings added after 0.2.0. Programs build [`Config`] field by field, so it cannot gain fields.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct More {
    /// Buckets that every host serves in addition to its disks.
    pub buckets: Vec<eggs_cloud::Bucket>,
    /// Whether a new cluster is closed (requires logins) even if other machines can reach it.
    pub closed: bool,
    /// The name or address at which clients and the hosts themselves reach the cluster, and the first host's
    /// external port if it differs from the listening port.
    pub advertise: Option<(String, Option<u16>)>,
    /// The certificate that the dashboards show to browsers.
    pub certificate: eggs_dashboard::DashboardArgs,
    /// The URL of the S3 gateway that runs beside the cluster. The dashboards show it with new access keys.
    pub s3_endpoint: Option<String>,
    /// Disks at arbitrary paths, used instead of [`Config::disks`]. They are added to the cluster's existing
    /// disks, and remembered.
    pub disks: Vec<DiskPath>,
    /// Dead disks from `disks` to replace. A new disk is created at the path of each, if that path is empty
    /// and mounted.
    pub replaced: Vec<BlockServiceId>,
    /// Bytes of memory for the shards' rows, shared by all hosts. The value also applies to all clusters that
    /// this process starts later.
    pub metadata_memory: Option<u64>,
    /// The memory for the indexes of all disks.
    pub index: eggs_blockd::args::IndexArgs,
    /// Whether startup returns while shards are still running their startup checks. Requests then wait for
    /// their shards, and [`Cluster::ready`] waits for all of them.
    pub returns_unchecked: bool,
}

/// A running cluster. Stop it with [`Cluster::stop`]. Dropping it is equivalent to a crash, which loses no
/// acknowledged writes.
#[derive(Debug)]
pub struct Cluster {
    id: ClusterId,
    is_new: bool,
    is_ready: bool,
    /// See [`Cluster::awaited`].
    awaited: Option<String>,
    took: Duration,
    common: Hosts,
    /// The hosts. An entry is `None` if the host was stopped by [`Cluster::stop_host`].
    hosts: Vec<Option<RunningHost>>,
    stop: CancellationToken,
    // This field is last, so that the directory is released only after everything in it is closed.
    _directory: DataDirectory,
}

impl Cluster {
    /// Starts the cluster, and returns once it is ready to serve.
    ///
    /// # Errors
    /// Returns a one-line, human-readable error. Anything that could not be used is left unchanged.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Cluster, StartError>> {
        Cluster::start_with(config, More::default())
    }

    /// Starts the cluster like `start`, with additional settings.
    ///
    /// # Errors
    /// Fails like [`Cluster::start`], and also if a bucket that is new to the cluster cannot be used.
    pub fn start_with(config: Config, more: More) -> BoxFuture<'static, Result<Cluster, StartError>> {
        Box::pin(async move {
            let started = Instant::now();
            descriptors::raise_limit();
            metrics::install();
            check(&config, &more)?;
            let data = plan::absolute(&config.data);
            loss::check(&data, &plan::absolute_paths(&more))?;
            repair::repair(&data)?;
            // Run the steps that can fail without leaving anything on disk first.
            let (directory, listeners, layout) = if data.join("FORMAT").exists() {
                let directory = DataDirectory::open(&data, "embedded")?;
                let layout = ClusterLayout::plan(&data, directory.cluster(), &config, &more)?;
                (directory, bind(config.listen, layout.hosts).await?, layout)
            } else {
                DataDirectory::peek(&data, "embedded")?;
                let layout = ClusterLayout::plan(&data, None, &config, &more)?;
                let listeners = bind(config.listen, layout.hosts).await?;
                (DataDirectory::open(&data, "embedded")?, listeners, layout)
            };
            layout.check(directory.cluster())?;
            if let Some(cluster) = directory.cluster() {
                mishaps::refuse_older(&layout, cluster)?;
            }
            if let Some(bytes) = more.metadata_memory {
                eggs_consensus::set_memory(bytes / u64::from(layout.hosts.max(1)));
            }
            let secret = Secret::load_or_create(&data.join("secret"))?;
            let io_error = |error| StartError::Io { path: data.clone(), error };
            let addresses: Result<Vec<SocketAddr>, _> =
                listeners.iter().map(TcpListener::local_addr).collect();
            let addresses = addresses.map_err(io_error)?;
            let grown = Grown::read(&data)?;
            let common = Hosts {
                layout,
                secret,
                addresses,
                read_lease: config.read_lease,
                janitor: config.janitor,
                more,
                others: grown.as_ref().map(|grown| grown.others.clone()).unwrap_or_default(),
            };
            if let Some(grown) = grown {
                grown.check_reachable(&data, &common.shuckles()[0])?;
            }
            let layout = common.layout.clone();
            let opened = Cluster::open(common, listeners, directory).await;
            let mut cluster = opened.map_err(|error| loss::explain(&layout, error))?;
            if let Err(error) = cluster.complete().await {
                cluster.stop().await;
                return Err(error);
            }
            cluster.took = started.elapsed();
            Ok(cluster)
        })
    }

    /// Opens every host. For a new cluster, the first host's registry is opened first, because it founds the
    /// cluster and the others need its ID. The registries of a complete cluster are opened concurrently,
    /// because a damaged one has to contact the others.
    async fn open(
        common: Hosts,
        listeners: Vec<TcpListener>,
        mut directory: DataDirectory,
    ) -> Result<Cluster, StartError> {
        let (first, id) = match directory.cluster().filter(|_| common.layout.complete) {
            Some(id) => (None, id),
            None => {
                let first = common.open_shuckle(0, !common.layout.complete).await?;
                let id = first.cluster();
                let id = id.ok_or_else(|| StartError::Ended("the registry has no cluster id".to_owned()))?;
                (Some(first), id)
            }
        };
        let is_new = directory.cluster().is_none();
        directory.claim(id)?;
        let firsts = std::iter::once(first).chain(std::iter::repeat_with(|| None));
        let opening = (0..).zip(firsts).zip(listeners).map(|((number, shuckle), listener)| {
            let common = &common;
            async move {
                let shuckle = match shuckle {
                    Some(shuckle) => shuckle,
                    None => common.open_shuckle(number, false).await?,
                };
                common.start(number, id, shuckle, listener).await
            }
        });
        let mut hosts = Vec::new();
        let mut failure = None;
        for host in join_all(opening).await {
            match host {
                Ok(host) => hosts.push(Some(host)),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        let stop = CancellationToken::new();
        let cluster = Cluster {
            id,
            is_new,
            is_ready: false,
            awaited: None,
            took: Duration::ZERO,
            common,
            hosts,
            stop,
            _directory: directory,
        };
        match failure {
            None => Ok(cluster),
            Some(error) => {
                cluster.stop().await;
                Err(error)
            }
        }
    }

    /// Records the cluster's hosts and disks in its manifest, and waits until all of them are serving.
    async fn complete(&mut self) -> Result<(), StartError> {
        self.common.layout.learn_new_disks()?;
        let layout = &self.common.layout;
        if layout.has_foreign_disks() {
            let silent = || StartError::NotReady { what: "the registry is not responding".to_owned() };
            layout.refuse_unlisted(&self.map(READY_MAX).await.ok_or_else(silent)?)?;
        }
        let written = layout.manifest(BTreeSet::new()).write(&layout.data);
        written.map_err(|error| StartError::Io { path: layout.data.clone(), error })?;
        copies::refresh(layout);
        layout.leave_notes();
        if self.common.more.returns_unchecked && self.unchecked() > 0 {
            return Ok(());
        }
        self.ready().await
    }

    async fn map(&self, limit: Duration) -> Option<pb::ClusterMapReply> {
        let addresses = self.common.shuckles();
        let map = async {
            let secret = Some(self.common.secret.clone());
            let registry = Registry::join(&addresses, secret, Some(self.id), &self.stop).await.ok()?;
            loop {
                match registry.map(false).await {
                    Ok(map) => return Some(map),
                    Err(error) if error.is_fatal() => return None,
                    Err(_) => tokio::time::sleep(POLL_INTERVAL_MIN).await,
                }
            }
        };
        run_time::timeout(limit, map).await.flatten()
    }

    /// Saves the state that the next start needs.
    async fn save_for_next_start(&self) {
        // A cluster that never became ready may not have a manifest yet, and its registry may not know all
        // disks.
        if self.is_ready {
            self.note_free_places().await;
            copies::refresh(&self.common.layout);
        }
    }

    /// Records which disks are permanently gone, so that the next start may create new ones in their places.
    async fn note_free_places(&self) {
        let layout = &self.common.layout;
        let vacant = layout.vacant();
        if vacant.is_empty() && layout.named.is_empty() {
            return;
        }
        let Some(map) = self.map(NOTE_MAX).await else { return };
        let manifest = layout.manifest(layout.free(&map));
        let places = vacant.into_iter().filter(|n| manifest.free.contains(n)).collect::<Vec<_>>();
        if let Err(error) = manifest.write(&layout.data) {
            tracing::warn!(%error, "cannot record which disks were removed");
        } else if !places.is_empty() {
            tracing::info!(
                ?places,
                "disks were removed: the next start will create new ones to replace them"
            );
        }
    }

    /// The cluster's id.
    pub fn id(&self) -> ClusterId {
        self.id
    }

    /// Returns whether this start created the cluster.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns the address that the cluster listens on. With several hosts, this is the first host's address.
    pub fn address(&self) -> SocketAddr {
        self.common.addresses[0]
    }

    /// Returns the address of each host. These are also the addresses of shuckle.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.common.addresses
    }

    /// The name and address of each host.
    pub fn hosts(&self) -> impl Iterator<Item = (String, SocketAddr)> {
        (0..).map(ClusterLayout::name).zip(self.common.addresses.iter().copied())
    }

    /// Returns whether the cluster serves everyone who can reach it.
    pub fn is_open(&self) -> bool {
        // The hosts record that the cluster is closed in a file next to the secret.
        Secret::load(&self.data().join("secret")).is_ok_and(|secret| !secret.gate().is_closed())
    }

    /// Makes this process's user the owner of a new cluster's root directory, because that user could not
    /// otherwise write there through a mount. A root whose attributes were ever changed is left unchanged.
    pub fn own_root(&self) -> BoxFuture<'static, Result<(), ClientError>> {
        let uid = rustix::process::geteuid();
        let gid = rustix::process::getegid();
        // The client uses the cluster secret, so this user's login does not matter.
        let builder = self.client().timeout(NOTE_MAX);
        Box::pin(async move {
            if uid.is_root() {
                return Ok(());
            }
            let client = builder.connect().await?;
            let root = client.stat("/").await?;
            let is_new = root.uid == 0 && root.changed_at.is_unset();
            let changes = AttributeChanges {
                uid: Some(uid.as_raw()),
                gid: Some(gid.as_raw()),
                ..AttributeChanges::default()
            };
            if is_new { client.set_attributes("/", changes).await } else { Ok(()) }
        })
    }

    /// A client with the cluster secret.
    #[doc(hidden)]
    pub fn client(&self) -> ClientBuilder {
        Client::builder()
            .addresses(self.common.shuckles())
            .secret(ClusterSecret::new(self.common.secret.to_bytes()))
    }

    /// Returns the number of replicas, each of which is on its own host.
    pub fn replicas(&self) -> u32 {
        self.common.layout.hosts
    }

    /// Returns the number of disks, including lost ones.
    pub fn disks(&self) -> usize {
        let layout = &self.common.layout;
        (0..layout.disks).filter(|&n| !layout.is_retired(n)).count()
    }

    /// Returns whether the cluster has disks at explicitly given paths, from [`More::disks`].
    pub fn has_named_disks(&self) -> bool {
        !self.common.layout.named.is_empty()
    }

    /// Returns a human-readable line for each disk with an explicitly given path (a named disk) that was
    /// missing at startup.
    pub fn missing_disks(&self) -> Vec<String> {
        let line = |named: &NamedDisk| match &named.state {
            NamedDiskState::Missing(why) => {
                Some(format!("disk {} is missing at {}: {why}", named.id, named.path.display()))
            }
            _ => None,
        };
        self.common.layout.named.values().filter_map(line).collect()
    }

    /// Returns a human-readable line for each reason why the cluster has suspended deleting data until an
    /// admin checks it.
    pub async fn doubts(&self) -> Vec<String> {
        let found = self.map(NOTE_MAX).await.map(|map| findings::of(&map)).unwrap_or_default();
        let doubts = found
            .into_iter()
            .filter(|finding| matches!(finding.kind, Kind::ClockLeap | Kind::Copy | Kind::NewerBackup));
        doubts.map(|finding| finding.text).collect()
    }

    /// Returns the URL of the web dashboard.
    pub fn dashboard_url(&self) -> String {
        format!("http://{}/", self.address())
    }

    /// How long the start took.
    pub fn took(&self) -> Duration {
        self.took
    }

    /// Returns the cluster's data directory.
    pub fn data(&self) -> &Path {
        &self.common.layout.data
    }

    /// Waits until a part of the cluster stops unexpectedly, and returns the reason. The caller should then
    /// stop the rest.
    pub fn failed(&mut self) -> BoxFuture<'_, StartError> {
        Box::pin(async move {
            let hosts = self.hosts.iter_mut().flatten().map(|host| Box::pin(host.failed()));
            let hosts: Vec<_> = hosts.collect();
            if hosts.is_empty() {
                return StartError::Ended("no hosts are still running".to_owned());
            }
            select_all(hosts).await.0
        })
    }

    /// Cleanly stops one host, numbered from 0, while the others keep running. Does nothing if the host is
    /// already stopped.
    pub async fn stop_host(&mut self, host: usize) {
        if let Some(host) = self.hosts.get_mut(host).and_then(Option::take) {
            host.stop(true).await;
        }
    }

    /// Restarts a stopped host on its previous port. Does nothing if the host is running.
    ///
    /// # Errors
    /// See [`Cluster::start`].
    pub async fn start_host(&mut self, host: usize) -> Result<(), StartError> {
        let (Some(place), Some(&address)) = (self.hosts.get_mut(host), self.common.addresses.get(host))
        else {
            return Ok(());
        };
        if place.is_some() {
            return Ok(());
        }
        let listener = server::bind(address).await?;
        let number = u32::try_from(host).unwrap_or_default();
        let shuckle = self.common.open_shuckle(number, false).await?;
        *place = Some(self.common.start(number, self.id, shuckle, listener).await?);
        Ok(())
    }

    /// Stops accepting requests, finishes those in flight, and makes everything durable.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.save_for_next_start().await;
            // Report the disks' last changes before stopping any host, because the registry may lose its
            // majority as soon as the first host stops.
            join_all(self.hosts.iter().flatten().map(RunningHost::report_last_changes)).await;
            self.stop.cancel();
            let others_go_on = is_grown(self.data());
            join_all(self.hosts.into_iter().flatten().map(|host| host.stop(others_go_on))).await;
        })
    }
}

fn check(config: &Config, more: &More) -> Result<(), StartError> {
    if let Some(asked) = config.disks.filter(|disks| !(1..=DISKS_MAX).contains(disks)) {
        return Err(StartError::DiskCount { asked });
    }
    if let (Some(count), Some(disk)) = (config.disks, more.disks.first()) {
        let why = format!(
            "--disk cannot be combined with --disks {count}, which creates folders in the data directory: use only one of them"
        );
        return Err(refused(&disk.path, why));
    }
    if let Some(asked) = config.replicas.filter(|replicas| !REPLICAS.contains(replicas)) {
        return Err(StartError::ReplicaCount(asked));
    }
    if config.listen.ip().is_unspecified() && more.advertise.is_none() {
        return Err(StartError::Unspecified(config.listen));
    }
    Ok(())
}

/// Binds consecutive ports, one for each host.
async fn bind(first: SocketAddr, hosts: u32) -> Result<Vec<TcpListener>, StartError> {
    for _ in 0..PORT_TRIES {
        let listener = server::bind(first).await?;
        let chosen = listener.local_addr().map_err(|source| server::BindError { address: first, source })?;
        let mut listeners = vec![listener];
        for n in 1..hosts {
            let port = u16::try_from(n).ok().and_then(|n| chosen.port().checked_add(n));
            let Some(port) = port else { break };
            match server::bind(SocketAddr::new(chosen.ip(), port)).await {
                Ok(listener) => listeners.push(listener),
                Err(_) if first.port() == 0 => break,
                Err(error) => return Err(error.into()),
            }
        }
        if listeners.len() == hosts as usize {
            return Ok(listeners);
        }
        if first.port() != 0 {
            break;
        }
    }
    Err(StartError::Ports { address: first, hosts })
}
