//! Tests the attributes that exports, syncs and imports preserve, against servers that support different
//! subsets of them.

use bytes::Bytes;
use eggs_client::{AttributeChanges, Client, Metadata};
use eggs_proto::properties::{RECORD, SOURCE_ETAG, TAGS, Xattrs};
use eggs_testkit::Software;
use eggs_tests::{Ctl, runtime, until_upgraded};
use serde_json::{Value, json};

use super::export::until_complete;
use super::{Cloud, write};

const DIRECTORIES: [&[u8]; 4] = [b"", b"a", b"e", b"e/empty"];
const FILES: [(&[u8], &str); 3] = [(b"page.js", ""), (b"odd", "odd"), (b"a/b", "b")];
const PAGE_RECORD: &str = concat!(
    r#"{"of":[0,0],"etag":"abc-2","headers":{"cache-control":"no-cache","content-disposition":"inline; filename=\"é\"","#,
    r#""content-type":"text/x-own","expires":"Fri, 01 Jan 2100 00:00:00 GMT"},"sum":["crc32c","AAAAAA=="]}"#
);

fn below(top: &str, name: &[u8]) -> Vec<u8> {
    [top.as_bytes(), b"/", name].concat()
}

async fn set(client: &Client, path: &str, mode: u32, xattrs: &[(&'static str, &[u8])]) {
    let set_xattrs =
        xattrs.iter().map(|&(name, value)| (name.into(), Bytes::copy_from_slice(value))).collect();
    let changes = AttributeChanges {
        mode: Some(mode),
        uid: Some(mode),
        gid: Some(7),
        set_xattrs,
        ..Default::default()
    };
    client.set_attributes(path, changes).await.unwrap();
}

async fn make_tree(client: &Client) {
    until_upgraded(client).await;
    for name in DIRECTORIES {
        client.make(below("/data", name)).directory().await.unwrap();
    }
    for (name, contents) in FILES {
        client.make(below("/data", name)).file(contents).await.unwrap();
    }
    client.mkdir_all("/data/.eggs-uploads").await.unwrap();
    client.make("/data/.eggs-uploads/part").file("part").await.unwrap();
    set(client, "/data", 0o2750, &[]).await;
    set(client, "/data/e/empty", 0o700, &[("user.a", b"1")]).await;
    set(
        client,
        "/data/page.js",
        0o640,
        &[(RECORD, PAGE_RECORD.as_bytes()), (TAGS, br#"{"a b":"c+d"}"#), ("user.iv", b"17")],
    )
    .await;
    let odd: [(_, &[u8]); 8] = [
        ("user.Upper", b"1"),
        ("user.binary", b"\0\xff"),
        ("user.crc32", b"00000001"),
        ("user.empty", b""),
        ("user.export", b"no"),
        ("user.mode", b"fast"),
        ("user.text", " grün ".as_bytes()),
        ("user.with-dash", b"1"),
    ];
    set(client, "/data/odd", 0o600, &odd).await;
}

async fn attributes(client: &Client, top: &str) -> Vec<(Option<u32>, [u32; 3], Xattrs)> {
    let mut all = Vec::new();
    for name in DIRECTORIES.into_iter().chain(FILES.map(|(name, _)| name)) {
        let Metadata { crc, mode, uid, gid, mut xattrs, .. } = client.stat(below(top, name)).await.unwrap();
        xattrs.retain(|(name, _)| name != SOURCE_ETAG && name != "eggs.s3.implied");
        all.push((crc, [mode, uid, gid], xattrs));
    }
    all
}

fn assert_plans_nothing(ctl: &Ctl, ends: &str) {
    let plan = ctl.ok(&format!("sync --dry-run --delete {ends}")).text();
    assert_eq!(plan.lines().count(), 1, "{ends}: {plan}");
}

fn assert_says(ctl: &Ctl, ends: &str, words: &str) {
    let said = ctl.run(format!("sync {ends}").split(' ')).code(0).stderr;
    assert!(said.contains(words), "{ends}: {said}");
}

/// Requires the directories `a` and `e` and the export to exist.
async fn assert_sends_objects_beside_directories(cloud: &Cloud, ctl: &Ctl, client: &Client, is_minio: bool) {
    let files = [(b"a\x01\xff", "a"), (b"e\x01\xff", "")];
    for (name, contents) in files {
        client.make(below("/data", name)).file(contents).await.unwrap();
    }
    until_complete(ctl);
    assert_eq!(ctl.ok("export ls --json").json()[0]["names_left_out"]["count"], if is_minio { 2 } else { 0 });
    let ends = format!("{} eggs:/beside", cloud.server.url("exported"));
    ctl.ok(&format!("sync {ends}"));
    assert_plans_nothing(ctl, &ends);
    assert_eq!(ctl.ok("cat /beside/a/b").text(), "b");
    for (name, contents) in files {
        let size = client.stat(below("/beside", name)).await.ok().map(|file| file.size);
        assert_eq!(size, (!is_minio).then_some(contents.len() as u64));
        client.unlink(below("/data", name)).await.unwrap();
    }
}

fn attributes_round_trip(software: Software) {
    let cloud = Cloud::start(software);
    let (up, ctl) = cloud.up_with(&[], &[]);
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    let synced = cloud.server.url("synced");
    let assert_both_restore_it = || {
        ctl.ok(&format!("sync --delete eggs:/data {synced}"));
        assert_plans_nothing(&ctl, &format!("eggs:/data {synced}"));
        until_complete(&ctl);
        for name in ["exported", "synced"] {
            let ends = format!("{} eggs:/{name}", cloud.server.url(name));
            ctl.ok(&format!("sync --delete {ends}"));
            assert_plans_nothing(&ctl, &ends);
            let copy = runtime.block_on(attributes(&client, &format!("/{name}")));
            assert_eq!(copy, runtime.block_on(attributes(&client, "/data")), "{name}");
        }
    };
    runtime.block_on(make_tree(&client));
    ctl.ok(&format!("export add /data {}", cloud.server.url("exported")));
    assert_both_restore_it();
    assert!(!cloud.keys("exported").concat().contains("part"));
    assert_eq!(cloud.rclone("lsjson :exported/page.js").code(0).json()[0]["MimeType"], "text/x-own");

    let is_minio = matches!(software, Software::Minio);
    runtime.block_on(assert_sends_objects_beside_directories(&cloud, &ctl, &client, is_minio));

    // Change only attributes, also on a directory whose parent does not change.
    runtime.block_on(set(&client, "/data/e/empty", 0o711, &[("user.a", b"2")]));
    runtime.block_on(set(&client, "/data/page.js", 0o640, &[(TAGS, br#"{"other":"tag"}"#)]));
    runtime.block_on(set(&client, "/data/odd", 0o604, &[]));
    assert_both_restore_it();

    runtime.block_on(set(&client, "/data/odd", 0o4755, &[("user.long", &[b'x'; 9000])]));
    assert_says(&ctl, &format!("eggs:/data {synced}"), "/data/odd: not kept: some extended");
    assert_says(&ctl, &format!("{synced} eggs:/synced"), "/synced/odd: not kept: the owners or perm");
    // Give the original more attributes than its object has, as is the case for objects written by 0.3.0.
    runtime
        .block_on(client.set_attributes(
            "/data/a/b",
            AttributeChanges { set_xattrs: vec![(TAGS.into(), r#"{"a":"b"}"#.into())], ..Default::default() },
        ))
        .unwrap();
    let before = runtime.block_on(attributes(&client, "/data"));
    ctl.ok(&format!("sync {synced} eggs:/data"));
    assert_eq!(runtime.block_on(attributes(&client, "/data")), before);
    let left_out = || {
        until_complete(&ctl);
        ctl.ok("export ls --json").json()[0]["attributes_left_out"].take()
    };
    assert_eq!(left_out(), json!({"count": 1, "paths": ["/odd"]}));
    ctl.ok("rm -r /data/odd /data/e/empty");
    assert_eq!(left_out()["count"], 0);
    ctl.ok(&format!("sync --delete {} eggs:/exported", cloud.server.url("exported")));
    assert_eq!(ctl.names("/exported"), ["a", "page.js"]);
    if !matches!(software, Software::Azurite) {
        assert_imports_foreign_metadata(&cloud, &ctl, |path| runtime.block_on(client.stat(path)).unwrap());
    }
    up.stop();
}

/// Checks the import of objects from other programs, which use our metadata names with different meanings.
fn assert_imports_foreign_metadata(cloud: &Cloud, ctl: &Ctl, stat: impl Fn(&str) -> Metadata) {
    write(&cloud.path("theirs/f"), "f");
    let metadata = [("crc32", "12345678"), ("mode", "1"), ("uid", "4711")];
    let options = String::from_iter(
        metadata.map(|(name, value)| format!(" --header-upload=x-amz-meta-{name}:{value}")),
    );
    drop(
        cloud
            .rclone(&format!("copy theirs :theirs --header-upload=content-type:text/x-own{options}"))
            .code(0),
    );
    std::os::unix::fs::symlink("f", cloud.path("theirs/l")).unwrap();
    drop(cloud.rclone("copy --links --metadata --exclude=f theirs :theirs").code(0));
    ctl.ok("sync s3://eggs/theirs eggs:/theirs");
    assert!(stat("/theirs/l.rclonelink").is_file());
    let file = stat("/theirs/f");
    assert_eq!((file.mode, file.uid), (0o644, stat("/theirs").uid));
    for (name, value) in metadata {
        assert!(file.xattrs.contains(&(format!("user.{name}").into(), value.into())), "{file:?}");
    }
    let record: Value =
        serde_json::from_slice(&file.xattrs.iter().find(|(name, _)| name == RECORD).unwrap().1).unwrap();
    assert_eq!(record["headers"]["content-type"], "text/x-own");
}

#[test]
fn attributes_round_trip_through_minio() {
    attributes_round_trip(Software::Minio);
}

#[test]
fn attributes_round_trip_through_garage() {
    attributes_round_trip(Software::Garage);
}

#[test]
fn attributes_round_trip_through_azurite() {
    attributes_round_trip(Software::Azurite);
}
