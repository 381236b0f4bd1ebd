//! Checks that undeletes and purges happen exactly once, whichever daemon is killed in the meantime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use eggs_client::{Client, ClientError, CreateOptions, Refusal, Replace};
use eggs_proto::{InodeId, Time};
use eggs_tests::{Daemons, TOO_LONG, bytes, rng, runtime, scratch, seed, until};
use rand::RngExt as _;

async fn put(client: &Client, path: &str, size: usize) {
    let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
    client.put_bytes(path, bytes(size, 7).into(), &options).await.unwrap();
}

async fn read(client: &Client, path: &str) -> Vec<u8> {
    client.open(path).await.unwrap().read_all(1 << 24).await.unwrap().to_vec()
}

fn refusal<T: std::fmt::Debug>(result: Result<T, ClientError>) -> Refusal {
    result.unwrap_err().refusal().unwrap()
}

/// Repeatedly deletes, undeletes and purges entries in the worker's own directories, and checks every result.
async fn cycle_deletions(client: Client, n: usize, done: Arc<AtomicBool>, rounds: Arc<AtomicUsize>) {
    let left = format!("/left-{n}");
    let right = format!("/right-{n}");
    let [l, r] = [left.clone(), right.clone()];
    let left = client.mkdir(&left, None).await.unwrap();
    let right = client.mkdir(&right, None).await.unwrap();
    let death = async |path: String| client.death_of(&path, Time::ZERO).await.unwrap();
    let there = async |path: String, inode: InodeId| {
        assert_eq!(client.resolve(&path).await.unwrap(), inode, "{path}");
    };
    while !done.load(Ordering::Relaxed) {
        let directory = client.mkdir(format!("{l}/d"), None).await.unwrap();
        client.rmdir(format!("{l}/d")).await.unwrap();
        client.undelete(&death(format!("{l}/d")).await, left, "d").await.unwrap();
        there(format!("{l}/d"), directory).await;
        put(&client, &format!("{l}/d/in"), 10).await;
        client.unlink(format!("{l}/d/in")).await.unwrap();
        client.rmdir(format!("{l}/d")).await.unwrap();
        let dead = death(format!("{l}/d")).await;
        assert_eq!(refusal(client.purge(&dead).await), Refusal::NotEmpty);
        client.undelete(&dead, right, "e").await.unwrap();
        assert_eq!(refusal(client.undelete(&dead, right, "f").await), Refusal::NotOwned);
        there(format!("{r}/e"), directory).await;
        client.purge(&death(format!("{r}/e/in")).await).await.unwrap();
        client.rmdir(format!("{r}/e")).await.unwrap();
        client.purge(&death(format!("{r}/e")).await).await.unwrap();
        assert!(client.stat_inode(directory).await.unwrap_err().is_not_found());

        put(&client, &format!("{l}/f"), 5000).await;
        let file = client.resolve(format!("{l}/f")).await.unwrap();
        client.rename(format!("{l}/f"), format!("{r}/f"), Replace::Refuse).await.unwrap();
        client.unlink(format!("{r}/f")).await.unwrap();
        client.undelete(&death(format!("{r}/f")).await, left, "g").await.unwrap();
        there(format!("{l}/g"), file).await;
        assert_eq!(read(&client, &format!("{l}/g")).await.len(), 5000);
        client.rename(format!("{l}/g"), format!("{r}/g"), Replace::Refuse).await.unwrap();
        client.unlink(format!("{r}/g")).await.unwrap();
        client.purge(&death(format!("{r}/g")).await).await.unwrap();
        assert!(client.stat_inode(file).await.unwrap_err().is_not_found());
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

/// The coordinator and the shards are killed repeatedly. Clients must notice nothing except delays.
#[test]
fn undeletes_and_purges_happen_once_despite_daemon_kills() {
    println!("seed {}", seed());
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let runtime = runtime();
    let done = Arc::new(AtomicBool::new(false));
    let rounds = Arc::new(AtomicUsize::new(0));
    let workers: Vec<_> = runtime.block_on(async {
        let client = daemons.client().await;
        let work =
            |n| tokio::spawn(cycle_deletions(client.clone(), n, Arc::clone(&done), Arc::clone(&rounds)));
        (0..4).map(work).collect()
    });
    let mut rng = rng("killer");
    for _ in 0..8 {
        let name = if rng.random_bool(0.6) { "crossdir" } else { "shard" };
        std::thread::sleep(Duration::from_millis(rng.random_range(100..900)));
        daemons.kill(name);
        daemons.launch(name);
    }
    let killed_in = rounds.load(Ordering::Relaxed);
    until("the workers go on", TOO_LONG, || {
        let has_failed = workers.iter().any(tokio::task::JoinHandle::is_finished);
        (has_failed || rounds.load(Ordering::Relaxed) >= killed_in + 4).then_some(())
    });
    done.store(true, Ordering::Relaxed);
    runtime.block_on(async {
        for worker in workers {
            worker.await.unwrap();
        }
    });
    println!("{} rounds", rounds.load(Ordering::Relaxed));
    daemons.ctl().assert_clean();
}
