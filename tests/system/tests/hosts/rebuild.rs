//! Checks that the state is rebuilt from snapshots and the log when sled's files are lost, torn or corrupt.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use eggs_client::{Client, CreateOptions, ListOptions, Replace};
use eggs_tests::{Up, bytes, files_below, remove_folder, rng, runtime, scratch, seed, until_upgraded};
use rand::{Rng as _, RngExt as _};

const PARTS: [&str; 3] = ["shuckle", "shard", "crossdir"];

/// These tests compare the state hashes before and after a restart, so the janitor must not write in between.
/// A restart makes it erase any garbage, such as the blocks of an abandoned file, so these settings let it do
/// that earlier. They also prevent the first scrub, which it would record after 60 s.
const ONLY_ERASE_GARBAGE: &[&str] =
    &["--garbage-interval=200ms", "--collect-interval=1h", "--tier-interval=1h", "--scrub-period=0s"];

#[derive(Debug, Clone, Copy)]
enum Damage {
    Deleted,
    Emptied,
    Truncated,
    Garbage,
    OneBit,
}

/// Applies the damage to every file of a state directory.
fn damage(state: &Path, damage: Damage) {
    let mut rng = rng(&format!("{damage:?} {}", state.display()));
    assert!(state.is_dir(), "{}", state.display());
    if let Damage::Deleted = damage {
        return remove_folder(state);
    }
    let files = files_below(state);
    assert!(!files.is_empty());
    for path in files {
        let file = fs::File::options().read(true).write(true).open(&path).unwrap();
        let length = file.metadata().unwrap().len();
        match damage {
            Damage::Deleted => {}
            _ if length < 3 => {}
            Damage::Emptied => file.set_len(0).unwrap(),
            Damage::Truncated => file.set_len(rng.random_range(1..length)).unwrap(),
            Damage::Garbage => {
                let mut garbage = vec![0; usize::try_from(length / 3).unwrap()];
                rng.fill_bytes(&mut garbage);
                file.write_all_at(&garbage, length / 3).unwrap();
            }
            Damage::OneBit => {
                let at = rng.random_range(0..length);
                let mut byte = [0];
                file.read_exact_at(&mut byte, at).unwrap();
                file.write_all_at(&[byte[0] ^ (1 << rng.random_range(0..8))], at).unwrap();
            }
        }
    }
}

/// Returns the names, kinds, sizes and checksums of all living and dead entries. Also verifies the file
/// contents.
async fn everything(client: &Client) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut waiting = vec![String::new()];
    while let Some(directory) = waiting.pop() {
        let path = if directory.is_empty() { "/" } else { &directory };
        for dead in [false, true] {
            let options = ListOptions { dead, attributes: true, ..ListOptions::default() };
            for entry in client.list(path, options).await.unwrap().all().await.unwrap() {
                let below = format!("{directory}/{}", entry.name_lossy());
                if !dead && entry.target.is_directory() {
                    waiting.push(below.clone());
                }
                if !dead && entry.target.is_file() {
                    let contents = client.open(&below).await.unwrap().read_all(1 << 30).await.unwrap();
                    let number: u64 = below.rsplit('-').next().unwrap().parse().unwrap();
                    assert_eq!(contents, bytes(contents.len(), number), "{below}");
                }
                let name = format!("{below} dead {dead} {:?}", entry.died_at);
                assert!(found.insert(name, format!("{entry:?}")).is_none(), "{below}");
            }
        }
    }
    found
}

/// Returns the state hashes of all shards.
async fn hashes(client: &Client) -> Vec<Vec<u8>> {
    let states = client.shard_states().await.unwrap();
    assert_eq!(states.len(), 256);
    states.into_iter().map(|state| state.status.unwrap().state_hash.to_vec()).collect()
}

/// Call this immediately after a restart, before the janitor has begun any background work.
async fn assert_same_hashes(client: &Client, expected: &[Vec<u8>], what: &str) {
    let found = hashes(client).await;
    let different: Vec<usize> =
        (0..expected.len()).filter(|&shard| found[shard] != expected[shard]).collect();
    assert!(different.is_empty(), "{what}: the state hashes of the shards {different:?} differ");
}

/// Performs every kind of change.
async fn work(client: &Client, round: u64) {
    let options = CreateOptions::default();
    let top = format!("/round{round}");
    for directory in ["a/deep/er", "b", "c"] {
        client.mkdir_all(format!("{top}/{directory}")).await.unwrap();
    }
    for n in 0..40 {
        let number = round * 1000 + n;
        let size = [0, 1, 4096, 4097, 70_000, 300_000][n as usize % 6];
        client.put_bytes(format!("{top}/a/f-{number}"), bytes(size, number).into(), &options).await.unwrap();
    }
    for n in 0..10 {
        let number = round * 1000 + n;
        let from = format!("{top}/a/f-{number}");
        let across = format!("{top}/b/g-{number}");
        client.rename(&from, &across, Replace::Refuse).await.unwrap();
        client.unlink(format!("{top}/a/f-{}", number + 10)).await.unwrap();
        let within = format!("{top}/a/renamed-{}", number + 20);
        client.rename(format!("{top}/a/f-{}", number + 20), within, Replace::Refuse).await.unwrap();
    }
    client.symlink(format!("{top}/link"), "a", &options).await.unwrap();
    client.rmdir(format!("{top}/c")).await.unwrap();
    client.rename(format!("{top}/a/deep"), format!("{top}/b/deep"), Replace::Refuse).await.unwrap();
    // Leave a file partly written.
    let mut writer = client.create(format!("{top}/unfinished"), &options).await.unwrap();
    writer.write(&bytes(200_000, 1)).await.unwrap();
    writer.abandon().await;
}

