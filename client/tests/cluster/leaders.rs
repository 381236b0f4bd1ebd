//! Tests of leader discovery, against scripted servers that speak the real protocol. The duration of a search
//! is tested in `eggs-wire-core`, on a virtual clock.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eggs_client::{Client, ClientError, ClusterSecret, ListOptions, Options, Refusal, UserRole};
use eggs_proto::limits::{LEVEL_PAST, PROTOCOL_VERSION};
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb::registry_service_server::{RegistryService, RegistryServiceServer};
use eggs_proto::pb::shard_service_server::{ShardService, ShardServiceServer};
use eggs_proto::pb::{registry_reply, registry_request, shard_reply, shard_request, write_op, write_result};
use eggs_proto::{
    GroupId, InodeId, InodeType, RegistryError, ServiceError as _, ShardError, ShardId, StoreId, Time, pb,
};
use eggs_wire::{Identity, Trust};
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

const CLUSTER: [u8; 16] = [7; 16];
const SECRET: [u8; 32] = [9; 32];
const SHARD: u32 = 1;

/// Timeout after which a hanging test fails. It is shorter than the client's default timeout, which catches a
/// client that ignores its configured timeout.
const PATIENCE: Duration = Duration::from_secs(25);
/// A delay that is longer than any test runs.
const NEVER: Duration = Duration::from_secs(3600);

/// How a fake host responds to shard requests.
#[derive(Debug, Clone, PartialEq)]
enum HostBehavior {
    Leads,
    /// Acts as a leader of an earlier version, which does not support walks along two paths.
    LeadsAsBefore,
    /// Is not the leader, and replies with the leader's address if it knows one.
    Names(Option<String>),
    /// Accepts requests and never replies.
    Silent,
    /// Applies the write, but never replies.
    DoesAndIsSilent,
    Busy,
    Overloaded,
    /// Acts as a follower, which answers only historical reads.
    Follows(String),
}

/// One host of the cluster.
#[derive(Debug, Clone)]
struct FakeHost {
    address: String,
    world: Arc<World>,
}

#[derive(Debug, Default)]
struct World {
    manners: Mutex<BTreeMap<String, HostBehavior>>,
    map: Mutex<pb::ClusterMapReply>,
    /// A log of shard requests, in order: the host's address, the session and the sequence number.
    asked: Mutex<Vec<(String, u64, u64)>>,
    /// How often each write was applied, keyed by session and sequence number.
    done: Mutex<BTreeMap<(u64, u64), u32>>,
    /// Whether shuckle (the registry) is offline. `shuckle_leader` is the address of its leader.
    shuckle_away: Mutex<bool>,
    shuckle_leader: Mutex<Option<String>>,
    admin: Mutex<Vec<(Vec<u8>, registry_request::Op)>>,
    /// The only valid user pass (access token). Set once the cluster is closed.
    pass: Mutex<Option<String>>,
}

impl World {
    fn set(&self, address: &str, manner: HostBehavior) {
        self.manners.lock().unwrap().insert(address.to_owned(), manner);
    }

    /// Returns whether the cluster is open, or the request is authenticated.
    fn knows<T>(&self, request: &Request<T>) -> bool {
        let Some(good) = self.pass.lock().unwrap().clone() else { return true };
        let shown = request.metadata().get("authorization").and_then(|shown| shown.to_str().ok());
        let shown = shown.and_then(|shown| shown.strip_prefix("Bearer "));
        shown.is_some_and(|shown| shown == good || Pass::open(shown, &pass::key(&SECRET)).is_some())
    }

    fn asked(&self) -> Vec<String> {
        self.asked.lock().unwrap().drain(..).map(|(address, ..)| address).collect()
    }

