//! Tests an encrypted bucket that stores blocks and backup files (BL-14), and its fence (BK-5).

use std::collections::BTreeSet;
use std::fs;

use ::bytes::Bytes;
use eggs_backup_core::files::BackupFileName;
use eggs_backup_core::{BackupStorage as _, PlaceError};
use eggs_client::upkeep::{ServedPlace, Upkeep};
use eggs_client::{Client, ClusterSecret};
use eggs_daemon::Secret;
use eggs_proto::{BlockServiceId, flags};
use eggs_testkit::{Fault, Software};
use eggs_tests::{TOO_LONG, Up, remove_folder, runtime};

use super::tiers::{put, until_all_in};
use super::{Cloud, MIB};

pub(super) const KEY: &str = "9f3c1a7be2d04856c7a91e03b56df8246a0e5d92c3b7f14808d7e6a1295cb4f3";
pub(super) const OTHER_KEY: &str = "5b81f0c63ad9274e0c5fa8e1937d46b2e7041c9ad35b68f2a10e7c4d98b3526f";
pub(super) const WORDS: &str = "the secret plans";

pub(super) fn with_key(key: &str) -> Vec<(&'static str, String)> {
    vec![("EGGS_BUCKET_KEY", key.to_owned())]
}

/// Returns text of the given length in which no two lines are the same.
pub(super) fn text(bytes: usize) -> Vec<u8> {
    (0..).flat_map(|line: u32| format!("{WORDS} {line}\n").into_bytes()).take(bytes).collect()
}

