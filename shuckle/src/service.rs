//! Opens, runs and stops the registry: directory, secret, replica, founding or joining.

use eggs_daemon::BoxFuture;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use eggs_consensus::{ConsensusError, Event, GroupId, Handle, PeerHandler, Role, Views};
use eggs_daemon::clock::Stopwatch;
use eggs_daemon::directory::DirectoryError;
use eggs_daemon::registry::{JoinError, RegistryCallError};
use eggs_daemon::secret::SecretError;
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{CancellationToken, DataDirectory, Secret};
use eggs_dashboard::Dashboard;
use eggs_proto::limits::{GRACE, KEPT_AT_FIRST, LEVEL, MESSAGE_BYTES_MAX, REPLICAS, STALE_AFTER};
use eggs_proto::pb::registry_command::Command;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_service_server::{RegistryService, RegistryServiceServer};
use eggs_proto::{ClusterId, Message, RegistryError, ServiceError, SessionId, StoreId, pb};
use eggs_replica::{Reported, StartError, Store};
use eggs_shuckle_core::{Health, RegistryMachine};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::joining::{FoundingDecision, FoundingPeers, Greeting, judge};
use crate::registry::{self, Registry};
use crate::web;

/// The registry's consensus group.
pub const GROUP: GroupId = GroupId::SHUCKLE;

/// How often the planner runs.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for updating the cluster metrics, which requires the whole map.
const GAUGES_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before the planner runs after a change was logged, since more changes often follow.
const NEWS_PAUSE: Duration = Duration::from_millis(20);
/// The pause between attempts to contact the peers while there is no cluster yet.
const GREET_INTERVAL: Duration = Duration::from_millis(200);
/// How often missing peers are logged.
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);
/// Timeout for creating a cluster. A group with one member elects its leader immediately, so only a hung disk
/// should reach this limit.
const FOUND_MAX: Duration = Duration::from_secs(60);
const FOUND_PAUSE: Duration = Duration::from_millis(2);
/// The default number of replicas for a cluster that is created with three or more peers, so that one host
/// may be lost.
const REPLICAS_OF_MANY: u32 = 3;