    /// Waits until the shards have received `count` more requests.
    async fn until_asked(&self, count: usize) {
        let asked = || self.asked.lock().unwrap().len();
        let wanted = asked() + count;
        soon(async {
            while asked() < wanted {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
    }
}

#[tonic::async_trait]
impl ShardService for FakeHost {
    async fn call(&self, request: Request<pb::ShardRequest>) -> Result<Response<pb::ShardReply>, Status> {
        if !self.world.knows(&request) {
            return Err(Status::unauthenticated("a stranger"));
        }
        let request = request.into_inner();
        let header = request.header.clone().unwrap_or_default();
        assert_eq!(header.cluster_id, &CLUSTER[..]);
        let ids = (header.session, header.sequence);
        self.world.asked.lock().unwrap().push((self.address.clone(), ids.0, ids.1));
        let manner = self.world.manners.lock().unwrap().get(&self.address).cloned();
        let past = matches!(&request.op, Some(shard_request::Op::List(list)) if list.at != 0);
        let not_leader = |hint: Option<String>| {
            let error = ShardError::NotLeader.bare();
            shard_reply::Result::Error(pb::Error { leader: hint.unwrap_or_default(), ..error })
        };
        let result = match manner.unwrap_or(HostBehavior::Names(None)) {
            HostBehavior::Names(hint) => not_leader(hint),
            HostBehavior::Follows(hint) if !past => not_leader(Some(hint)),
            HostBehavior::Busy => shard_reply::Result::Error(ShardError::Busy.bare()),
            HostBehavior::Overloaded => shard_reply::Result::Error(ShardError::Busy.bare().overloaded()),
            HostBehavior::Silent => std::future::pending().await,
            manner => {
                let mut op = request.op;
                if let (HostBehavior::LeadsAsBefore, Some(shard_request::Op::Walk(walk))) = (&manner, &mut op)
                {
                    walk.second = None;
                }
                let result = answer(op);
                if matches!(result, shard_reply::Result::Write(_)) {
                    *self.world.done.lock().unwrap().entry(ids).or_default() += 1;
                }
                if manner == HostBehavior::DoesAndIsSilent {
                    std::future::pending::<()>().await;
                }
                result
            }
        };
        let header =
            Some(pb::ReplyHeader { version: PROTOCOL_VERSION, time: header.time, ..Default::default() });
        Ok(Response::new(pb::ShardReply { header, result: Some(result), tickets: Vec::new(), shared: None }))
    }
}

/// Returns the inode that a name of this length resolves to.
fn file(length: usize) -> InodeId {
    InodeId::new(InodeType::File, ShardId(SHARD as u8), length as u64)
}

fn walked(walk: &pb::Walk) -> pb::WalkReply {
    pb::WalkReply {
        consumed: walk.components.len() as u32,
        inode: file(walk.components.last().cloned().unwrap_or_default().len()).0,
        directory: walk.start,
        second: walk.second.as_deref().map(|second| Box::new(walked(second))),
        ..pb::WalkReply::default()
    }
}

fn answer(op: Option<shard_request::Op>) -> shard_reply::Result {
    match op {
        Some(shard_request::Op::Stat(stat)) => {
            let attributes = pb::Attributes { inode: stat.inode, ..pb::Attributes::default() };
            shard_reply::Result::Stat(pb::StatReply { attributes: Some(attributes) })
        }
        Some(shard_request::Op::List(_)) => shard_reply::Result::List(pb::ListReply::default()),
        Some(shard_request::Op::Walk(walk)) => shard_reply::Result::Walk(walked(&walk)),
        Some(shard_request::Op::Write(write)) => {
            let done = |op: &pb::WriteOp| match op.op {
                Some(write_op::Op::Exchange(_)) => write_result::Result::Link(pb::LinkReply::default()),
                _ => write_result::Result::Done(pb::Done {}),
            };
            let results = write.ops.iter().map(|op| pb::WriteResult { result: Some(done(op)), time: 1 });
            shard_reply::Result::Write(pb::WriteReply { results: results.collect() })
        }
        _ => shard_reply::Result::Error(ShardError::Malformed.bare()),
    }
}

#[tonic::async_trait]
impl RegistryService for FakeHost {
    async fn call(
        &self,
        request: Request<pb::RegistryRequest>,
    ) -> Result<Response<pb::RegistryReply>, Status> {
        let is_known = self.world.knows(&request);
        let request = request.into_inner();
        if *self.world.shuckle_away.lock().unwrap() {
            return Err(Status::unavailable("away"));
        }
        let leader = self.world.shuckle_leader.lock().unwrap().clone();
        let result = match request.op {
            _ if leader.as_ref().is_some_and(|leader| *leader != self.address) => {
                let error = RegistryError::NotLeader.bare();
                registry_reply::Result::Error(pb::Error { leader: leader.unwrap_or_default(), ..error })
            }
            Some(registry_request::Op::Hello(_)) => registry_reply::Result::Hello(pb::HelloReply {
                cluster_id: CLUSTER.to_vec().into(),
                version: PROTOCOL_VERSION,
                replicas: 3,
                ..pb::HelloReply::default()
            }),
            Some(registry_request::Op::GetPass(get)) => {
                let pass = self.world.pass.lock().unwrap().clone().filter(|_| get.name == "ann");
                match pass {
                    Some(text) => registry_reply::Result::Pass(pb::Pass {
                        text,
                        role: pb::UserRole::Reader.into(),
                        grants: Vec::new(),
                        ..Default::default()
                    }),
                    None => registry_reply::Result::Error(RegistryError::Unauthorized.bare()),
                }
            }
            _ if !is_known => return Err(Status::unauthenticated("a stranger")),
            Some(registry_request::Op::AddUser(_)) => registry_reply::Result::Authority(pb::Authority {
                key_hash: Trust::of_secret(&SECRET).authority().to_vec().into(),
            }),
            Some(registry_request::Op::Map(_)) => {
                registry_reply::Result::Map(self.world.map.lock().unwrap().clone())
            }
            Some(op) => {
                let secret = request.header.unwrap_or_default().secret;
                let known = secret == SECRET[..];
                self.world.admin.lock().unwrap().push((secret.to_vec(), op));
                if known {
                    registry_reply::Result::Registered(pb::Registered::default())
                } else {
                    registry_reply::Result::Error(RegistryError::Unauthorized.bare())
                }
            }
            None => registry_reply::Result::Error(RegistryError::Malformed.bare()),
        };
        Ok(Response::new(pb::RegistryReply { header: None, result: Some(result) }))
    }
}

/// A server with its own runtime. Dropping it closes its connections, as if its process had been killed.
struct Server(Option<Runtime>);

impl Server {
    fn start(host: FakeHost) -> Server {
        let listener = std::net::TcpListener::bind(&host.address).unwrap();
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        listener.set_nonblocking(true).unwrap();
        runtime.spawn(async move {
            let server = tonic::transport::Server::builder()
                .add_service(ShardServiceServer::new(host.clone()))
                .add_service(RegistryServiceServer::new(host));
            let listener = TcpListener::from_std(listener).unwrap();
            let incoming = TcpListenerStream::new(listener).map(|stream| stream.map(decrypted));
            server.serve_with_incoming(incoming).await.unwrap();
        });
        Server(Some(runtime))
    }
}

/// Returns the plaintext of a connection, terminating TLS if the client uses it.
fn decrypted(mut stream: TcpStream) -> DuplexStream {
    const TLS: u8 = 0x16;
    let (inner, mut outer) = duplex(1 << 16);
    tokio::spawn(async move {
        let mut first = [0];
        stream.set_nodelay(true)?;
        stream.peek(&mut first).await?;
        if first != [TLS] {
            return copy_bidirectional(&mut stream, &mut outer).await;
        }
        let mut stream = Identity::new(&SECRET, None, "localhost:1", &[b"h2"])?.accept(stream).await?;
        copy_bidirectional(&mut stream, &mut outer).await
    });
    inner
}

impl Drop for Server {
    fn drop(&mut self) {
        // Dropping a runtime blocks until it has shut down, which is not allowed on a thread of another
        // runtime.
        let runtime = self.0.take();
        std::thread::spawn(move || drop(runtime)).join().unwrap();
    }
}

/// Three hosts, each with shuckle and shards, and their servers.
struct Cluster {
    world: Arc<World>,
    addresses: Vec<String>,
    servers: Vec<Option<Server>>,
}

impl Cluster {
    fn start() -> Cluster {
        let world = Arc::new(World::default());
        let mut addresses = Vec::new();
        let mut servers = Vec::new();
        for _ in 0..3 {
            let address = eggs_testkit::reserve_port().to_string();
            let host = FakeHost { address: address.clone(), world: world.clone() };
            addresses.push(address);
            servers.push(Some(Server::start(host)));
        }
        let cluster = Cluster { world, addresses, servers };
        cluster.set_map_leader(Some(0));
        cluster
    }

    /// Sets the cluster map: every host has a voter, and the host `leader` is the leader.
    fn set_map_leader(&self, leader: Option<usize>) {
        let store = |n: usize, kind: pb::StoreKind| pb::StoreInfo {
            id: n as u64 + 1 + 10 * kind as u64,
            kind: kind as i32,
            host: format!("host-{n}"),
            address: self.addresses[n].clone(),
            alive: true,
            ..pb::StoreInfo::default()
        };
        let stores: Vec<pb::StoreInfo> = (0..3)
            .flat_map(|n| [pb::StoreKind::StoreShard, pb::StoreKind::StoreShuckle].map(|k| store(n, k)))
            .collect();
        let group = pb::GroupPlace {
            group: SHARD,
            leader: leader.map_or(0, |n| n as u64 + 11),
            alive: leader.is_some(),
            voters: vec![11, 12, 13],
            wanted: vec![11, 12, 13],
            ..pb::GroupPlace::default()
        };
        *self.world.map.lock().unwrap() = pb::ClusterMapReply {
            stores,
            groups: vec![group],
            replicas: 3,
            ..pb::ClusterMapReply::default()
        };
    }

    fn manners(&self, manners: [HostBehavior; 3]) {
        for (address, manner) in self.addresses.iter().zip(manners) {
            self.world.set(address, manner);
        }
    }

    fn names(&self, n: usize) -> HostBehavior {
        HostBehavior::Names(Some(self.addresses[n].clone()))
    }

    async fn client(&self) -> Client {
        connect(self.options()).await
    }

    /// Returns options with which the client never times out, and never mistakes a slow host for an
    /// unresponsive one.
    fn options(&self) -> Options {
        let secret = Some(ClusterSecret::new(SECRET.to_vec()));
        Options { timeout: NEVER, another_after: NEVER, secret, ..Options::new(self.addresses[0].clone()) }
    }

    fn kill(&mut self, n: usize) {
        self.servers[n] = None;
    }

    /// Restarts host `n` at the same address.
    fn restart(&mut self, n: usize) {
        let host = FakeHost { address: self.addresses[n].clone(), world: self.world.clone() };
        self.servers[n] = Some(Server::start(host));
    }
}

fn second(n: u64) -> Duration {
    Duration::from_secs(n)
}

async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, work).await.expect("it hangs")
}

/// Retries a call until it gets a reply. A short timeout, which the test needs later, may expire on a busy
/// machine.
async fn answered<T>(call: impl AsyncFn() -> eggs_client::Result<T>) -> T {
    soon(async {
        loop {
            match call().await {
                Err(error) if error.is_unreachable() => {}
                answer => return answer.unwrap(),
            }
        }
    })
    .await
}

async fn connect(options: Options) -> Client {
    answered(async || Client::connect(options.clone()).await).await
}

async fn stat(client: &Client) -> eggs_client::Result<()> {
    soon(client.stat_inode(InodeId::ROOT)).await.map(drop)
}

async fn write(client: &Client) -> eggs_client::Result<()> {
    soon(client.set_attributes_inode(InodeId::ROOT, Default::default())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_hints_are_followed_and_remembered() {
    let cluster = Cluster::start();
    cluster.manners([cluster.names(2), cluster.names(2), HostBehavior::Leads]);
    let client = cluster.client().await;
    stat(&client).await.unwrap();
    assert_eq!(cluster.world.asked(), [cluster.addresses[0].clone(), cluster.addresses[2].clone()]);
    stat(&client).await.unwrap();
    write(&client).await.unwrap();
    assert_eq!(cluster.world.asked(), [cluster.addresses[2].clone(), cluster.addresses[2].clone()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_survives_leader_kill_and_election() {
    let mut cluster = Cluster::start();
    cluster.manners([HostBehavior::Leads, cluster.names(0), cluster.names(0)]);
    let client = cluster.client().await;
    write(&client).await.unwrap();
    cluster.kill(0);
    let election = async {
        cluster.world.until_asked(4).await;
        cluster.manners([HostBehavior::Leads, HostBehavior::Names(None), cluster.names(0)]);
        cluster.world.until_asked(4).await;
        cluster.manners([HostBehavior::Leads, cluster.names(2), HostBehavior::Leads]);
    };
    tokio::join!(write(&client), election).0.unwrap();
    assert_eq!(cluster.world.done.lock().unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_leader_does_not_exhaust_the_deadline() {
    let cluster = Cluster::start();
    cluster.manners([HostBehavior::DoesAndIsSilent, HostBehavior::Leads, cluster.names(1)]);
    let client =
        connect(Options { another_after: Options::default().another_after, ..cluster.options() }).await;
    write(&client).await.unwrap();
    // The retry uses the same session and sequence number (CL-10).
    let asked = cluster.world.asked.lock().unwrap().clone();
    let ids: Vec<(u64, u64)> = asked.iter().map(|(_, session, sequence)| (*session, *sequence)).collect();
    assert!(ids.len() >= 2 && ids.iter().all(|&id| id == ids[0] && id.0 != 0 && id.1 == 1), "{asked:?}");
    assert_eq!(cluster.world.done.lock().unwrap().len(), 1);
    // The next write uses the next sequence number, and goes to the host that replied.
    write(&client).await.unwrap();
    let asked = cluster.world.asked.lock().unwrap().clone();
    let next = asked.iter().find(|(.., sequence)| *sequence != 1);
    assert_eq!(next, Some(&(cluster.addresses[1].clone(), ids[0].0, 2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_leader_is_waited_for() {
    let cluster = Cluster::start();
    cluster.manners([HostBehavior::Silent, cluster.names(0), cluster.names(0)]);
    let client = connect(Options {
        timeout: Duration::from_millis(2500),
        ..Options::new(cluster.addresses[0].clone())
    })
    .await;
    let error = stat(&client).await.unwrap_err();
    assert!(error.is_unreachable());
    let asked = cluster.world.asked();
    let leader = asked.iter().filter(|address| **address == cluster.addresses[0]).count();
    assert_eq!(leader, 1, "its request goes on: {asked:?}");
    assert!(asked.len() <= 12, "the others are asked now and then: {asked:?}");
    let words = error.to_string();
    assert!(
        words.contains("shard 1") && words.contains("host-0") && words.contains("no response"),
        "{words}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_quorum_error_names_shard_hosts_and_their_replies() {
    let mut cluster = Cluster::start();
    cluster.manners([HostBehavior::Leads, HostBehavior::Names(None), HostBehavior::Names(None)]);
    let client = connect(Options { timeout: second(2), ..cluster.options() }).await;
    cluster.kill(0);
    cluster.kill(2);
    let started = Instant::now();
    let error = write(&client).await.unwrap_err();
    let took = started.elapsed();
    assert!(
        cluster.world.asked().len() < 50,
        "the host that is left is asked now and then, not all the time"
    );
    let words = error.to_string();
    assert!(matches!(error, ClientError::Unreachable { .. }), "{words}");
    for part in ["shard 1", "host-0 at", "host-1 at", "host-2 at", "does not lead", "refused"] {
        assert!(words.contains(part), "{part}: {words}");
    }
    let gave_up = words.split_once("gave up after ").and_then(|(_, after)| after.split_once(" s"));
    let gave_up: f64 = gave_up.unwrap_or_else(|| panic!("{words}")).0.parse().unwrap();
    assert!((2.0..took.as_secs_f64() + 0.1).contains(&gave_up), "{took:?}: {words}");
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_is_retried_but_rejections_are_returned() {
    let cluster = Cluster::start();
    cluster.manners([HostBehavior::Busy, cluster.names(0), cluster.names(0)]);
    let client = cluster.client().await;
    let later = async {
        cluster.world.until_asked(3).await;
        cluster.world.set(&cluster.addresses[0], HostBehavior::Leads);
    };
    tokio::join!(stat(&client), later).0.unwrap();
    let error = client.read_link_inode(InodeId(InodeId::ROOT.0 | 2 << 61 | 1)).await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::Invalid), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn write_to_overloaded_leader_waits_beyond_timeout() {
    let cluster = Cluster::start();
    cluster.manners([HostBehavior::Overloaded, cluster.names(0), cluster.names(0)]);
    let client = connect(Options { timeout: second(3), ..cluster.options() }).await;
    let later = async {
        // The pauses between these requests add up to more than the timeout.
        cluster.world.until_asked(32).await;
        cluster.world.set(&cluster.addresses[0], HostBehavior::Leads);
    };
    tokio::join!(write(&client), later).0.unwrap();
    assert!(cluster.world.asked().iter().all(|address| *address == cluster.addresses[0]));
    assert_eq!(cluster.world.done.lock().unwrap().values().copied().collect::<Vec<_>>(), [1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_read_from_any_replica() {
    let cluster = Cluster::start();
    let follows = || HostBehavior::Follows(cluster.addresses[0].clone());
    cluster.manners([HostBehavior::Leads, follows(), follows()]);
    let client = cluster.client().await;
    let past = ListOptions { at: Time(1), ..ListOptions::default() };
    for _ in 0..9 {
        client.list_inode(InodeId::ROOT, past.clone()).all().await.unwrap();
    }
    let mut asked = cluster.world.asked();
    assert_eq!(asked.len(), 9);
    asked.sort();
    asked.dedup();
    assert_eq!(asked.len(), 3, "spread over the replicas");
    // A follower that answered a read is not mistaken for the leader.
    stat(&client).await.unwrap();
    assert_eq!(cluster.world.asked(), [cluster.addresses[0].clone()]);
    // A follower that is lagging redirects to the leader.
    cluster.manners([HostBehavior::Leads, cluster.names(0), HostBehavior::Names(None)]);
    for _ in 0..6 {
        client.list_inode(InodeId::ROOT, past.clone()).all().await.unwrap();
    }
    assert!(cluster.world.asked().len() <= 18);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_uses_any_registry_replica_or_else_the_cached_map() {
    let mut cluster = Cluster::start();
    cluster.manners([HostBehavior::Leads, cluster.names(0), cluster.names(0)]);
    *cluster.world.shuckle_leader.lock().unwrap() = Some(cluster.addresses[2].clone());
    // The first address has no server, and the second redirects to an address that was not configured.
    let shuckle = vec![eggs_testkit::reserve_port().to_string(), cluster.addresses[1].clone()];
    let options = Options { shuckle, ..cluster.options() };
    let client = connect(options.clone()).await;
    let impatient = connect(Options { timeout: second(2), ..options }).await;
    assert_eq!(client.stores().await.unwrap().len(), 6);
    // When the configured addresses are down, the client uses the addresses in the cluster map.
    cluster.kill(1);
    *cluster.world.shuckle_leader.lock().unwrap() = None;
    assert_eq!(soon(client.groups()).await.unwrap().len(), 1);
    *cluster.world.shuckle_away.lock().unwrap() = true;
    cluster.manners([cluster.names(2), HostBehavior::Leads, HostBehavior::Leads]);
    stat(&client).await.unwrap();
    let error = impatient.groups().await.unwrap_err();
    assert!(error.is_unreachable() && error.to_string().contains("away"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_calls_need_the_secret_and_debug_output_hides_it() {
    let cluster = Cluster::start();
    let client = cluster.client().await;
    let group = GroupId(1);
    let wanted = [StoreId(11), StoreId(12)];
    client.set_replicas(group, &wanted, Some(StoreId(12)), true).await.unwrap();
    client.drain_host("host-0", false).await.unwrap();
    let admin = std::mem::take(&mut *cluster.world.admin.lock().unwrap());
    assert!(admin.iter().all(|(secret, _)| secret == &SECRET), "{admin:?}");
    let expected = pb::SetReplicas { group: 1, wanted: vec![11, 12], preferred: 12, force: true };
    assert_eq!(admin[0].1, registry_request::Op::SetReplicas(expected));
    assert!(!format!("{:?}", client.options()).contains("9, 9"), "{:?}", client.options());
    let without = Client::connect(Options { secret: None, ..cluster.options() }).await.unwrap();
    let error = without.drain_host("host-0", true).await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::PermissionDenied), "{error}");
}

/// Running programs are unaffected when their passes expire or the cluster is closed.
#[tokio::test(flavor = "multi_thread")]
async fn client_reauthenticates_transparently() {
    let cluster = Cluster::start();
    cluster.manners([HostBehavior::Leads, cluster.names(0), cluster.names(0)]);
    let with_secret = cluster.client().await;
    let ann = with_secret.add_user("ann", UserRole::Reader).await.unwrap();
    let bob = with_secret.add_user("bob", UserRole::Reader).await.unwrap();
    assert_eq!(ann.addresses, cluster.addresses);
    assert!(with_secret.add_user("a b", UserRole::Reader).await.is_err());
    let only_good = |pass: &str| *cluster.world.pass.lock().unwrap() = Some(pass.to_owned());
    only_good("first");
    stat(&with_secret).await.unwrap();
    let options = Options { timeout: NEVER, ..Options::default() };
    let client = Client::connect_as(options.clone(), ann).await.unwrap();
    assert_eq!(client.role(), Some(UserRole::Reader));
    stat(&client).await.unwrap();
    only_good("second");
    stat(&client).await.unwrap();
    only_good("third");
    assert_eq!(client.groups().await.unwrap().len(), 1);

    // Unauthenticated clients are rejected without waiting for their timeout.
    let without = soon(Client::connect(Options { secret: None, ..cluster.options() })).await;
    for (refused, advice) in
        [(soon(Client::connect_as(options, bob)).await, "the login of bob"), (without, "`eggsctl login`")]
    {
        let error = refused.unwrap_err();
        assert_eq!(error.refusal(), Some(Refusal::PermissionDenied), "{error}");
        assert!(error.to_string().contains(advice), "{error}");
    }
}

/// The client does not continue without a valid pass.
#[tokio::test(flavor = "multi_thread")]
async fn failed_access_token_renewal_is_reported() {
    let cluster = Cluster::start();
    cluster.manners([HostBehavior::Leads, cluster.names(0), cluster.names(0)]);
    let ann = cluster.client().await.add_user("ann", UserRole::Reader).await.unwrap();
    let only_good = |pass: &str| *cluster.world.pass.lock().unwrap() = Some(pass.to_owned());
    only_good("first");
    let options = Options { timeout: second(1), ..Options::default() };
    let client = answered(async || Client::connect_as(options.clone(), ann.clone()).await).await;
    answered(async || stat(&client).await).await;
    *cluster.world.shuckle_away.lock().unwrap() = true;
    only_good("second");
    let error = stat(&client).await.unwrap_err();
    assert!(error.is_unreachable() && error.to_string().contains("the pass of ann has expired"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_ends_on_condition_or_timeout() {
    let cluster = Cluster::start();
    let client = cluster.client().await;
    let led = |map: &pb::ClusterMapReply| map.groups[0].alive.then_some(map.groups[0].leader);
    cluster.set_map_leader(None);
    let started = Instant::now();
    assert_eq!(answered(async || client.wait_for(Duration::from_millis(500), led).await).await, None);
    assert!(started.elapsed() >= Duration::from_millis(500));
    let elected_after_the_look = |map: &pb::ClusterMapReply| {
        cluster.set_map_leader(Some(1));
        led(map)
    };
    assert_eq!(soon(client.wait_for(NEVER, elected_after_the_look)).await.unwrap(), Some(12));
}

/// A host that was unreachable is used again once it is back.
#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_is_back_is_used_again() {
    let mut cluster = Cluster::start();
    cluster.manners([HostBehavior::Leads, cluster.names(0), cluster.names(0)]);
    let client = cluster.client().await;
    stat(&client).await.unwrap();
    cluster.kill(0);
    let asking = tokio::spawn({
        let client = client.clone();
        async move { stat(&client).await }
    });
    // After this many requests to the other hosts, the client's backoff is at its maximum.
    cluster.world.until_asked(16).await;
    assert!(!asking.is_finished());
    cluster.restart(0);
    asking.await.unwrap().unwrap();
}

/// A leader running an earlier version would exchange the names regardless of their targets.
#[tokio::test(flavor = "multi_thread")]
async fn conditional_exchange_needs_all_hosts_upgraded() {
    let cluster = Cluster::start();
    cluster.manners([HostBehavior::Leads, cluster.names(0), cluster.names(0)]);
    // The client waits for the upgrade until this timeout.
    let client = connect(Options { timeout: second(5), ..cluster.options() }).await;
    let expected = (file(1), file(2));
    let upgrade = |host: &str| {
        let mut map = cluster.world.map.lock().unwrap();
        map.stores.iter_mut().filter(|store| store.host == host).for_each(|store| store.level = LEVEL_PAST);
    };
    upgrade("host-0");
    upgrade("host-1");
    let error = client.exchange_expected("/a", "/bb", expected).await.unwrap_err();
    assert!(error.to_string().contains("once all hosts are upgraded"), "{error}");
    assert!(cluster.world.done.lock().unwrap().is_empty());
    client.exchange("/a", "/bb").await.unwrap();
    upgrade("host-2");
    client.exchange_expected("/a", "/bb", expected).await.unwrap();
    assert_eq!(cluster.world.done.lock().unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_paths_are_looked_up_with_one_request() {
    let cluster = Cluster::start();
    cluster.world.map.lock().unwrap().stores.iter_mut().for_each(|store| store.level = LEVEL_PAST);
    let client = cluster.client().await;
    for (manner, requests) in [(HostBehavior::Leads, 2), (HostBehavior::LeadsAsBefore, 3)] {
        cluster.manners([manner.clone(), cluster.names(0), cluster.names(0)]);
        // Each path resolves to a different inode.
        client.exchange_expected("/a", "/bb", (file(1), file(2))).await.unwrap();
        assert_eq!(cluster.world.asked().len(), requests, "{manner:?}");
    }
}
