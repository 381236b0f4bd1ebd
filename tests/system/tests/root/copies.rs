//! Tests of copying other users' files and devices, which only root can create.

use std::fs::{self, File, FileTimes, Permissions};
use std::os::unix::fs::{
    FileExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink,
};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use eggs_client::CreateOptions;
use eggs_proto::{Device, SpecialFile};
use eggs_tests::{
    Ctl, OtherUser, TOO_LONG, Up, assert_same_tree, binary, bytes, files_below, odd_names, run, runtime,
    scratch,
};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::json;

/// The id of an unprivileged user.
const UNPRIVILEGED_ID: u32 = 65534;
const SPARSE_BYTES: u64 = 300 << 20;

/// Creates a folder that resembles a home directory, with all kinds of names, modes, owners, times, links and
/// holes.
fn home(root: &Path) {
    let owned = |path: &Path, mode: u32, owner: (u32, u32)| {
        chown(path, Some(owner.0), Some(owner.1)).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    };
    for (n, folder) in ["", "open", "private", "private/deeper", "shared"].into_iter().enumerate() {
        fs::create_dir_all(root.join(folder)).unwrap();
        for (size, mode) in
            [(0, 0o644), (100, 0o600), (70_000, 0o755), (2_000_000, 0o640), (9, 0o4755), (9, 0o2755)]
        {
            let path = root.join(folder).join(format!("{size}-{mode:o}"));
            fs::write(&path, bytes(size, (size + n) as u64)).unwrap();
            owned(&path, mode, if mode > 0o777 { (1234, 5678) } else { (0, 0) });
            let time = SystemTime::UNIX_EPOCH + Duration::new(1_000_000_000 + n as u64, 123_456_789);
            File::options()
                .write(true)
                .open(&path)
                .unwrap()
                .set_times(FileTimes::new().set_modified(time))
                .unwrap();
        }
    }
    for name in odd_names() {
        fs::write(root.join("open").join(&name), name.as_encoded_bytes()).unwrap();
    }
    for (name, target) in
        [("to-file", "0-644"), ("to-folder", "open"), ("dangling", "no/where"), ("circle", "circle")]
    {
        symlink(target, root.join(name)).unwrap();
    }
    for (name, kind) in [("pipe", FileType::Fifo), ("socket", FileType::Socket)] {
        mknodat(CWD, root.join(name), kind, Mode::RUSR, 0).unwrap();
        owned(&root.join(name), 0o640, (1234, 5678));
    }
    let sparse = File::create(root.join("sparse")).unwrap();
    sparse.set_len(SPARSE_BYTES).unwrap();
    sparse.write_all_at(b"in the middle", SPARSE_BYTES / 2).unwrap();
    for (folder, mode) in [("private/deeper", 0o500), ("private", 0o700), ("shared", 0o2775)] {
        owned(&root.join(folder), mode, (1234, 5678));
    }
}

/// Lists the name, type, mode, owner and link target of every entry below `root`.
fn told(root: &Path) -> Vec<String> {
    let mut find = Command::new("find");
    find.current_dir(root).args([".", "-printf", r"%P\t%y %m %U:%G %l\0"]);
    let found = run(&mut find, b"", TOO_LONG).ok();
    let mut told: Vec<String> = found
        .stdout
        .split(|&byte| byte == 0)
        .map(|line| format!("{:?}", line.escape_ascii().to_string()))
        .collect();
    told.sort();
    told
}

fn times(root: &Path) -> Vec<(std::path::PathBuf, i64, i64)> {
    let of = |path: std::path::PathBuf| {
        let found = path.symlink_metadata().unwrap();
        (path.strip_prefix(root).unwrap().to_owned(), found.mtime(), found.mtime_nsec())
    };
    files_below(root).into_iter().map(of).collect()
}

#[test]
fn home_directory_survives_put_and_get_unchanged() {
    let folder = scratch();
    let there = folder.path().join("home");
    let back = folder.path().join("back");
    home(&there);
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put -r home /home");
    ctl.ok("get -r /home back");
    assert_eq!(told(&there), told(&back));
    assert_eq!(times(&there), times(&back));
    assert_same_tree(&there, &back);
    let blocks = fs::metadata(back.join("sparse")).unwrap().blocks();
    assert!(blocks * 512 < 1 << 20, "{blocks} blocks for a hole");

    // A non-root user owns the copied files, so setuid and setgid are cleared. Otherwise programs would
    // accidentally run as that user.
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
    let theirs = folder.path().join("theirs");
    let program = folder.path().join("eggsctl");
    fs::create_dir(&theirs).unwrap();
    chown(&theirs, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID)).unwrap();
    fs::copy(binary("eggsctl"), &program).unwrap();
    let login = theirs.join("login");
    fs::write(&login, ctl.add_user("somebody", "reader")).unwrap();
    fs::set_permissions(&login, Permissions::from_mode(0o600)).unwrap();
    chown(&login, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID)).unwrap();
    let mut get = Command::new(&program);
    get.args(["get", "-r", "/home", "back"])
        .current_dir(&theirs)
        .env("EGGS_SHUCKLE", up.address().to_string())
        .env("EGGS_LOGIN_FILE", &login);
    run(get.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID), b"", TOO_LONG).ok();
    let back = theirs.join("back");
    let files = files_below(&back);
    assert_eq!(files.len(), files_below(&there).len());
    for path in files {
        let found = path.symlink_metadata().unwrap();
        let source = there.join(path.strip_prefix(&back).unwrap());
        assert_eq!((found.uid(), found.mode() & 0o6000), (UNPRIVILEGED_ID, 0), "{}", path.display());
        assert!(
            !found.is_file() || fs::read(&path).unwrap() == fs::read(source).unwrap(),
            "{}",
            path.display()
        );
    }
    assert_eq!(fs::metadata(back.join("9-4755")).unwrap().mode() & 0o7777, 0o755);
    up.stop();
}

