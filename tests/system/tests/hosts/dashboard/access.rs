//! Tests of access control in the dashboard.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use eggs_tests::{Ctl, Daemons, OtherUser, TOO_LONG, Up, run, scratch, until, write_private};
use serde_json::json;

use super::browser::{Browser, link};

/// Creates a user and returns an `eggsctl` that is logged in as that user.
pub fn user(ctl: &Ctl, folder: &Path, name: &str, role: &str) -> Ctl {
    write_private(&folder.join(name), &ctl.add_user(name, role));
    ctl.with_login(folder.join(name))
}

/// DB-1. The cluster runs as another user, so the browser is unauthenticated, as it would be on another
/// machine.
#[test]
fn login_link_works_only_once() {
    let owner = OtherUser::new();
    let up = Up::start_by(&owner);
    let folder = scratch();
    write_private(&folder.path().join("ann"), &up.ctl().run_by(&owner).add_user("ann", "writer"));
    // Data that is public in S3 still requires a login here.
    up.ctl().run_by(&owner).ok("grant anonymous / reader");
    up.ctl().refused("ls --deleted /", &["closed"]);
    up.ctl().refused("dashboard", &["closed"]);
    let (origin, token) = link(&up.ctl().with_login(folder.path().join("ann")), "");
    assert_eq!(origin, format!("https://{}", up.address()));
    let stranger = Browser::at(origin);
    assert_eq!(stranger.open("GET", "/", None).status, 200);
    for route in ["/session", "/answer", "/files?path=/", "/files/timeline?path=/", "/cluster"] {
        assert_eq!(stranger.get(route).json(401)["code"], "login", "{route}");
    }
    stranger.post("/session", json!({ "token": "0".repeat(64) })).json(401);

    let answer = stranger.post("/session", json!({ "token": token }));
    let session = answer.ok();
    let cookie = answer.header("set-cookie");
    assert_eq!([&session["user"], &session["role"], &session["login"]], ["ann", "writer", "link"]);
    assert!(["Secure", "HttpOnly", "SameSite=Strict"].iter().all(|word| cookie.contains(word)), "{cookie}");
    stranger.post("/session", json!({ "token": token })).json(401);

    let ann = stranger.with(&answer.cookie());
    ann.get("/cluster").ok();
    // The body is larger than an unauthenticated client may send.
    ann.send("PUT", "/files/content?path=/f", Some(&[7; 100_000])).ok();
    ann.post("/links", json!({})).json(403);
    let call =
        ann.with("content-type: application/grpc").open("POST", "/eggs.v1.ShardService/Call", Some(b""));
    assert_eq!(call.header("grpc-status"), "16", "a cookie is no pass");
    assert!(ann.send("DELETE", "/session", None).header("set-cookie").contains("Max-Age=0"));
    for route in ["/session", "/files?path=/", "/cluster"] {
        ann.get(route).json(401);
    }
    up.stop();
}

