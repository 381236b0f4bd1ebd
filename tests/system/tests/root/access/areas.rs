//! Tests that a user with grants can work like any other user, through commands, the library and a mount.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use eggs_client::{Client, Login, Replace};
use eggs_tests::{Ctl, MountedDirectory, TOO_LONG, Up, runtime, scratch, until};

use super::rights::limited;

const DENIED: [&str; 1] = ["permission denied"];

fn contents(seed: u8) -> Vec<u8> {
    (0..700_000u32).map(|n| (n % 251) as u8 ^ seed).collect()
}

fn put(ctl: &Ctl, path: &str, seed: u8) {
    ctl.run_with(["put", "-", path], &contents(seed)).ok();
}

fn assert_has(ctl: &Ctl, words: &str, seed: u8) {
    assert!(ctl.ok(&format!("cat {words}")).stdout == contents(seed), "{words}");
}

/// Starts a cluster with `/team/x`, `/team/y` and the user Ann, who has no grant yet.
fn start(folder: &Path) -> (Up, Ctl) {
    let up = Up::start(&folder.join("data"));
    up.ctl().ok("mkdir -p /team/x/deep /team/y");
    put(&up.ctl(), "/team/y/theirs", 9);
    let ann = limited(&up.ctl(), folder, "ann");
    (up, ann)
}

#[test]
fn grant_covers_existing_files_history_links_and_shared_data() {
    let folder = scratch();
    let (up, ann) = start(folder.path());
    let ctl = up.ctl();
    let runtime = runtime();
    put(&ctl, "/team/x/deep/f", 1);
    put(&ctl, "/team/x/gone", 2);
    put(&ctl, "/of-another-shard", 3);
    ctl.ok("mv /of-another-shard /team/x/moved");
    ctl.ok("cp /team/y/theirs /team/x/borrowed");
    let before = runtime.block_on(async {
        let client = up.client().await;
        assert!(!client.pieces(client.resolve("/team/x/borrowed").await.unwrap()).await.unwrap().is_empty());
        client.hard_link("/team/x/deep/f", "/team/x/link").await.unwrap();
        client.hard_link("/team/y/theirs", "/team/x/was-linked").await.unwrap();
        client.unlink("/team/x/was-linked").await.unwrap();
        // Create more entries than a single marking step handles.
        for n in 0..300 {
            client.make(format!("/team/x/deep/{n}")).file("small").await.unwrap();
        }
        client.now().0
    });
    ctl.ok("rm /team/x/gone");
    ann.refused("ls /team/x", &DENIED);
    ctl.ok("grant ann /team/x reader");
    for (words, seed) in
        [("deep/f", 1), ("link", 1), (&format!("gone --at {before}"), 2), ("moved", 3), ("borrowed", 9)]
    {
        assert_has(&ann, &format!("/team/x/{words}"), seed);
    }
    ann.with("get -r /team/x", &[folder.path().join("copy").as_os_str()]).ok();
    assert_eq!(fs::read_dir(folder.path().join("copy/deep")).unwrap().count(), 301);
    assert_eq!(ann.ok("du --json /team/x").json(), ctl.ok("du --json /team/x").json());
    // If the copy referred directly to the lender outside the area, it would only be readable after the
    // janitor had run.
    ctl.ok("cp /team/x/borrowed /team/x/deep/of-the-admin");
    assert_has(&ann, "/team/x/deep/of-the-admin", 9);
    for command in [
        "ls -lR /team/x",
        "ls --dead /team/x",
        "stat /team/x/moved",
        "log /team/x/gone",
        "verify /team/x/borrowed",
    ] {
        ann.ok(command);
    }
    for command in
        ["ls /team/y", "cat /team/y/theirs", "stat /team/y/missing", "rm /team/x/moved", "mkdir /team/x/d"]
    {
        ann.refused(command, &DENIED);
    }

    ctl.ok("grant ann /team/x writer");
    put(&ann, "/team/x/new", 4);
    for command in [
        "mkdir -p /team/x/a/b",
        "cp /team/x/borrowed /team/x/a/b/c",
        "mv /team/x/a /team/x/deep/a",
        "undelete /team/x/gone",
        "rm /team/x/new",
    ] {
        ann.ok(command);
    }
    assert_has(&ann, "/team/x/deep/a/b/c", 9);
    for command in [
        "mv /team/x/gone /team/y/gone",
        "rm -r /team/y",
        "purge --yes /team/x/new",
        "policy set /team/x keep=1d",
    ] {
        ann.refused(command, &DENIED);
    }
    ctl.ok("grant ann /team/x admin");
    ann.ok("purge --yes /team/x/new");
    ann.ok("mv /team/x/moved /team/x/deep/moved");
    assert!(ann.ok("log /team/x/deep/moved").text().contains("/team/x/moved"));
    ann.ok("undelete /team/x/was-linked");
    ann.refused("cat /team/x/was-linked", &DENIED);
    ann.ok("policy set /team/x keep=40d");
    // These commands look up the name of the area itself.
    fs::create_dir(folder.path().join("source")).unwrap();
    let _ = ann.with("sync", &[folder.path().join("source").as_os_str(), "eggs:/team/x".as_ref()]).code(0);
    for command in ["snapshot ls /team/x", "purge --yes --only below /team/x"] {
        let _ = ann.run(command.split(' ')).code(0);
    }
    ann.refused("quota set /team/x --bytes 1G", &DENIED);
    ctl.assert_clean();
    up.stop();
}

