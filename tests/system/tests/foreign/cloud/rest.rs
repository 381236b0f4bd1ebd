//! The REST API of `eggsctl cache serve`, used with curl.

use std::fs;
use std::path::Path;
use std::process::Command;

use eggs_tests::{OtherUser, TOO_LONG, Up, bytes, get, json, peak_bytes, run, scratch, send_raw};

use super::MIB;
use super::peers::Host;

/// Runs curl, and returns the HTTP status and the body.
pub fn curl(folder: &Path, arguments: &[&str]) -> (u16, Vec<u8>) {
    let mut command = Command::new("curl");
    command.current_dir(folder).args([
        "-sS",
        "--noproxy",
        "*",
        "--path-as-is",
        "-w",
        "%{stderr}%{http_code}",
    ]);
    let outcome = run(command.args(arguments), b"", TOO_LONG).code(0);
    (outcome.stderr.parse().unwrap(), outcome.stdout)
}

#[test]
fn files_are_stored_served_in_ranges_and_deleted() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let host = Host::start(&up.ctl().in_folder(folder.path()), "a");
    let contents = bytes(9 * MIB + 1, 1);
    let ask = |options: &[&str], path: &str| {
        curl(folder.path(), &[options, &[&format!("http://{}/api/files/{path}", host.address)]].concat())
    };
    fs::write(folder.path().join("f"), &contents).unwrap();
    let name = "new/%3Cb%3E%20gr%C3%BCn%25+%3F";
    assert_eq!(
        [ask(&["-T", "f"], name).0, ask(&["-T", "f", "-H", "Transfer-Encoding: chunked"], name).0],
        [201, 200]
    );
    assert_eq!(host.ctl.ok("ls --json /new").json()[0]["name"], "<b> grün%+?");
    assert!(ask(&[], name) == (200, contents.clone()));
    assert!(ask(&["-r", "4194300-4194310"], name) == (206, contents[4_194_300..=4_194_310].to_vec()));
    assert_eq!(ask(&["-r", "99999999-"], name).0, 416);
    assert_eq!(json(host.address, &format!("/api/files/{name}/size"))["size"], contents.len());
    let head = String::from_utf8(ask(&["-I"], name).1).unwrap();
    assert!(
        head.contains("content-length: 9437185") && head.contains("nosniff") && head.contains("attachment"),
        "{head}"
    );

    for (name, kind) in [("a.png", "image/png"), ("a.html", "application/octet-stream")] {
        assert_eq!(ask(&["-X", "PUT", "-H", "Content-Type:", "-d", "<p>"], name).0, 201);
        let head = String::from_utf8(ask(&["-I"], name).1).unwrap();
        assert!(head.contains(&format!("content-type: {kind}")), "{head}");
    }

    // An interrupted upload does not replace the file.
    let broken = format!(
        "PUT /api/files/{name} HTTP/1.1\r\nhost: {}\r\ncontent-length: 100\r\n\r\nshort",
        host.address
    );
    send_raw(host.address, broken.as_bytes(), TOO_LONG);
    assert!(ask(&[], name) == (200, contents.clone()));

    assert_eq!(
        [
            ask(&[], "new").0,
            ask(&["-T", "f"], "new").0,
            ask(&["-T", "f"], "a%00b").0,
            ask(&["-X", "POST"], name).0
        ],
        [409, 409, 400, 405]
    );
    assert_eq!(
        [ask(&["-X", "DELETE"], name).0, ask(&["-X", "DELETE"], name).0, ask(&[], name).0],
        [204, 404, 404]
    );
    assert_eq!(json(host.address, "/api/health")["state"], "healthy");
    assert_eq!(json(host.address, "/api/peers")["peers"][0]["host"], "a");
    assert!(
        json(host.address, "/api/cache/stats")["origin"]["read_bytes"].as_u64().unwrap()
            >= contents.len() as u64
    );
    assert!(get(host.address, "/metrics").body.contains("eggs_cache_stored_files_total 4"));
    up.stop();
}

#[test]
fn web_pages_and_other_local_users_are_rejected() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let host = Host::start(&up.ctl().in_folder(folder.path()), "a");
    host.ctl.run_with(["put", "-", "/f"], b"private").ok();
    let url = format!("http://{}/api/files/f", host.address);
    for header in
        ["Origin: http://page.example", "Origin: null", "Sec-Fetch-Site: cross-site", "Host: rebound.example"]
    {
        for method in ["GET", "DELETE"] {
            let (status, _) = curl(folder.path(), &["-X", method, "-H", header, &url]);
            assert!((400..500).contains(&status), "{method} with {header}: {status}");
        }
    }
    let user = OtherUser::new();
    let mut command = Command::new("curl");
    user.runs(&mut command);
    assert!(
        run(command.args(["-s", "--noproxy", "*", "-w", "%{http_code}", &url]), b"", TOO_LONG)
            .text()
            .ends_with("401")
    );
    assert_eq!(curl(folder.path(), &[&url]), (200, b"private".to_vec()));
    up.stop();
}

#[test]
fn memory_does_not_grow_with_the_file() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let host = Host::start(&up.ctl().in_folder(folder.path()), "a");
    let size = eggs_tests::sized("EGGS_TEST_MIB", 640) * MIB as u64;
    let script = format!(
        "yes | head -c {size} | curl -sSf --noproxy '*' -T - $0 >&2 && curl -sSf --noproxy '*' $0 | wc -c"
    );
    let outcome = run(
        Command::new("sh").args(["-c", &script, &format!("http://{}/api/files/f", host.address)]),
        b"",
        5 * TOO_LONG,
    )
    .code(0);
    assert_eq!(outcome.text().trim(), size.to_string());
    let peak = peak_bytes(host.process.id()).unwrap();
    assert!(peak < 480 * MIB as u64, "{peak}");
    up.stop();
}