pub(super) fn has(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn name(number: u64) -> String {
    BackupFileName::Manifest(number).to_string()
}

/// Returns the cluster's bucket as a backup place, and whether it is reported as encrypted.
async fn place_of(up: &Up) -> (ServedPlace, bool) {
    let secret = ClusterSecret::new(Secret::load(&up.data().join("secret")).unwrap().to_bytes());
    let client =
        Client::builder().addresses(&[up.address().to_string()]).secret(secret).connect().await.unwrap();
    let map = client.cluster_map().await.unwrap();
    let bucket = map.block_services.iter().find(|info| flags::is_bucket(info.flags)).unwrap();
    (Upkeep::new(&client).backup_place(BlockServiceId(bucket.id)), bucket.is_encrypted)
}

/// Checks that backup files cannot be overwritten. Leaves files 1 and 2 in the place.
async fn files_never_change(place: &ServedPlace) {
    let long = Bytes::from(text(200_000));
    let short = Bytes::from(text(100));
    for (number, bytes) in [(1, &long), (1, &long), (2, &short), (3, &Bytes::new())] {
        place.put(&name(number), bytes.clone()).await.unwrap();
        assert!(place.get(&name(number)).await.unwrap() == *bytes, "{number}");
    }
    assert_eq!(place.put(&name(1), short).await, Err(PlaceError::Exists));
    place.delete(&[name(3), name(4)]).await.unwrap();
    assert_eq!(place.get(&name(3)).await, Err(PlaceError::Missing));
    assert_eq!(place.list().await, Ok(vec![name(1), name(2)]));
}

#[test]
fn encrypted_bucket_leaks_no_plaintext_and_requires_its_key() {
    let cloud = Cloud::start(Software::Minio);
    let runtime = runtime();
    let (mut up, ctl) = cloud.up_with(&[&cloud.disk()], &with_key(KEY));
    // Drop the first reply for each block, so that the block is sent again.
    let mut sent = BTreeSet::new();
    cloud.proxy.set_rule(move |asked| {
        let is_block = asked.method == "PUT" && asked.target.contains("blocks/");
        if is_block && sent.insert(asked.target.clone()) { Fault::Unanswered } else { Fault::None }
    });
    let files = [("/a/one-request", text(MIB + 5)), ("/a/in-parts", text(9 * MIB))];
    ctl.ok("mkdir /a");
    ctl.ok("policy set /a cloud=1s local=1s");
    files.iter().for_each(|(path, contents)| put(&ctl, path, contents));
    // Spans leave the disks only if their objects have the right size and recorded CRC.
    files.iter().for_each(|(path, _)| until_all_in("bucket", &ctl, path));
    cloud.behave();
    let (place, is_encrypted) = runtime.block_on(place_of(&up));
    assert!(is_encrypted);
    runtime.block_on(files_never_change(&place));
    drop(ctl.run(["fsck", "--buckets"]).code(0));

    let all = cloud.rclone("cat :flat").code(0).stdout;
    let key_bytes =
        (0..32).map(|n| u8::from_str_radix(&KEY[2 * n..2 * n + 2], 16).unwrap()).collect::<Vec<_>>();
    assert!(all.len() > 10 * MIB);
    assert!(!has(&all, WORDS.as_bytes()) && !has(&all, KEY.as_bytes()) && !has(&all, &key_bytes));
    let log = fs::read_to_string(up.data().join("log/eggsctl.log")).unwrap();
    assert!(!(log + &up.process().said()).contains(&KEY[..16]));
    up.stop();

    for (variables, words) in [
        (Vec::new(), "EGGS_BUCKET_KEY is not set"),
        (with_key(OTHER_KEY), "encrypted with a different key"),
        (with_key("hunter2"), "openssl rand -hex 32"),
    ] {
        let mut refused = cloud.spawn_up(&[&cloud.disk()], &variables);
        assert!(!refused.wait(TOO_LONG).success() && refused.said().contains(words), "{}", refused.said());
    }

    fs::write(cloud.path("key"), format!("{KEY}\n")).unwrap();
    let in_file = [("EGGS_BUCKET_KEY_FILE", cloud.path("key").display().to_string())];
    let (up, ctl) = cloud.up_with(&[&cloud.disk()], &in_file);
    for (path, contents) in &files {
        assert!(ctl.run(["cat", path]).code(0).stdout == *contents, "{path}");
    }
    let (place, _) = runtime.block_on(place_of(&up));
    drop(cloud.rclone(&format!("copyto :flat/backup/{} :flat/backup/{}", name(1), name(2))).code(0));
    assert_eq!(runtime.block_on(place.get(&name(2))), Err(PlaceError::Corrupt));
    for key in cloud.keys("flat/blocks") {
        let mut object = cloud.rclone(&format!("cat :flat/blocks/{key}")).code(0).stdout;
        object[100] ^= 1;
        fs::write(cloud.path("changed"), object).unwrap();
        drop(cloud.rclone(&format!("copyto --ignore-times changed :flat/blocks/{key}")).code(0));
    }
    let verified = ctl.run(["verify", "--json", "/a/one-request"]).code(1).text();
    assert!(verified.contains(r#""corrupt""#), "{verified}");
    up.stop();

    remove_folder(cloud.path("data"));
    a_plain_prefix_stays_plain_until_it_is_taken_over(&cloud);
}

fn a_plain_prefix_stays_plain_until_it_is_taken_over(cloud: &Cloud) {
    let runtime = runtime();
    let disk = format!("--disk={}:CLOUD", cloud.server.url("plain"));
    cloud.up_with(&[&disk], &[]).0.stop();
    let (up, ctl) = cloud.up_with(&[&disk], &with_key(KEY));
    ctl.ok("mkdir /c");
    drop(ctl.run(["policy", "set", "/c", "block=CLOUD"]).code(0));
    let contents = text(100_000);
    drop(ctl.run_with(["put", "-", "/c/f"], &contents).code(0));
    assert!(cloud.rclone("cat :plain/blocks").code(0).stdout.starts_with(&contents));
    let (place, is_encrypted) = runtime.block_on(place_of(&up));
    assert!(!is_encrypted);
    runtime.block_on(files_never_change(&place));

    // Rewrite the identity as a restore would. The very next change must be refused.
    let identity = cloud.rclone("cat :plain/identity").code(0).text();
    let owner = format!("owner {} 1\n", "7".repeat(32));
    fs::write(cloud.path("identity"), identity.replace("bucket 1", "bucket 2") + &owner).unwrap();
    drop(cloud.rclone("copyto identity :plain/identity").code(0));
    let before = cloud.keys("plain");
    let deleted = runtime.block_on(place.delete(&[name(1)]));
    let stored = runtime.block_on(place.put(&name(5), Bytes::new()));
    for refusal in [deleted.unwrap_err(), stored.unwrap_err()] {
        assert!(refusal.to_string().contains("was taken over by a restore"), "{refusal}");
    }
    drop(ctl.run_with(["put", "-", "/c/g"], &contents).code(1));
    assert!(ctl.run(["cat", "/c/f"]).code(0).stdout == contents);
    assert_eq!(cloud.keys("plain"), before);
    up.stop();
}
