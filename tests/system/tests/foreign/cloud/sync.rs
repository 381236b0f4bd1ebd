//! `eggsctl sync` with a bucket at one end.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use eggs_client::CreateOptions;
use eggs_proto::properties::TAGS;
use eggs_testkit::{Fault, Software};
use eggs_tests::{
    bytes, default_disks, files_below, flip_block, reserve_port, runtime, stored_blocks, until_upgraded,
};

use super::{Cloud, assert_no_secret, make_files, write};

const NAMES: [&str; 8] = ["with blank", "grün/日本語", "a+b=c&d", "100%25", "<&>\"'", "#?[*]", "-", "~/x:y"];

#[test]
fn an_import_replaces_a_file_that_has_lost_data() {
    let cloud = Cloud::start(Software::Minio);
    let ((up, ctl), url, contents) = (cloud.up_with(&[], &[]), cloud.server.url("p"), bytes(20_000, 1));
    ctl.ok("mkdir /a");
    ctl.run_with(["put", "-", "/a/f"], &contents).ok();
    ctl.ok(&format!("sync eggs:/a {url}"));
    default_disks(up.data()).iter().flat_map(|disk| stored_blocks(disk)).for_each(|block| flip_block(&block));
    let _ = ctl.run(["cat", "/a/f"]).code(1);
    let synced = ctl.run(["sync", "--json", &url, "eggs:/a"]).code(0);
    assert_eq!(synced.json()["copied_files"], 1, "{synced:?}");
    assert!(ctl.ok("cat /a/f").stdout == contents);
    up.stop();
}

#[test]
fn ambiguous_patterns_prevent_removal_at_both_ends() {
    let cloud = Cloud::start(Software::Minio);
    let ((up, ctl), url) = (cloud.up_with(&[], &[]), cloud.server.url("p"));
    ["a/f", "cache/f", "log"].iter().for_each(|name| write(&cloud.path("tree").join(name), name));
    ctl.ok("sync tree eggs:/a");
    ctl.ok(&format!("sync eggs:/a {url}"));
    let sync = "sync --json --delete --exclude a/cache --exclude a/log";
    ctl.ok("rm -r /a/cache /a/log");
    assert_eq!(ctl.ok(&format!("{sync} eggs:/a {url}")).json()["removed"], 0);
    ctl.ok(&format!("sync --delete eggs:/a {url}"));
    ctl.ok("sync tree eggs:/a");
    assert_eq!(ctl.ok(&format!("{sync} {url} eggs:/a")).json()["removed"], 0);
    up.stop();
}

fn both_ways_through_faults(software: Software) {
    let cloud = Cloud::start(software);
    let ((up, ctl), url, tree) = (cloud.up_with(&[], &[]), cloud.server.url("p/q"), cloud.path("tree"));
    make_files(&tree);
    for name in NAMES {
        write(&tree.join(name), name);
    }
    fs::set_permissions(tree.join("-"), fs::Permissions::from_mode(0o751)).unwrap();
    ctl.ok("sync tree eggs:/a");

    cloud.misbehave();
    ctl.ok(&format!("sync eggs:/a {url}"));
    cloud.assert_has("p/q", "tree");
    ctl.ok(&format!("sync {url} eggs:/b"));
    ctl.ok("sync eggs:/b back");
    let files = |folder: &str| {
        let root = cloud.path(folder);
        let described = |found: fs::Metadata| (found.mode(), found.modified().unwrap());
        let file = |path: std::path::PathBuf| {
            (
                path.strip_prefix(&root).unwrap().to_owned(),
                described(path.metadata().unwrap()),
                crc32fast::hash(&fs::read(path).unwrap()),
            )
        };
        files_below(&root).into_iter().map(file).collect::<Vec<_>>()
    };
    assert_eq!(files("back"), files("tree"));

    cloud.behave();
    for ends in [format!("eggs:/a {url}"), format!("{url} eggs:/b"), format!("eggs:/b {url}")] {
        let plan = ctl.ok(&format!("sync --dry-run --delete {ends}")).text();
        assert!(!plan.lines().any(|line| line.starts_with(['+', '~', '-'])), "{ends}: {plan}");
    }
    write(&tree.join("with blank"), "WITH BLANK");
    fs::remove_dir_all(tree.join("d0")).unwrap();
    ctl.ok("sync --delete tree eggs:/a");
    cloud.misbehave();
    ctl.ok(&format!("sync --delete eggs:/a {url}"));
    cloud.assert_has("p/q", "tree");
    ctl.ok(&format!("sync --delete {url} eggs:/b"));
    ctl.ok("sync --delete eggs:/b back");
    assert_eq!(files("back"), files("tree"));
    up.stop();
}

