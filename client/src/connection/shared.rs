//! State shared by all clones of a client: channels, the cluster map, the leaders, the clock, and the
//! sequence numbers of writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use eggs_client_core::keepalive::Keeper;
use eggs_client_core::latency::Latencies;
use eggs_client_core::quota::Budgets;
use eggs_client_core::reservations::Reservations;
use eggs_client_core::slow_hosts::SlowHosts;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::time::ClientClock;
use eggs_proto::{BlockServiceId, ClusterId, InodeId, Time, pb};
use eggs_wire::{AdaptiveHedging, Asker, Trust, entropy};
use eggs_wire_core::ask::Link as _;
use eggs_wire_core::lanes::Lanes;
use eggs_wire_core::leaders::Leaders;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::cache::Partition;
use crate::connection::ask::Slowed;
use crate::connection::caches::PeerCaches;
use crate::connection::holding::HoldsDriver;
use crate::connection::map::Map;
use crate::connection::offline::Offline;
use crate::connection::passes::{PassSource, PassState};
use crate::connection::peer::{DaemonConnections, Runtimes, connect};
use crate::connection::placement_cache::PlacementCache;
use crate::connection::request_limit::RequestLimit;
use crate::connection::sending::OutgoingBlocks;
use crate::connection::shared_holds::SharedHoldsDriver;
use crate::connection::tickets::TicketCache;
use crate::error::Result;
use crate::metrics::ClientCounters;
use crate::types::Options;

/// A map older than this is renewed in the background when it is used.
const MAP_AGE_MAX: Duration = Duration::from_secs(5);
/// Minimum interval between map requests to shuckle (the registry), however many tasks want a new map.
const MAP_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Timeout for renewing the map. The cached map stays in use meanwhile.
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);
/// How long other reads skip waiting for a block service after one read has timed out waiting for it.
const GIVEN_UP_FOR: Duration = Duration::from_secs(60);
/// Maximum number of cached connections. Their addresses come from cluster maps and from hints in replies.
const PEERS_MAX: usize = 4096;
/// Maximum number of damaged blocks that are remembered as already reported.
const REPORTED_MAX: usize = 4096;
/// Maximum number of long polls that this client has open at leaders. This is a quarter of the requests that
/// one connection carries, so lease renewals always get through.
const AWAITS_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct ClientShared {
    pub options: Options,
    pub cluster: ClusterId,
    cluster_bytes: Bytes,
    pub clock: Mutex<ClientClock>,
    /// Authenticates the cluster's hosts. If `None`, nothing is encrypted.
    pub trust: Option<Trust>,
    /// Whether the cluster has reported that it is closed (requires a login).
    pub is_closed: AtomicBool,
    /// The pass (access token) state, if the client uses a login or an access key.
    pub passes: Option<PassState>,
    peers: Mutex<BTreeMap<String, DaemonConnections>>,
    map: RwLock<Arc<Map>>,
    /// Tracks the replicas of all groups, and provides the client's monotonic clock.
    pub asker: Asker,
    /// The latest routes received from the registry. The task that renews them holds the lock.
    pub routes: tokio::sync::Mutex<pb::ClusterMapReply>,
    pub session_slots: Mutex<Lanes>,
    pub slowed: Arc<Slowed>,
    /// Reply times of shards.
    pub shard_patience: AdaptiveHedging,
    /// Reply times of the coordinator and the registry. Their requests can be long, which must not delay the
    /// failover of a shard.
    pub other_patience: AdaptiveHedging,
    pub awaits: tokio::sync::Semaphore,
    pub tickets: TicketCache,
    /// Caches the access areas of the directories in which files that share data were saved, with the time
    /// when the areas were read.
    pub areas: Mutex<BTreeMap<InodeId, (Instant, Vec<u64>)>>,

    turn: AtomicUsize,
    reported: Mutex<BTreeSet<(u64, u64)>>,
    /// Block services that a read timed out waiting for and that have not replied since, with the time of the
    /// timeout.
    given_up: Mutex<BTreeMap<BlockServiceId, Instant>>,
    /// Measured latencies of the block services.
    pub latencies: Mutex<Latencies>,
    /// Tracks which hosts are slow or unresponsive.
    pub slow_hosts: Mutex<SlowHosts>,
    pub sending: Mutex<OutgoingBlocks>,
    pub read_limit: RequestLimit,
    pub write_limit: RequestLimit,
    /// Whether this client's requests are maintenance traffic, as in [`pb::RequestHeader`].
    pub is_upkeep: AtomicBool,
    /// Files that are being written, and the task that keeps them from expiring.
    pub keeper: Mutex<Keeper>,
    pub keeping: Mutex<Option<AbortOnDropHandle<()>>>,
    pub reservations: Mutex<Reservations>,
    /// The time on the client's clock until which it sends no contents to wait in the metadata.
    pub waiting_paused_until: Mutex<Duration>,
    pub uses: super::in_use::Uses,
    pub tasks: TaskTracker,
    pub counters: ClientCounters,
    /// Set if this client reports its activity.
    pub reporter: Mutex<Option<Reporter>>,
    pub placings: Mutex<PlacementCache>,
    pub budgets: Mutex<Budgets>,
    /// The quotas within which this client is currently moving files by copying them.
    pub moves_within: Mutex<Vec<eggs_proto::InodeId>>,
    /// Locked while the usage of a quota is counted, so that concurrent callers share one count.
    pub counting: tokio::sync::Mutex<()>,
    pub runtimes: OnceLock<Runtimes>,
    /// The driver of this client's write delegations (holds) and its background task. Unset if the client
    /// does not use them.
    pub holding: OnceLock<(Arc<HoldsDriver>, AbortOnDropHandle<()>)>,
    /// The driver of this client's read delegations (shared holds) and its background task. Unset if the
    /// client does not use them.
    pub sharing: OnceLock<(Arc<SharedHoldsDriver>, AbortOnDropHandle<()>)>,
    pub partition: OnceLock<Partition>,
    pub caches: PeerCaches,
    pub offline: OnceLock<Offline>,
}

