//! What all clones of a client share: channels, the cluster map, the leaders, the clock, and the numbers of writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use eggs_client_core::keepalive::Keeper;
use eggs_client_core::latency::Latencies;
use eggs_client_core::quota::Budgets;
use eggs_client_core::reservations::Reservations;
use eggs_client_core::silence::Silences;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::time::ClientClock;
use eggs_proto::{BlockServiceId, ClusterId, InodeId, Time, pb};
use eggs_wire::{Asker, Patience, Trust, entropy};
use eggs_wire_core::ask::Link as _;
use eggs_wire_core::lanes::Lanes;
use eggs_wire_core::leaders::Leaders;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::cache::Partition;
use crate::connection::ask::Slowed;
use crate::connection::caches::Caches;
use crate::connection::holding::Holding;
use crate::connection::map::Map;
use crate::connection::offline::Offline;
use crate::connection::passes::{Passes, Source};
use crate::connection::peer::{Peer, Runtimes, connect};
use crate::connection::placement_cache::PlacementCache;
use crate::connection::request_limit::RequestLimit;
use crate::connection::sending::Sending;
use crate::connection::shared_holds::Sharing;
use crate::connection::tickets::TicketCache;
use crate::error::Result;
use crate::metrics::Counters;
use crate::types::Options;

/// A map older than this is renewed in the background when it is used.
const MAP_AGE_MAX: Duration = Duration::from_secs(5);
/// However many ask at once, shuckle is asked this often at most.
const MAP_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// A renewal takes this long at most; the map at hand serves meanwhile.
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);
/// For this long after a read has waited in vain for a block service, other reads do not wait for it.
const GIVEN_UP_FOR: Duration = Duration::from_secs(60);
/// Connections kept at most; addresses come from maps and hints.
const PEERS_MAX: usize = 4096;
/// Damaged blocks remembered as reported.
const REPORTED_MAX: usize = 4096;
/// Reads that leaders keep for this client: a quarter of the requests that one connection carries, so renewals always get through.
const AWAITS_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct Shared {
    pub options: Options,
    pub cluster: ClusterId,
    cluster_bytes: Bytes,
    pub clock: Mutex<ClientClock>,
    /// Identifies the hosts of the cluster. Without it, nothing is encrypted.
    pub trust: Option<Trust>,
    /// The cluster has said that it is closed.
    pub is_closed: AtomicBool,
    /// Of a client with a login or an access key.
    pub passes: Option<Passes>,
    peers: Mutex<BTreeMap<String, Peer>>,
    map: RwLock<Arc<Map>>,
    /// The replicas of all groups, and the client's even clock.
    pub asker: Asker,
    /// The last routes that shuckle has sent. The task that renews them holds the lock.
    pub routes: tokio::sync::Mutex<pb::ClusterMapReply>,
    pub lanes: Mutex<Lanes>,
    pub slowed: Arc<Slowed>,
    /// Reply times of shards.
    pub shard_patience: Patience,
    /// Reply times of the coordinator and the registry. Their requests can be long, which must not delay the failover of a shard.
    pub other_patience: Patience,
    pub awaits: tokio::sync::Semaphore,
    pub tickets: TicketCache,
    /// The areas of directories that files have borrowed into, and when they were read.
    pub areas: Mutex<BTreeMap<InodeId, (Instant, Vec<u64>)>>,

    turn: AtomicUsize,
    reported: Mutex<BTreeSet<(u64, u64)>>,
    /// Block services that a read has waited for in vain, and that have not answered since, and when that was.
    given_up: Mutex<BTreeMap<BlockServiceId, Instant>>,
    /// How fast block services are.
    pub latencies: Mutex<Latencies>,
    /// Which of their hosts do not answer, by address.
    pub silences: Mutex<Silences<Arc<str>>>,
    pub sending: Mutex<Sending>,
    pub read_limit: RequestLimit,
    pub write_limit: RequestLimit,
    /// As in [`pb::RequestHeader`].
    pub is_upkeep: AtomicBool,
    /// Files that are being written, and the task that keeps them from expiring.
    pub keeper: Mutex<Keeper>,
    pub keeping: Mutex<Option<AbortOnDropHandle<()>>>,
    pub reservations: Mutex<Reservations>,
    pub uses: super::in_use::Uses,
    pub tasks: TaskTracker,
    pub counters: Counters,
    /// Set if this client reports its activity.
    pub reporter: Mutex<Option<Reporter>>,
    pub placings: Mutex<PlacementCache>,
    pub budgets: Mutex<Budgets>,
    /// The quotas within which this client is moving something by a copy.
    pub moves_within: Mutex<Vec<eggs_proto::InodeId>>,
    /// Held while the usage of a quota is counted, so that callers share a count.
    pub counting: tokio::sync::Mutex<()>,
    pub runtimes: OnceLock<Runtimes>,
    /// Set if this client holds directories, with the task that keeps them.
    pub holding: OnceLock<(Arc<Holding>, AbortOnDropHandle<()>)>,
    /// The same for shared holds.
    pub sharing: OnceLock<(Arc<Sharing>, AbortOnDropHandle<()>)>,
    pub partition: OnceLock<Partition>,
    pub caches: Caches,
    pub offline: OnceLock<Offline>,
}