/// DB-6.
#[test]
fn sessions_survive_a_restart_until_they_are_revoked() {
    let folder = scratch();
    let data = folder.path().join("data");
    let up = Up::start_with(&data, &["--closed"]);
    let at = |up: &Up| Browser::at(format!("https://{}", up.address()));
    let log_in = |token: &str, remember: bool| {
        at(&up).post("/session", json!({ "token": token, "remember": remember }))
    };
    let [ann, bob] = ["ann", "bob"].map(|name| user(&up.ctl(), folder.path(), name, "writer"));
    let [kept, revoked, left, removed, local] =
        [&ann, &ann, &ann, &bob, &up.ctl()].map(|ctl| log_in(&link(ctl, "").1, true));
    assert!(kept.header("set-cookie").contains("Max-Age=2592000;"));
    let sessions =
        |cookie: String| at(&up).with(&cookie).get("/sessions").ok()["sessions"].as_array().unwrap().clone();
    assert_eq!([&kept, &removed, &local].map(|answer| sessions(answer.cookie()).len()), [3, 1, 5]);

    assert_eq!(sessions(log_in(&link(&ann, "--role reader").1, true).cookie()).len(), 1);

    // A phone's session ends with the session that has made its code.
    let short = log_in(&link(&ann, "").1, false);
    let code = at(&up).with(&short.cookie()).post("/sessions/phone", json!({ "address": "eggs:5000" })).ok();
    let phone =
        log_in(code["url"].as_str().unwrap().strip_prefix("https://eggs:5000/#login=").unwrap(), true);
    let own = |cookie| sessions(cookie).into_iter().find(|session| session["current"] == true).unwrap();
    assert_eq!(own(phone.cookie())["expires_at"], own(short.cookie())["expires_at"]);

    let revocation = format!("/sessions?id={}", own(revoked.cookie())["id"].as_str().unwrap());
    at(&up).with(&removed.cookie()).send("DELETE", &revocation, None).json(404);
    at(&up).with(&kept.cookie()).send("DELETE", &revocation, None).ok();
    at(&up).with(&left.cookie()).send("DELETE", "/session", None).ok();
    up.ctl().ok("user rm bob");
    up.kill();

    let up = Up::start(&data);
    let status = |cookie: String| at(&up).with(&cookie).get("/files?path=/").status;
    assert_eq!(
        [kept, local, revoked, left, removed].map(|answer| status(answer.cookie())),
        [200, 200, 401, 401, 401]
    );
    up.stop();
}

/// DB-2. The browser belongs to the user who runs the cluster, and its ended session must not make it an
/// admin (WI-13).
#[test]
fn session_ends_when_the_role_of_its_user_changes() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--replicas", "3"]);
    let ann = user(&up.ctl(), folder.path(), "ann", "admin");
    let bob = user(&up.ctl(), folder.path(), "bob", "reader");
    bob.refused("dashboard --role writer", &["needs the role writer"]);
    let on_each = |ctl: &Ctl| {
        let addresses = (0..3).map(|host| format!("--address 127.0.0.1:{}", up.address().port() + host));
        addresses.map(|address| Browser::logged_in(ctl, &address)).collect::<Vec<_>>()
    };
    let browsers = [on_each(&ann), on_each(&bob)].concat();
    for browser in &browsers {
        browser.get("/files?path=/").ok();
    }
    browsers[2].post("/files/directory", json!({ "path": "/d" })).ok();
    up.ctl().ok("user role ann reader");
    up.ctl().ok("user rm bob");
    for browser in &browsers {
        until("the session ends", TOO_LONG, || (browser.get("/files?path=/").status == 401).then_some(()));
        browser.get("/cluster").json(401);
    }
    assert_eq!(Browser::logged_in(&ann, "").get("/session").ok()["role"], "reader");
    up.stop();
}

/// DB-2.
#[test]
fn a_user_without_a_role_sees_only_what_is_granted() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ann = user(&up.ctl(), folder.path(), "ann", "none");
    user(&up.ctl(), folder.path(), "bob", "none");
    for command in ["mkdir /x /y", "grant ann /x writer", "grant bob /y writer"] {
        up.ctl().ok(command);
    }
    let writer = Browser::logged_in(&ann, "");
    let reader = Browser::logged_in(&ann, "--role reader");
    let inode = ann.ok("grants --json").json()[0]["inode"].clone();
    let own = json!([{ "user": "ann", "group": null, "inode": inode, "path": "/x", "role": "writer", "ready": true, "found": true }]);
    assert_eq!(writer.get("/grants").ok()["grants"], own);
    let put = |browser: &Browser, path| {
        browser.send("PUT", &format!("/files/content?path={path}"), Some(&[7; 100_000]))
    };
    put(&writer, "/x/f").ok();
    assert_eq!([put(&writer, "/y/f").status, put(&reader, "/x/g").status], [403; 2]);
    assert_eq!(reader.get("/files/content?path=/x/f").body, [7; 100_000]);
    for route in ["/files?path=", "/files/timeline?path=", "/space?path="] {
        let status = |path| reader.get(&format!("{route}{path}")).status;
        assert_eq!(["/x", "/y"].map(status), [200, 403], "{route}");
    }
    assert_eq!(reader.get("/files?path=/").status, 200);
    for route in ["/answer", "/cluster", "/mounts", "/events"] {
        writer.get(route).json(403);
    }
    up.ctl().ok("revoke ann /x");
    until("the right ends", TOO_LONG, || (writer.get("/files?path=/x").status == 403).then_some(()));
    up.stop();
}

