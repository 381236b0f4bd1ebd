//! Tests of the dashboard as used by a user who has only grants, and no terminal.

use std::process::Command;

use eggs_tests::{TOO_LONG, Up, bytes, run, scratch, until};
use serde_json::{Value, json};

use super::browser::{Browser, query};
use super::files::{content, names, put, text};

/// Adds a user with these grants, and signs in by pasting the user's login.
fn member(up: &Up, name: &str, grants: &[&str]) -> Browser {
    let login = up.ctl().add_user(name, "none");
    for grant in grants {
        up.ctl().ok(&format!("grant {name} {grant}"));
    }
    let browser = Browser::at(format!("https://{}", up.address()));
    browser.with(&browser.post("/session", json!({ "login": login })).cookie())
}

fn column<'a>(rows: &'a Value, name: &str) -> Vec<&'a str> {
    rows.as_array().unwrap().iter().map(|row| text(&row[name])).collect()
}

/// Returns the names in a zip, each with its contents in hexadecimal. Python checks the CRCs.
fn unzip(browser: &Browser, parameters: &str) -> Vec<(String, String)> {
    let answer = browser.get(&format!("/files/zip?{parameters}"));
    assert_eq!((answer.status, answer.header("content-type")), (200, "application/zip"));
    let script = "import io, json, sys, zipfile
archive = zipfile.ZipFile(io.BytesIO(sys.stdin.buffer.read()))
print(json.dumps([[name, archive.read(name).hex()] for name in archive.namelist()]))";
    let listed = run(Command::new("python3").args(["-c", script]), &answer.body, TOO_LONG).code(0);
    serde_json::from_str(&listed.text()).unwrap()
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

#[test]
fn member_can_sort_move_search_and_zip_files() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir -p /lab/x /lab/y /lab/other/report");
    let ann = member(&up, "ann", &["/lab/x writer", "/lab/y writer"]);
    assert_eq!(names(&ann, "path=/lab&sort=name&deleted=true"), ["x", "y"]);
    assert_eq!(
        ["/lab", "/lab/x"].map(|path| ann.get(&format!("/files?path={path}")).ok()["role"].clone()),
        ["none", "writer"]
    );

    for _ in 0..2 {
        ann.post("/files/directory", json!({ "path": "/lab/x/z/deep", "parents": true })).ok();
    }
    // This file spans more than one part of a download.
    let large = bytes(4_300_000, 1);
    for (name, contents) in [("B", &b"1"[..]), ("a", b"22"), ("c", b""), ("z/deep/Report", &large[..])] {
        put(&ann, &format!("/lab/x/{name}"), contents);
    }
    assert_eq!(names(&ann, "path=/lab/x&sort=name&limit=1"), ["z", "a", "B", "c"]);
    assert_eq!(names(&ann, "path=/lab/x&sort=size&descending=true&limit=3"), ["z", "a", "B", "c"]);
    assert_eq!(names(&ann, "path=/lab/x&sort=modified"), ["z", "B", "a", "c"]);
    let first = ann.get("/files?path=/lab/x&sort=name&limit=1").ok();
    assert_eq!([&first["total"], &first["directories"]], [4, 1]);
    ann.get("/files?path=/lab/x&sort=name&after=/x").json(400);

    let moves =
        [("x/a", "x/z/é"), ("x/B", "y/B"), ("x/c", "x/z/é"), ("x/c", "other/c"), ("x/c", "x/..\\12:30")];
    let moves = moves.map(|(from, to)| json!({ "from": format!("/lab/{from}"), "to": format!("/lab/{to}") }));
    let moved = ann.post("/files/move", json!({ "moves": moves })).ok();
    assert_eq!(column(&moved["refused"], "code"), ["exists", "forbidden"], "{moved}");
    assert_eq!(content(&ann, "/lab/y/B", ""), b"1");

    let found = ann.get("/files/search?path=/&text=PORT").ok();
    assert_eq!(column(&found["entries"], "path"), ["/lab/x/z/deep/Report"]);
    assert_eq!(found["complete"], true);
    assert_eq!(ann.get("/files/search?path=/lab/x&text=*&limit=1").ok()["complete"], false);

    let zipped = unzip(&ann, "path=/lab");
    let all = ["x/", "x/..%5C12:30", "x/z/", "x/z/deep/", "x/z/deep/Report", "x/z/é", "y/", "y/B"];
    assert_eq!(zipped.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), all);
    assert!(zipped[4].1 == hex(&large));
    assert_eq!(unzip(&ann, &format!("path=/lab/x/z&names={}", query("é"))), [("é".to_owned(), hex(b"22"))]);
    let then = format!("path=/lab/x&names=a/B&at={}", text(&first["at"]));
    assert_eq!(unzip(&ann, &then), [("B".to_owned(), hex(b"1")), ("a".to_owned(), hex(b"22"))]);
    ann.get("/files/zip?path=/lab/x&names=z/missing").json(404);
    for route in ["/files/zip?", "/files/search?text=r&", "/policies?", "/quota?"] {
        ann.get(&format!("{route}path=/lab/other")).json(403);
    }
    up.stop();
}