/// What the next report of activity is made from.
#[derive(Debug)]
pub(crate) struct Reporter {
    /// Tells this client from others of its user.
    pub client: u64,
    /// The texts of each report.
    pub sender: pb::Activity,
    /// The counters at the start of the period.
    pub before: pb::Activity,
    pub began: Instant,
}

pub(crate) fn wall() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Time(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}

impl Shared {
    pub fn new(options: Options, cluster: ClusterId, trust: Option<Trust>, source: Option<Source>) -> Shared {
        let leaders = Leaders::new(&options.shuckle, entropy() as usize);
        Shared {
            shard_patience: Patience::new(options.another_after),
            other_patience: Patience::new(options.another_after),
            options,
            cluster,
            // Before the cluster is known, in `Hello`, it is empty.
            cluster_bytes: ClusterId::from_bytes(&cluster.0)
                .map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id.0)),
            clock: Mutex::default(),
            trust,
            is_closed: AtomicBool::new(false),
            passes: source.map(Passes::new),
            peers: Mutex::default(),
            map: RwLock::new(Arc::new(Map::new(&pb::ClusterMapReply::default(), |_| None))),
            asker: Asker::new(leaders),
            routes: tokio::sync::Mutex::default(),
            lanes: Mutex::default(),
            slowed: Arc::default(),
            awaits: tokio::sync::Semaphore::new(AWAITS_MAX),
            turn: AtomicUsize::new(entropy() as usize % 1024),
            tickets: TicketCache::default(),
            areas: Mutex::default(),
            reported: Mutex::default(),
            given_up: Mutex::default(),
            latencies: Mutex::default(),
            silences: Mutex::default(),
            sending: Mutex::default(),
            read_limit: RequestLimit::default(),
            write_limit: RequestLimit::default(),
            is_upkeep: AtomicBool::new(false),
            keeper: Mutex::default(),
            keeping: Mutex::default(),
            reservations: Mutex::default(),
            uses: super::in_use::Uses::default(),
            tasks: TaskTracker::new(),
            counters: Counters::default(),
            reporter: Mutex::default(),
            placings: Mutex::default(),
            budgets: Mutex::default(),
            moves_within: Mutex::default(),
            counting: tokio::sync::Mutex::default(),
            runtimes: OnceLock::new(),
            holding: OnceLock::new(),
            sharing: OnceLock::new(),
            partition: OnceLock::new(),
            caches: Caches::default(),
            offline: OnceLock::new(),
        }
    }

    /// The time since this client began, by a monotonic clock.
    pub fn elapsed(&self) -> Duration {
        self.asker.now()
    }

    /// The cluster's time, or this host's until a server has sent its time.
    pub fn now(&self) -> Time {
        self.clock.lock().now(self.elapsed()).unwrap_or_else(wall)
    }

    /// The instant that a caller means by `at`. If it has come by this host's clock only, that clock is
    /// ahead, and the caller means now.
    pub fn past(&self, at: Time) -> Time {
        let now = self.now();
        if at > now && at <= wall() { now } else { at }
    }

    /// The latest time that a server has sent.
    pub fn heard(&self) -> Time {
        self.clock.lock().heard()
    }

    pub fn header(&self) -> pb::RequestHeader {
        pb::RequestHeader {
            version: PROTOCOL_VERSION,
            time: self.heard().0,
            cluster_id: self.cluster_bytes.clone(),
            is_upkeep: self.is_upkeep.load(Ordering::Relaxed),
            ..pb::RequestHeader::default()
        }
    }

    /// That of a request which reads these blocks.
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

    /// Whether this block was reported, or will not be because too many were.
    pub fn is_reported(&self, service: u64, block: u64) -> bool {
        let reported = self.reported.lock();
        reported.len() >= REPORTED_MAX || reported.contains(&(service, block))
    }

    /// A fetch of this many bytes was answered.
    pub fn fetch_answered(&self, service: BlockServiceId, bytes: u32, took: Duration) {
        self.given_up.lock().remove(&service);
        self.latencies.lock().answered(service, bytes, took);
    }

    /// A read has waited for these services as long as it could, so others need not.
    pub fn give_up_waiting(&self, services: &[BlockServiceId]) {
        let mut given_up = self.given_up.lock();
        given_up.retain(|_, at| at.elapsed() < GIVEN_UP_FOR);
        given_up.extend(services.iter().map(|&service| (service, Instant::now())));
    }

    pub fn were_waited_for(&self, services: &[BlockServiceId]) -> bool {
        let given_up = self.given_up.lock();
        services.iter().all(|service| given_up.get(service).is_some_and(|at| at.elapsed() < GIVEN_UP_FOR))
    }

    pub fn peer(&self, address: &str) -> Result<Peer> {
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
                let Peer { address, bulk, transfers, block_fetches, fetch_queue, .. } = peer.clone();
                *peer = Peer { address, bulk, transfers, block_fetches, fetch_queue, ..moved };
            }
        }
    }

    /// If the whole cluster has one port, as that of `eggsctl up`, then the peer that has sent the map leads there. It is used instead of
    /// the address in the map, which may mean nothing here if the port is forwarded.
    pub fn keep_way_in(&self, map: &pb::ClusterMapReply, answered: Peer) {
        // While a larger cluster starts, its map may have one port too, and come from another one.
        let registry = map.stores.iter().find(|store| {
            store.kind() == pb::StoreKind::StoreShuckle && store.replicas > 0 && map.replicas <= 1
        });
        if let Some(port) = registry.map(|store| store.address.as_str())
            && addresses(map).all(|address| address.is_empty() || address == port)
        {
            self.peers.lock().insert(port.to_owned(), Peer { address: port.into(), ..answered });
        }
    }

    /// Drops the connections to addresses that neither the map nor the settings name, such as those of hosts that were replaced. A request
    /// in flight holds its connection until it ends.
    fn forget_peers(&self, map: &pb::ClusterMapReply) {
        let settings = self.options.shuckle.iter().map(String::as_str);
        let of_buckets = map.block_services.iter().flat_map(|info| &info.also_at);
        let known: BTreeSet<&str> =
            addresses(map).chain(settings).chain(of_buckets.map(String::as_str)).collect();
        self.peers.lock().retain(|address, _| known.contains(address.as_str()));
    }

    /// The map that is known here, however old.
    pub fn map_at_hand(&self) -> Arc<Map> {
        self.map.read().clone()
    }

    /// The map that is known here. If it is no longer young, it is renewed in the background.
    pub fn map(self: &Arc<Self>) -> Arc<Map> {
        let map = self.map_at_hand();
        if map.fetched.elapsed() > MAP_AGE_MAX {
            self.renew_soon(map.fetched);
        }
        map
    }

    /// Renews the map in the background, unless that is being done.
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

    /// Asks shuckle for the map, unless it was renewed since `seen`. After `patience` this waits no longer,
    /// and the old map continues to serve.
    pub async fn renew_within(self: &Arc<Self>, seen: Instant, patience: Duration) {
        let shared = self.clone();
        let renewing = self.tasks.spawn(async move { shared.renew(seen).await });
        let _ = tokio::time::timeout(patience, renewing).await;
    }

    /// Asks shuckle for the map, unless another task did so since `seen`.
    async fn renew(self: &Arc<Self>, seen: Instant) -> Result<()> {
        let mut routes = self.routes.lock().await;
        let fetched = self.map_time();
        if fetched > seen || (fetched == seen && seen.elapsed() < MAP_INTERVAL_MIN) {
            return Ok(());
        }
        self.renew_routes(&mut routes, RENEW_TIMEOUT).await.inspect_err(|_| {
            // Whoever waited behind this does not ask a shuckle that is away once more.
            let mut map = Map::clone(&self.map_at_hand());
            map.fetched = Instant::now();
            *self.map.write() = Arc::new(map);
        })
    }

    /// When the map that is known here was fetched.
    pub fn map_time(&self) -> Instant {
        self.map.read().fetched
    }

    /// Takes in a map.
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

/// The addresses of all stores and block services.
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

    /// A shard that answers when the test says so.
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
    async fn connections_go_with_the_map_and_requests_in_flight_are_answered() {
        let shard = Arc::new(FakeShard::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server =
            tonic::transport::Server::builder().add_service(ShardServiceServer::from_arc(shard.clone()));
        let _server = AbortOnDropHandle::new(tokio::spawn(async move {
            server.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
        }));

        let shared = Shared::new(Options::new("registry:1"), ClusterId([1; 16]), None, None);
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