#[test]
fn sync_round_trip_with_minio() {
    both_ways_through_faults(Software::Minio);
}

#[test]
fn sync_round_trip_with_garage() {
    both_ways_through_faults(Software::Garage);
}

#[test]
fn sync_round_trip_with_azurite() {
    both_ways_through_faults(Software::Azurite);
}

#[test]
fn sync_handles_paginated_and_stale_listings_without_deleting_files() {
    let cloud = Cloud::start(Software::Garage);
    let ((up, ctl), url) = (cloud.up_with(&[], &[]), cloud.server.url("many"));
    for n in 0..1100 {
        write(&cloud.path(&format!("tree/{n:04}")), n.to_string());
    }
    drop(cloud.rclone("copy --transfers=16 tree :many").code(0));
    ctl.ok(&format!("sync {url} eggs:/a"));
    assert_eq!(ctl.names("/a").len(), 1100);

    let first = cloud.path("tree/0001");
    let time = cloud.path("tree/0001").metadata().unwrap().modified().unwrap();
    write(&first, "X");
    fs::File::open(first).unwrap().set_modified(time).unwrap();
    drop(cloud.rclone("copyto --ignore-times tree/0001 :many/0001").code(0));
    ctl.ok(&format!("sync {url} eggs:/a"));
    assert_eq!(ctl.ok("cat /a/0001").text(), "X", "only the ETag differs");

    let without_first = |text: &str| match text.find("<Contents>").zip(text.split_once("</Contents>")) {
        Some((start, (_, rest))) => [&text[..start], rest].concat(),
        None => text.to_owned(),
    };
    cloud
        .proxy
        .set_rule(move |asked| if asked.is_listing() { Fault::Edited(without_first) } else { Fault::None });
    drop(cloud.rclone("deletefile :many/0500").code(0));
    ctl.ok(&format!("sync --delete {url} eggs:/a"));
    assert_eq!(ctl.names("/a"), cloud.keys("many"));
    up.stop();
}

#[test]
fn sync_of_unfinished_files_does_not_create_or_modify_objects() {
    let cloud = Cloud::start(Software::Garage);
    let (up, ctl) = cloud.up_with(&[], &[]);
    write(&cloud.path("tree/again"), "earlier");
    ctl.ok("sync tree eggs:/a");
    let sync = format!("sync --delete eggs:/a {}", cloud.server.url("p"));
    ctl.ok(&sync);
    ctl.ok("rm /a/again");
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        let directory = client.directory("/a").await.unwrap();
        for name in ["again", "new"] {
            directory.put_placeholder(name, &CreateOptions::default()).await.unwrap();
        }
    });
    let synced = ctl.run(sync.split(' ')).code(0);
    assert!(synced.stderr.contains("/a/new: skipped"), "{}", synced.stderr);
    cloud.assert_has("p", "tree");
    up.stop();
}

