//! Tests that copied data comes back unchanged, and that copying damages nothing else.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use eggs_client::{AttributeChanges, CreateOptions, file_time};
use eggs_proto::{Device, SpecialFile};
use eggs_tests::{Process, TOO_LONG, Up, bytes, program, run, runtime, scratch, until};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::json;

/// Private files stay private while they are being written, and when the copy is interrupted.
#[test]
fn private_files_are_never_accessible_to_others_during_copy() {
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
            // Some files disappear while `find` runs.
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

#[test]
fn sources_with_the_same_name_do_not_replace_each_other() {
    let folder = scratch();
    for name in ["a", "b"] {
        fs::create_dir(folder.path().join(name)).unwrap();
        fs::write(folder.path().join(name).join("file"), name).unwrap();
    }
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put -r a b /");
    ctl.ok("mkdir /put /copied /moved");
    for command in ["put a/file b/file /put", "cp /a/file /b/file /copied", "mv /a/file /b/file /moved"] {
        let said = ctl.run(command.split(' ')).code(1).stderr;
        assert!(said.contains("b/file: skipped: ") && said.contains("a/file has the same name"), "{said}");
    }
    assert_eq!(ctl.ok("cat /put/file /copied/file /moved/file /b/file").text(), "aaab");
    up.stop();
}

/// The tree is deeper than the kernel's maximum path length allows.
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

/// Each file that has lost too many blocks is reported, and the command waits for the missing disks only
/// once.
#[test]
fn get_copies_intact_files_from_directory_with_lost_files() {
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
    // If each lost file waited for its disks, this command would time out.
    let get = up.ctl().in_folder(folder.path()).run(["get", "-r", "/d", "back"]).code(1);
    let whole = fs::read_dir(folder.path().join("back")).unwrap().count();
    let lost = get.stderr.lines().filter(|line| line.contains("/d/") && line.contains("blocks")).count();
    assert!(whole > 0 && lost > 0 && whole + lost == FILES, "{whole} whole, {lost} lost: {}", get.stderr);
    up.stop();
}

#[test]
fn symlinks_and_special_files_given_as_arguments_are_followed_and_not_replaced() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let contents = bytes(300_000, 1);
    ctl.run_with(["put", "-", "/f"], &contents).ok();
    let at = |name: &str| folder.path().join(name);

    // A symlink at the destination is followed and keeps its target.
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

    // The `-r` flag copies a socket as a special file, as it would inside a directory.
    mknodat(CWD, at("socket"), FileType::Socket, Mode::RUSR, 0).unwrap();
    ctl.ok("put -r socket /socket");
    ctl.ok("get -r /socket back");
    assert!(fs::symlink_metadata(at("back")).unwrap().file_type().is_socket());
    ctl.refused("put socket /s", &["socket: a socket has no contents"]);
    // Pipes given on the command line are read, even with `-r`.
    ctl.run_with(["put", "-r", "/dev/stdin", "/read"], b"read").ok();
    assert_eq!(ctl.ok("cat /read").stdout, b"read");

    up.stop();
}

#[test]
fn cp_shares_blocks_unless_policy_or_option_prevents_it() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let contents = bytes(300_000, 1);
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
fn symlinks_are_followed_as_by_unix_tools() {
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
    // Copying to a dangling symlink creates its target.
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
    // A recursive copy does not escape its destination through a symlink there.
    ctl.ok("mkdir -p /tree/sub /target");
    ctl.ok("cp /file /tree/sub/file");
    ctl.ok("ln -s /a /target/sub");
    ctl.refused("cp -rT /tree /target", &["/target/sub", "file exists"]);
    assert_eq!(ctl.names("/a"), ["b"]);
    up.stop();
}

/// The behaviour matches cp(1).
#[test]
fn copies_in_the_cluster_keep_owners_and_times_when_asked() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    ctl.ok("mkdir -p /d/below /there");
    ctl.run_with(["put", "-", "/d/below/file"], b"x").ok();
    ctl.ok("ln -s file /d/below/link");
    runtime.block_on(async {
        let below = client.directory("/d/below").await.unwrap();
        let special = SpecialFile::Fifo;
        let device = Device::default();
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
    // Attributes are also copied to a directory that already exists.
    ctl.ok("cp -r --preserve --no-target-directory /d /there");
    for name in names {
        let original = told(&format!("/d{name}"));
        assert_eq!(told(&format!("/copy{name}")), original, "{name}");
        assert_eq!(told(&format!("/there{name}")), original, "{name}");
    }
    for name in ["file", "link", "pipe"] {
        let from = format!("/d/below/{name}");
        let to = format!("/{name}");
        ctl.ok(&format!("cp -rp {from} {to}"));
        assert_eq!(told(&to), told(&from), "{name}");
    }
    // A copy without `-p` gets a new owner and the current time.
    ctl.ok("cp /d/below/file /new");
    let new = told("/new");
    let old = told("/d/below/file");
    assert!(new.1 != old.1 && new.3 != old.3 && new.4 != old.4, "{new:?}");
    up.stop();
}

#[test]
fn put_keeps_old_version_if_source_changes_during_read() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let log = folder.path().join("log");
    fs::write(&log, bytes(64 << 20, 1)).unwrap();
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put log /log");
    let mut log = File::options().append(true).open(&log).unwrap();
    std::thread::scope(|scope| {
        let put = scope.spawn(|| ctl.run(["put", "log", "/log"]));
        while !put.is_finished() {
            log.write_all(b"one more line\n").unwrap();
            std::thread::sleep(Duration::from_millis(1));
        }
        put.join().unwrap().refused(&["log", "changed while it was being read; nothing was replaced"]);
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
    // The cluster in the default data directory must not be stopped.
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