#[test]
fn mv_and_cp_copy_data_between_access_areas_until_the_last_grant_is_revoked() {
    let folder = scratch();
    let (up, ann) = start(folder.path());
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    ctl.ok("grant ann /team/x writer");
    put(&ann, "/team/x/deep/f", 1);
    runtime.block_on(async {
        for (from, to) in
            [("/team/x/deep/f", "/team/y/f"), ("/team/x/deep", "/deep"), ("/team/y/theirs", "/team/x/f")]
        {
            assert!(client.rename(from, to, Replace::Refuse).await.unwrap_err().is_other_area(), "{from}");
        }
        for to in ["/team/y/link", "/link"] {
            assert!(client.hard_link("/team/x/deep/f", to).await.unwrap_err().is_other_area(), "{to}");
        }
        assert!(client.exchange("/team/x/deep/f", "/team/y/theirs").await.unwrap_err().is_other_area());
    });
    ctl.ok("cp /team/y/theirs /team/x/copy");
    assert!(
        runtime
            .block_on(async { client.pieces(client.resolve("/team/x/copy").await?).await })
            .unwrap()
            .is_empty()
    );
    for paths in [["/team/x/deep", "/team/y"], ["/team/y/theirs", "/team/x/copy"]] {
        assert!(ctl.run(["mv", paths[0], paths[1]]).code(0).stderr.contains("copying, because"));
    }
    ctl.ok("cp /team/x/copy /team/y/theirs");
    assert_has(&ctl, "/team/y/deep/f", 1);
    ann.refused("cat /team/y/deep/f", &DENIED);
    assert_eq!(
        ann.ok("ls /team/x").text(),
        "copy
"
    );

    ctl.ok("revoke ann /team/x");
    until("the tree is cleared", TOO_LONG, || {
        runtime.block_on(client.rename("/team/x/copy", "/team/y/copy", Replace::Refuse)).ok().map(drop)
    });

    ctl.assert_clean();
    up.stop();
}

#[test]
fn revoking_a_grant_affects_only_open_files_under_that_grant() {
    let folder = scratch();
    let (up, _) = start(folder.path());
    let ctl = up.ctl();
    put(&ctl, "/elsewhere", 1);
    ctl.ok("cp /elsewhere /team/x/borrowed");
    put(&ctl, "/team/x/plain", 2);
    ctl.ok("grant ann /team/x reader");
    ctl.ok("grant ann /team/y reader");
    runtime().block_on(async {
        let login = Login::parse(fs::read_to_string(folder.path().join("ann")).unwrap().trim()).unwrap();
        let ann = Client::builder().login(login).connect().await.unwrap();
        let (borrowed, plain) =
            (ann.open("/team/x/borrowed").await.unwrap(), ann.open("/team/x/plain").await.unwrap());
        let theirs = ann.open("/team/y/theirs").await.unwrap();
        for file in [&borrowed, &plain, &theirs] {
            file.read_at(0, 10).await.unwrap();
        }
        ctl.ok("revoke ann /team/y");
        let began = std::time::Instant::now();
        while ann.stat("/team/y/theirs").await.is_ok() {
            assert!(began.elapsed() < TOO_LONG);
        }
        assert!(borrowed.read_at(0, 700_000).await.unwrap() == contents(1));
        assert!(plain.read_at(0, 700_000).await.unwrap() == contents(2));
        assert!(theirs.read_at(0, 700_000).await.unwrap_err().is_outside_grants());
    });
    up.stop();
}

