//! Tests three shuckles on loopback: founding and joining, a follower's replies, the loss of one and of two
//! replicas, and a restart of all three on new ports.

use std::net::SocketAddr;
use std::path::Path;

use crate::support::{SECRET, Shuckle, config, disk, disks, eventually, join, listener, register, send};
use eggs_daemon::Secret;
use eggs_daemon::registry::Registry;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::{GroupId, flags, pb};
use eggs_shuckle::{Config, OpenError, SecretSource};
use tokio::net::TcpListener;

const HOSTS: [&str; 3] = ["a", "b", "c"];

async fn three_listeners() -> (Vec<TcpListener>, Vec<SocketAddr>, Vec<String>) {
    let listeners = vec![listener().await, listener().await, listener().await];
    let addresses: Vec<SocketAddr> =
        listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
    let peers = addresses.iter().map(ToString::to_string).collect();
    (listeners, addresses, peers)
}

async fn open(root: &Path, host: usize, peers: &[String], listener: TcpListener) -> Shuckle {
    let address = listener.local_addr().unwrap();
    let config = config(&root.join(HOSTS[host]), HOSTS[host], address, peers.to_vec());
    Shuckle::open(config, listener).await.unwrap()
}

/// Returns the registry's own group.
async fn group(registry: &Registry) -> Option<pb::GroupPlace> {
    let map = registry.map(false).await.ok()?;
    map.groups.into_iter().find(|place| place.group == u32::from(GroupId::SHUCKLE.0))
}

async fn wait_for_three(registry: &Registry) -> pb::GroupPlace {
    eventually("the registry has three replicas", async || {
        group(registry).await.is_some_and(|place| place.voters.len() == 3 && place.leader != 0)
    })
    .await;
    group(registry).await.unwrap()
}

