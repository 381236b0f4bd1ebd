//! Tests of joining a cluster through shuckle, of heartbeats and of the cluster map.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_daemon::registry::{JoinError, Registry, RegistryCallError};
use eggs_daemon::{CancellationToken, Secret, server};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::pb::registry_service_server::{RegistryService, RegistryServiceServer};
use eggs_proto::{ClusterId, RegistryError, ServiceError, pb};
use tonic::{Request, Response, Status};

const CLUSTER: ClusterId = ClusterId([9; 16]);
/// Timeout after which a hanging test fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// A fake shuckle that counts registrations and reports the count as a group's term in the map.
#[derive(Clone)]
struct FakeRegistryService {
    cluster: ClusterId,
    secret: Secret,
    registrations: Arc<AtomicU32>,
    /// Number of requests that the fake rejected because it is not the leader.
    refusals: Arc<AtomicU32>,
    /// The address of the leader, or `None` if there is no leader. The fake rejects requests unless this is
    /// its own address.
    leader: Arc<Mutex<Option<String>>>,
    address: String,
    /// The addresses of the shuckles in the map.
    stores: Arc<Mutex<Vec<String>>>,
    is_closed: Arc<AtomicBool>,
    /// How long each reply is delayed.
    delay: Arc<Mutex<Duration>>,
}

impl FakeRegistryService {
    fn map(&self) -> pb::ClusterMapReply {
        let store = |address: &String| pb::StoreInfo {
            kind: pb::StoreKind::StoreShuckle as i32,
            address: address.clone(),
            ..pb::StoreInfo::default()
        };
        let term = u64::from(self.registrations.load(Ordering::SeqCst));
        let closed = self.is_closed.load(Ordering::SeqCst);
        pb::ClusterMapReply {
            groups: vec![pb::GroupPlace { term, ..pb::GroupPlace::default() }],
            stores: self.stores.lock().unwrap().iter().map(store).collect(),
            access: Some(pb::Access { closed, ..pb::Access::default() }),
            ..pb::ClusterMapReply::default()
        }
    }

    fn not_leader(&self) -> Option<pb::Error> {
        match self.leader.lock().unwrap().clone() {
            Some(leader) if leader == self.address => None,
            leader => {
                self.refusals.fetch_add(1, Ordering::SeqCst);
                Some(pb::Error { leader: leader.unwrap_or_default(), ..RegistryError::NotLeader.bare() })
            }
        }
    }

    fn leads(&self, leader: Option<&FakeRegistryService>) {
        *self.leader.lock().unwrap() = leader.map(|leader| leader.address.clone());
    }
}

#[tonic::async_trait]
impl RegistryService for FakeRegistryService {
    async fn call(
        &self,
        request: Request<pb::RegistryRequest>,
    ) -> Result<Response<pb::RegistryReply>, Status> {
        let request = request.into_inner();
        let header = request.header.unwrap_or_default();
        let known = ClusterId::from_bytes(&header.cluster_id) == Some(self.cluster);
        let result = match request.op {
            Some(Op::Hello(_)) => Answer::Hello(pb::HelloReply {
                cluster_id: Bytes::copy_from_slice(&self.cluster.0),
                replicas: 3,
                ..pb::HelloReply::default()
            }),
            _ if !known => Answer::Error(RegistryError::WrongCluster.into()),
            _ if !self.secret.matches(&header.secret) && self.is_closed.load(Ordering::SeqCst) => {
                return Err(Status::unauthenticated("this cluster is closed"));
            }
            _ if !self.secret.matches(&header.secret) => Answer::Error(RegistryError::Unauthorized.into()),
            _ if let Some(refusal) = self.not_leader() => Answer::Error(refusal),
            Some(Op::Map(_)) => Answer::Map(self.map()),
            // Reply "busy" to the first two registrations, which the daemon must retry quickly.
            _ if self.registrations.fetch_add(1, Ordering::SeqCst) < 2 => {
                Answer::Error(RegistryError::Busy.into())
            }
            _ => Answer::Registered(pb::Registered::default()),
        };
        let delay = *self.delay.lock().unwrap();
        tokio::time::sleep(delay).await;
        Ok(Response::new(pb::RegistryReply { header: None, result: Some(result) }))
    }
}