#[test]
fn sync_does_not_remove_the_object_of_a_file_that_moves_during_the_walk() {
    let cloud = Cloud::start(Software::Garage);
    let (up, ctl) = cloud.up_with(&[], &[]);
    write(&cloud.path("tree/sub/moving"), "contents");
    ctl.ok("sync tree eggs:/a");
    let sync = format!("sync --delete eggs:/a {}", cloud.server.url("p"));
    ctl.ok(&sync);
    // The new file is sent after `/a` has been listed, and before its subdirectories are.
    ctl.run_with(["put", "-", "/a/new"], b"new").ok();
    let mut mover = Some(ctl.clone());
    cloud.proxy.set_rule(move |asked| {
        if let Some(ctl) = mover.take_if(|_| asked.method == "PUT" && asked.target.contains("/p/new")) {
            ctl.ok("mv /a/sub/moving /a/moved");
        }
        Fault::None
    });
    let failed = ctl.run(sync.split(' ')).code(1);
    assert!(failed.stderr.contains("/a/moved: not copied: it was moved"), "{}", failed.stderr);
    assert_eq!(cloud.keys("p"), ["new", "sub/moving"]);
    ctl.ok(&sync);
    assert_eq!(cloud.keys("p"), ["moved", "new"]);
    up.stop();
}

#[test]
fn keys_that_are_not_paths_are_reported_and_the_rest_is_copied() {
    let cloud = Cloud::start(Software::Garage);
    let (up, ctl) = cloud.up_with(&[], &[]);
    let long = "x".repeat(300);
    for key in ["good", "d/good", "d//twice", "marker/", "odd%7Fname", &long] {
        put(&cloud, &format!("odd/{key}"), if key.ends_with('/') { "" } else { "text" });
    }
    let said = ctl.run(["sync", "s3://eggs/odd", "eggs:/a"]).code(1).stderr;
    assert_eq!(said.matches("its key is not a valid path").count(), 3, "{said}");
    assert_eq!(ctl.names("/a"), ["d", "good", "marker"]);
    assert_eq!(ctl.ok("cat /a/good /a/d/good").text(), "texttext");
    up.stop();
}

#[test]
fn sync_accepts_empty_bucket_but_rejects_empty_prefix() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up_with(&[], &[]);
    let bucket = cloud.server.url("");
    ctl.refused(&format!("sync {bucket}mistyped eggs:/a"), &["no objects under this prefix"]);
    ctl.ok(&format!("sync {bucket} eggs:/a"));
    assert_eq!(ctl.names("/"), ["a"]);

    write(&cloud.path("tree/f"), "f");
    ctl.ok("sync tree eggs:/a");
    ctl.refused(&format!("sync --delete {bucket} eggs:/a"), &["the source is empty"]);
    assert_eq!(ctl.names("/a"), ["f"]);
    up.stop();
}

/// Sends a signed PUT request directly to the server.
fn put(cloud: &Cloud, target: &str, body: &str) {
    let variables = cloud.variables();
    let mut curl = std::process::Command::new("curl");
    curl.args(["-sSf", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "-X", "PUT"]);
    curl.args(["-u", &format!("{}:{}", variables[0].1, variables[1].1)]);
    curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--data-binary", body]);
    curl.arg(format!("http://{}/eggs/{target}", cloud.server.address()));
    drop(eggs_tests::run(&mut curl, b"", eggs_tests::TOO_LONG).code(0));
}

