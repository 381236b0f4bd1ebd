//! Starting after files were lost.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use eggs_blockd::DiskOwner;
use eggs_blockd::offline::OfflineDisk;
use eggs_embedded::{Cluster, Config, More, write_restored};
use eggs_proto::ClusterId;

const FILES: [&str; 5] = ["FORMAT", "cluster.toml", "secret", "secret.closed", "secret.upgraded"];
const TOO_LONG: Duration = Duration::from_secs(120);

fn config(data: &Path, replicas: Option<u32>) -> Config {
    let listen = "127.0.0.1:0".parse().unwrap();
    Config { data: data.to_owned(), listen, disks: None, replicas, read_lease: false, janitor: None }
}

/// Starts the cluster, and stops it once every voter is alive, so that it can lose the next host.
async fn start_and_stop(data: &Path, after: &str) {
    let started = Cluster::start(config(data, None)).await;
    let cluster = started.unwrap_or_else(|error| panic!("{after}: {error}"));
    assert!(!cluster.is_open(), "{after}");
    let client = cluster.client().connect().await.unwrap();
    client.stat("/kept").await.unwrap_or_else(|error| panic!("{after}: {error}"));
    let stores = (1..=3)
        .flat_map(|host| {
            let folder = data.join(format!("host-{host}"));
            ["shuckle", "shard", "crossdir"].map(|part| {
                eggs_daemon::DataDirectory::peek_store(&folder.join(part), part).unwrap().unwrap().0
            })
        })
        .collect::<Vec<_>>();
    let began = Instant::now();
    loop {
        let groups = client.cluster_map().await.unwrap().groups;
        if groups
            .iter()
            .all(|group| group.voters.len() == 3 && group.voters.iter().all(|id| stores.contains(id)))
        {
            break;
        }
        assert!(began.elapsed() < TOO_LONG, "{after}: the lost stores are still voters");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_start_after_losing_any_file_or_host() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("cluster");
    let mut more = More::default();
    more.closed = true;
    let cluster = Cluster::start_with(config(&data, Some(3)), more).await.unwrap();
    cluster.client().connect().await.unwrap().mkdir_all("/kept").await.unwrap();
    cluster.stop().await;
    // Simulate a cluster from an earlier version, which has no copies.
    for host in 1..=3 {
        fs::remove_dir_all(data.join(format!("host-{host}/copies"))).unwrap();
    }
    start_and_stop(&data, "an upgrade").await;

    let read = |name: &str| fs::read(data.join(name)).unwrap();
    for name in FILES {
        let whole = read(name);
        fs::remove_file(data.join(name)).unwrap();
        start_and_stop(&data, name).await;
        assert_eq!(read(name), whole, "{name}");
        if !whole.is_empty() {
            fs::write(data.join(name), &whole[..whole.len() / 2]).unwrap();
            start_and_stop(&data, name).await;
            assert_eq!(read(name), whole, "{name}");
        }
    }

    let mistaken = "a new secret, but not in hexadecimal";
    fs::write(data.join("secret"), mistaken).unwrap();
    let error = Cluster::start(config(&data, None)).await.unwrap_err().to_string();
    assert!(error.contains("64 hexadecimal digits") && read("secret") == mistaken.as_bytes(), "{error}");

    // A secret that the user has replaced is kept, and the cluster stays closed. From then on the new secret
    // is the one that is restored.
    let new = "07".repeat(32);
    fs::write(data.join("secret"), &new).unwrap();
    start_and_stop(&data, "a new secret").await;
    for name in FILES {
        fs::write(data.join(name), "").unwrap();
    }
    fs::write(data.join("host-2/shard/FORMAT"), "").unwrap();
    start_and_stop(&data, "empty files").await;
    assert_eq!(read("secret"), new.as_bytes());

    for host in ["host-1", "host-2", "host-3"] {
        fs::remove_dir_all(data.join(host)).unwrap();
        start_and_stop(&data, host).await;
        assert_eq!(read(&format!("{host}/copies/secret")), new.as_bytes());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn error_for_taken_over_disks_names_the_restored_directory() {
    let directory = tempfile::tempdir().unwrap();
    let old = directory.path().join("old");
    let new = directory.path().join("new");
    Cluster::start(config(&old, None)).await.unwrap().stop().await;
    let disk = old.join("disks/03");
    let cluster = ClusterId([7; 16]);
    OfflineDisk::open(&disk).unwrap().take_over(DiskOwner { cluster, restores: 1 }).unwrap();
    fs::create_dir(&new).unwrap();
    write_restored(&new, cluster, &[disk]).unwrap();
    let error = Cluster::start(config(&old, None)).await.unwrap_err().to_string();
    assert!(error.contains("has taken over 1 of this cluster's disks"), "{error}");
    assert!(error.ends_with(&format!("eggsctl up --data {}", new.display())), "{error}");
}
