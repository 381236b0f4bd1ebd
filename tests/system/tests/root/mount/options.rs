//! Tests for mount options that change what programs may do, and for requests that a mount rejects early.

use std::fs::{self, File};
use std::process::Command;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, bytes, run, scratch};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

#[test]
fn mount_obeys_options_and_rejects_fallocate_beyond_free_space() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let contents = bytes(20 << 20, 1);
    up.ctl().run_with(["put", "-", "/large"], &contents).ok();
    let options = ["--allow-other", "--suid", "--dev", "--max-requests=1", "--nice=5"];
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &options);
    let shell = |script: &str| {
        run(Command::new("sh").args(["-ec", script]).current_dir(mount.path()), b"", TOO_LONG).ok().text()
    };
    let stranger = "setpriv --reuid 54321 --regid 54321 --clear-groups";
    assert_eq!(
        shell(&format!("install -m 4755 /usr/bin/id id; mknod null c 1 3; echo >null; {stranger} ./id -u")),
        "0\n"
    );
    for change in ["fallocate -l 9 f", "truncate -s 9 f", "sh -c 'echo >>f'"] {
        assert_eq!(shell(&format!("echo >f; chmod 2666 f; {change}; stat -c %a f")), "2666\n", "{change}");
        assert_eq!(shell(&format!("{stranger} {change}; stat -c %a f")), "666\n", "{change}");
    }

    shell("for n in 1 2 3; do (dd if=large of=copy$n bs=1M status=none; echo >>copy$n) & done; wait");
    assert!(up.ctl().ok("cat /copy2").stdout[..contents.len()] == contents);

    let space = statvfs(mount.path()).unwrap();
    let file = File::create(mount.path().join("allocated")).unwrap();
    for mode in [FallocateFlags::empty(), FallocateFlags::KEEP_SIZE, FallocateFlags::ZERO_RANGE] {
        assert_eq!(
            fallocate(&file, mode, 0, 4 * space.f_bavail * space.f_frsize),
            Err(rustix::io::Errno::NOSPC)
        );
        fallocate(&file, mode, 0, 1 << 20).unwrap();
    }
    drop(file);
    assert_eq!(fs::metadata(mount.path().join("allocated")).unwrap().len(), 1 << 20);
    mount.stop();
    up.stop();
}
