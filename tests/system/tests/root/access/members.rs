//! Tests that a grant is sufficient for non-root team members to work on the same files and to see their own
//! part of the cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use eggs_tests::{
    Ctl, MountedDirectory, OtherUser, TOO_LONG, Up, checkout, run, runtime, scratch, until, until_upgraded,
    write_private,
};
use serde_json::json;

use super::rights::limited;

fn start(folder: &Path) -> Up {
    let up = Up::start(&folder.join("data"));
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    up
}

fn put(ctl: &Ctl, path: &str, text: &str) {
    ctl.run_with(["put", "-", path], text.as_bytes()).ok();
}

#[test]
fn colleagues_change_each_others_files_in_their_own_mounts() {
    let folder = scratch();
    let up = start(folder.path());
    let ctl = up.ctl();
    let host = OtherUser::new();
    ctl.ok("snapshot create early /");
    ctl.ok("mkdir -p /lab/x /lab/y /other");
    put(&ctl, "/lab/x/old", "old\n");
    let added = ctl.run("user add ann --role none --uid 2001 --gid 3000".split(' ')).code(0);
    write_private(&host.home().join("ann"), &added.text());
    write_private(&host.home().join("bob"), &ctl.add_user("bob", "none"));
    write_private(&host.home().join("cleo"), &ctl.add_user("cleo", "reader"));
    for user in ["ann", "bob", "cleo"] {
        ctl.ok(&format!("grant {user} /lab/x writer"));
    }
    ctl.ok("snapshot create all /");

    // All processes that the script started are killed when it ends, so no process waits for a mount forever.
    let mut script = Command::new("unshare");
    eggs_tests::Home::remove_from(&mut script);
    script.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh"]);
    script.arg(checkout().join("tests/system/tests/root/access/members.sh")).arg(host.home());
    let _ = run(&mut script, b"", TOO_LONG).code(0);

    for (name, text, owner) in [
        ("old", "old\nann\n", "0:0"),
        ("by-mount", "ann\nbob\n", "2001:3000"),
        ("by-cp", "ann\nbob\ncleo\n", "2001:3000"),
        ("by-reader", "cleo\n", "54003:54003"),
        ("by-put", "ann\nbob\n", "2001:3000"),
        ("by-sync/f", "ann\nbob\n", "2001:3000"),
        ("by-rsync/f", "ann\nbob\n", "2001:3000"),
        ("by-rsync/of-group", "ann\n", "2001:54000"),
        ("closed/new", "bob\nann\n", "54002:54002"),
        ("restored", "old\n", "54002:54002"),
    ] {
        assert_eq!(ctl.ok(&format!("cat /lab/x/{name}")).text(), text, "{name}");
        let (uid, gid) = owner.split_once(':').unwrap();
        let stat = ctl.ok(&format!("stat /lab/x/{name}")).text();
        assert!(stat.contains(&format!("\nuid={uid}\ngid={gid}\n")), "{name}: {stat}");
    }
    assert!(ctl.ok("stat /lab/x/by-mkdir").text().contains("\nuid=2001\ngid=3000\n"));
    up.stop();
}

#[test]
fn limited_user_sees_and_restores_only_granted_directories() {
    let folder = scratch();
    let up = start(folder.path());
    let ctl = up.ctl();
    let ann = limited(&ctl, folder.path(), "ann");
    assert_eq!(ann.ok("df --json").json(), json!({ "directories": [] }));
    ctl.ok("mkdir -p /lab/x/deep /lab/y /shared /other");
    for (path, text) in [("/lab/x/deep/f", "12345"), ("/shared/f", "12"), ("/lab/y/f", "theirs")] {
        put(&ctl, path, text);
    }
    ctl.ok("quota set /lab/x --bytes 1M");
    for command in ["grant ann /lab/x writer", "grant ann /shared reader", "snapshot create all /"] {
        ctl.ok(command);
    }

    assert_eq!(ann.names("/"), ["lab", "shared"]);
    let sums = ann.ok("du -d 2 /").text();
    assert_eq!(sums.lines().collect::<BTreeSet<_>>(), ["7\t/", "5\t/lab", "5\t/lab/x", "2\t/shared"].into());
    for command in ["df", "status"] {
        let printed = ann.ok(&format!("{command} --json")).json();
        let column = |field: &str| json!([0, 1, 2].map(|row| &printed["directories"][row][field]));
        assert_eq!(column("path"), json!(["/lab/x", "/shared", null]));
        assert_eq!(column("role"), json!(["writer", "reader", null]));
        assert_eq!(column("bytes"), json!([5, 2, null]));
        assert_eq!(column("quota_bytes"), json!([1 << 20, null, null]));
        assert!(ann.ok(command).text().contains("/lab/x"));
    }
    ann.refused("status --check", &["permission denied"]);

    ann.ok("rm -r /lab/x/deep");
    assert_eq!(ann.ok("cat --at all /lab/x/deep/f").text(), "12345");
    assert_eq!(ann.ok("snapshot ls /lab/x").text(), "no snapshots\n");
    let _ = ann.run("sync --at all eggs:/lab/x eggs:/lab/x".split(' ')).code(0);
    assert_eq!(ann.ok("cat /lab/x/deep/f").text(), "12345");

    let mount = MountedDirectory::start_by(&ann, &folder.path().join("root"), "/", &[]);
    let count = || fs::read_dir(mount.path()).unwrap().count();
    assert_eq!(count(), 2);
    ctl.run_with(["put", "-", "/lab/y/large"], &[7; 3 << 20]).ok();
    let space = rustix::fs::statvfs(mount.path()).unwrap();
    assert!((space.f_blocks - space.f_bfree) * space.f_frsize < 1 << 20, "`df` counts another team's files");
    ctl.ok("grant ann /other reader");
    until("the new grant is listed", TOO_LONG, || (count() == 3).then_some(()));
    mount.stop();

    // The former path is now refused like any foreign path, but the mount still follows its directory.
    let mount = MountedDirectory::start_by(&ann, &folder.path().join("mnt"), "/lab/x", &["--meta-ttl", "0"]);
    ctl.ok("mv /lab/x /lab/z");
    fs::write(mount.path().join("new"), "new").unwrap();
    assert_eq!(fs::read(mount.path().join(".eggs/snapshots/all/deep/f")).unwrap(), b"12345");
    mount.stop();
    assert_eq!(ann.ok("cat /lab/z/new").text(), "new");
    up.stop();
}