/// Damages the states of the given parts after each round of work, and checks that they are rebuilt.
fn rebuilt(kill: bool, rounds: &[(Damage, &[&str])]) {
    seed();
    let folder = scratch();
    let data = folder.path().join("data");
    let mut up = Up::start_with(&data, ONLY_ERASE_GARBAGE);
    let cluster = up.ctl().ok("status --json").json()["cluster_id"].clone();
    for (round, (kind, parts)) in (1..).zip(rounds) {
        let what = format!("{kind:?} of {parts:?}, killed: {kill}");
        let runtime = runtime();
        let (before, hashes_before) = runtime.block_on(async {
            let client = up.client().await;
            work(&client, round).await;
            client.close().await;
            settled(&up.client_with_secret().await).await;
            (everything(&client).await, hashes(&client).await)
        });
        if kill {
            up.kill();
        } else {
            up.stop();
        }
        for part in *parts {
            damage(&data.join(part).join("state"), *kind);
        }
        up = Up::start_with(&data, ONLY_ERASE_GARBAGE);
        runtime.block_on(async {
            let client = up.client().await;
            assert_same_hashes(&client, &hashes_before, &what).await;
            let after = everything(&client).await;
            assert_eq!(after.len(), before.len(), "{what}");
            for (name, entry) in &before {
                assert_eq!(after.get(name), Some(entry), "{what}: {name}");
            }
        });
        assert_eq!(up.ctl().ok("status --json --check").json()["cluster_id"], cluster);
        up.ctl().assert_clean();
    }
    up.stop();
}

/// Waits until the coordinator and the janitor have nothing more to send to the shards.
async fn settled(client: &Client) {
    // A new feature level makes the janitor count the tree.
    until_upgraded(client).await;
    let deadline = std::time::Instant::now() + eggs_tests::TOO_LONG;
    let mut last = Vec::new();
    loop {
        eggs_tests::until_propagated(client).await;
        let transactions = client.transactions().await.unwrap();
        let hashes = hashes(client).await;
        if transactions.is_empty() && hashes == last && !has_garbage(client).await {
            return;
        }
        assert!(std::time::Instant::now() < deadline, "{transactions:?}");
        last = hashes;
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

async fn has_garbage(client: &Client) -> bool {
    for shard in eggs_proto::ShardId::all() {
        let page = client.garbage_of_shard(shard, eggs_proto::InodeId(0), 1).await.unwrap();
        if !page.blocks.is_empty() {
            return true;
        }
    }
    false
}

#[test]
fn state_is_rebuilt_after_a_kill() {
    rebuilt(
        true,
        &[
            (Damage::Deleted, &PARTS),
            (Damage::Truncated, &PARTS),
            (Damage::Garbage, &PARTS),
            (Damage::Garbage, &["shard"]),
            (Damage::Emptied, &["crossdir", "shuckle"]),
        ],
    );
}

#[test]
fn state_is_rebuilt_after_a_clean_stop() {
    rebuilt(
        false,
        &[
            (Damage::Deleted, &PARTS),
            (Damage::Truncated, &PARTS),
            (Damage::Garbage, &PARTS),
            (Damage::OneBit, &PARTS),
            (Damage::Deleted, &["shard"]),
            (Damage::Garbage, &["crossdir"]),
            (Damage::Emptied, &["shuckle"]),
        ],
    );
}

#[test]
fn state_is_rebuilt_from_a_snapshot_and_the_later_log() {
    seed();
    let folder = scratch();
    let data = folder.path().join("data");
    let mut up = Up::start_with(&data, ONLY_ERASE_GARBAGE);
    let runtime = runtime();
    let snapshots = data.join("shard/snapshots");
    let sealed =
        || files_below(&snapshots).iter().filter(|path| path.extension() == Some("snap".as_ref())).count();
    assert_eq!(sealed(), 0);
    for round in 0..3u64 {
        let (before, hashes_before) = runtime.block_on(async {
            let client = up.client().await;
            client.mkdir_all("/large").await.unwrap();
            let large = client.directory("/large").await.unwrap();
            let had = sealed();
            // The contents of small files are stored in the log, so write until it is large enough to trigger
            // a snapshot.
            for batch in 0..40u64 {
                let number = |n: u64| round * 100_000 + batch * 100 + n;
                let file = |n: u64| eggs_client::SmallFile {
                    name: format!("s-{}", number(n)).into(),
                    contents: bytes(4096, number(n)).into(),
                    ..eggs_client::SmallFile::default()
                };
                let answers = large.put_many((0..100).map(file).collect()).await;
                assert!(answers.iter().all(Result::is_ok));
                if sealed() > had || (round > 0 && batch > 5) {
                    break;
                }
            }
            work(&client, round).await;
            client.close().await;
            settled(&up.client_with_secret().await).await;
            (everything(&client).await, hashes(&client).await)
        });
        assert!(sealed() > 0, "no snapshot was taken");
        if round == 1 {
            up.stop();
        } else {
            up.kill();
        }
        damage(&data.join("shard/state"), Damage::Deleted);
        up = Up::start_with(&data, ONLY_ERASE_GARBAGE);
        runtime.block_on(async {
            let client = up.client().await;
            assert_same_hashes(&client, &hashes_before, &format!("round {round}")).await;
            assert!(everything(&client).await == before);
        });
        up.ctl().assert_clean();
    }
    up.stop();
}
