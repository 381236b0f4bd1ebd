//! Files and directories move between two directories while readers watch. At every instant, each must be in
//! exactly one of the two.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use eggs_client::{Client, CreateOptions, ListOptions, Replace};
use eggs_proto::Time;
use eggs_tests::{Up, runtime, scratch, until_upgraded};

/// Number of moves that each mover makes.
const MOVES: usize = 150;
const THINGS: [&str; 4] = ["file-a", "file-b", "dir-a", "dir-b"];

/// Returns the names in a directory at an instant.
async fn names(client: &Client, path: String, at: Time) -> Vec<String> {
    let listing = client.list(&path, ListOptions { at, ..ListOptions::default() }).await.unwrap();
    listing.all().await.unwrap().iter().map(|entry| entry.name_lossy().into_owned()).collect()
}

/// Asserts that each entry is in exactly one of the two directories at an instant, both in listings and by
/// lookup.
async fn assert_once(client: &Client, base: &str, at: Time) {
    let left = names(client, format!("{base}/left"), at).await;
    let right = names(client, format!("{base}/right"), at).await;
    for thing in THINGS {
        let here = left.iter().chain(&right).filter(|name| *name == thing).count();
        assert_eq!(here, 1, "{thing} at {at:?}: left {left:?}, right {right:?}");
        let mut found = 0;
        for side in ["left", "right"] {
            match client.resolve_at(format!("{base}/{side}/{thing}"), at).await {
                Ok(_) => found += 1,
                Err(error) => assert!(error.is_not_found(), "{error}"),
            }
        }
        assert_eq!(found, 1, "{thing} by name at {at:?}");
    }
}

async fn move_to_and_fro(client: Client, base: &'static str, thing: &'static str) {
    for n in 0..MOVES {
        let (from, to) = if n % 2 == 0 { ("left", "right") } else { ("right", "left") };
        let old = format!("{base}/{from}/{thing}");
        let new = format!("{base}/{to}/{thing}");
        client.rename(&old, &new, Replace::Refuse).await.unwrap();
        // The client that moved the entry sees it at the new path, and no longer at the old one.
        assert!(client.stat(&new).await.is_ok(), "{new} after the move");
        assert!(client.stat(&old).await.unwrap_err().is_not_found(), "{old} after the move");
    }
}

/// Directories of the root are on different shards.
#[test]
fn moves_across_shards_are_atomic() {
    moves_are_whole("");
}

/// The shard moves files by itself, and the coordinator moves directories.
#[test]
fn moves_within_one_shard_are_atomic() {
    moves_are_whole("/tree");
}

fn moves_are_whole(base: &'static str) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        for side in ["left", "right"] {
            client.mkdir_all(format!("{base}/{side}")).await.unwrap();
        }
        for thing in THINGS {
            let path = format!("{base}/left/{thing}");
            if thing.starts_with("dir") {
                client.mkdir(&path, None).await.unwrap();
            } else {
                client.put_bytes(&path, "contents".into(), &CreateOptions::default()).await.unwrap();
            }
        }
        let began = client.now();
        let done = Arc::new(AtomicBool::new(false));
        let looks = Arc::new(AtomicUsize::new(0));
        let look = {
            let client = client.clone();
            let done = Arc::clone(&done);
            let looks = Arc::clone(&looks);
            tokio::spawn(async move {
                while !done.load(Ordering::Relaxed) {
                    let now = client.now();
                    assert_once(&client, base, now).await;
                    looks.fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        let movers: Vec<_> =
            THINGS.iter().map(|thing| tokio::spawn(move_to_and_fro(client.clone(), base, thing))).collect();
        for mover in movers {
            mover.await.unwrap();
        }
        done.store(true, Ordering::Relaxed);
        look.await.unwrap();
        assert!(looks.load(Ordering::Relaxed) > 5, "hardly ever looked");
        // Afterwards, check instants from throughout the run.
        let ended = client.now();
        for part in 0..100 {
            let at = Time(began.0 + (ended.0 - began.0) / 100 * part);
            assert_once(&client, base, at).await;
        }
    });
    up.stop();
}
