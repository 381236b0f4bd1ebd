//! Tests of accessing current files and their history through the dashboard.

use eggs_tests::{Up, bytes, runtime, scratch};
use serde_json::{Value, json};

use super::access::user;
use super::browser::{Browser, query};

pub fn put(browser: &Browser, path: &str, contents: &[u8]) -> Value {
    browser.send("PUT", &format!("/files/content?replace=true&path={}", query(path)), Some(contents)).ok()
}

pub fn content(browser: &Browser, path: &str, more: &str) -> Vec<u8> {
    let answer = browser.get(&format!("/files/content?path={}{more}", query(path)));
    assert_eq!(answer.status, 200, "{path}: {}", String::from_utf8_lossy(&answer.body));
    answer.body
}

/// Returns the entries from all pages of a listing.
fn entries(browser: &Browser, parameters: &str) -> Vec<Value> {
    let mut all = Vec::new();
    let mut after = String::new();
    loop {
        let page = browser.get(&format!("/files?{parameters}&after={}", query(&after))).ok();
        all.extend_from_slice(page["entries"].as_array().unwrap());
        let Some(next) = page["next"].as_str() else { return all };
        assert_ne!(next, after);
        after = next.to_owned();
    }
}

/// Returns the names in a listing, with `-` before the deleted ones.
pub fn names(browser: &Browser, parameters: &str) -> Vec<String> {
    let name = |entry: &Value| {
        format!("{}{}", if entry["deleted"] == true { "-" } else { "" }, text(&entry["name"]))
    };
    entries(browser, parameters).iter().map(name).collect()
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text"))
}

#[test]
fn files_are_uploaded_and_downloaded_whole_or_in_ranges() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let browser = Browser::logged_in(&up.ctl(), "--role writer");
    let large = bytes(9_000_001, 1);
    assert_eq!(put(&browser, "/large", &large)["size"], large.len());
    assert!(up.ctl().ok("cat /large").stdout == large && content(&browser, "/large", "") == large);
    let part = browser.with("range: bytes=4194300-8400000").get("/files/content?path=/large");
    assert_eq!((part.status, part.header("content-range")), (206, "bytes 4194300-8400000/9000001"));
    assert!(part.body == large[4_194_300..=8_400_000]);
    assert_eq!(browser.with("range: bytes=9000001-").get("/files/content?path=/large").status, 416);
    assert_eq!(browser.send("PUT", "/files/content?path=/large", Some(b"x")).json(409)["code"], "exists");
    browser.send("PUT", "/files/content?path=/none/f", Some(b"x")).json(404);
    browser.get("/files/content?path=/").json(409);

    for path in ["/%FF%25 a+b&\"\r\n<é>", "/empty"] {
        put(&browser, path, &path.as_bytes()[6..]);
        assert_eq!(content(&browser, path, ""), path.as_bytes()[6..]);
    }
    let odd = entries(&browser, "path=/&prefix=%25FF");
    assert_eq!([&odd[0]["name"], &odd[0]["path"]], ["\\xff% a+b&\"\\x0d\\x0a<é>", "/%FF%25 a+b&\"\r\n<é>"]);

    let cut = format!(
        "PUT /api/v1/files/content?path=/cut HTTP/1.1\r\nhost: {}\r\nx-eggs-request: 1\r\ncontent-length: 100\r\n\r\nshort",
        up.address()
    );
    eggs_tests::send_raw(up.address(), cut.as_bytes(), eggs_tests::TOO_LONG);
    // A request without a body makes curl use HTTP/2 and send no length.
    browser.send("PUT", "/files/content?path=/cut", None).json(411);
    browser.get("/files/content?path=/cut").json(404);
    up.stop();
}

/// DB-4.
#[test]
fn stored_files_are_never_served_as_web_pages() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let browser = Browser::logged_in(&up.ctl(), "");
    let plain = "text/plain; charset=utf-8";
    for (path, shown_as) in
        [("/a.html", plain), ("/a.svg", plain), ("/a.js", plain), ("/a", plain), ("/a.PNG", "image/png")]
    {
        put(&browser, path, b"<!doctype html><script>alert(1)</script>");
        let saved_as = if shown_as == plain { "application/octet-stream" } else { shown_as };
        for (inline, kind, disposition) in [(true, shown_as, "inline;"), (false, saved_as, "attachment;")] {
            let answer = browser.get(&format!("/files/content?path={path}&inline={inline}"));
            assert_eq!(
                (answer.header("content-type"), answer.header("x-content-type-options")),
                (kind, "nosniff")
            );
            assert!(answer.header("content-disposition").starts_with(disposition), "{answer:?}");
            let policy = answer.header("content-security-policy");
            assert!(policy.starts_with("default-src 'none'") && policy.ends_with("sandbox"), "{policy}");
        }
    }
    up.stop();
}

