//! Tests that programs get EDQUOT before their data is accepted, that `df` shows the quota, and that `rm`
//! frees quota immediately.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::Path;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, bytes, scratch, until};
use rustix::fs::{AtFlags, CWD, FallocateFlags, Mode, OFlags, fallocate, linkat, statvfs};

const MIB: u64 = 1 << 20;

#[track_caller]
fn assert_over<T: std::fmt::Debug>(result: Result<T, impl Into<io::Error>>) {
    assert_eq!(result.map_err(Into::into).unwrap_err().kind(), ErrorKind::QuotaExceeded);
}

/// Returns total bytes, free bytes, total files and free files.
fn df(path: &Path) -> [u64; 4] {
    let space = statvfs(path).unwrap();
    [space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize, space.f_files, space.f_ffree]
}

fn check_quota_enforcement(options: &[&str]) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /q/sub /out");
    ctl.ok("quota set /q --bytes 20M --files 20");
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), options);
    let at = |path: &str| mount.path().join(path);
    assert_eq!(df(&at("q/sub")), [20 * MIB, 20 * MIB, 20, 19]);
    assert_eq!(df(&at("out"))[2..], [0, 0]);

    // The last part is streamed. Everything that write(2) has accepted gets published.
    let mut file = File::create(at("q/sub/long")).unwrap();
    let part = bytes(MIB as usize, 1);
    (0..20).for_each(|_| file.write_all(&part).unwrap());
    assert_over(file.write(b"x"));
    assert_over(fs::write(at("q/other"), b"x"));
    assert_over(file.set_len(21 * MIB));
    assert_over(fallocate(&file, FallocateFlags::empty(), 0, 21 * MIB));
    file.sync_all().unwrap();
    drop(file);
    assert_eq!(ctl.ok("quota get --json /q").json()["used_bytes"], 20 * MIB);
    fs::create_dir(at("out/tree")).unwrap();
    fs::write(at("out/tree/f"), &part).unwrap();
    assert_over(fs::rename(at("out/tree"), at("q/tree")));
    assert_over(fs::rename(at("out/tree/f"), at("q/f")));
    assert_over(fs::hard_link(at("out/tree/f"), at("q/f")));
    assert_over(fs::copy(at("out/tree/f"), at("q/other")));

    // Even far over the quota, a file can be modified in place, truncated and moved.
    ctl.ok("quota set /q --bytes 2M");
    let file = OpenOptions::new().write(true).open(at("q/sub/long")).unwrap();
    file.write_all_at(b"changed", 5 * MIB).unwrap();
    file.sync_all().unwrap();
    file.set_len(10 * MIB).unwrap();
    file.sync_all().unwrap();
    drop(file);
    fs::rename(at("q/sub/long"), at("q/long")).unwrap();
    assert_over(fs::write(at("q/other"), &part));
    fs::remove_file(at("q/long")).unwrap();
    fs::write(at("q/other"), &part).unwrap();

    (0..18).for_each(|n| fs::write(at(&format!("q/sub/{n}")), b"").unwrap());
    assert_over(File::create(at("q/x")));
    assert_over(fs::create_dir(at("q/x")));
    assert_over(symlink("target", at("q/x")));
    let unnamed = rustix::fs::open(at("q"), OFlags::TMPFILE | OFlags::WRONLY, Mode::RUSR).unwrap();
    let path = format!("/proc/self/fd/{}", unnamed.as_raw_fd());
    assert_over(linkat(CWD, &path, CWD, at("q/x"), AtFlags::SYMLINK_FOLLOW));
    fs::remove_file(at("q/sub/0")).unwrap();
    linkat(CWD, &path, CWD, at("q/x"), AtFlags::SYMLINK_FOLLOW).unwrap();
    drop(unnamed);
    mount.stop();

    let below = MountedDirectory::start_of(up.address(), &folder.path().join("m"), "/q/sub", options);
    assert_eq!(df(below.path()), [2 * MIB, MIB, 20, 0]);
    below.stop();
}

#[test]
fn programs_get_edquot() {
    check_quota_enforcement(&[]);
}

#[test]
fn programs_get_edquot_while_changes_are_queued() {
    check_quota_enforcement(&["--durable", "fsync"]);
}

#[test]
fn a_new_quota_stops_a_file_that_is_being_written() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /q/sub");
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let mut log = File::create(mount.path().join("q/sub/log")).unwrap();
    let mut written = 5;
    log.write_all(b"first").unwrap();
    ctl.ok("quota set /q --bytes 1B");
    let refused = until("a write is refused", TOO_LONG, || log.write(b"x").map(|more| written += more).err());
    assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);
    log.sync_all().unwrap();
    assert_eq!(ctl.ok("cat /q/sub/log").text().len(), written);
    ctl.ok("quota remove /q");
    log.write_all(b"last").unwrap();
    drop(log);
    mount.stop();
}