#[test]
fn a_member_manages_snapshots_policies_keys_and_grants() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir -p /x/below /other");
    let ann = member(&up, "ann", &["/x admin"]);
    let bob = member(&up, "bob", &["/other writer"]);
    put(&ann, "/x/below/f", b"old");
    let snapshot = ann.post("/snapshots", json!({ "path": "/x/below", "name": "own", "seconds": 3600 })).ok();
    bob.post("/snapshots", json!({ "path": "/other", "name": "foreign" })).ok();
    assert_eq!(column(&ann.get("/snapshots").ok()["snapshots"], "name"), ["own"]);
    put(&ann, "/x/below/f", b"new");
    ann.post("/files/restore", json!({ "path": "/x/below/f", "at": snapshot["instant"], "replace": true }))
        .ok();
    assert_eq!(content(&ann, "/x/below/f", ""), b"old");
    let remove = format!("/snapshots?name=own&inode={}", text(&snapshot["inode"]));
    assert_ne!(bob.send("DELETE", &remove, None).status, 200);
    ann.send("DELETE", &remove, None).ok();
    assert_eq!(ann.get("/snapshots?path=/x/below").ok()["snapshots"], json!([]));

    let set = |browser: &Browser, path: &str, setting: &str| {
        browser.send_json("PUT", "/policies", &json!({ "path": path, "set": [setting] }))
    };
    let policies = set(&ann, "/x", "versions=7").ok()["policies"].clone();
    assert!(
        policies.as_array().unwrap().contains(&json!({ "name": "versions", "text": "7", "own": true })),
        "{policies}"
    );
    set(&ann, "/x", "keep=soon").json(400);
    set(&bob, "/other", "versions=7").json(403);

    let key = ann.post("/access-keys", json!({ "root": "/x" })).ok();
    ann.post("/access-keys", json!({ "user": "bob", "root": "/x" })).json(403);
    assert_eq!(column(&ann.get("/access-keys").ok()["keys"], "id"), [text(&key["id"])]);
    assert_eq!(bob.get("/access-keys").ok()["keys"], json!([]));
    let remove = format!("/access-keys?id={}", text(&key["id"]));
    assert_ne!(bob.send("DELETE", &remove, None).status, 200);
    ann.send("DELETE", &remove, None).ok();

    let grant = |browser: &Browser, path: &str| {
        browser.send_json("PUT", "/grants", &json!({ "user": "bob", "path": path, "role": "reader" }))
    };
    grant(&ann, "/x/below").ok();
    grant(&ann, "/other").json(403);
    grant(&bob, "/other").json(403);
    let managed = ann.get("/grants?managed=true").ok()["grants"].clone();
    assert_eq!(column(&managed, "path"), ["/x", "/x/below"]);
    ann.send("DELETE", &format!("/grants?user=bob&inode={}", text(&managed[1]["inode"])), None).ok();
    assert_eq!(column(&bob.get("/grants").ok()["grants"], "path"), ["/other"]);
    up.stop();
}

