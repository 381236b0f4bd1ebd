//! Tests of share links, as used by a visitor without a login.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use eggs_tests::{Ctl, OtherUser, TOO_LONG, Up, bytes, scratch, until, write_private};

use super::browser::{Browser, BrowserResponse};

struct Link {
    id: String,
    origin: String,
    route: String,
    password: Option<String>,
}

impl Link {
    fn new(ctl: &Ctl, arguments: &str) -> Link {
        let made = ctl.ok(&format!("share {arguments} --json")).json();
        let url = made["url"].as_str().unwrap();
        let (origin, route) = url.split_at(url.find("/s/").unwrap());
        Link {
            id: made["id"].as_str().unwrap().to_owned(),
            origin: origin.to_owned(),
            route: route.to_owned(),
            password: made["password"].as_str().map(str::to_owned),
        }
    }

    fn get(&self, below: &str) -> BrowserResponse {
        Browser::bare(&self.origin).open("GET", &format!("{}{below}", self.route), None)
    }

    fn get_with(&self, below: &str, password: &str) -> BrowserResponse {
        let typed = data_encoding::BASE64.encode(format!("anybody:{password}").as_bytes());
        let browser = Browser::bare(&self.origin).with(&format!("authorization: Basic {typed}"));
        browser.open("GET", &format!("{}{below}", self.route), None)
    }

    #[track_caller]
    fn text(&self, below: &str) -> String {
        let answer = self.get(below);
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        assert_eq!(answer.status, 200, "{below}: {text}");
        text
    }

    fn token(&self) -> &str {
        self.route.split('/').nth(2).unwrap()
    }
}

fn put(ctl: &Ctl, path: &str, text: &str) {
    ctl.run_with(["put", "-", path], text.as_bytes()).ok();
}

fn opens_only_with_its_password(maker: &Ctl, open: &Link) {
    for line in ["share /lab/team/out --password mine", "share --password mine /lab/team/out"] {
        let typed = maker.run(line.split(' ')).code(2).stderr;
        assert!(typed.contains("--password takes no value"), "{typed}");
    }
    let link = Link::new(maker, "/lab/team/out --password");
    let password = link.password.as_deref().unwrap();
    for below in ["", "deep/f", "?zip", "missing"] {
        for answer in [link.get(below), link.get_with(below, ""), link.get_with(below, &password[1..])] {
            assert_eq!(answer.status, 401, "{below}");
            assert!(answer.header("www-authenticate").starts_with("Basic"));
        }
    }
    let unmarked = format!("{}deep/f", link.route.replace(".p/", "/"));
    assert_eq!(Browser::bare(&link.origin).open("GET", &unmarked, None).status, 404);
    assert_eq!(link.get_with("deep/f", password).body, b"second");
    assert_eq!(link.get_with("missing", password).status, 404);
    let page = String::from_utf8(link.get_with("", password).body).unwrap();
    assert!(page.contains(&format!("{}deep/", link.route)) && !page.contains(password), "{page}");
    assert_eq!(open.get_with("deep/f", password).body, b"second");
    maker.ok(&format!("share rm {}", link.id));
    assert_eq!(link.get_with("deep/f", password).status, 401);
}