#[test]
fn names_trees_and_versions_are_restored() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let browser = Browser::logged_in(&up.ctl(), "--role writer");
    up.ctl().ok("mkdir -p /p/tree/below");
    for (path, contents) in [("/p/f", "one"), ("/p/f", "two"), ("/p/tree/a", "a"), ("/p/tree/below/b", "b")] {
        put(&browser, path, contents.as_bytes());
    }
    let snapshot = browser.post("/snapshots", json!({ "path": "/", "name": "before" })).ok();
    let then = format!("&at={}", text(&snapshot["instant"]));
    browser.send("DELETE", "/files?path=/p/tree", None).json(409);
    assert_eq!(browser.send("DELETE", "/files?path=/p/tree&recursive=true", None).ok()["files"], 2);
    browser.send("DELETE", "/files?path=/p/f", None).ok();
    assert_eq!(names(&browser, "path=/p"), [""; 0]);
    assert_eq!(names(&browser, "path=/p&deleted=true"), ["-f", "-tree"]);
    assert_eq!(names(&browser, &format!("path=/p&deleted=true{then}")), ["f", "tree"]);
    assert!(entries(&browser, &format!("path=/p{then}"))[0]["died_at"].is_string());
    assert_eq!(content(&browser, "/p/tree/below/b", &then), b"b");

    let timeline = browser.get("/files/timeline?path=/p").ok();
    assert_eq!(timeline["snapshots"], json!([snapshot]));
    let last = timeline["changes"].as_array().unwrap().last().unwrap();
    assert_eq!(names(&browser, &format!("path=/p&at={}", text(&last["before"]))), ["f"]);
    assert_eq!(names(&browser, &format!("path=/p&at={}", text(&last["at"]))), [""; 0]);
    let of_deleted = browser.get(&format!("/files/timeline?path=/p/tree{then}")).ok();
    assert_eq!(of_deleted["changes"].as_array().unwrap().last().unwrap()["removed"], 1);

    for entry in entries(&browser, "path=/p&deleted=true") {
        browser.post("/files/restore", json!({ "path": entry["path"], "at": entry["at"] })).ok();
    }
    assert_eq!(
        [content(&browser, "/p/f", ""), content(&browser, "/p/tree/below/b", "")],
        [&b"two"[..], b"b"]
    );

    let earlier = &entries(&browser, &format!("path=/p{then}"))[0];
    assert_eq!([&earlier["restored"], &earlier["moved"]], [true, false]);

    let versions = browser.get("/files/versions?path=/p/f").ok()["versions"].clone();
    assert_eq!(
        [&versions[0]["came"], &versions[1]["went"], &versions[2]["went"]],
        ["undeleted", "deleted", "replaced"]
    );
    let old = |replace| json!({ "path": "/p/f", "at": versions[2]["at"], "replace": replace });
    assert_eq!(browser.post("/files/restore", old(false)).json(409)["code"], "exists");
    browser.post("/files/restore", old(true)).ok();
    assert_eq!(content(&browser, "/p/f", ""), b"one");
    assert_eq!(entries(&browser, &format!("path=/p{then}"))[0]["replaced"], true);
    let diff = browser.get(&format!("/files/diff?path=/p&from={}", text(&snapshot["instant"]))).ok();
    let changed = json!({ "change": "changed", "name": "/p/f", "path": "/p/f", "from": null, "kind": "file", "size": 3, "by": "local user" });
    assert_eq!((&diff["changes"], &diff["more"]), (&json!([changed]), &json!(false)));

    // Restoring one file of a deleted tree also restores its parent directories, but nothing else.
    let now = browser.get("/files?path=/").ok()["at"].clone();
    up.ctl().ok("rm -r /p");
    let restored = browser.post("/files/restore", json!({ "path": "/p/tree/below/b", "at": now })).ok();
    assert_eq!((&restored["files"], &restored["directories"]), (&1.into(), &3.into()));
    assert_eq!(names(&browser, "path=/p/tree&deleted=true"), ["-a", "below"]);
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn a_name_is_restored_to_its_path_after_its_directory_was_moved() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let browser = Browser::logged_in(&up.ctl(), "--role writer");
    up.ctl().ok("mkdir -p /run/logs");
    for path in ["/run/model", "/run/logs/first"] {
        put(&browser, path, b"old");
    }
    let then = browser.get("/files?path=/").ok()["at"].clone();
    let is_former = || {
        browser.get(&format!("/files/versions?path=/run/model&at={}", text(&then))).ok()["former_directory"]
            == true
    };
    up.ctl().ok("rm -r /run/model /run/logs");
    assert!(!is_former());
    up.ctl().ok("mv /run /run-old");
    assert!(is_former());
    up.ctl().ok("mkdir /run");
    assert!(is_former());
    for path in ["/run/model", "/run/logs/first"] {
        assert_eq!(browser.post("/files/restore", json!({ "path": path, "at": then })).ok()["path"], path);
        assert_eq!(content(&browser, path, ""), b"old");
    }
    assert_eq!(names(&browser, "path=/run-old"), [""; 0]);
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn space_view_shows_history_and_quotas_and_changes_show_their_author() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ann = Browser::logged_in(&user(&up.ctl(), folder.path(), "ann", "admin"), "");
    let began = ann.get("/files?path=/").ok()["at"].clone();
    up.ctl().ok("mkdir /gone /kept");
    for (path, size) in [("/gone/f", 5000), ("/kept/f", 100), ("/kept/f", 20), ("/kept/g", 1)] {
        put(&ann, path, &bytes(size, 1));
    }
    ann.send("DELETE", "/files?path=/gone&recursive=true", None).ok();
    assert_eq!(entries(&ann, "path=/&deleted=true")[0]["by"], "ann");
    assert_eq!(ann.get("/files/versions?path=/kept/f").ok()["versions"][1]["by"], "ann");
    let diff = ann.get(&format!("/files/diff?path=/&limit=1&from={}", text(&began))).ok();
    assert_eq!((diff["changes"].as_array().unwrap().len(), &diff["more"]), (1, &json!(true)));

    ann.send_json("PUT", "/quota", &json!({ "path": "/kept", "bytes": 50, "files": null })).ok();
    assert_eq!(ann.get("/audit?limit=1").ok()["entries"][0]["object"], "/kept to 50 B");
    let space = ann.get("/space?path=/").ok();
    let row = |usage: &Value| {
        json!([usage["name"], usage["deleted"], usage["bytes"], usage["past_bytes"], usage["quota"]["bytes"]])
    };
    assert_eq!(
        json!([row(&space["directory"]), row(&space["children"][0]), row(&space["children"][1])]),
        json!([["/", false, 21, 5100, null], ["gone", true, 0, 5000, null], ["kept", false, 21, 100, 50]])
    );
    assert_eq!(
        ann.send("PUT", "/files/content?path=/kept/large", Some(&[0; 100])).json(507)["code"],
        "quota"
    );

    let mut limits =
        json!({ "path": "/kept", "bytes": 50, "files": null, "limit_history_bytes": 99, "min_parity": 1 });
    ann.send_json("PUT", "/quota", &limits).json(409);
    limits["removes_history"] = true.into();
    ann.send_json("PUT", "/quota", &limits).ok();
    let limits_after = |request: Value| {
        ann.send_json("PUT", "/quota", &request).ok();
        let usage = &ann.get("/space?path=/kept").ok()["directory"];
        json!([usage["limit_history_bytes"], usage["min_parity"]])
    };
    assert_eq!(limits_after(json!({ "path": "/kept", "bytes": null, "files": null })), json!([99, 1]));
    let without_parity = json!({ "path": "/kept", "bytes": null, "files": null, "min_parity": null });
    assert_eq!(limits_after(without_parity), json!([99, null]));
    up.stop();
}

