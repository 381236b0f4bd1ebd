//! Tests of `eggsctl` commands whose operands are local paths in a mount.

use eggs_tests::{MountedDirectory, Up, scratch};

#[test]
fn commands_take_paths_in_a_mount_unless_they_have_another_meaning() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir -p /team/docs");
    ctl.run_with(["put", "-", "/team/docs/notes.md"], b"notes").ok();
    let mount = MountedDirectory::start_by(&ctl, &folder.path().join("m"), "/team", &[]);
    let top = mount.path().to_str().unwrap();
    let inside = ctl.in_folder(mount.path().join("docs"));

    inside.ok("rm notes.md");
    inside.ok("undelete notes.md");
    inside.ok("cp notes.md ../copy");
    inside.ok("ln ./notes.md link");
    assert_eq!(inside.ok("ls ..").text(), "copy\ndocs\n");
    assert_eq!(inside.ok("find . -name notes.md").text(), "./notes.md\n");
    assert!(inside.at_terminal("ls", 0, "").text().contains("add . for the working directory"));
    assert_eq!(inside.ok("ls").text(), "team\n");
    assert_eq!(ctl.ok("cat m/docs/link").text(), "notes");
    drop(inside.run(["ls", "../.eggs/dead"]).code(2));
    ctl.ok(&format!("mv {top}/copy {top}/docs/"));
    ctl.run_with(["put", "-", &format!("{top}/new")], b"new").ok();
    assert_eq!(ctl.ok(&format!("ls {top}")).text(), "docs\nnew\n");
    ctl.ok("sync m/docs back");
    assert!(folder.path().join("back/copy").is_file());

    inside.refused("rm -r ..", &["'.' and '..' cannot be removed"]);
    inside.refused("mv . /moved", &["'.' and '..' cannot be removed"]);
    drop(inside.run(["rmdir", "-p", "a/b"]).code(2));
    std::fs::write(folder.path().join("back/more"), "more").unwrap();
    inside.ok(&format!("sync {}/back .", folder.path().display()));
    inside.ok(&format!("cp more {}", folder.path().display()));
    assert!(folder.path().join("more").is_file());

    // On this host, the absolute link leads out of the mount.
    ctl.ok("ln -s /team/docs /team/docs/absolute");
    ctl.ok("ln -s . /team/docs/relative");
    inside.refused("rm absolute/more", &["symbolic link", "eggs:/team/docs/absolute/more"]);
    inside.ok("rm relative/more");

    // The same path in another cluster is another file.
    let other = Up::start(&folder.path().join("other"));
    other.ctl().ok("mkdir -p /team/docs");
    other.ctl().in_folder(mount.path()).refused("rmdir docs", &["another cluster", "--shuckle"]);
    other.stop();

    let reader = MountedDirectory::start_by(&ctl, &folder.path().join("r"), "/team", &["--read-only"]);
    ctl.refused("rm r/new", &["read-only", "eggs:/team/new"]);
    ctl.refused("share r/new", &["may show an earlier time"]);
    assert_eq!(ctl.run(["ls", "r"]).code(0).text(), "docs\nnew\n");
    reader.stop();

    // These commands have always succeeded with a path in the cluster, and afterwards that path exists or existed.
    ctl.ok(&format!("rm -f {top}/new"));
    ctl.ok(&format!("mkdir -p {top}/literal"));
    assert_eq!(ctl.ok(&format!("ls {top}")).text(), "literal\n");
    let first = top.split('/').nth(1).unwrap();
    ctl.ok(&format!("rm -r /{first}"));
    ctl.refused(&format!("rm {top}/new"), &["its path in the cluster is /team"]);
    assert_eq!(ctl.names("/team"), ["docs", "new"]);
    mount.stop();
    up.stop();
}
