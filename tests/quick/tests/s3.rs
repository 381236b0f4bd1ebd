//! Tests the S3 gateway of `up`, with `eggsctl sync` as the client.

use std::fs;

use eggs_tests::{TOO_LONG, Up, bytes, reserve_port, runtime, scratch, until, until_upgraded};

const FILES: [(&str, usize); 3] = [("empty", 0), ("small", 100), ("below/large", 3_000_000)];

#[test]
fn tree_round_trips_through_the_s3_gateway() {
    let folder = scratch();
    let gateway = reserve_port();
    let up = Up::start_with(&folder.path().join("data"), &["--closed", &format!("--s3={gateway}")]);
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let key = up.ctl().run("s3 key add --json ann --role writer".split(' ')).code(0).json();
    assert_eq!(key["endpoint"], format!("http://{gateway}"));
    let ctl = up.ctl().in_folder(folder.path()).with_variables(&[
        ("AWS_ACCESS_KEY_ID", key["access_key_id"].as_str().unwrap().to_owned()),
        ("AWS_SECRET_ACCESS_KEY", key["secret_access_key"].as_str().unwrap().to_owned()),
        ("AWS_ENDPOINT_URL_S3", format!("http://{gateway}")),
        ("AWS_REGION", "us-east-1".to_owned()),
    ]);
    let tree = folder.path().join("tree");
    fs::create_dir_all(tree.join("below")).unwrap();
    for (name, size) in FILES {
        fs::write(tree.join(name), bytes(size, 1)).unwrap();
    }
    ctl.ok("put -r tree /source");
    ctl.ok("mkdir /bucket");

    ctl.ok("sync eggs:/source s3://bucket/copy");
    until("top shows the user of S3", TOO_LONG, || {
        ctl.ok("sync s3://bucket/copy eggs:/back");
        let top = ctl.ok("top --once --json").json();
        let is_ann = |client: &serde_json::Value| client["name"] == "S3" && client["user"] == "ann";
        top["clients"].as_array()?.iter().any(is_ann).then_some(())
    });
    for (name, size) in FILES {
        for directory in ["/bucket/copy", "/back"] {
            assert!(
                ctl.ok(&format!("cat {directory}/{name}")).stdout == bytes(size, 1),
                "{directory}/{name}"
            );
        }
    }

    ctl.ok("rm /source/small");
    let stranger = ctl.with_variables(&[("AWS_SECRET_ACCESS_KEY", "wrong".to_owned())]);
    stranger.refused("sync --delete eggs:/source s3://bucket/copy", &["credentials"]);
    assert_eq!(ctl.names("/bucket/copy"), ["below", "empty", "small"]);
    ctl.ok("sync --delete eggs:/source s3://bucket/copy");
    assert_eq!(ctl.names("/bucket/copy"), ["below", "empty"]);
    up.stop();
}
