//! Tests for the metrics that `mount --metrics` exports.

use std::fs;

use eggs_tests::{MountedDirectory, Up, bytes, get, reserve_port, scratch};

#[test]
fn a_mount_counts_requests_errors_and_bytes() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let contents = bytes(9_000_000, 3);
    fs::write(folder.path().join("large"), &contents).unwrap();
    ctl.ok("put large /large");
    ctl.ok("policy set / share=off");
    let address = reserve_port();
    let options = ["--metrics", &address.to_string()];
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &options);

    assert!(fs::read(mount.path().join("large")).unwrap() == contents);
    fs::write(mount.path().join("new"), [7; 1000]).unwrap();
    fs::hard_link(mount.path().join("new"), mount.path().join("link")).unwrap_err();

    let page = get(address, "/metrics").body;
    let value = |series: &str| -> f64 {
        let found = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        found.unwrap_or_else(|| panic!("no {series} in {page}")).parse().unwrap()
    };
    assert_eq!(value(r#"eggs_mount_requests_total{op="link"}"#), 1.0);
    assert_eq!(value(r#"eggs_mount_request_errors_total{op="link",errno="EPERM"}"#), 1.0);
    assert!(value(r#"eggs_mount_request_errors_total{op="lookup",errno="ENOENT"}"#) >= 1.0);
    assert!(value(r#"eggs_mount_request_seconds_count{op="read"}"#) >= 1.0);
    assert!(value("eggs_mount_read_bytes_total") >= 9_000_000.0);
    assert_eq!(value("eggs_mount_written_bytes_total"), 1000.0);
    assert!(value("eggs_mount_read_ahead_hit_bytes_total") > 0.0);
    assert!(value(r#"eggs_mount_staged_bytes{medium="memory"}"#) <= 1000.0);
    assert!(value(r#"eggs_mount_publication_seconds_count{outcome="published"}"#) >= 1.0);
    assert!(value("eggs_client_block_read_bytes_total") > 0.0);

    fs::create_dir(folder.path().join("second")).unwrap();
    let second = ctl.run(["mount", "--foreground", "--metrics", options[1], "second"]).code(1);
    assert!(second.stderr.contains("address in use"), "{}", second.stderr);
    mount.stop();
    up.stop();
}