/// Returns how long a new cluster keeps everything that is deleted, regardless of policies. Tests cannot wait
/// an hour, so they set a shorter time with an environment variable, which is read only when a cluster is
/// created.
fn grace() -> Duration {
    let seconds = std::env::var("EGGS_TEST_GRACE_SECONDS").ok().and_then(|seconds| seconds.parse().ok());
    let Some(seconds) = seconds else { return GRACE };
    let grace = Duration::from_secs(seconds).clamp(Duration::from_secs(1), GRACE);
    tracing::warn!(
        ?grace,
        "EGGS_TEST_GRACE_SECONDS is set, which is only for tests: this cluster will always erase deleted files early"
    );
    grace
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The settings of a registry.
#[derive(Debug, Clone)]
pub struct Config {
    /// The registry's data directory, which is created if it does not exist.
    pub directory: PathBuf,
    pub secret: SecretSource,
    /// The name of the registry's host. Everything on one host can fail together.
    pub host: String,
    /// The HOST:PORT at which others reach this registry.
    pub advertised: String,
    /// The HOST:PORT of every shuckle that the cluster starts with, including this one. The first one creates
    /// the cluster. If the list is empty, this shuckle creates it alone. Once the directory is part of a
    /// cluster, the list only helps to find the others if all of them have moved.
    pub peers: Vec<String>,
    /// The number of replicas that every group should have. It is used when the cluster is created and must
    /// stay the same, even after `eggsctl shard set-replicas`. 0 means the cluster's own number, which for a
    /// new cluster is 1, or 3 with three or more peers.
    pub replicas: u32,
    /// Whether to create a closed cluster, which serves only known callers. This has no effect on an existing
    /// cluster.
    pub closed: bool,
    /// How long a store may be silent before other stores take over its replicas.
    pub replace_after: Duration,
    /// Let a leader with a lease answer reads without asking the others.
    pub read_lease: bool,
    pub snapshot_bytes_per_second: u64,
    /// How long a new leader trusts its rows about hosts that have not reported yet: [`Config::PATIENCE`], or
    /// zero if this process runs the whole cluster.
    pub patience: Duration,
}

impl Config {
    /// How long a new leader waits for heartbeats (`patience`) if the cluster's daemons are separate
    /// processes.
    pub const PATIENCE: Duration = STALE_AFTER;
    /// The default for `replace_after`, which is longer than a machine takes to reboot.
    pub const REPLACE_AFTER: Duration = eggs_shuckle_core::REPLACE_AFTER;
}

/// The source of the cluster secret.
#[derive(Debug, Clone)]
pub enum SecretSource {
    /// The secret is known already, as in an embedded cluster.
    Given(Secret),
    /// The secret is in this file. If the file does not exist, the shuckle that may create the cluster
    /// creates it.
    File(PathBuf),
    /// The file `secret` in the data directory, which is created if it does not exist. This cannot be used
    /// with peers.
    InDirectory,
}

/// The reasons why the registry cannot run. Each message is one line.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("{0}: every host in --peers needs a copy of the secret file that the first of them creates")]
    NoSecret(SecretError),
    #[error("with --peers, --secret-file FILE is needed: the same file on every host")]
    WhichSecret,
    #[error("{0}: is the secret file the same as on the other hosts?")]
    OtherSecret(RegistryCallError),
    #[error("{0} replicas: the number must be 1, 3 or 5")]
    Replicas(u32),
    #[error(
        "the cluster was created with --replicas {founded}, not {asked}: use the original value, or omit the option"
    )]
    OtherReplicas { founded: u32, asked: u32 },
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("the registry in {directory} is damaged: {what}")]
    Damaged { directory: String, what: String },
    #[error(
        "{directory} belongs to cluster {cluster} and has no replica of the registry: specify the addresses of other replicas with --peers"
    )]
    Alone { directory: String, cluster: ClusterId },
    #[error("the cluster cannot be created: {0}")]
    Founding(String),
    #[error("cannot get random numbers for a cluster id: {0}")]
    Entropy(String),
}

/// Adds advice if the other shuckles have another secret.
fn about_secret(error: StartError) -> OpenError {
    match error {
        StartError::Registry(RegistryCallError::Refused { address, error })
        | StartError::Join(JoinError::Call(RegistryCallError::Refused { address, error }))
            if error.code == RegistryError::Unauthorized.code() =>
        {
            OpenError::OtherSecret(RegistryCallError::Refused { address, error })
        }
        error => error.into(),
    }
}

/// A replica of the registry.
#[derive(Debug)]
pub struct Service {
    registry: Registry,
    dashboard: Dashboard,
    store: Arc<Store>,
    peers: FoundingPeers,
    advertised: String,
    replicas: u32,
    closed: bool,
    directory: String,
    failed: Arc<AtomicBool>,
    /// The [`Config::patience`] to use the next time this replica becomes the leader.
    patience: Arc<Mutex<Duration>>,
}