/// DB-3.
#[test]
fn cross_site_requests_are_rejected() {
    let folder = scratch();
    let other = scratch();
    let open = Daemons::start(folder.path());
    let closed = Up::start(&other.path().join("data"));
    for (ctl, address, browser) in [
        (open.ctl(), open.shuckle(), None),
        (closed.ctl(), closed.address(), None),
        (closed.ctl(), closed.address(), Some(Browser::logged_in(&closed.ctl(), ""))),
    ] {
        let has_cookie = browser.is_some();
        let origin = format!("http://{address}");
        let browser = browser.unwrap_or_else(|| Browser::at(&origin));
        let mut foreign = vec![
            browser.with("origin: https://other.example"),
            browser.with("origin: null"),
            browser.with("origin: http://127.0.0.1:1"),
            browser.with("sec-fetch-site: cross-site"),
            browser.with("sec-fetch-site: same-site"),
        ];
        // A site that points its own domain name at this address gets no cookie.
        foreign.extend(
            (!has_cookie).then(|| browser.with("host: other.example").with("origin: http://other.example")),
        );
        foreign.extend((!has_cookie).then(|| browser.with("host: other.example")));
        let make = |browser: &Browser| browser.post("/files/directory", json!({ "path": "/d" }));
        for browser in &foreign {
            for answer in
                [make(browser), browser.get("/files?path=/"), browser.send("OPTIONS", "/files", None)]
            {
                assert!([401, 403, 405].contains(&answer.status), "{browser:?}: {answer:?}");
                assert_eq!(answer.header("access-control-allow-origin"), "");
            }
        }
        // A form cannot send the header.
        make(&Browser::bare(&origin)).json(403);
        assert_eq!(ctl.names("/"), [""; 0]);
        make(&browser.with(&format!("origin: {}", browser.origin)).with("sec-fetch-site: same-origin")).ok();
        ctl.ok("rmdir /d");
    }
    closed.stop();
}

#[test]
fn open_cluster_requires_a_login_link_only_for_actions_that_need_the_secret() {
    let folder = scratch();
    let daemons = Daemons::start(folder.path());
    let anybody = Browser::at(format!("http://{}", daemons.shuckle()));
    assert_eq!(
        anybody.get("/session").ok()["can"],
        json!({ "write": true, "set_quota": true, "administer": false, "grant": false, "keys": false, "share": false })
    );
    let ann = json!({ "name": "ann", "role": "admin" });
    anybody.post("/users", ann.clone()).json(403);
    assert_eq!(
        Ctl::new(daemons.shuckle()).run(["dashboard"]).code(0).text(),
        format!("https://{}/\n", daemons.shuckle())
    );
    let operator = Browser::logged_in(&daemons.ctl().with_secret(daemons.secret()), "");
    write_private(&folder.path().join("ann"), operator.post("/users", ann).ok()["login"].as_str().unwrap());
    let ann = Ctl::new(daemons.shuckle()).with_login(folder.path().join("ann"));
    assert!(
        !ann.run(["dashboard"]).code(0).text().contains("#login"),
        "logins count once the cluster is closed"
    );
    let _ = daemons.ctl().with_secret(daemons.secret()).run(["close", "--yes"]).code(0);
    operator.get("/users").ok();
    Browser::logged_in(&ann, "").get("/users").ok();
}