/// Waits until `counter` has grown by `count`.
async fn grown(counter: &AtomicU32, count: u32) {
    let wanted = counter.load(Ordering::SeqCst) + count;
    let deadline = Instant::now() + PATIENCE;
    while counter.load(Ordering::SeqCst) < wanted {
        assert!(Instant::now() < deadline, "no more requests come");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn report() -> Op {
    Op::RegisterStore(pb::RegisterStore { address: "here:1".to_owned(), ..pb::RegisterStore::default() })
}

async fn start(address: SocketAddr, stop: &CancellationToken) -> (Vec<String>, FakeRegistryService) {
    start_of(CLUSTER, address, stop).await
}

async fn start_of(
    cluster: ClusterId,
    address: SocketAddr,
    stop: &CancellationToken,
) -> (Vec<String>, FakeRegistryService) {
    let listener = server::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let fake = FakeRegistryService {
        cluster,
        secret: Secret::from_bytes([1; 32]),
        registrations: Arc::default(),
        refusals: Arc::default(),
        leader: Arc::new(Mutex::new(Some(address.clone()))),
        address: address.clone(),
        stores: Arc::default(),
        is_closed: Arc::default(),
        delay: Arc::default(),
    };
    let router = server::grpc(RegistryServiceServer::new(fake.clone()));
    tokio::spawn(server::serve(listener, router, stop.clone()));
    (vec![address], fake)
}

async fn start_anywhere(stop: &CancellationToken) -> (Vec<String>, FakeRegistryService) {
    start(eggs_testkit::reserve_port(), stop).await
}

#[tokio::test]
async fn daemon_joins_a_registry_that_starts_later() {
    let stop = CancellationToken::new();
    let reserved = eggs_testkit::reserve_port();
    let joining = {
        let stop = stop.clone();
        tokio::spawn(async move {
            Registry::join(&[reserved.to_string()], Some(Secret::from_bytes([1; 32])), Some(CLUSTER), &stop)
                .await
        })
    };
    // Allow time for a few failed attempts. The test is valid for any number of attempts.
    tokio::time::sleep(Duration::from_millis(120)).await;
    assert!(!joining.is_finished());
    let (_, fake) = start(reserved, &stop).await;
    let registry = tokio::time::timeout(PATIENCE, joining).await.unwrap().unwrap().unwrap();
    assert_eq!(registry.cluster(), CLUSTER);

    let mut map = registry.watch(false, stop.clone());
    assert!(map.changed().await);
    assert_eq!(map.get().groups[0].term, 0);
    let beating = CancellationToken::new();
    let registered = beating.clone();
    registry.heartbeat(|| async { report() }, move || registered.cancel(), beating).await.unwrap();
    assert_eq!(fake.registrations.load(Ordering::SeqCst), 3);
    map.refresh();
    while map.get().groups[0].term != 3 {
        assert!(map.changed().await);
    }
    stop.cancel();
}

#[tokio::test]
async fn daemon_learns_that_its_cluster_is_closed() {
    let stop = CancellationToken::new();
    let (address, fake) = start_anywhere(&stop).await;
    let secret = fake.secret.clone();
    let registry = Registry::join(&address, Some(secret.clone()), None, &stop).await.unwrap();
    registry.map(false).await.unwrap();
    assert!(!secret.gate().is_closed());
    fake.is_closed.store(true, Ordering::SeqCst);
    // Any registry would answer a request without keys. The daemon trusts only a registry that has accepted
    // the secret.
    registry.map(false).await.unwrap();
    assert!(!secret.gate().is_closed());
    registry.map(true).await.unwrap();
    assert!(secret.gate().is_closed() && secret.trust().is_closed());
    stop.cancel();
}

#[tokio::test]
async fn unrecoverable_errors_are_fatal() {
    let stop = CancellationToken::new();
    let (address, _) = start_anywhere(&stop).await;
    let error = Registry::join(&address, None, Some(ClusterId([3; 16])), &stop).await.unwrap_err();
    assert!(matches!(error, JoinError::AnotherCluster { theirs: CLUSTER, .. }));
    let line = error.to_string();
    assert!(
        line.contains(&CLUSTER.to_string()) && line.contains(&address[0]) && !line.contains('\n'),
        "{line}"
    );

    let stranger = Registry::join(&address, Some(Secret::from_bytes([2; 32])), None, &stop).await.unwrap();
    let error = stranger.heartbeat(|| async { report() }, || {}, stop.clone()).await.unwrap_err();
    assert!(error.is_fatal() && error.to_string().contains("cluster secret"), "{error}");

    assert!(matches!(
        Registry::join(&["nonsense".to_owned()], None, None, &stop).await,
        Err(JoinError::Address(_))
    ));
    stop.cancel();
    let nobody = Registry::join(&["127.0.0.1:1".to_owned()], None, None, &stop).await;
    assert!(matches!(nobody, Err(JoinError::Stopped { .. })));
}

#[tokio::test]
async fn wrong_secret_is_fatal_while_other_replicas_are_offline() {
    let stop = CancellationToken::new();
    let (address, _) = start_anywhere(&stop).await;
    let list = [&address[..], &["127.0.0.1:1".to_owned()]].concat();
    let stranger = Registry::join(&list, Some(Secret::from_bytes([2; 32])), None, &stop).await.unwrap();
    let error = stranger.heartbeat(|| async { report() }, || {}, stop.clone()).await.unwrap_err();
    assert!(error.is_fatal() && error.to_string().contains("cluster secret"), "{error}");
    stop.cancel();
}

#[tokio::test]
async fn wrong_secret_is_fatal_in_a_closed_cluster() {
    let stop = CancellationToken::new();
    let (address, fake) = start_anywhere(&stop).await;
    fake.is_closed.store(true, Ordering::SeqCst);
    let stranger = Registry::join(&address, Some(Secret::from_bytes([2; 32])), None, &stop).await.unwrap();
    let error = stranger.heartbeat(|| async { report() }, || {}, stop.clone()).await.unwrap_err();
    assert!(error.is_fatal() && error.to_string().ends_with("does not belong to this cluster"), "{error}");
    stop.cancel();
}

/// A host was removed, and its address now belongs to another cluster.
#[tokio::test]
async fn foreign_registry_is_never_mistaken_for_the_leader() {
    let stop = CancellationToken::new();
    let anywhere = "127.0.0.1:0".parse().unwrap();
    let (foreign, _) = start_of(ClusterId([3; 16]), anywhere, &stop).await;
    let (own, fake) = start_anywhere(&stop).await;
    let list = [foreign.clone(), own].concat();
    let registry = Registry::join(&list, Some(fake.secret.clone()), Some(CLUSTER), &stop).await.unwrap();
    assert_eq!(registry.cluster(), CLUSTER);

    // Simulate an election. Until it ends, only the foreign registry could be mistaken for the leader.
    fake.leads(None);
    let beating = CancellationToken::new();
    let heartbeats = {
        let (registry, beating, registered) = (registry.clone(), beating.clone(), beating.clone());
        tokio::spawn(async move {
            registry.heartbeat(|| async { report() }, move || registered.cancel(), beating).await
        })
    };
    grown(&fake.refusals, 3).await;
    assert!(!heartbeats.is_finished());
    fake.leads(Some(&fake));
    tokio::time::timeout(PATIENCE, heartbeats).await.unwrap().unwrap().unwrap();
    registry.map(false).await.unwrap();

    let lost = Registry::join(&foreign, None, Some(CLUSTER), &stop).await;
    assert!(matches!(lost, Err(JoinError::AnotherCluster { ours: CLUSTER, .. })));
    stop.cancel();
}

#[tokio::test]
async fn unreachable_error_names_the_registry_address() {
    let stop = CancellationToken::new();
    let (address, _) = start_anywhere(&stop).await;
    let registry = Registry::join(&address, None, None, &stop).await.unwrap();
    stop.cancel();
    let error = loop {
        match registry.map(false).await {
            Err(error @ RegistryCallError::Unreachable { .. }) => break error.to_string(),
            _ => tokio::task::yield_now().await,
        }
    };
    assert!(error.contains(&address[0]), "{error}");
}

#[tokio::test]
async fn client_follows_leader_hints_and_learns_replicas_from_map() {
    let stop = CancellationToken::new();
    let ((first, a), (_, b), (_, c)) =
        (start_anywhere(&stop).await, start_anywhere(&stop).await, start_anywhere(&stop).await);
    let all = [a.address.clone(), b.address.clone(), c.address.clone()];
    for fake in [&a, &b, &c] {
        *fake.stores.lock().unwrap() = all.to_vec();
        fake.registrations.store(2, Ordering::SeqCst);
        fake.leads(Some(&b));
    }
    // The client knows only one address. It learns the leader from the rejection, and the third shuckle from
    // the map.
    let registry = Registry::join(&first, Some(a.secret.clone()), None, &stop).await.unwrap();
    assert_eq!(registry.replicas(), 3);
    registry.map(false).await.unwrap();
    [&a, &b, &c].iter().for_each(|fake| fake.leads(Some(&c)));
    registry.call(report()).await.unwrap();
    assert_eq!([&a, &b, &c].map(|fake| fake.registrations.load(Ordering::SeqCst)), [2, 2, 3]);

    // The client does not loop between two shuckles that name each other as leader, nor wait for a leader
    // that does not exist.
    a.leads(Some(&b));
    b.leads(Some(&a));
    c.leads(None);
    let electing = {
        let registry = registry.clone();
        tokio::spawn(async move { registry.call(report()).await })
    };
    grown(&c.refusals, 1).await;
    assert!(!electing.is_finished());
    b.leads(Some(&b));
    assert!(matches!(electing.await.unwrap(), Ok(Answer::Registered(_))));

    // Joining also works if the list contains an address where nothing listens.
    let list = [&["127.0.0.1:1".to_owned()][..], &all].concat();
    let registry = Registry::join(&list, Some(a.secret.clone()), None, &stop).await.unwrap();
    registry.map(false).await.unwrap();
    stop.cancel();
}

#[tokio::test]
async fn heartbeats_continue_without_a_leader() {
    let stop = CancellationToken::new();
    let (address, fake) = start_anywhere(&stop).await;
    fake.registrations.store(2, Ordering::SeqCst);
    let registry = Registry::join(&address, Some(fake.secret.clone()), None, &stop).await.unwrap();
    let (registered, mut once) = tokio::sync::mpsc::channel(1);
    let beating = {
        let stop = stop.clone();
        tokio::spawn(async move {
            registry.heartbeat(|| async { report() }, || registered.try_send(()).unwrap(), stop).await
        })
    };
    once.recv().await.unwrap();
    fake.leads(None);
    grown(&fake.refusals, 3).await;
    assert!(!beating.is_finished());
    fake.leads(Some(&fake));
    grown(&fake.registrations, 1).await;
    stop.cancel();
    beating.await.unwrap().unwrap();
}

#[tokio::test]
async fn stop_does_not_wait_for_unresponsive_replicas() {
    let stop = CancellationToken::new();
    let (mut list, fake) = start_anywhere(&stop).await;
    // Add listeners that accept connections but never reply.
    let mut silent = Vec::new();
    for _ in 0..8 {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        list.push(listener.local_addr().unwrap().to_string());
        silent.push(listener);
    }
    let registry = Registry::join(&list, Some(fake.secret.clone()), None, &stop).await.unwrap();
    fake.leads(None);
    let ending = CancellationToken::new();
    let beating = {
        let ending = ending.clone();
        tokio::spawn(async move { registry.heartbeat(|| async { report() }, || {}, ending).await })
    };
    // Wait until the request has reached the first unresponsive listener.
    let _connection = silent[0].accept().await.unwrap();
    ending.cancel();
    tokio::time::timeout(PATIENCE, beating).await.unwrap().unwrap().unwrap();
    let last = silent.pop().unwrap().into_std().unwrap();
    assert!(last.accept().is_err(), "the round went on to its end");
    stop.cancel();
}

#[tokio::test]
async fn a_slow_leader_gets_one_request_and_time_to_reply() {
    let stop = CancellationToken::new();
    let (address, fake) = start_anywhere(&stop).await;
    fake.registrations.store(2, Ordering::SeqCst);
    let registry = Registry::join(&address, Some(fake.secret.clone()), None, &stop).await.unwrap();
    // This delay exceeds the hedge delay, after which other replicas are tried.
    *fake.delay.lock().unwrap() = Duration::from_millis(1500);
    registry.call(report()).await.unwrap();
    assert_eq!(fake.registrations.load(Ordering::SeqCst), 3);
    stop.cancel();
}

#[tokio::test]
async fn foreign_registry_is_not_fatal_while_leader_is_unresponsive() {
    let stop = CancellationToken::new();
    let (own, fake) = start_anywhere(&stop).await;
    let (foreign, _) = start_of(ClusterId([3; 16]), "127.0.0.1:0".parse().unwrap(), &stop).await;
    let addresses = [own.clone(), foreign].concat();
    let registry = Registry::join(&addresses, Some(fake.secret.clone()), Some(CLUSTER), &stop).await.unwrap();
    *fake.delay.lock().unwrap() = Duration::from_secs(3600);
    let error = registry.call(report()).await.unwrap_err();
    assert!(
        matches!(&error, RegistryCallError::Unreachable { address, .. } if *address == own[0]),
        "{error}"
    );
    stop.cancel();
}