/// DB-5. The cluster runs as another user, so the link's holder is unauthenticated, as on another machine.
#[test]
fn share_link_exposes_only_its_own_tree() {
    let owner = OtherUser::new();
    let mut up = Up::start_by(&owner);
    let folder = scratch();
    let admin = up.ctl().run_by(&owner);
    admin.ok("mkdir -p /lab/team/out/deep /lab/other");
    let [ann, bob] = ["ann", "bob"].map(|name| {
        write_private(&folder.path().join(name), &admin.add_user(name, "none"));
        admin.ok(&format!("grant {name} /lab/team writer"));
        up.ctl().with_login(folder.path().join(name))
    });
    put(&admin, "/lab/other/hidden", "classified");
    for (path, text) in [
        ("hidden", "classified"),
        ("out/<b>.html", "<script>"),
        ("out/deep/f", "first"),
        ("out/gone", "deleted"),
    ] {
        put(&ann, &format!("/lab/team/{path}"), text);
    }
    ann.ok("ln -s ../hidden /lab/team/out/to-file");
    ann.ok("ln -s /lab/team /lab/team/out/to-directory");
    ann.ok("snapshot create before /lab/team");
    ann.ok("rm /lab/team/out/gone");
    put(&ann, "/lab/team/out/deep/f", "second");
    for path in ["/lab/other", "/lab", "/"] {
        ann.refused(&format!("share {path}"), &["permission denied"]);
    }

    let now = Link::new(&ann, "/lab/team/out --for 7d");
    let then = Link::new(&ann, "/lab/team/out --at before");
    let file = Link::new(&bob, "/lab/team/out/deep/f");
    assert_eq!([now.text("deep/f"), then.text("deep/f"), file.text("")], ["second", "first", "second"]);
    assert_eq!(then.text("gone"), "deleted");
    let page = now.text("");
    assert!(page.contains("&lt;b&gt;.html") && page.contains("deep/"), "{page}");
    assert!(now.text("deep/").contains("Shared by ann. 1 file, 6 B in all."));
    until("the page has the total", TOO_LONG, || {
        now.text("").contains("2 files, 14 B in all.").then_some(())
    });
    assert!(["<b>", "gone", "team", "hidden"].iter().all(|word| !page.contains(word)), "{page}");
    assert!(now.get("%3Cb%3E.html").header("content-disposition").starts_with("attachment"), "DB-4");
    let zip = now.text("?zip");
    assert!(zip.starts_with("PK") && zip.contains("second") && !zip.contains("classified"));
    let part = Browser::bare(&file.origin).with("range: bytes=1-3").open("GET", &file.route, None);
    assert_eq!((part.status, &part.body[..]), (206, &b"eco"[..]));

    let unknown = Browser::bare(&now.origin).open("GET", "/s/unknown/", None);
    assert_eq!(unknown.status, 404);
    let outside = [
        "%2E%2E%2Fhidden",
        "%2E%2E%2F?zip",
        "%2Flab%2Fteam%2Fhidden",
        "to-file",
        "to-directory/",
        "to-directory/hidden",
        "deep/f/x",
        "%00",
    ];
    for link in [&now, &then] {
        for below in outside {
            assert_eq!(link.get(below).body, unknown.body, "{below}");
        }
        // curl would resolve the dots itself.
        let mut socket = TcpStream::connect(up.address()).unwrap();
        write!(
            socket,
            "GET {}../hidden HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n",
            link.route
        )
        .unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 40") && !answer.contains("classified"), "{answer}");
        // The token does not log in.
        let holder = Browser::at(&link.origin).with(&format!("authorization: Bearer {}", link.token()));
        holder.get("/files?path=/").json(401);
        for method in ["PUT", "DELETE", "POST"] {
            assert_eq!(
                Browser::at(&link.origin).open(method, &format!("{}deep/f", link.route), Some(b"x")).status,
                405
            );
        }
    }
    assert_eq!([now.get("gone").status, file.get("/hidden").status], [404, 404]);

    opens_only_with_its_password(&ann, &now);

    // Each user has their own links.
    let listed = |ctl: &Ctl| ctl.ok("share ls --json").json().as_array().unwrap().len();
    assert_eq!([&ann, &bob, &admin].map(listed), [2, 1, 3]);
    bob.refused(&format!("share rm {}", then.id), &["no such link"]);
    ann.ok(&format!("share rm {}", then.id));
    assert_eq!(then.get("").body, unknown.body);
    let brief = Link::new(&admin, "/lab/other/hidden --for 3s");
    until("the link has expired", TOO_LONG, || (brief.get("").status == 404).then_some(()));
    let of_admin = Link::new(&admin, "/lab/other");
    assert_eq!(of_admin.text("hidden"), "classified");

    // A link does not protect its files from a purge.
    put(&ann, "/lab/team/out/brief", "brief");
    let before_purge = Link::new(&ann, "/lab/team/out/brief --at now");
    assert_eq!(before_purge.text(""), "brief");
    ann.ok("rm /lab/team/out/brief");
    until("the purge has taken it", TOO_LONG, || {
        let _ = admin.run(["purge", "--yes", "/lab/team/out/brief"]);
        [404, 410].contains(&before_purge.get("").status).then_some(())
    });

    // A link to a file never opens a directory.
    bob.ok("rm /lab/team/out/deep/f");
    bob.ok("mkdir /lab/team/out/deep/f");
    assert_eq!(file.get("").status, 404);
    bob.ok("rmdir /lab/team/out/deep/f");
    let large = bytes(300_000, 1);
    bob.run_with(["put", "-", "/lab/team/out/deep/f"], &large).ok();
    assert_eq!(file.get("").body, large);

    assert!(bob.run(["mv", "/lab/team/out", "/lab/team/moved"]).code(0).stderr.contains("share rm"));
    assert_eq!(bob.ok("share ls --json").json()[0]["path"], "/lab/team/moved/deep/f");
    assert_eq!(now.get("deep/f").status, 200);

    let _ = admin.run(["grant", "ann", "/lab/team/moved/deep", "reader"]).code(0);
    let _ = admin.run(["revoke", "ann", "/lab/team"]).code(0);
    assert_eq!(now.get("").body, unknown.body);
    assert_eq!(file.get("").status, 200);
    admin.ok("user rm bob");
    assert_eq!(file.get("").body, unknown.body);
    let log = up.process().said();
    assert!([&now, &then, &file].iter().all(|link| !log.contains(link.token())), "{log}");
    up.stop();
}

#[test]
fn directory_admin_can_list_and_revoke_its_links() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /team/sub /other");
    put(&ctl, "/team/sub/evil\u{202e}txt.exe", "");
    let [head, reader] = ["head", "reader"].map(|name| {
        write_private(&folder.path().join(name), &ctl.add_user(name, "reader"));
        ctl.with_login(folder.path().join(name))
    });
    ctl.ok("grant head /team admin");
    let [inside, outside] = ["/team/sub", "/other"].map(|path| Link::new(&reader, path));
    assert!(!inside.text("").contains('\u{202e}'));
    let listed = head.ok("share ls").text();
    assert!(listed.contains(&inside.id) && !listed.contains(&outside.id), "{listed}");
    assert!(ctl.ok("events --audit").text().contains(&inside.id));
    drop(head.run(["share", "rm", &outside.id]).code(1));
    head.ok(&format!("share rm {}", inside.id));
    assert_eq!([inside.get("").status, outside.get("").status], [404, 200]);
}

#[test]
fn zip_contains_a_concurrently_moved_file_once() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let deep = format!("/top{}", "/d".repeat(30));
    ctl.ok(&format!("mkdir -p {deep}"));
    put(&ctl, "/top/f", "wanderer");
    let link = Link::new(&ctl, "/top");
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| {
            for _ in 0..15 {
                ctl.ok(&format!("mv /top/f {deep}"));
                ctl.ok(&format!("mv {deep}/f /top"));
            }
        });
        while !mover.is_finished() {
            assert_eq!(link.text("?zip").matches("wanderer").count(), 1);
        }
    });
}
