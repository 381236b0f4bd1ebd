//! Tests that data first stored by 0.3.0 still works: grants, hard links and shared contents.

use eggs_tests::{Ctl, Up, scratch, unpack_cluster, write_private};

fn with_stored(test: impl FnOnce(&Ctl)) {
    let data = scratch();
    unpack_cluster("0.3.0", "one-killed", data.path());
    let up = Up::start(data.path());
    test(&up.ctl());
    up.stop();
}

#[test]
fn stored_login_is_limited_to_its_grant() {
    with_stored(|ctl| {
        let home = scratch();
        let login = home.path().join("login");
        write_private(&login, &ctl.ok("cat /examples/login").text());
        let limited = ctl.with_login(login);
        assert_eq!(limited.ok("cat /teams/objects/both/below").text(), "below");
        limited.ok("mkdir /teams/objects/new");
        assert_eq!(limited.run(["cat", "/teams/x/linked"]).code(1).text(), "");
    });
}

#[test]
fn stored_hard_links_are_one_file() {
    with_stored(|ctl| {
        let contents = ctl.ok("cat /teams/x/linked").text();
        ctl.ok("chmod 600 /teams/x/link");
        assert_eq!(ctl.ok("stat --json /teams/y/link").json()["mode"], "0600");
        ctl.ok("rm /teams/x/link /teams/x/linked");
        ctl.ok("purge --yes /teams/x");
        assert!(ctl.ok("cat /teams/y/link").text() == contents);
        ctl.assert_clean();
    });
}

/// The file references pieces of a purged file and of its own earlier versions.
#[test]
fn stored_shared_contents_outlive_their_source_files() {
    with_stored(|ctl| {
        let mut contents: String = (1..=200_000).map(|n| format!("{n}\n")).collect();
        for n in 0..12 {
            let change = format!("change {n}");
            let at = n * 90_001;
            contents.replace_range(at..at + change.len(), &change);
        }
        ctl.ok("purge --yes /teams");
        assert!(ctl.ok("cat /teams/y/borrower").text() == contents);
        ctl.assert_clean();
    });
}
