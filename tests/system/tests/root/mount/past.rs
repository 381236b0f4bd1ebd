//! Tests for `.eggs`: snapshots, relative times, and a real directory with that name.

use std::fs;
use std::io::ErrorKind;
use std::process::Command;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, run, scratch, until};

use super::names;

#[test]
fn snapshots_are_listed_and_read_by_name() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /p/beside");
    ctl.ok("snapshot create early /p");
    ctl.ok("mkdir -p /p/u/below /p/u/gone");
    let snapshot = |name: &str, path: &str| {
        ctl.run_with(["put", "-", "/p/u/below/f"], format!("{name} {path}").as_bytes()).ok();
        ctl.ok(&format!("snapshot create --json {name} {path}")).json()["at_ns"].to_string()
    };
    for (name, path) in
        [("above", "/p"), ("below", "/p/u/below"), ("gone", "/p/u/gone"), ("beside", "/p/beside")]
    {
        snapshot(name, path);
    }
    let twins = [snapshot("twin", "/p/u"), snapshot("twin", "/p")].map(|at| format!("twin@{at}"));
    ctl.ok("rmdir /p/u/gone");

    let mount = MountedDirectory::start_of(up.address(), &folder.path().join("m"), "/p/u", &[]);
    let eggs = mount.path().join(".eggs");
    let read = |path: &str| fs::read_to_string(eggs.join(path).join("below/f")).unwrap();
    let all = ["above", "below", "gone", "twin", &twins[0], &twins[1]];
    assert_eq!(names(&eggs.join("snapshots")), all);
    assert_eq!([read("snapshots/above"), read("at/above")], ["above /p"; 2]);
    assert_eq!(read("snapshots/below"), "below /p/u/below");
    assert_eq!([read("at/twin"), read(&format!("snapshots/{}", twins[1]))], ["twin /p/u", "twin /p"]);
    assert!(["snapshots/beside", "at/early", "snapshots/now"].iter().all(|path| !eggs.join(path).exists()));
    let found = run(Command::new("find").arg(eggs.join("snapshots")).args(["-name", "f"]), b"", TOO_LONG);
    assert_eq!(found.ok().text().lines().count(), all.len());
    let refused = fs::create_dir(eggs.join("snapshots/new")).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ReadOnlyFilesystem);

    // Snapshots stay attached to the path when another tree is published there.
    ctl.ok("mkdir /next");
    ctl.ok("publish /next /p/u");
    assert_eq!(read("snapshots/below"), "below /p/u/below");
    ctl.ok("snapshot rm above /p");
    assert_eq!(names(&eggs.join("snapshots")), ["below", "gone", &twins[0], &twins[1]]);
    mount.stop();

    // Snapshots also follow a directory that is renamed.
    ctl.ok("mv /p/beside /renamed");
    let mount = MountedDirectory::start_of(up.address(), &folder.path().join("m"), "/renamed", &[]);
    assert!(mount.path().join(".eggs/snapshots/beside").is_dir());
    mount.stop();
    up.stop();
}

#[test]
fn history_path_with_a_relative_time_advances_with_the_clock() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let file = mount.path().join("f");
    let at = mount.path().join(".eggs/at");
    for contents in ["one", "two"] {
        fs::write(&file, contents).unwrap();
        // Each program resolves the time to its own instant. `cp` compares the file's inode number before and
        // after opening it.
        let copy = folder.path().join("copy");
        run(Command::new("cp").arg(at.join("now/f")).arg(&copy), b"", TOO_LONG).ok();
        assert_eq!(fs::read_to_string(copy).unwrap(), contents);
        // A program that keeps polling also gets a new instant eventually.
        until(contents, TOO_LONG, || {
            fs::read_to_string(at.join("1s/f")).ok().filter(|read| read == contents)
        });
    }
    mount.stop();
    up.stop();
}

#[test]
fn a_real_directory_can_be_called_eggs() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let eggs = mount.path().join(".eggs");
    for directory in [&eggs, &mount.path().join("project/.eggs"), &eggs] {
        // Create `.eggs` the way setuptools does.
        fs::create_dir_all(directory).unwrap();
        fs::write(directory.join("README.txt"), "eggs").unwrap();
        fs::create_dir(directory.join("six.egg")).unwrap();
        assert_eq!(names(directory), ["README.txt", "six.egg"]);
        assert!(names(directory.parent().unwrap()).contains(&".eggs".to_owned()));
        assert!(["at/now", "dead", "snapshots"].iter().all(|name| eggs.join(name).is_dir()));
        fs::remove_dir_all(directory).unwrap();
    }
    assert_eq!(ctl.names("/"), ["project"]);
    assert!(eggs.join("dead/project").is_dir());

    // Test a directory that is renamed to `.eggs`, and one that another host has created. Real names take
    // precedence over virtual ones.
    fs::write(mount.path().join("project/f"), "f").unwrap();
    fs::rename(mount.path().join("project"), &eggs).unwrap();
    assert_eq!(ctl.names("/.eggs"), ["f"]);
    ctl.run_with(["put", "-", "/.eggs/dead"], b"real").ok();
    let other = MountedDirectory::start(up.address(), &folder.path().join("other"), &[]);
    assert_eq!(fs::read(other.path().join(".eggs/dead")).unwrap(), b"real");
    assert_eq!(fs::read(other.path().join(".eggs/at/now/.eggs/f")).unwrap(), b"f");
    other.stop();
    mount.stop();
    up.stop();
}

#[test]
fn snapshot_can_be_mounted_after_ancestors_are_removed_and_purged() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /top/p/u /top/q");
    ctl.run_with(["put", "-", "/top/p/u/f"], b"then").ok();
    ctl.ok("snapshot create kept /top/p/u");
    ctl.ok("rm -r /top");
    drop(ctl.run(["purge", "/", "--yes"]).code(1));
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--at", "kept"]);
    assert_eq!(fs::read_to_string(mount.path().join("top/p/u/f")).unwrap(), "then");
    mount.stop();
    up.stop();
}