#[test]
fn mount_works_in_granted_directories_and_only_traverses_others() {
    let folder = scratch();
    let (up, ann) = start(folder.path());
    let ctl = up.ctl();
    ctl.ok("mkdir /team/z");
    ctl.ok("grant ann /team/x writer");
    ctl.ok("grant ann /team/z writer");
    ctl.ok("mkdir /team/read");
    put(&ctl, "/team/read/f", 2);
    ctl.ok("grant ann /team/read reader");
    let mount = MountedDirectory::start_by(&ann, &folder.path().join("mnt"), "/", &[]);
    let at = |path: &str| mount.path().join("team").join(path);
    assert_eq!(fs::read(at("y/theirs")).unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(fs::write(at("y/new"), "x").unwrap_err().kind(), ErrorKind::PermissionDenied);
    let listed = fs::read_dir(at("y")).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    assert_eq!(listed.unwrap_err().kind(), ErrorKind::PermissionDenied);
    File::open(at("read/f")).unwrap().lock_shared().unwrap();
    assert_eq!(
        File::options().append(true).open(at("read/f")).unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    ctl.ok("snapshot create first /team/read");
    assert!(fs::read(mount.path().join(".eggs/at/first/team/read/f")).unwrap() == contents(2));
    // Create enough files that the mount takes write delegations on both directories and replies from memory.
    for (directory, n) in (0..60).flat_map(|n| [("x", n), ("z", n)]) {
        fs::write(at(&format!("{directory}/{n}")), "small").unwrap();
    }
    assert_eq!(fs::rename(at("x/59"), at("z/moved")).unwrap_err().kind(), ErrorKind::CrossesDevices);
    assert_eq!(fs::hard_link(at("x/59"), at("z/link")).unwrap_err().kind(), ErrorKind::CrossesDevices);
    fs::rename(at("x/58"), at("x/deep/58")).unwrap();
    fs::write(at("x/large"), contents(1)).unwrap();
    for name in ["x/57", "x/large", "x/unpublished"] {
        let file = File::options().append(true).create(true).open(at(name)).unwrap();
        file.lock().unwrap();
        std::io::Write::write_all(&mut &file, b"!").unwrap();
        let _ = ctl.run(["lock", "--wait", "0s", &format!("/team/{name}"), "--", "true"]).code(1);
    }
    assert!(fs::read(at("x/large")).unwrap() == [contents(1), b"!".to_vec()].concat());
    mount.stop();
    assert_eq!(ann.ok("cat /team/x/57").text(), "small!");
    ctl.assert_clean();
    up.stop();
}

/// JA-14.
#[test]
fn a_hard_link_outside_the_grants_keeps_its_layout() {
    let folder = scratch();
    let (up, ann) = start(folder.path());
    let ctl = up.ctl();
    eggs_tests::until_hard_links_are_allowed(&up);
    drop(ctl.run(["policy", "set", "/team/x", "span=64M:mirror1"]).code(0));
    ctl.ok("ln /team/y/theirs /team/x/link");
    ctl.ok("grant ann /team/x writer");
    let mount = MountedDirectory::start_by(&ann, &folder.path().join("mnt"), "/team/x", &[]);
    fs::write(mount.path().join("link"), contents(1)).unwrap();
    mount.stop();
    assert_has(&ctl, "/team/y/theirs", 1);
    let stat = ctl.ok("stat /team/y/theirs").text();
    assert!(stat.contains("layout=4+2"), "{stat}");
    up.stop();
}