async fn leader(shuckles: &[Shuckle]) -> usize {
    let mut leads = 0;
    eventually("somebody leads", async || {
        let led = shuckles.iter().position(|shuckle| shuckle.service.registry().leads());
        leads = led.unwrap_or(leads);
        led.is_some()
    })
    .await;
    leads
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn three_replicas_form_one_cluster_and_survive_losing_one() {
    let root = tempfile::tempdir().unwrap();
    let (mut listeners, _, peers) = three_listeners().await;
    let mut shuckles = Vec::new();
    // The first of the list starts last, and the others wait for it.
    for host in [2, 1] {
        let shuckle = open(root.path(), host, &peers, listeners.pop().unwrap()).await;
        let page = shuckle.page("/api/v1/status").await;
        assert!(page.starts_with("HTTP/1.1 503") && page.contains("no cluster here yet"), "{page}");
        shuckles.insert(0, shuckle);
    }
    assert!(shuckles.iter().all(|shuckle| shuckle.service.cluster().is_none()));
    shuckles.insert(0, open(root.path(), 0, &peers, listeners.pop().unwrap()).await);
    let registry = join(&peers, Some(SECRET)).await;
    assert_eq!(registry.replicas(), 3, "three peers, and nothing said");
    wait_for_three(&registry).await;
    let cluster = Some(registry.cluster());
    assert!(shuckles.iter().all(|shuckle| shuckle.service.cluster() == cluster), "SU-4");

    register(&registry, disks(vec![disk(1, 1), disk(2, 2)])).await;
    let set = pb::SetFlags { block_services: vec![2], set: flags::NO_WRITE, clear: 0, ..Default::default() };
    registry.call(pb::registry_request::Op::SetFlags(set)).await.unwrap();
    for (host, shuckle) in shuckles.iter().enumerate() {
        // Leadership may move between two requests.
        eventually("it knows whether it leads", async || {
            let leads = leader(&shuckles).await;
            shuckle.json("/api/v1/cluster").await["registry"]["here"] == (host == leads)
        })
        .await;
        let known = shuckle.json("/api/v1/cluster").await;
        assert_eq!(known["stores"].as_array().map(Vec::len), Some(3), "{known}");
        assert_eq!(known["groups"][1]["replicas"].as_array().map(Vec::len), Some(3));
        assert_eq!(known["registry"]["trouble"], "");
        let names: Vec<&str> =
            known["hosts"].as_array().unwrap().iter().map(|host| host["name"].as_str().unwrap()).collect();
        assert_eq!(names, HOSTS);
    }

    let leads = leader(&shuckles).await;
    shuckles.remove(leads).stop().await;
    eventually("another leads", async || group(&registry).await.is_some_and(|place| place.leader != 0)).await;
    let map = registry.map(false).await.unwrap();
    assert_ne!(map.block_services[1].flags & flags::NO_WRITE, 0, "a flag was forgotten");
    register(&registry, disks(vec![disk(1, 1), disk(2, 2)])).await;
    for shuckle in &shuckles {
        let gone = format!("without host {}", HOSTS[leads]);
        eventually("every page says what is missing", async || {
            let reasons = shuckle.json("/api/v1/summary").await["health"]["reasons"].to_string();
            reasons.contains("under-replicated: the registry") && reasons.contains(&gone)
        })
        .await;
    }

    // The leader of the remaining two stops, so there is no quorum.
    let leads = leader(&shuckles).await;
    shuckles.remove(leads).stop().await;
    let last = &shuckles[0];
    eventually("the page says that there is no quorum", async || {
        let health = last.json("/api/v1/status").await["health"].clone();
        let text = health["reasons"][0]["text"].as_str().unwrap_or_default().to_owned();
        health["state"] == "unavailable"
            && text.contains("no quorum: 1 of 3 replicas are responding; missing hosts")
    })
    .await;
    let known = last.json("/api/v1/cluster").await;
    assert_eq!(known["stores"].as_array().map(Vec::len), Some(3), "what was known is shown: {known}");
    shuckles.remove(0).stop().await;
}

/// RG-31. For all the isolated leader knows, the others have elected a new leader that has created the
/// invitation.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn isolated_leader_does_not_refuse_writes_from_stale_rows() {
    let root = tempfile::tempdir().unwrap();
    let (listeners, _, peers) = three_listeners().await;
    let mut shuckles = Vec::new();
    for (host, listener) in listeners.into_iter().enumerate() {
        shuckles.push(open(root.path(), host, &peers, listener).await);
    }
    wait_for_three(&join(&peers, Some(SECRET)).await).await;
    let request = pb::registry_request::Op::Join(pb::Join { number: vec![7; 32].into() });
    let is_refusal =
        |answer: &Answer| matches!(answer, Answer::Error(error) if error.message.contains("invitation"));
    eventually("a leader with a quorum refuses it", async || {
        let leads = leader(&shuckles).await;
        is_refusal(&send(&shuckles[leads], 1, &request).await)
    })
    .await;

    let alone = shuckles.remove(leader(&shuckles).await);
    tokio::join!(shuckles.remove(1).stop(), shuckles.remove(0).stop());
    let answer = send(&alone, 2, &request).await;
    assert!(matches!(answer, Answer::Error(_)) && !is_refusal(&answer), "{answer:?}");
    alone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn replicas_find_each_other_after_all_have_moved() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = None;
    for _ in 0..2 {
        let (listeners, _, peers) = three_listeners().await;
        let mut shuckles = Vec::new();
        for (host, listener) in listeners.into_iter().enumerate() {
            shuckles.push(open(root.path(), host, &peers, listener).await);
        }
        let registry = join(&peers, Some(SECRET)).await;
        wait_for_three(&registry).await;
        assert_eq!(*cluster.get_or_insert(registry.cluster()), registry.cluster());
        for shuckle in shuckles {
            shuckle.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn peer_with_a_different_secret_gets_a_clear_error() {
    let root = tempfile::tempdir().unwrap();
    let (mut listeners, addresses, peers) = three_listeners().await;
    let secret = SecretSource::Given(Secret::from_bytes([6; 32]));
    let other = Config { secret, ..config(&root.path().join("c"), "c", addresses[2], peers.clone()) };
    let stranger = Shuckle::open(other, listeners.pop().unwrap()).await.unwrap();
    let second = open(root.path(), 1, &peers, listeners.pop().unwrap()).await;
    let first = open(root.path(), 0, &peers, listeners.pop().unwrap()).await;
    let error = stranger.ended().await;
    assert!(matches!(error, OpenError::OtherSecret(_)), "{error}");
    let line = error.to_string();
    assert!(line.contains("is the secret file the same as") && !line.contains('\n'), "{line}");
    first.stop().await;
    second.stop().await;
}