/// The state from which the next activity report is built.
#[derive(Debug)]
pub(crate) struct Reporter {
    /// Distinguishes this client from other clients of the same user.
    pub client: u64,
    /// The text fields that describe the sender, which are the same in every activity report.
    pub sender: pb::Activity,
    /// The counters at the start of the reporting period.
    pub before: pb::Activity,
    pub began: Instant,
}

pub(crate) fn wall() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Time(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}

impl ClientShared {
    pub fn new(
        options: Options,
        cluster: ClusterId,
        trust: Option<Trust>,
        source: Option<PassSource>,
    ) -> ClientShared {
        let leaders = Leaders::new(&options.shuckle, entropy() as usize);
        ClientShared {
            shard_patience: AdaptiveHedging::new(options.another_after),
            other_patience: AdaptiveHedging::new(options.another_after),
            options,
            cluster,
            // The cluster id is empty in `Hello`, before the cluster is known.
            cluster_bytes: ClusterId::from_bytes(&cluster.0)
                .map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id.0)),
            clock: Mutex::default(),
            trust,
            is_closed: AtomicBool::new(false),
            passes: source.map(PassState::new),
            peers: Mutex::default(),
            map: RwLock::new(Arc::new(Map::new(&pb::ClusterMapReply::default(), |_| None))),
            asker: Asker::new(leaders),
            routes: tokio::sync::Mutex::default(),
            session_slots: Mutex::default(),
            slowed: Arc::default(),
            awaits: tokio::sync::Semaphore::new(AWAITS_MAX),
            turn: AtomicUsize::new(entropy() as usize % 1024),
            tickets: TicketCache::default(),
            areas: Mutex::default(),
            reported: Mutex::default(),
            given_up: Mutex::default(),
            latencies: Mutex::default(),
            slow_hosts: Mutex::default(),
            sending: Mutex::default(),
            read_limit: RequestLimit::default(),
            write_limit: RequestLimit::default(),
            is_upkeep: AtomicBool::new(false),
            keeper: Mutex::default(),
            keeping: Mutex::default(),
            reservations: Mutex::default(),
            waiting_paused_until: Mutex::default(),
            uses: super::in_use::Uses::default(),
            tasks: TaskTracker::new(),
            counters: ClientCounters::default(),
            reporter: Mutex::default(),
            placings: Mutex::default(),
            budgets: Mutex::default(),
            moves_within: Mutex::default(),
            counting: tokio::sync::Mutex::default(),
            runtimes: OnceLock::new(),
            holding: OnceLock::new(),
            sharing: OnceLock::new(),
            partition: OnceLock::new(),
            caches: PeerCaches::default(),
            offline: OnceLock::new(),
        }
    }

    /// The time since this client began, by a monotonic clock.
    pub fn elapsed(&self) -> Duration {
        self.asker.now()
    }

    /// Returns the cluster's time, or this host's time if no server has sent its time yet.
    pub fn now(&self) -> Time {
        self.clock.lock().now(self.elapsed()).unwrap_or_else(wall)
    }

    /// Converts a caller's timestamp to the cluster instant that the caller means. If `at` is in the past by
    /// this host's clock but not by the cluster's, the host's clock is ahead, so the cluster's current time
    /// is returned.
    pub fn past(&self, at: Time) -> Time {
        let now = self.now();
        if at > now && at <= wall() { now } else { at }
    }

    /// The latest time that a server has sent.
    pub fn latest_server_time(&self) -> Time {
        self.clock.lock().heard()
    }

    pub fn header(&self) -> pb::RequestHeader {
        pb::RequestHeader {
            version: PROTOCOL_VERSION,
            time: self.latest_server_time().0,
            cluster_id: self.cluster_bytes.clone(),
            is_upkeep: self.is_upkeep.load(Ordering::Relaxed),
            ..pb::RequestHeader::default()
        }
    }

    /// Returns the header for a request that reads these blocks.
    pub fn header_for(&self, blocks: impl IntoIterator<Item = u64>) -> pb::RequestHeader {
        pb::RequestHeader { tickets: self.tickets.for_blocks(blocks), ..self.header() }
    }

    /// A counter that spreads readers over mirrors.
    pub fn turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    /// Whether this damaged block should be reported now. It is reported only once.
    pub fn first_report(&self, service: u64, block: u64) -> bool {
        let mut reported = self.reported.lock();
        reported.len() < REPORTED_MAX && reported.insert((service, block))
    }

    /// Returns whether this block was already reported, or will not be reported because the limit has been
    /// reached.
    pub fn is_reported(&self, service: u64, block: u64) -> bool {
        let reported = self.reported.lock();
        reported.len() >= REPORTED_MAX || reported.contains(&(service, block))
    }

    /// Records a successful fetch of `bytes` bytes and its latency.
    pub fn fetch_answered(&self, service: BlockServiceId, bytes: u32, took: Duration) {
        self.given_up.lock().remove(&service);
        self.latencies.lock().answered(service, bytes, took);
    }

    /// Records that a read timed out waiting for these services, so that other reads need not wait for them.
    pub fn give_up_waiting(&self, services: &[BlockServiceId]) {
        let mut given_up = self.given_up.lock();
        given_up.retain(|_, at| at.elapsed() < GIVEN_UP_FOR);
        given_up.extend(services.iter().map(|&service| (service, Instant::now())));
    }

    pub fn were_waited_for(&self, services: &[BlockServiceId]) -> bool {
        let given_up = self.given_up.lock();
        services.iter().all(|service| given_up.get(service).is_some_and(|at| at.elapsed() < GIVEN_UP_FOR))
    }

    pub fn peer(&self, address: &str) -> Result<DaemonConnections> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(address) {
            return Ok(peer.clone());
        }
        let peer = connect(self, address, self.trust.as_ref())?;
        if peers.len() < PEERS_MAX {
            peers.insert(address.to_owned(), peer.clone());
        }
        Ok(peer)
    }

    pub fn make_calls_on(&self, calls: Vec<Handle>) {
        self.runtimes.get_or_init(|| Runtimes { calls, bulk: Handle::current(), turn: 0.into() });
        self.connect_again();
    }

    /// Replaces the connections for metadata, after their settings have changed.
    pub fn connect_again(&self) {
        for peer in self.peers.lock().values_mut() {
            if let Ok(moved) = connect(self, &peer.dialed, self.trust.as_ref()) {
                let DaemonConnections { address, bulk, transfers, block_fetches, fetch_queue, .. } =
                    peer.clone();
                *peer = DaemonConnections { address, bulk, transfers, block_fetches, fetch_queue, ..moved };
            }
        }
    }

    /// If the whole cluster has a single port, as with `eggsctl up`, uses the connection that returned the
    /// map for that port. The address in the map may be unreachable from here if the port is forwarded.
    pub fn reuse_single_port_connection(&self, map: &pb::ClusterMapReply, answered: DaemonConnections) {
        // Check the number of replicas too. While a larger cluster is starting, its map may also list a
        // single port, but have been received from a different port.
        let registry = map.stores.iter().find(|store| {
            store.kind() == pb::StoreKind::StoreShuckle && store.replicas > 0 && map.replicas <= 1
        });
        if let Some(port) = registry.map(|store| store.address.as_str())
            && addresses(map).all(|address| address.is_empty() || address == port)
        {
            self.peers.lock().insert(port.to_owned(), DaemonConnections { address: port.into(), ..answered });
        }
    }

    /// Drops the connections to addresses that neither the map nor the settings name, for example because
    /// their hosts were replaced. A request in flight keeps its connection open until the request ends.
    fn forget_peers(&self, map: &pb::ClusterMapReply) {
        let settings = self.options.shuckle.iter().map(String::as_str);
        let of_buckets = map.block_services.iter().flat_map(|info| &info.also_at);
        let known: BTreeSet<&str> =
            addresses(map).chain(settings).chain(of_buckets.map(String::as_str)).collect();
        self.peers.lock().retain(|address, _| known.contains(address.as_str()));
    }

    /// Returns the cached map, however old it is.
    pub fn cached_map(&self) -> Arc<Map> {
        self.map.read().clone()
    }

    /// Returns the cached map, and renews it in the background if it is older than `MAP_AGE_MAX`.
    pub fn map(self: &Arc<Self>) -> Arc<Map> {
        let map = self.cached_map();
        if map.fetched.elapsed() > MAP_AGE_MAX {
            self.renew_soon(map.fetched);
        }
        map
    }

    /// Renews the map in the background, unless a renewal is already running.
    pub fn renew_soon(self: &Arc<Self>, seen: Instant) {
        if self.routes.try_lock().is_err() {
            return;
        }
        let shared = self.clone();
        self.tasks.spawn(async move {
            if let Err(error) = shared.renew(seen).await {
                tracing::debug!(%error, "cluster map not renewed");
            }
        });
    }

    /// Fetches the cluster map from the registry, unless it was renewed since `seen`. Stops waiting after
    /// `patience`, in which case the old map stays in use.
    pub async fn renew_within(self: &Arc<Self>, seen: Instant, patience: Duration) {
        let shared = self.clone();
        let renewing = self.tasks.spawn(async move { shared.renew(seen).await });
        let _ = tokio::time::timeout(patience, renewing).await;
    }

    /// Fetches the cluster map from the registry, unless another task did so since `seen`.
    async fn renew(self: &Arc<Self>, seen: Instant) -> Result<()> {
        let mut routes = self.routes.lock().await;
        let fetched = self.map_time();
        if fetched > seen || (fetched == seen && seen.elapsed() < MAP_INTERVAL_MIN) {
            return Ok(());
        }
        self.renew_routes(&mut routes, RENEW_TIMEOUT).await.inspect_err(|_| {
            // Mark the old map as fresh, so that the tasks queued behind this one do not each retry an
            // offline registry.
            let mut map = Map::clone(&self.cached_map());
            map.fetched = Instant::now();
            *self.map.write() = Arc::new(map);
        })
    }

    /// Returns when the cached map was fetched.
    pub fn map_time(&self) -> Instant {
        self.map.read().fetched
    }

    /// Installs a new cluster map.
    pub fn learn(&self, reply: &pb::ClusterMapReply) {
        self.learn_access(reply.access.as_ref());
        if let Some(trust) = &self.trust {
            trust.learn_level(reply.level);
        }
        self.keep_addresses(reply);
        self.asker.leaders(|leaders| leaders.follow(reply, self.elapsed()));
        self.forget_peers(reply);
        let map = Map::new(reply, |address| if address.is_empty() { None } else { self.peer(address).ok() });
        *self.map.write() = Arc::new(map);
    }
}