/// DB-3. The host name may belong to a proxy, or to another site that points its name at this address.
#[test]
fn open_cluster_shows_health_but_no_files_under_another_host_name() {
    let folder = scratch();
    let daemons = Daemons::start(folder.path());
    let other = Browser::at(format!("https://{}", daemons.shuckle())).with("host: eggs.example");
    let session = other.get("/session").ok();
    assert!(session["can"].as_object().unwrap().values().all(|can| can == false), "{session}");
    other.get("/answer").ok();
    other.get("/cluster").ok();
    for route in ["/files?path=/", "/files/content?path=/f", "/space?path=/", "/events"] {
        assert_eq!(other.get(route).json(403)["error"], session["why_no_files"], "{route}");
    }
    other.post("/links", json!({})).json(403);
    other.post("/session", json!({ "token": "0".repeat(64) })).json(401);

    let (_, token) = link(&daemons.ctl().with_secret(daemons.secret()), "");
    let operator = other.with(&other.post("/session", json!({ "token": token })).cookie());
    assert!(operator.get("/session").ok()["why_no_files"].is_null());
    operator.get("/files?path=/").ok();
}

/// DB-2.
#[test]
fn an_upload_without_a_login_ends_when_the_cluster_closes() {
    let folder = scratch();
    let daemons = Daemons::start(folder.path());
    let ctl = daemons.ctl().with_secret(daemons.secret());
    let operator = Browser::logged_in(&ctl, "");
    operator.post("/users", json!({ "name": "ann", "role": "admin" })).ok();
    let mut upload = TcpStream::connect(daemons.shuckle()).unwrap();
    upload.set_read_timeout(Some(TOO_LONG)).unwrap();
    let headers = "host: localhost\r\nx-eggs-request: 1\r\nexpect: 100-continue\r\ncontent-length: 4";
    write!(upload, "PUT /api/v1/files/content?path=/late HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
    let lines = BufReader::new(upload.try_clone().unwrap()).lines().map_while(Result::ok);
    let mut statuses = lines.filter(|line| line.starts_with("HTTP/"));
    assert_eq!(statuses.next().unwrap(), "HTTP/1.1 100 Continue");

    let _ = ctl.run(["close", "--yes"]).code(0);
    assert_eq!(statuses.next().unwrap(), "HTTP/1.1 401 Unauthorized");
    // The server may have closed the connection.
    let _ = upload.write_all(b"late");
    operator.get("/files/content?path=/late").json(404);
}

#[test]
fn browsers_get_a_persistent_or_operator_supplied_certificate() {
    let folder = scratch();
    let data = folder.path().join("data");
    let other = folder.path().join("other.pem");
    let shown = |up: &Up| {
        let script =
            "openssl s_client -alpn h2,http/1.1 -connect $0 | openssl x509 -noout -fingerprint -sha256";
        let seen =
            run(Command::new("sh").args(["-c", script, &up.address().to_string()]), b"", TOO_LONG).text();
        let link = up.ctl().ok("dashboard --json").json();
        assert_eq!(link["fingerprint"], seen.trim().split_once('=').unwrap().1);
        (link["fingerprint"].clone(), link["self_signed"].clone())
    };
    let up = Up::start(&data);
    let first = shown(&up);
    up.stop();
    let up = Up::start(&data);
    assert_eq!((shown(&up).0, true.into()), first);
    up.stop();

    let file = other.to_str().unwrap();
    let options = ["--dashboard-certificate", file, "--dashboard-key", file];
    run(&mut Up::command(&data, &options), b"", TOO_LONG).refused(&["cannot read", file]);
    let script = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=eggs -keyout - -out - > $0";
    let _ = run(Command::new("sh").args(["-c", script, file]), b"", TOO_LONG).code(0);
    let up = Up::start_with(&data, &options);
    let (fingerprint, is_self_signed) = shown(&up);
    assert!(fingerprint != first.0 && is_self_signed == false);
    // wget and Node do not offer an ALPN protocol.
    let script = "openssl s_client -servername eggs -connect $0 | openssl x509 -noout -fingerprint -sha256";
    let seen = run(Command::new("sh").args(["-c", script, &up.address().to_string()]), b"", TOO_LONG).text();
    assert_eq!(fingerprint, seen.trim().split_once('=').unwrap().1);
    // Programs still recognise their cluster.
    user(&up.ctl(), folder.path(), "ann", "reader").ok("ls /");
    up.stop();
}