/// DB-2.
#[test]
fn a_session_follows_the_grants_of_its_user() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let stranger = Browser::at(format!("https://{}", up.address()));
    stranger.post("/session", json!({ "login": "no login" })).json(400);
    let login = up.ctl().add_user("gone", "writer");
    up.ctl().ok("user rm gone");
    stranger.post("/session", json!({ "login": login })).json(401);

    up.ctl().ok("mkdir /x /y /z");
    let ann = member(&up, "ann", &["/x writer", "/y writer"]);
    let bob = super::access::user(&up.ctl(), folder.path(), "bob", "none");
    up.ctl().ok("grant bob /x reader");
    let lowered = Browser::logged_in(&bob, "--role reader");
    up.ctl().ok("revoke ann /y");
    until("the right ends", TOO_LONG, || {
        put(&ann, "/x/f", b"1");
        (ann.get("/files?path=/y").status == 403).then_some(())
    });
    put(&ann, "/x/f", b"2");

    for user in ["ann", "bob"] {
        up.ctl().ok(&format!("grant {user} /z writer"));
    }
    let status = |browser: &Browser, path: &str| {
        browser.get("/session").ok();
        browser.get("/files?path=/z").ok();
        browser.post("/files/directory", json!({ "path": path })).status
    };
    assert_eq!([status(&ann, "/z/ann"), status(&lowered, "/z/bob")], [200, 403]);
    lowered.post("/access-keys", json!({ "root": "/z" })).json(403);

    let _ = up.ctl().run(["user", "renew", "ann"]).code(0);
    up.ctl().ok("user rm bob");
    for browser in [&ann, &lowered] {
        browser.get("/session").json(401);
    }
    up.stop();
}

/// DB-2.
#[test]
fn a_session_follows_the_groups_and_the_expiry_of_its_user() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir /x");
    let admin = Browser::at(format!("https://{}", up.address()));
    let log_in = |added: &Value| admin.post("/session", json!({ "login": added["login"] }));
    let new = json!({ "name": "ann", "role": "reader", "seconds": 3600, "uid": 1007, "gid": 1008 });
    let added = admin.post("/users", new).ok();
    let ann = admin.with(&log_in(&added).cookie());
    let listed = admin.get("/users").ok()["users"][0].clone();
    assert!(listed["expires_at"].is_string() && listed["uid"] == 1007, "{listed}");

    admin.post("/user-groups", json!({ "name": "lab", "add": ["ann"] })).ok();
    assert_eq!(admin.get("/user-groups").ok()["groups"], json!([{ "name": "lab", "members": ["ann"] }]));
    admin.send_json("PUT", "/grants", &json!({ "group": "lab", "path": "/x", "role": "writer" })).ok();
    until("the grant is ready", TOO_LONG, || {
        (ann.get("/grants").ok()["grants"][0]["ready"] == true).then_some(())
    });
    assert_eq!(column(&ann.get("/grants").ok()["grants"], "group"), ["lab"]);
    assert_eq!(ann.get("/session").ok()["can"]["write"], true);
    put(&ann, "/x/f", b"1");
    admin.post("/user-groups", json!({ "name": "lab", "remove": ["ann"] })).ok();
    // The user keeps the role, including for the registry's own routes.
    ann.get("/cluster").ok();
    assert_eq!(ann.get("/session").ok()["can"]["write"], false);

    admin.send_json("PUT", "/users/expiry", &json!({ "name": "ann", "seconds": 1 })).ok();
    until("the session ends", TOO_LONG, || (ann.get("/session").status == 401).then_some(()));
    log_in(&added).json(401);
    admin.send_json("PUT", "/users/expiry", &json!({ "name": "ann" })).ok();
    log_in(&added).ok();
    let renewed = admin.post("/users/login", json!({ "name": "ann" })).ok();
    log_in(&added).json(401);
    log_in(&renewed).ok();
    up.stop();
}