#[test]
fn paged_listing_shows_a_repeatedly_deleted_name_once() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let name = |n: usize| format!("n{n:04}");
    let is_deleted = |n: usize| !n.is_multiple_of(3);
    runtime().block_on(async {
        let root = up.client().await.directory("/").await.unwrap();
        let file = |name: String| eggs_client::SmallFile {
            name: name.into(),
            replace: eggs_client::Replace::File,
            ..Default::default()
        };
        // The deleted versions of one name fill more than a page of the dead map.
        for files in [(0..300).map(name).collect::<Vec<_>>(), vec![name(100); 2500]] {
            assert!(root.put_many(files.into_iter().map(file).collect()).await.iter().all(Result::is_ok));
        }
        for n in (0..300).filter(|&n| is_deleted(n)) {
            root.unlink(name(n)).await.unwrap();
        }
    });
    let browser = Browser::at(format!("http://{}", up.address()));
    let all =
        (0..300).map(|n| format!("{}{}", if is_deleted(n) { "-" } else { "" }, name(n))).collect::<Vec<_>>();
    for limit in [7, 100, 1000] {
        assert_eq!(names(&browser, &format!("path=/&deleted=true&limit={limit}")), all, "{limit}");
    }
    assert_eq!(names(&browser, "path=/&deleted=true&prefix=n010&limit=4"), all[100..110]);
    assert_eq!(names(&browser, "path=/&limit=50").len(), 100);
    up.stop();
}