/// The addresses of all metadata daemons (stores) and block services.
fn addresses(map: &pb::ClusterMapReply) -> impl Iterator<Item = &str> {
    let stores = map.stores.iter().map(|store| store.address.as_str());
    stores.chain(map.block_services.iter().map(|service| service.address.as_str()))
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::shard_service_client::ShardServiceClient;
    use eggs_proto::pb::shard_service_server::{ShardService, ShardServiceServer};
    use tokio::net::TcpListener;
    use tokio::sync::Notify;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response, Status};

    use super::*;

    /// A fake shard that replies when the test tells it to.
    #[derive(Default)]
    struct FakeShard {
        asked: Notify,
        answer: Notify,
    }

    #[tonic::async_trait]
    impl ShardService for FakeShard {
        async fn call(&self, _: Request<pb::ShardRequest>) -> Result<Response<pb::ShardReply>, Status> {
            self.asked.notify_one();
            self.answer.notified().await;
            Ok(Response::new(pb::ShardReply::default()))
        }
    }

    #[tokio::test]
    async fn new_map_drops_stale_connections_but_not_requests_in_flight() {
        let shard = Arc::new(FakeShard::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server =
            tonic::transport::Server::builder().add_service(ShardServiceServer::from_arc(shard.clone()));
        let _server = AbortOnDropHandle::new(tokio::spawn(async move {
            server.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
        }));

        let shared = ClientShared::new(Options::new("registry:1"), ClusterId([1; 16]), None, None);
        let map = |shard: &str, disk: &str| pb::ClusterMapReply {
            stores: vec![pb::StoreInfo { address: shard.to_owned(), ..Default::default() }],
            block_services: vec![pb::BlockServiceInfo {
                id: 1,
                address: disk.to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let connected = || shared.peers.lock().keys().cloned().collect::<Vec<_>>();
        shared.learn(&map(&address, "disk:1"));
        for address in [address.as_str(), "registry:1", "hint:1"] {
            shared.peer(address).unwrap();
        }
        let mut client = ShardServiceClient::new(shared.peer(&address).unwrap().meta);
        let call = tokio::spawn(async move { client.call(pb::ShardRequest::default()).await });
        shard.asked.notified().await;
        assert_eq!(connected().len(), 4);

        shared.learn(&map("new:1", "disk:2"));
        assert_eq!(connected(), ["disk:2", "registry:1"]);
        shard.answer.notify_one();
        call.await.unwrap().unwrap();
    }
}
