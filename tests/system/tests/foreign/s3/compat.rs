//! Uses `curl` to read objects stored by the gateways of 0.3.0 and later releases, with an access key created
//! by the same release.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use eggs_tests::{Outcome, TOO_LONG, Up, checkout, reserve_port, run, scratch, unpack};

/// Response headers that 0.3.0 returned. `both` is an object and a prefix, and `parts` was a multipart
/// upload.
const HEADERS: [(&str, &str); 7] = [
    ("both", "content-type: text/csv"),
    ("both", "etag: \"8c7dd922ad47494fc02c388e12c00eac\""),
    ("both", "last-modified: Tue, 29 Dec 2026 15:14:27 GMT"),
    ("both", "x-amz-meta-colour: blue"),
    ("both/below", "etag: \"6cede1cfde12fc6d88ad1d8b6636a977\""),
    ("parts", "etag: \"ffc9de95cc05d528088ee23c331e5dd9-2\""),
    ("parts", "last-modified: Tue, 29 Dec 2026 15:14:34 GMT"),
];
const PART_BYTES: usize = 5 << 20;

/// The ids that 0.4.0 gave to the versions of each key, the oldest first.
const VERSIONS: [(&str, [&str; 3]); 3] = [
    ("note", ["30c0000000000001", "30c0000000000004", "30c0000000000007"]),
    ("dir/gone", ["30c0000000000002", "30c0000000000005", "30c0000000000008"]),
    ("locked", ["30c0000000000003", "30c0000000000006", "30c0000000000009"]),
];
/// The newest version of `dir/gone`.
const DELETE_MARKER: &str = "30c000000000000a";
/// Requests to the versioned bucket, each with a fragment of the response that 0.4.0 returned.
const SETTINGS: [(&str, &str); 7] = [
    ("?versioning=", "<Status>Enabled<"),
    ("?cors=", "<AllowedOrigin>https://example.org<"),
    ("?lifecycle=", "<Prefix>logs/<"),
    ("?lifecycle=", "<Days>30000<"),
    ("/locked?retention=", "<Mode>COMPLIANCE<"),
    ("/locked?retention=", "<RetainUntilDate>2077-01-01T03:54:30.000Z<"),
    ("/note?legal-hold=", "<Status>ON<"),
];

/// The versions that 0.5.0 listed after `from` was written twice and moved to `to`: key, id and contents.
const MOVED_VERSIONS: [(&str, &str, &str); 3] = [
    ("from", "38a0000000000001", "first"),
    ("from", "38a0000000000002", "second"),
    ("to", "18f78a569ddcd3d2", "second"),
];
/// The delete marker that the move left at `from`.
const MOVE_MARKER: &str = "d38a0000000000002";
/// Response headers that 0.5.0 returned for `to`.
const MOVED_HEADERS: [&str; 5] = [
    "content-type: text/csv",
    "etag: \"a9f0e61a137d86aa9db53465e0801612\"",
    "last-modified: Mon, 04 Jan 2027 10:31:20 GMT",
    "x-amz-meta-colour: green",
    "x-amz-version-id: 18f78a569ddcd3d2",
];

/// Starts a copy of a release's cluster in `data`. Returns it, and the address of its gateway.
fn start(release: &str, data: &Path) -> (Up, SocketAddr) {
    unpack(&checkout().join(format!("tests/compat/{release}/stored.tar.zst")), "one-killed", data);
    let address = reserve_port();
    (Up::start_with(data, &[&format!("--s3={address}"), "--s3-cors-origin=https://example.org"]), address)
}

fn curl(key: &str, method: &str, url: &str) -> Outcome {
    let mut curl = Command::new("curl");
    curl.args(["-q", "-fsS", "--noproxy", "*", "--retry", "5", method]);
    curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", key.trim()]);
    curl.args(["-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD", url]);
    run(&mut curl, b"", TOO_LONG).code(0)
}

#[test]
fn stored_objects_keep_their_contents_headers_and_tags() {
    let data = scratch();
    let (up, address) = start("0.3.0", data.path());
    let key = up.ctl().ok("cat /examples/key").text();
    let request =
        |method: &str, object: &str| curl(&key, method, &format!("http://{address}/objects/{object}"));

    for (object, header) in HEADERS {
        let headers = request("--head", object).text();
        assert!(headers.lines().any(|line| line == header), "{object} lacks {header}:\n{headers}");
    }
    assert_eq!(request("--get", "both").text(), "file");
    assert_eq!(request("--get", "both/below").text(), "below");
    let part = |line: &str| -> Vec<u8> { line.bytes().cycle().take(PART_BYTES).collect() };
    assert!(request("--get", "parts").stdout == ["part 1\n", "part 2\n"].map(part).concat());
    let tags = request("--get", "both?tagging=").text();
    assert!(tags.contains("<Tag><Key>a</Key><Value>b</Value></Tag>"), "{tags}");
    up.stop();
}

#[test]
fn stored_bucket_keeps_its_versions_locks_and_rules() {
    let data = scratch();
    let (up, address) = start("0.4.0", data.path());
    let key = up.ctl().ok("cat /examples/owner").text();
    assert_versions_locks_and_rules(&key, address);
    up.stop();
}

#[test]
fn stored_moved_object_has_versions_at_both_keys() {
    let data = scratch();
    let (up, address) = start("0.5.0", data.path());
    let key = up.ctl().ok("cat /examples/owner").text();
    let request =
        |method: &str, rest: &str| curl(&key, method, &format!("http://{address}/moves{rest}")).text();

    let listed = request("--get", "?versions=");
    assert_eq!(listed.matches("<VersionId>").count(), 4, "{listed}");
    let marker = listed.split("DeleteMarker>").nth(1);
    assert!(marker.is_some_and(|marker| marker.contains(MOVE_MARKER)), "{listed}");
    for (object, id, contents) in MOVED_VERSIONS {
        assert!(listed.contains(&format!("<VersionId>{id}<")), "{id}: {listed}");
        assert_eq!(request("--get", &format!("/{object}?versionId={id}")), contents);
    }
    let headers = request("--head", "/to");
    for header in MOVED_HEADERS {
        assert!(headers.lines().any(|line| line == header), "{header} is missing:\n{headers}");
    }
    let tags = request("--get", "/to?tagging=");
    assert!(tags.contains("<Tag><Key>c</Key><Value>d</Value></Tag>"), "{tags}");
    // This cluster was upgraded from the one of 0.4.0, so it has that bucket too.
    assert_versions_locks_and_rules(&key, address);
    up.stop();
}

fn assert_versions_locks_and_rules(key: &str, address: SocketAddr) {
    let get = |request: &str| curl(key, "--get", &format!("http://{address}/versions{request}")).text();

    let listed = get("?versions=");
    assert_eq!(listed.matches("<VersionId>").count(), 10, "{listed}");
    let marker = listed.split("DeleteMarker>").nth(1);
    assert!(marker.is_some_and(|marker| marker.contains(DELETE_MARKER)), "{listed}");
    for (object, ids) in VERSIONS {
        for (number, id) in (1..).zip(ids) {
            assert!(listed.contains(id), "{id}: {listed}");
            assert_eq!(get(&format!("/{object}?versionId={id}")), format!("{object} {number}"));
        }
    }
    for (request, part) in SETTINGS {
        let answer = get(request);
        assert!(answer.contains(part), "{request} lacks {part}: {answer}");
    }
}