impl Service {
    /// Opens the registry in its directory. Founds a cluster if the directory is new and there are no peers.
    ///
    /// # Errors
    /// If the directory or the secret cannot be used, or the stored data cannot be read.
    pub fn open(config: Config) -> BoxFuture<'static, Result<Service, OpenError>> {
        Box::pin(async move {
            if config.replicas != 0 && !REPLICAS.contains(&config.replicas) {
                return Err(OpenError::Replicas(config.replicas));
            }
            let mut peers = FoundingPeers::new(&config.peers, &config.advertised);
            let secret = secret(&config, &peers)?;
            peers.connect(&secret);
            let stopwatch = Stopwatch::start();
            let patience = config.patience;
            let replace_after = config.replace_after;
            let next_patience = Arc::new(Mutex::new(patience));
            let current = Arc::clone(&next_patience);
            let begin =
                move || Health::new(stopwatch.now(), *current.lock()).with_replace_after(replace_after);
            let health = Arc::new(Mutex::new(begin()));
            let heard = Arc::clone(&health);
            let on_event = move |event| {
                // The consensus thread reports this before a new leader gets its first request.
                if let Event::Role(GROUP, Role::Leader { .. }) = event {
                    *heard.lock() = begin();
                }
            };
            // List this shuckle first, because a shuckle with a replica already knows the cluster.
            let shuckle = std::iter::once(&config.advertised).chain(peers.addresses()).cloned().collect();
            let settings = eggs_replica::Config {
                data: config.directory.clone(),
                host: config.host,
                secret: secret.clone(),
                shuckle,
                read_lease: config.read_lease,
                snapshot_bytes_per_second: config.snapshot_bytes_per_second,
            };
            let machine = |group| (group == GROUP).then_some(RegistryMachine);
            let open =
                move || Store::open(settings.with_kind(pb::StoreKind::StoreShuckle), machine, on_event);
            let opened = tokio::task::spawn_blocking(open).await;
            let store = Arc::new(opened.map_err(|error| OpenError::Founding(error.to_string()))??);
            store.reachable_at(&config.advertised);
            let registry =
                Registry::new(&store, secret.clone(), patience, stopwatch, health, &config.advertised);
            let service = Service {
                dashboard: Dashboard::new(registry.clone(), &secret, &config.directory, &config.advertised),
                registry,
                store,
                peers,
                advertised: config.advertised,
                replicas: config.replicas,
                closed: config.closed,
                directory: config.directory.display().to_string(),
                failed: Arc::default(),
                patience: next_patience,
            };
            service.begin().await?;
            Ok(service)
        })
    }

    /// Resumes from the contents of the data directory.
    async fn begin(&self) -> Result<(), OpenError> {
        let handle = self.store.handle();
        let cluster = self.registry.cluster();
        let status = handle.status().await.into_iter().find(|status| status.group == GROUP);
        let Some(status) = status else {
            return match cluster {
                None if self.peers.is_empty() => self.found().await,
                // There is no replica yet. The peers are asked about their cluster later, once the port is
                // open.
                None => Ok(()),
                Some(_) if !self.peers.is_empty() => Ok(()),
                Some(cluster) => Err(OpenError::Alone { directory: self.directory.clone(), cluster }),
            };
        };
        let damaged = |what: String| OpenError::Damaged { directory: self.directory.clone(), what };
        let rows = handle.local(|views: &Views<'_>, _| views.local(GROUP).map(eggs_shuckle_core::hello));
        let rows = rows.await.map_err(|error| damaged(error.to_string()))?;
        // The replica waits for its first snapshot.
        let Some(hello) = rows else { return Ok(()) };
        let hello = hello.map_err(|error| damaged(error.to_string()))?;
        // SU-6: tell the port whether the cluster is closed before serving.
        self.registry.learn(hello.as_ref().and_then(|hello| hello.access.as_ref()));
        // Use the last known addresses of the other replicas, since there is no other source without a
        // leader.
        let before = self.registry.last_map().await.map_err(|error| damaged(error.message))?;
        let shuckles = before.stores.iter().filter(|info| info.kind() == pb::StoreKind::StoreShuckle);
        handle.addresses(shuckles.map(|info| (StoreId(info.id), info.address.clone())).collect());
        self.store.quorum().remember(Arc::new(before));
        match hello {
            Some(hello) => {
                let theirs = ClusterId::from_bytes(&hello.cluster_id);
                if let (Some(ours), Some(theirs)) =
                    (cluster, theirs.filter(|theirs| Some(*theirs) != cluster))
                {
                    let what = format!(
                        "its FORMAT file belongs to cluster {ours}, but its log belongs to cluster {theirs}"
                    );
                    return Err(damaged(what));
                }
                self.check_replicas(hello.replicas)
            }
            // Creating the cluster was interrupted, so finish it.
            None if status.membership.voters == [handle.store()] => self.found().await,
            None => Ok(()),
        }
    }

    fn check_replicas(&self, founded: u32) -> Result<(), OpenError> {
        match self.replicas {
            0 => Ok(()),
            asked if asked == founded => Ok(()),
            asked => Err(OpenError::OtherReplicas { founded, asked }),
        }
    }

    /// Creates the cluster, or finishes creating it. The group gets its first record before the directory
    /// gets the cluster's id, and the directory gets the id before the log does (SU-1). This order lets
    /// creation resume after a crash at any point.
    async fn found(&self) -> Result<(), OpenError> {
        let handle = self.store.handle();
        handle.found(vec![(GROUP, vec![handle.store()])]);
        let founding = async {
            while !handle.status().await.iter().any(|status| status.group == GROUP) {
                tokio::time::sleep(FOUND_PAUSE).await;
            }
            let cluster = match self.registry.cluster() {
                Some(cluster) => cluster,
                None => new_cluster_id()?,
            };
            self.store.claim(cluster, LEVEL)?;
            self.log_founding(handle, cluster).await
        };
        let founded = tokio::time::timeout(FOUND_MAX, founding).await;
        founded.unwrap_or_else(|_| Err(OpenError::Founding("its log makes no progress".to_owned())))
    }

    async fn log_founding(&self, handle: &Handle, cluster: ClusterId) -> Result<(), OpenError> {
        let replicas = match self.replicas {
            0 if self.peers.len() + 1 >= REPLICAS_OF_MANY as usize => REPLICAS_OF_MANY,
            0 => 1,
            asked => asked,
        };
        let id = Bytes::copy_from_slice(&cluster.0);
        let found = pb::FoundCluster {
            cluster_id: id.clone(),
            replicas,
            level: LEVEL,
            keep_ns: nanoseconds(KEPT_AT_FIRST),
            grace_ns: nanoseconds(grace()),
            // Create the cluster as closed if its secret comes from a closed cluster, because that secret
            // already makes all ports of this host refuse unauthenticated callers.
            closed: self.closed || self.registry.is_closed(),
        };
        let command = Some(Command::Found(found));
        let command = Bytes::from(pb::RegistryCommand { command, ..Default::default() }.encode_to_vec());
        loop {
            let command = command.clone();
            match handle.write(GROUP, SessionId(0), 0, move |_, _| Ok(command)).await {
                // This replica will elect itself in a moment.
                Err(ConsensusError::NotLeader { .. } | ConsensusError::Busy) => {
                    tokio::time::sleep(FOUND_PAUSE).await;
                }
                Err(error) => return Err(OpenError::Founding(error.to_string())),
                Ok(applied) => match registry::decode(applied) {
                    Ok(Answer::Hello(hello)) if hello.cluster_id == id => {
                        self.registry.learn(hello.access.as_ref());
                        tracing::info!(%cluster, replicas, closed = self.closed, "created a cluster");
                        return self.check_replicas(hello.replicas);
                    }
                    Ok(Answer::Error(error)) | Err(error) => return Err(OpenError::Founding(error.message)),
                    Ok(other) => return Err(OpenError::Founding(format!("answered with {other:?}"))),
                },
            }
        }
    }

    /// Returns the cluster id, once it is known. It is known immediately if the cluster was created here or
    /// known before.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.registry.cluster()
    }

    /// Returns the stores of the cluster as this registry last knew them, without contacting other hosts.
    pub fn known_stores(&self) -> BoxFuture<'_, Vec<pb::StoreInfo>> {
        Box::pin(async move { self.registry.last_map().await.unwrap_or_default().stores })
    }

    /// Call this when the process no longer runs the whole cluster. A new leader then waits for heartbeats
    /// before it considers a host down.
    pub fn expect_other_hosts(&self) {
        *self.patience.lock() = Config::PATIENCE;
    }

    /// Returns the request handler, for callers in the same process.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// The gRPC service, the dashboard and the API. The process adds /metrics and /healthz
    /// ([`eggs_daemon::metrics::router`]) and the `peer_streams`, once for all of its services.
    pub fn router(&self) -> Router {
        let service = RegistryServiceServer::new(Rpc(self.registry.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let web = self.dashboard.with_sessions(web::router(self.registry.clone()));
        server::grpc(service).merge(web).merge(self.dashboard.router())
    }

    /// The handler for the other replicas of the registry.
    pub fn peers(&self) -> PeerHandler {
        self.store.peers()
    }

    /// Lets the port speak TLS with other hosts and with browsers.
    pub fn encrypted(&self, routes: Routes) -> Routes {
        self.store.encrypted(routes, &self.advertised).with_pages(Arc::new(self.dashboard.clone()))
    }

    pub fn dashboard(&self) -> &Dashboard {
        &self.dashboard
    }

    /// Returns a health check for this daemon. It does not reflect the cluster's health, because a failing
    /// /healthz restarts the daemon.
    pub fn health(&self) -> impl Fn() -> Result<(), String> + Send + Sync + 'static {
        let failed = Arc::clone(&self.failed);
        let store = Arc::downgrade(&self.store);
        move || {
            if failed.load(Ordering::Relaxed) {
                return Err("failed".to_owned());
            }
            store.upgrade().ok_or_else(|| "stopping".to_owned())?.health()
        }
    }

    /// Joins the cluster and stays part of it until `stop`, leading when elected. The port must be served
    /// meanwhile. Hands over leadership before returning.
    ///
    /// # Errors
    /// If storage has failed, or on an error that retrying cannot fix.
    pub fn run<'a>(&'a self, stop: CancellationToken) -> BoxFuture<'a, Result<(), OpenError>> {
        Box::pin(async move {
            let result = tokio::select! {
                result = self.take_part(stop) => result,
                () = self.plan() => Ok(()),
                () = self.gauges() => Ok(()),
                () = Box::pin(self.registry.keep_ways()) => Ok(()),
                () = self.find_others() => Ok(()),
            };
            if result.is_err() {
                self.failed.store(true, Ordering::Relaxed);
            }
            result
        })
    }

    async fn take_part(&self, stop: CancellationToken) -> Result<(), OpenError> {
        if self.registry.cluster().is_none() {
            tokio::select! {
                begun = self.found_or_join() => begun?,
                () = stop.cancelled() => return Ok(()),
            }
        }
        let Some(joined) = self.store.join(false, &stop).await.map_err(about_secret)? else { return Ok(()) };
        self.check_replicas(joined.registry.replicas())?;
        self.registry.joined(joined.clone());
        self.warn_if_open();
        let reported = || -> BoxFuture<'_, Reported> { Box::pin(std::future::ready(Reported::default())) };
        let served = self.store.serve(&joined, &self.advertised, &reported, stop).await;
        served.map_err(about_secret)
    }

    fn warn_if_open(&self) {
        if self.registry.is_closed() {
            return;
        }
        if self.closed {
            tracing::warn!("the settings say `closed`, but this cluster was created open, and is still open");
        }
        tracing::warn!(
            "this cluster is open: anyone who can reach its ports can read, change and delete files. `eggsctl close` closes it"
        );
    }

    /// Waits until this shuckle has created the cluster, or has left that to another one. The port must be
    /// served meanwhile.
    ///
    /// # Errors
    /// If creating the cluster fails.
    pub async fn found_or_join(&self) -> Result<(), OpenError> {
        if !self.peers.listed {
            // Joining is right for a host that is added to a cluster. Warn anyway, because if no peer
            // recognises itself in the list, none creates a cluster.
            let address = &self.advertised;
            let peers = self.peers.addresses().cloned().collect::<Vec<_>>().join(", ");
            tracing::warn!(
                address,
                peers,
                "the advertised address is not in --peers: this shuckle joins their cluster, and does not create one"
            );
        }
        let mut complained: Option<tokio::time::Instant> = None;
        loop {
            let waits = match judge(self.peers.first, &self.peers.greet().await) {
                FoundingDecision::Found => return self.found().await,
                FoundingDecision::Join => return Ok(()),
                FoundingDecision::Wait(waits) => waits,
            };
            if complained.is_none_or(|at| at.elapsed() >= COMPLAIN_EVERY) {
                complained = Some(tokio::time::Instant::now());
                tracing::warn!(%waits, "this shuckle will create the cluster once all other peers report that they do not belong to one");
            }
            tokio::time::sleep(GREET_INTERVAL).await;
        }
    }

    /// Runs the planner about once a second, and soon after something was logged. Never returns.
    async fn plan(&self) {
        loop {
            tokio::select! {
                () = tokio::time::sleep(LOOK_INTERVAL) => {}
                () = self.registry.news() => tokio::time::sleep(NEWS_PAUSE).await,
            }
            if let Err(error) = self.registry.plan().await
                && self.registry.leads()
            {
                tracing::warn!(error = error.message, "the planned changes cannot be logged");
            }
        }
    }

    /// Searches for the other replicas while this one knows no leader, because the listed peers may have
    /// moved since they last registered. Never returns.
    async fn find_others(&self) {
        let handle = self.store.handle();
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let Some(ours) = self.registry.cluster().filter(|_| !handle.hears_leader(GROUP)) else {
                continue;
            };
            let found =
                self.peers.greet().await.into_iter().filter_map(|(address, greeting)| match greeting {
                    Greeting::Cluster(cluster, Some(store)) if cluster == ours => Some((store, address)),
                    _ => None,
                });
            let found: Vec<(StoreId, String)> = found.filter(|(store, _)| *store != handle.store()).collect();
            handle.found_at(found);
        }
    }

    /// Keeps the metrics current. Never returns.
    async fn gauges(&self) {
        const LEADS: &str = "eggs_shuckle_leader";
        // Several registries can run in one process. The labels match the consensus metrics.
        let store = format!("{:016x}", self.store.handle().store().0);
        let mut is_shown = false;
        loop {
            let leads = f64::from(u8::from(self.registry.leads()));
            metrics::gauge!(LEADS, "kind" => "shuckle", "store" => store.clone()).set(leads);
            // Only the leader exports the cluster metrics, so that a query over all hosts finds exactly one
            // value, which is current.
            let pause = match self.registry.known_here().await {
                Some(known) => {
                    known.record();
                    is_shown = true;
                    GAUGES_INTERVAL
                }
                None => {
                    if std::mem::take(&mut is_shown) {
                        eggs_daemon::metrics::withdraw(|name| name.contains("_shuckle_") && name != LEADS);
                    }
                    LOOK_INTERVAL
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Finishes the accepted requests, makes everything durable and closes the data directory.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Service { store, .. } = self;
            if let Some(store) = Arc::into_inner(store) {
                let _ = tokio::task::spawn_blocking(|| store.stop()).await;
            }
        })
    }
}

