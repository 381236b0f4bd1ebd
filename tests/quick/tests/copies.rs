//! What people copy comes back as it was, and nothing else is harmed by it.

use std::fs::{self, File, FileTimes, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{
    FileExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink,
};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use eggs_client::{AttributeChanges, CreateOptions, file_time};
use eggs_proto::{Device, SpecialFile};
use eggs_tests::{
    Ctl, OtherUser, Process, TOO_LONG, Up, assert_same_tree, binary, bytes, files_below, odd_names, program,
    run, runtime, scratch, until,
};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::json;

/// Somebody who is not root.
const SOMEBODY: u32 = 65534;
const SPARSE_BYTES: u64 = 300 << 20;

fn is_root() -> bool {
    fs::metadata("/proc/self").unwrap().uid() == 0
}

/// A folder as homes are: names, modes, owners, times, links and holes of every kind.
fn home(root: &Path) {
    let owned = |path: &Path, mode: u32, owner: (u32, u32)| {
        if is_root() {
            chown(path, Some(owner.0), Some(owner.1)).unwrap();
        }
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

/// Type, mode, owner, time, target and size of everything, with its name.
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
fn a_home_comes_back_as_it_was() {
    let folder = scratch();
    let (there, back) = (folder.path().join("home"), folder.path().join("back"));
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

    // Who is not root gets files of their own, and no program that would run as them by mistake.
    if !is_root() {
        eggs_testkit::skip("only root can run programs as another user");
        return;
    }
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
    let (theirs, program) = (folder.path().join("theirs"), folder.path().join("eggsctl"));
    fs::create_dir(&theirs).unwrap();
    chown(&theirs, Some(SOMEBODY), Some(SOMEBODY)).unwrap();
    fs::copy(binary("eggsctl"), &program).unwrap();
    let login = theirs.join("login");
    fs::write(&login, ctl.add_user("somebody", "reader")).unwrap();
    fs::set_permissions(&login, Permissions::from_mode(0o600)).unwrap();
    chown(&login, Some(SOMEBODY), Some(SOMEBODY)).unwrap();
    let mut get = Command::new(&program);
    get.args(["get", "-r", "/home", "back"])
        .current_dir(&theirs)
        .env("EGGS_SHUCKLE", up.address().to_string())
        .env("EGGS_LOGIN_FILE", &login);
    run(get.uid(SOMEBODY).gid(SOMEBODY), b"", TOO_LONG).ok();
    let back = theirs.join("back");
    let files = files_below(&back);
    assert_eq!(files.len(), files_below(&there).len());
    for path in files {
        let (found, source) =
            (path.symlink_metadata().unwrap(), there.join(path.strip_prefix(&back).unwrap()));
        assert_eq!((found.uid(), found.mode() & 0o6000), (SOMEBODY, 0), "{}", path.display());
        assert!(
            !found.is_file() || fs::read(&path).unwrap() == fs::read(source).unwrap(),
            "{}",
            path.display()
        );
    }
    assert_eq!(fs::metadata(back.join("9-4755")).unwrap().mode() & 0o7777, 0o755);
    up.stop();
}

/// While they are being written, too, and when that is cut short.
#[test]
fn private_files_are_nobody_elses_at_any_moment() {
    let folder = scratch();
    let there = folder.path().join("there");
    fs::create_dir(&there).unwrap();
    for n in 0..4 {
        let path = there.join(n.to_string());
        fs::write(&path, bytes(64 << 20, n)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    }
    fs::set_permissions(&there, Permissions::from_mode(0o700)).unwrap();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().in_folder(folder.path()).ok("put -r there /there");
    let back = folder.path().join("back");
    fs::create_dir(&back).unwrap();
    for (source, arguments) in [("/there", &["get", "-r"][..]), ("/there/0", &["get"])] {
        let mut get = program("eggsctl");
        get.args(arguments).arg(source).arg(&back).env("EGGS_SHUCKLE", up.address().to_string());
        let mut get = Process::spawn("get", &mut get);
        let look = || {
            // Some go while it looks.
            let mut find = Command::new("find");
            let found = run(find.arg(&back).args(["-mindepth", "1", "-printf", "%m %s %P\n"]), b"", TOO_LONG);
            let found = found.text();
            let open = found.lines().find(|line| !line.split(' ').next().unwrap().ends_with("00"));
            assert_eq!(open, None, "{found}");
            found.lines().map(|line| line.split(' ').nth(1).unwrap().parse::<u64>().unwrap()).sum::<u64>()
        };
        until("some of it", TOO_LONG, || (look() > 10 << 20).then_some(()));
        get.kill();
        look();
        for left in fs::read_dir(&back).unwrap() {
            let left = left.unwrap().path();
            if left.is_dir() { fs::remove_dir_all(left).unwrap() } else { fs::remove_file(left).unwrap() }
        }
    }
    up.stop();
}

/// Deeper than the kernel takes paths.
#[test]
fn deep_trees_are_copied_in_within_and_out() {
    let folder = scratch();
    let mut here = File::open(folder.path()).unwrap();
    for _ in 0..50 {
        let name = "n".repeat(200);
        rustix::fs::mkdirat(&here, &name, rustix::fs::Mode::RWXU).unwrap();
        let flags = rustix::fs::OFlags::DIRECTORY;
        here = rustix::fs::openat(&here, &name, flags, rustix::fs::Mode::empty()).unwrap().into();
    }
    let flags = rustix::fs::OFlags::CREATE | rustix::fs::OFlags::WRONLY;
    let file = rustix::fs::openat(&here, "file", flags, rustix::fs::Mode::RUSR).unwrap();
    File::from(file).write_all(b"contents").unwrap();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok(&format!("put -r {} /deep", "n".repeat(200)));
    ctl.ok("cp -r /deep /copy");
    ctl.ok("get -r /copy back");
    let mut find = Command::new("find");
    find.current_dir(folder.path()).args(["back", "-name", "file", "-size", "8c", "-printf", "%d"]);
    assert_eq!(run(&mut find, b"", TOO_LONG).ok().text(), "50");
    up.stop();
}

/// Whoever has lost too many blocks is named, and waited for once.
#[test]
fn what_is_whole_comes_out_of_a_folder_with_lost_files() {
    const FILES: usize = 30;
    let folder = scratch();
    let data = folder.path().join("data");
    let up = Up::start_with(&data, &["--disks", "8"]);
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir /d");
    for n in 0..FILES {
        ctl.run_with(["put", "-", &format!("/d/{n}")], &bytes(700_000, n as u64)).ok();
    }
    up.stop();
    for disk in ["01", "02", "03"] {
        let disk = data.join("disks").join(disk);
        fs::remove_dir_all(&disk).unwrap();
        fs::create_dir(&disk).unwrap();
    }
    let up = Up::start(&data);
    // If each lost file waited for its disks, this would not end in time.
    let get = up.ctl().in_folder(folder.path()).run(["get", "-r", "/d", "back"]).code(1);
    let whole = fs::read_dir(folder.path().join("back")).unwrap().count();
    let lost = get.stderr.lines().filter(|line| line.contains("/d/") && line.contains("blocks")).count();
    assert!(whole > 0 && lost > 0 && whole + lost == FILES, "{whole} whole, {lost} lost: {}", get.stderr);
    up.stop();
}

#[test]
fn what_is_named_and_is_no_file_is_written_to() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let contents = bytes(300_000, 1);
    ctl.run_with(["put", "-", "/f"], &contents).ok();
    let at = |name: &str| folder.path().join(name);

    // A link leads where it did.
    fs::write(at("real"), "old").unwrap();
    symlink("real", at("link")).unwrap();
    symlink("new", at("dangling")).unwrap();
    ctl.ok("get /f link");
    ctl.ok("get /f dangling");
    for (link, target) in [("link", "real"), ("dangling", "new")] {
        assert_eq!(fs::read_link(at(link)).unwrap(), Path::new(target));
        assert!(fs::read(at(target)).unwrap() == contents, "{target}");
    }
    ctl.refused("get -n /f link", &["link", "file exists"]);

    let made = Command::new("mkfifo").arg(at("pipe")).status().unwrap();
    assert!(made.success());
    let reading = std::thread::spawn({
        let pipe = at("pipe");
        move || fs::read(pipe).unwrap()
    });
    ctl.ok("get /f pipe");
    assert!(reading.join().unwrap() == contents);
    assert!(fs::metadata(at("pipe")).unwrap().file_type().is_fifo());

    // With -r, a socket is copied as in a directory.
    mknodat(CWD, at("socket"), FileType::Socket, Mode::RUSR, 0).unwrap();
    ctl.ok("put -r socket /socket");
    ctl.ok("get -r /socket back");
    assert!(fs::symlink_metadata(at("back")).unwrap().file_type().is_socket());
    ctl.refused("put socket /s", &["socket: a socket has no contents"]);
    // Pipes that are named are read, with -r too.
    ctl.run_with(["put", "-r", "/dev/stdin", "/read"], b"read").ok();
    assert_eq!(ctl.ok("cat /read").stdout, b"read");

    // As root in a folder of its own: the machine's is not tried.
    if is_root() {
        let mut node = Command::new("mknod");
        if run(node.arg(at("null")).args(["c", "1", "3"]), b"", TOO_LONG).code == Some(0) {
            ctl.ok("get /f null");
            assert!(fs::metadata(at("null")).unwrap().file_type().is_char_device());
        }
    }
    up.stop();
}

/// Only root can make them on a host, and what is beside them is copied all the same.
#[test]
fn devices_are_kept() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir /d");
    ctl.run_with(["put", "-", "/d/file"], b"x").ok();
    runtime().block_on(async {
        let directory = up.client().await.directory("/d").await.unwrap();
        let (special, device) = (SpecialFile::CharacterDevice, Device(0x0103));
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
    match fs::metadata(back("null")) {
        Ok(made) => {
            got.ok();
            assert!(made.file_type().is_char_device() && made.rdev() == 0x0103);
            assert_eq!(ctl.ok("sync --json back eggs:/d").json()["copied_files"], 0);
        }
        Err(_) => got.code(0).says(&["back/null", "only root can make a character device"]),
    }
    assert_eq!(fs::read(back("file")).unwrap(), b"x");
    if let Some(user) = OtherUser::new() {
        others_go_without_devices(&ctl, &user);
    }
    ctl.ok("rm -r /copy");
    ctl.ok("undelete -r /copy");
    assert_eq!(ctl.names("/copy"), ["file", "moved"]);
    ctl.assert_clean();
    up.stop();
}

/// `/d` has a device.
fn others_go_without_devices(ctl: &Ctl, user: &OtherUser) {
    let (theirs, back) = (ctl.run_by(user), user.home().join("back"));
    let _ = theirs.run(["login", &ctl.add_user("ann", "reader")]).code(0);
    let said = ["back/null", "only root can make a character device"];
    theirs.run(["get", "-r", "/d", "back"]).code(0).says(&said);
    theirs.run(["get", "-r", "/d/null", "null"]).code(1).says(&said[1..]);
    theirs.ok("get /d/file back/old");
    theirs.run(["sync", "--delete", "eggs:/d", "back"]).code(0).says(&said);
    assert_eq!(files_below(&back), [back.join("file")]);

    // What cannot be read is another matter, also in a dry run.
    fs::create_dir(back.join("private")).unwrap();
    fs::set_permissions(back.join("private"), Permissions::from_mode(0o700)).unwrap();
    let planned = theirs.run(["sync", "--dry-run", "--delete", "back", "eggs:/d"]).code(1);
    assert!(planned.text().ends_with(" 0 would be removed\n"), "{planned:?}");
}

#[test]
fn cp_borrows_unless_policies_or_options_ask_for_blocks() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let (ctl, runtime, contents) = (up.ctl(), runtime(), bytes(300_000, 1));
    let client = runtime.block_on(up.client());
    until("the new cluster shares", TOO_LONG, || {
        runtime.block_on(client.directory("/")).unwrap().shares_contents().then_some(())
    });
    ctl.ok("mkdir /d /off /mirrored");
    ctl.ok("policy set /off share=off");
    ctl.ok("policy set /mirrored span=64M:mirror2");
    ctl.run_with(["put", "-", "/d/f"], &contents).ok();
    let original = ctl.ok("stat --json /d/f").json()["inode"].clone();
    let copies = [
        ("/d/f /d/g", "/d/g", true),
        ("-r /d /tree", "/tree/g", true),
        ("--reflink=never /tree/g /own", "/own", false),
        ("/tree/g /off", "/off/g", false),
        ("/tree/g /mirrored", "/mirrored/g", false),
    ];
    for (words, copy, borrows) in copies {
        ctl.ok(&format!("cp {words}"));
        let stat = ctl.ok(&format!("stat --json {copy}")).json();
        assert_eq!(
            (stat["pieces"][0]["source"] == original, stat["spans"] == json!([])),
            (borrows, borrows),
            "{stat}"
        );
    }
    ctl.ok("rm -r /d");
    ctl.ok("purge --yes /d");
    for (_, copy, _) in &copies[1..] {
        assert!(ctl.ok(&format!("cat {copy}")).stdout == contents);
    }
    let why = ctl.ok("why --json /tree/g").json();
    assert!(why["read"]["crc_right"] == true && why["spans"][0]["fetches"][0].is_object(), "{why}");
    ctl.ok("verify /tree/g");
    ctl.assert_clean();
    up.stop();
}

#[test]
fn links_are_followed_where_they_are_elsewhere() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/file"], b"bytes").ok();
    ctl.ok("chmod 600 /file");
    ctl.ok("ln -s file /link");
    ctl.ok("cp /link /copy");
    assert_eq!(ctl.ok("stat --json /copy").json()["mode"], ctl.ok("stat --json /file").json()["mode"]);
    ctl.refused("mv /link /file", &["the same file"]);
    assert_eq!(ctl.ok("cat /file").stdout, b"bytes");

    ctl.refused("cp /link /file", &["the same file"]);
    ctl.refused("cp /file /link", &["the same file"]);
    ctl.refused("rm /link/", &["not a directory"]);
    let mode = |path: &str| ctl.ok(&format!("stat --json {path}")).json()["mode"].clone();
    ctl.ok("chmod 640 /link");
    assert_eq!((mode("/file"), mode("/link")), ("0640".into(), "0777".into()));
    // One that leads to nothing yet leads to the new file.
    ctl.ok("ln -s new /dangling");
    ctl.ok("cp /file /dangling");
    assert_eq!(ctl.ok("readlink /dangling").text(), "new\n");
    assert_eq!(ctl.ok("cat /new").stdout, b"bytes");
    ctl.ok("ln -s no/where /nowhere");
    ctl.refused("cp /file /nowhere", &["no such file or directory"]);

    ctl.ok("mkdir -p /a/b");
    ctl.ok("ln -s /a/b /into");
    for to in ["/into", "/into/new", "/a/b"] {
        ctl.refused(&format!("cp -r /a {to}"), &["into itself"]);
    }
    assert_eq!(ctl.names("/a/b"), Vec::<String>::new());
    ctl.ok("cp -r /a /beside");
    ctl.ok("ln -s /a /led");
    for words in ["ls /led", "ls --at now /led"] {
        assert_eq!(ctl.ok(words).text(), "b\n", "{words}");
    }
    // A tree does not leave its place by way of a link in it.
    ctl.ok("mkdir -p /tree/sub /target");
    ctl.ok("cp /file /tree/sub/file");
    ctl.ok("ln -s /a /target/sub");
    ctl.refused("cp -rT /tree /target", &["/target/sub", "file exists"]);
    assert_eq!(ctl.names("/a"), ["b"]);
    up.stop();
}

#[test]
fn what_runs_as_its_owner_does_not_run_as_who_copies_it() {
    if !is_root() {
        eggs_testkit::skip("only root has files of others");
        return;
    }
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let program = folder.path().join("program");
    fs::write(&program, "#!/bin/true").unwrap();
    chown(&program, Some(SOMEBODY), Some(0)).unwrap();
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

/// As with cp(1).
#[test]
fn copies_in_the_cluster_keep_owners_and_times_when_asked() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let (ctl, runtime) = (up.ctl(), runtime());
    let client = runtime.block_on(up.client());
    ctl.ok("mkdir -p /d/below /there");
    ctl.run_with(["put", "-", "/d/below/file"], b"x").ok();
    ctl.ok("ln -s file /d/below/link");
    runtime.block_on(async {
        let below = client.directory("/d/below").await.unwrap();
        let (special, device) = (SpecialFile::Fifo, Device::default());
        below.mknod("pipe", special, device, &CreateOptions::default()).await.unwrap();
    });
    // One of the times is before 1970.
    let attributes = |seconds: u64| {
        let distance = Duration::new(seconds, 123_456_789);
        AttributeChanges {
            uid: Some(1234),
            gid: Some(5678),
            mtime: Some(file_time(SystemTime::UNIX_EPOCH - distance)),
            atime: Some(file_time(SystemTime::UNIX_EPOCH + distance)),
            ..AttributeChanges::default()
        }
    };
    let names = ["", "/below", "/below/file", "/below/link", "/below/pipe"];
    for (seconds, name) in (1_000_000..).zip(names) {
        runtime.block_on(client.set_attributes(format!("/d{name}"), attributes(seconds))).unwrap();
    }
    let told = |path: &str| {
        let found = runtime.block_on(client.stat(path)).unwrap();
        (found.mode, found.uid, found.gid, found.mtime, found.atime)
    };

    ctl.ok("cp -rp /d /copy");
    // Also a directory that exists.
    ctl.ok("cp -r --preserve --no-target-directory /d /there");
    for name in names {
        let original = told(&format!("/d{name}"));
        assert_eq!(told(&format!("/copy{name}")), original, "{name}");
        assert_eq!(told(&format!("/there{name}")), original, "{name}");
    }
    for name in ["file", "link", "pipe"] {
        let (from, to) = (format!("/d/below/{name}"), format!("/{name}"));
        ctl.ok(&format!("cp -rp {from} {to}"));
        assert_eq!(told(&to), told(&from), "{name}");
    }
    // Otherwise it is a file of now.
    ctl.ok("cp /d/below/file /new");
    let (new, old) = (told("/new"), told("/d/below/file"));
    assert!(new.1 != old.1 && new.3 != old.3 && new.4 != old.4, "{new:?}");
    up.stop();
}

/// Nobody could wait for all its zeros to be read.
#[test]
fn a_file_that_is_nearly_all_hole_is_copied_at_once() {
    const BYTES: u64 = 300 << 30;
    let folder = scratch();
    let local = folder.path().join("image");
    let file = File::create(&local).unwrap();
    file.set_len(BYTES).unwrap();
    file.write_all_at(b"in the middle", BYTES / 2).unwrap();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put image /image");
    assert_eq!(ctl.ok("stat --json /image").json()["size"], BYTES);
    let offset = (BYTES / 2).to_string();
    assert_eq!(ctl.ok(&format!("cat /image --offset {offset} --length 13")).stdout, b"in the middle");
    up.stop();
}

#[test]
fn a_file_that_changes_while_it_is_read_replaces_nothing() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let log = folder.path().join("log");
    fs::write(&log, bytes(64 << 20, 1)).unwrap();
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put log /log");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let log = File::options().append(true).open(&log).unwrap();
            while !stop.load(Ordering::Relaxed) {
                (&log).write_all(b"one more line\n").unwrap();
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        ctl.refused("put log /log", &["log", "changed while it was read; nothing was replaced"]);
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(ctl.ok("stat --json /log").json()["size"], 64_u64 << 20);
    up.stop();
}

#[test]
fn down_stops_the_cluster_that_was_named() {
    let folder = scratch();
    let [here, other] = ["here", "other"].map(|name| folder.path().join(name));
    let [mut named, mut unnamed] = [Up::start(&here), Up::start(&other)];
    let down = |address: &str, home: &Path| {
        let mut command = program("eggsctl");
        run(
            command
                .args(["down", "--timeout", "20s"])
                .env("EGGS_SHUCKLE", address)
                .env("XDG_DATA_HOME", home),
            b"",
            TOO_LONG,
        )
    };
    // What runs in the usual place is not meant.
    let home = folder.path().join("home");
    fs::create_dir(&home).unwrap();
    symlink(&other, home.join("eggsfs")).unwrap();
    down(&named.address().to_string(), &home).ok();
    until("it is gone", TOO_LONG, || (!named.process().is_running()).then_some(()));
    assert!(unnamed.process().is_running());
    let gone = down(&named.address().to_string(), &home);
    assert_eq!(gone.code, Some(3), "{}", gone.stderr);
    let lines: Vec<&str> = gone.stderr.lines().collect();
    assert!(lines.len() == 2 && lines[0].contains("yet") && lines[1].contains("--data"), "{lines:?}");
    assert!(unnamed.process().is_running());
    unnamed.stop();
}
