//! Tests for copies whose local side contains a mount or is inside one.

mod spellings;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use eggs_tests::{Ctl, MountedDirectory, Up, scratch};
use rustix::mount::{MountFlags, UnmountFlags};
use serde_json::Value;

const INTO_ITSELF: [&str; 2] = ["through a mount", "into itself"];
const REMOVES_SOURCE: [&str; 2] = ["through a mount", "--delete would remove it"];

fn sync(ctl: &Ctl, words: &str) -> Value {
    ctl.ok(&format!("sync --json {words}")).json()
}

/// Returns the numbers of files that were copied, were unchanged, had their attributes changed, and were
/// removed.
fn counts(report: &Value) -> [u64; 4] {
    ["copied_files", "same_files", "changed_attributes", "removed"]
        .map(|field| report[field].as_u64().unwrap())
}

/// Guard that unmounts a filesystem when dropped.
struct Mount(PathBuf);

impl Mount {
    fn bind(from: &Path, at: &Path) -> Mount {
        fs::create_dir_all(at).unwrap();
        rustix::mount::mount_bind(from, at).unwrap();
        Mount(at.to_owned())
    }

    fn memory(at: &Path) -> Mount {
        fs::create_dir_all(at).unwrap();
        rustix::mount::mount("tmpfs", at, "tmpfs", MountFlags::empty(), None).unwrap();
        Mount(at.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.0, UnmountFlags::DETACH);
    }
}

/// Creates `/d/f`, `/d/sub/g` and the symlink `/link` to `/d`.
fn fill(ctl: &Ctl) {
    ctl.ok("mkdir -p /d/sub");
    ctl.ok("ln -s /d /link");
    for name in ["/d/f", "/d/sub/g"] {
        ctl.run_with(["put", "-", name], b"old").ok();
    }
}

#[test]
fn copy_is_rejected_if_mount_makes_source_and_destination_overlap() {
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    let up = Up::start(&at("data"));
    let ctl = up.ctl().in_folder(folder.path());
    fill(&ctl);
    let whole = MountedDirectory::start(up.address(), &at("home/m"), &[]);
    // The copy may use a different address for the cluster than the mount does.
    let address = format!("localhost:{}", up.address().port());
    let bound = Mount::bind(&at("home/m/d/sub"), &at("volumes/a b"));
    std::os::unix::fs::symlink("home/m/d", at("way")).unwrap();
    let other_name = Ctl::new(address).in_folder(folder.path());
    other_name.refused("sync home/m/d eggs:/d/new", &INTO_ITSELF);

    let before = ctl.ok("tree /").text();
    for (words, reasons) in [
        // The local path is inside the mount.
        ("sync home/m/d eggs:/d", INTO_ITSELF),
        ("sync home/m/d eggs:/d/sub/new/deep", INTO_ITSELF),
        ("sync --dry-run way eggs:/link/sub/", INTO_ITSELF),
        ("sync -x home/m eggs:/backup", INTO_ITSELF),
        ("sync eggs:/d home/m/d/new/deep", INTO_ITSELF),
        ("sync eggs:/link way/sub/", INTO_ITSELF),
        ("sync --delete home/m/d/sub eggs:/d", REMOVES_SOURCE),
        ("sync --delete eggs:/d/sub way", REMOVES_SOURCE),
        ("put -r home/m/d /d/sub/", INTO_ITSELF),
        ("get -r /d home/m/d/sub/new", INTO_ITSELF),
        // The mount is inside the local path.
        ("sync home eggs:/backup", INTO_ITSELF),
        ("put -r home /backup", INTO_ITSELF),
        ("sync --delete eggs:/d home", REMOVES_SOURCE),
        ("sync --delete --at now eggs:/d home", REMOVES_SOURCE),
        // A bind mount.
        ("sync volumes eggs:/d/sub/new", INTO_ITSELF),
        ("sync --delete volumes eggs:/d", REMOVES_SOURCE),
        ("sync --delete eggs:/d volumes", INTO_ITSELF),
    ] {
        ctl.refused(words, &reasons);
        assert_eq!(ctl.ok("tree /").text(), before, "{words}");
    }

    // Source and destination do not overlap in these copies.
    for (words, files) in [
        ("home/m/d eggs:/beside", 2),
        ("eggs:/d home/m/beside-2", 2),
        ("volumes eggs:/beside-3", 1),
        ("--exclude /backup/ home/m/d eggs:/d/backup", 2),
        ("eggs:/d/sub home", 1),
        ("--exclude m --exclude m.cache home eggs:/backup", 1),
        ("-x --exclude m.cache home eggs:/backup-2", 1),
        ("-x --delete --exclude m.cache eggs:/d/sub home", 0),
    ] {
        assert_eq!(counts(&sync(&ctl, words)), [files, u64::from(files == 0), 0, 0], "{words}");
    }
    assert_eq!(ctl.ok("cat /d/f /d/sub/g").stdout, b"oldold");
    drop(bound);
    whole.stop();
    up.stop();
}

