//! Objects that the gateway of 0.3.0 stored, read by `curl` with an access key of that time.

use std::process::Command;

use eggs_tests::{TOO_LONG, Up, checkout, reserve_port, run, scratch, unpack};

/// Headers with which 0.3.0 answered. `both` is an object and a prefix, and `parts` was a multipart upload.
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

#[test]
fn stored_objects_have_their_contents_headers_and_tags() {
    let data = scratch();
    unpack(&checkout().join("tests/compat/0.3.0/stored.tar.zst"), "one-killed", data.path());
    let address = reserve_port();
    let up = Up::start_with(data.path(), &[&format!("--s3={address}")]);
    let key = up.ctl().ok("cat /examples/key").text();
    let request = |method: &str, object: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-q", "-fsS", "--noproxy", "*", "--retry", "5", method]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", key.trim()]);
        curl.args(["-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD"]);
        curl.arg(format!("http://{address}/objects/{object}"));
        run(&mut curl, b"", TOO_LONG).code(0)
    };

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