/// Loads or creates the cluster secret. If there are peers, only the one that may create the cluster creates
/// a secret, so that there is only one.
fn secret(config: &Config, peers: &FoundingPeers) -> Result<Secret, OpenError> {
    match &config.secret {
        SecretSource::Given(secret) => Ok(secret.clone()),
        SecretSource::File(path) if peers.first => Ok(Secret::load_or_create(path)?),
        SecretSource::File(path) => Secret::load(path).map_err(OpenError::NoSecret),
        SecretSource::InDirectory if !peers.is_empty() => Err(OpenError::WhichSecret),
        SecretSource::InDirectory => {
            // Open the data directory first, so that the secret is created only in a directory that belongs
            // to this daemon.
            let directory = DataDirectory::open(&config.directory, "shuckle")?;
            Ok(Secret::load_or_create(&directory.path().join("secret"))?)
        }
    }
}

fn new_cluster_id() -> Result<ClusterId, OpenError> {
    loop {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|error| OpenError::Entropy(error.to_string()))?;
        // Retry if the id is all zeros, which means no cluster.
        if let Some(cluster) = ClusterId::from_bytes(&bytes) {
            return Ok(cluster);
        }
    }
}

struct Rpc(Registry);

#[tonic::async_trait]
impl RegistryService for Rpc {
    async fn call(
        &self,
        request: Request<pb::RegistryRequest>,
    ) -> Result<Response<pb::RegistryReply>, Status> {
        self.0.call(request).await.map(Response::new)
    }
}