#[test]
fn historical_mounts_and_other_clusters_do_not_count_as_overlap() {
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    let up = Up::start(&at("data"));
    let other = Up::start(&at("other"));
    let ctl = up.ctl().in_folder(folder.path());
    fill(&ctl);
    let now = MountedDirectory::start(up.address(), &at("now"), &[]);
    let then = MountedDirectory::start(up.address(), &at("then"), &["--at", "now"]);
    let elsewhere = other.ctl().in_folder(folder.path());
    assert_eq!(counts(&sync(&elsewhere, "--delete now/d eggs:/d")), [2, 0, 0, 0]);
    ctl.run_with(["put", "-", "/d/f"], b"newer").ok();
    assert_eq!(counts(&sync(&ctl, "--delete then/d eggs:/d")), [1, 1, 0, 0]);
    assert_eq!(ctl.ok("cat /d/f").stdout, b"old");
    assert_eq!(counts(&sync(&ctl, "--at now eggs:/d now/d/copy")), [2, 0, 0, 0]);
    [now, then].into_iter().for_each(MountedDirectory::stop);
    [up, other].into_iter().for_each(Up::stop);
}

#[test]
fn a_copy_stays_in_one_file_system() {
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    let _mounts = ["tree/disk", "tree/deep/disk"].map(|name| Mount::memory(&at(name)));
    let files = ["tree/disk/f", "tree/deep/disk/f", "tree/deep/f", "tree/f"];
    files.iter().for_each(|name| fs::write(at(name), "local").unwrap());
    let up = Up::start(&at("data"));
    let ctl = up.ctl().in_folder(folder.path());
    assert_eq!(counts(&sync(&ctl, "--one-file-system tree eggs:/d")), [2, 0, 0, 0]);
    assert_eq!(ctl.names("/d/disk"), [""; 0]);
    std::os::unix::fs::symlink("tree/disk", at("link")).unwrap();
    assert_eq!(counts(&sync(&ctl, "-x link eggs:/d/disk")), [1, 0, 0, 0]);
    assert_eq!(counts(&sync(&ctl, "-x --delete tree eggs:/d")), [0, 2, 0, 0]);

    // The sync does not write or remove files in other filesystems below the destination.
    ctl.run_with(["put", "-", "/d/disk/f"], b"other").ok();
    ctl.ok("rm -r /d/deep");
    sync(&ctl, "-x --delete eggs:/d tree");
    let left = files.map(|name| fs::read_to_string(at(name)).unwrap_or_default());
    assert_eq!(left, ["local", "local", "", "local"]);
    up.stop();
}

#[test]
fn sync_works_to_filesystems_without_owners_and_permissions() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir /d");
    ctl.run_with(["put", "-", "/d/f"], b"contents").ok();
    ctl.ok("chmod 640 /d/f");
    // NTFS ignores owners and permissions, and FAT rejects them. FAT also does not store explicitly set
    // times.
    let disks =
        [("ntfs", "mkntfs -FQq", "ntfs-3g", ""), ("fat", "mkfs.vfat", "fusefat -o rw+", "--checksum")];
    for (name, format, mount, compare) in disks {
        let script = format!(
            "truncate -s 16M {name}.img && mkdir {name} && {format} {name}.img && {mount} {name}.img {name}"
        );
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).current_dir(folder.path()).stdout(Stdio::null()).stderr(Stdio::null());
        assert!(shell.status().unwrap().success(), "{script}");
        let disk = Mount(folder.path().join(name));
        let command = format!("sync --json eggs:/d {name}/copy {compare}");
        let copy = || counts(&ctl.run(command.split_whitespace().collect::<Vec<_>>()).code(0).json());
        assert_eq!([copy(), copy()], [[1, 0, 0, 0], [0, 1, 0, 0]], "{name}");
        assert_eq!(fs::read(disk.0.join("copy/f")).unwrap(), b"contents");
    }
    up.stop();
}