#[test]
fn import_from_minio_notices_changed_tags_and_hidden_folders() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up_with(&[], &[]);
    write(&cloud.path("tree/ours"), "ours");
    ctl.ok("sync tree eggs:/a");
    ctl.ok("sync eggs:/a s3://eggs/p");
    put(&cloud, "p/theirs", "theirs");
    let import = "sync s3://eggs/p eggs:/b";
    ctl.ok(import);
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    for (tag, stored) in [
        ("<Tag><Key>k</Key><Value>1</Value></Tag>", Some(r#"{"k":"1"}"#)),
        ("<Tag><Key>k</Key><Value>2</Value></Tag>", Some(r#"{"k":"2"}"#)),
        ("", None),
    ] {
        for name in ["ours", "theirs"] {
            put(&cloud, &format!("p/{name}?tagging="), &format!("<Tagging><TagSet>{tag}</TagSet></Tagging>"));
        }
        // Without --checksum, an import relies on the listing.
        let report = ctl.ok(&format!("{import} --json")).json();
        assert_eq!(report["same_files"], 2, "{report}");
        ctl.ok(&format!("{import} --checksum"));
        for name in ["ours", "theirs"] {
            let file = runtime.block_on(client.stat(format!("/b/{name}"))).unwrap();
            let found = file.xattrs.iter().find(|(name, _)| name == TAGS).map(|(_, json)| &json[..]);
            assert_eq!(found, stored.map(str::as_bytes), "{name}");
        }
    }

    for (key, contents) in [("p/both/", ""), ("p/both/below", "below"), ("p/both", "both")] {
        put(&cloud, key, contents);
    }
    let said = ctl.run(import.split(' ')).code(1).stderr;
    assert!(said.contains("s3://eggs/p/both/: skipped: MinIO does not list"), "{said}");
    up.stop();
}

#[test]
fn sync_to_minio_hides_no_object_when_a_name_changes_its_kind() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up_with(&[], &[]);
    let replace = |old: &str, new: &str| {
        ctl.ok(&format!("rm -r /a/{old}"));
        ctl.ok(&format!("mkdir -p {}", Path::new("/a").join(new).parent().unwrap().display()));
        ctl.run_with(["put", "-", &format!("/a/{new}")], b"new").ok();
    };
    write(&cloud.path("tree/file"), "old");
    write(&cloud.path("tree/folder/old"), "old");
    ctl.ok("sync tree eggs:/a");
    ctl.ok("sync eggs:/a s3://eggs/p");
    replace("file", "file/new");
    replace("folder", "folder");
    let said = ctl.run(["sync", "eggs:/a", "s3://eggs/p"]).code(1).stderr;
    assert!(
        said.contains("p/file/: MinIO does not list") && said.contains("/a/folder: not copied"),
        "{said}"
    );
    ctl.ok("sync --delete eggs:/a s3://eggs/p");
    assert_eq!(cloud.keys("p"), ["file/new", "folder"]);
    // No object was left hidden behind `folder`.
    ctl.ok("rm /a/folder");
    ctl.ok("sync --delete eggs:/a s3://eggs/p");
    assert_eq!(cloud.keys("p"), ["file/new"]);

    put(
        &cloud,
        "?versioning=",
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    );
    ctl.run_with(["put", "-", "/a/versioned"], b"old").ok();
    ctl.ok("sync eggs:/a s3://eggs/p");
    replace("versioned", "versioned/new");
    let said = ctl.run(["sync", "--delete", "eggs:/a", "s3://eggs/p"]).code(1).stderr;
    assert!(said.contains("p/versioned/: MinIO does not list"), "{said}");
    up.stop();
}

#[test]
fn invalid_settings_give_one_error_without_leaking_credentials() {
    for software in [Software::Minio, Software::Azurite] {
        let cloud = Cloud::start(software);
        let ((up, ctl), url, variables) = (cloud.up_with(&[], &[]), cloud.server.url("p"), cloud.variables());
        write(&cloud.path("tree/f"), "f");
        ctl.ok("sync tree eggs:/a");
        let with = |index: usize, value: String| ctl.with_variables(&[(variables[index].0, value)]);
        for (ctl, url, why) in [
            (with(1, variables[1].1.replace("0123", "3210")), url.clone(), "credentials"),
            (with(1, String::new()), url.clone(), variables[1].0),
            (with(2, format!("http://{}", reserve_port())), url.clone(), "refused"),
            (ctl.clone(), url.replace("eggs", "other"), "no such bucket"),
        ] {
            // Only a refused connection is retried until the timeout.
            let timeout = if why == "refused" { "--cloud-timeout=2s" } else { "" };
            for ends in [format!("eggs:/a {url}"), format!("{url} eggs:/a")] {
                assert_no_secret(&ctl.refused(&format!("sync --delete {timeout} {ends}"), &[why]).stderr);
            }
        }
        for mistyped in ["S3://eggs/p", "s3:/eggs/p", "s3:eggs", "s4://eggs", "s3://"] {
            drop(ctl.run(["sync", "eggs:/a", mistyped]).code(2));
        }
        assert_eq!(ctl.names("/a"), ["f"]);
        let logged = ctl.run(["-vvv", "sync", "--json", "eggs:/a", &url]).code(0);
        assert_no_secret(&(logged.text() + &logged.stderr));
        up.stop();
    }
}