/// Only root can create devices on a host. For other users, the remaining files are still copied.
#[test]
fn copies_preserve_device_nodes() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir /d");
    ctl.run_with(["put", "-", "/d/file"], b"x").ok();
    runtime().block_on(async {
        let directory = up.client().await.directory("/d").await.unwrap();
        let special = SpecialFile::CharacterDevice;
        let device = Device(0x0103);
        directory.mknod("null", special, device, &CreateOptions::default()).await.unwrap();
    });
    ctl.ok("cp -r /d /copy");
    ctl.ok("mv /copy/null /copy/moved");
    let found = ctl.ok("stat --json /copy/moved").json();
    assert_eq!((&found["type"], &found["device"]), (&"CHARACTER_DEVICE".into(), &json!([1, 3])));
    let listed = ctl.ok("ls -l /copy/moved").text();
    assert!(listed.starts_with("crw-r--r--") && listed.contains(" 1, 3 "), "{listed}");
    assert_eq!(ctl.ok("find --type c /").text().lines().count(), 2);
    ctl.refused("cat /d/null", &["/d/null", "a character device has no contents"]);

    let got = ctl.run(["get", "-r", "/d", "back"]);
    let back = |name: &str| folder.path().join("back").join(name);
    got.ok();
    let made = fs::metadata(back("null")).unwrap();
    assert!(made.file_type().is_char_device() && made.rdev() == 0x0103);
    assert_eq!(ctl.ok("sync --json back eggs:/d").json()["copied_files"], 0);
    // A device that is named as the target is written to, not replaced.
    ctl.ok("get /d/file back/null");
    assert!(fs::metadata(back("null")).unwrap().file_type().is_char_device());
    assert_eq!(fs::read(back("file")).unwrap(), b"x");
    others_go_without_devices(&ctl, &OtherUser::new());
    ctl.ok("rm -r /copy");
    ctl.ok("undelete -r /copy");
    assert_eq!(ctl.names("/copy"), ["file", "moved"]);
    ctl.assert_clean();
    up.stop();
}

/// Checks that a non-root user's copies skip devices. `/d` must contain a device.
fn others_go_without_devices(ctl: &Ctl, user: &OtherUser) {
    let theirs = ctl.run_by(user);
    let back = user.home().join("back");
    let _ = theirs.run(["login", &ctl.add_user("ann", "reader")]).code(0);
    let said = ["back/null", "only root can create a character device"];
    theirs.run(["get", "-r", "/d", "back"]).code(0).says(&said);
    theirs.run(["get", "-r", "/d/null", "null"]).code(1).says(&said[1..]);
    theirs.ok("get /d/file back/old");
    theirs.run(["sync", "--delete", "eggs:/d", "back"]).code(0).says(&said);
    assert_eq!(files_below(&back), [back.join("file")]);

    // An unreadable source, by contrast, is an error, even in a dry run.
    fs::create_dir(back.join("private")).unwrap();
    fs::set_permissions(back.join("private"), Permissions::from_mode(0o700)).unwrap();
    let planned = theirs.run(["sync", "--dry-run", "--delete", "back", "eggs:/d"]).code(1);
    assert!(planned.text().ends_with(" 0 would be removed\n"), "{planned:?}");
}

#[test]
fn cp_clears_setuid_when_the_owner_changes() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let program = folder.path().join("program");
    fs::write(&program, "#!/bin/true").unwrap();
    chown(&program, Some(UNPRIVILEGED_ID), Some(0)).unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o6755)).unwrap();
    ctl.ok("put program /program");
    ctl.ok("mkdir /d");
    ctl.ok("mv /program /d/program");
    ctl.ok("cp /d/program /copy");
    ctl.ok("cp -r /d /copies");
    let mode = |path: &str| ctl.ok(&format!("stat --json {path}")).json()["mode"].clone();
    let modes = ["/d/program", "/copy", "/copies/program"].map(mode);
    assert_eq!(modes, ["6755", "2755", "2755"].map(serde_json::Value::from));
    up.stop();
}
