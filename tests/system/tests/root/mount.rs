//! Tests of mounts: what programs see in them, what they may change, and how mounts start and stop.

mod acls;
mod cache;
mod costs;
mod crowd;
mod device_numbers;
mod ends;
mod exported;
mod following;
mod guarded;
mod holds;
mod in_use;
pub mod journal;
mod kept;
mod kills;
mod large;
mod links;
mod little_memory;
mod locks;
mod metrics;
mod model;
mod naming;
mod operands;
mod options;
mod others;
mod outages;
mod overlay;
mod past;
mod quotas;
mod replaced;
mod restarts;
mod roles;
mod samba;
mod shared_holds;
mod stopped;
mod suites;
mod syncing;
mod waiting;
mod writing;

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use eggs_tests::{
    Ctl, MountedDirectory, TOO_LONG, Tree, Up, Watchdog, assert_same_tree, bytes, is_mounted, run, scratch,
    until,
};
use rustix::fs::{RenameFlags, XattrFlags, getxattr, removexattr, renameat_with, setxattr, statvfs};

/// A duration longer than a mount caches names and attributes.
const CACHE_EXPIRY_WAIT: Duration = Duration::from_millis(1200);

fn names(directory: &Path) -> Vec<String> {
    let name = |entry: std::io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
    let mut names: Vec<String> = fs::read_dir(directory).unwrap().map(name).collect();
    names.sort();
    names
}

/// Mounts the whole cluster twice, as two hosts would.
fn two_mounts(shuckle: SocketAddr, folder: &Path, options: &[&str]) -> [MountedDirectory; 2] {
    ["one", "other"].map(|name| MountedDirectory::start(shuckle, &folder.join(name), options))
}

fn rename(from: &Path, to: &Path, flags: RenameFlags) -> rustix::io::Result<()> {
    renameat_with(rustix::fs::CWD, from, rustix::fs::CWD, to, flags)
}

#[test]
fn uploaded_files_are_readable_through_a_mount() {
    let folder = scratch();
    let tree = Tree::generate(&folder.path().join("tree"));
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put -r tree /tree");
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    assert_same_tree(&tree.root, &mount.path().join("tree"));

    // Read a large file in parts, backwards, sequentially, and across piece boundaries.
    let contents = bytes(9_000_000, 7);
    fs::write(folder.path().join("large"), &contents).unwrap();
    ctl.ok("put large /large");
    let mut large = File::open(mount.path().join("large")).unwrap();
    let mut part = vec![0; 300_000];
    for offset in [8_700_000, 1 << 20, 0, 1_000_000, 5] {
        large.read_exact_at(&mut part, offset as u64).unwrap();
        assert!(part[..] == contents[offset..offset + part.len()], "{offset}");
    }
    large.seek(SeekFrom::Start(0)).unwrap();
    let mut whole = Vec::new();
    large.read_to_end(&mut whole).unwrap();
    assert!(whole == contents);
    drop(large);

    // Try some everyday programs.
    let copy = folder.path().join("copy");
    let from = mount.path().join("tree");
    let to = copy.as_os_str();
    run(Command::new("cp").args([OsStr::new("-a"), from.as_os_str(), to]), b"", TOO_LONG).ok();
    assert_same_tree(&tree.root, &copy);
    let found = run(Command::new("find").arg(mount.path()), b"", TOO_LONG).ok().text();
    assert!(found.lines().count() > 400 && !found.contains(".eggs"));
    let space = statvfs(mount.path()).unwrap();
    let df = ctl.ok("df --json").json();
    let storable = df["can_store"]["bytes"].as_u64().unwrap();
    assert!((space.f_bavail * space.f_frsize).abs_diff(storable) < storable / 10, "{df}");
    assert!(space.f_bavail > 0 && space.f_bavail <= space.f_bfree);
    mount.stop();
    up.stop();
}

#[test]
fn namespace_changes_are_visible_in_mount_and_cluster() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/f"], b"one").ok();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let at = |name: &str| mount.path().join(name);

    fs::create_dir(at("d")).unwrap();
    fs::create_dir(at("d/below")).unwrap();
    assert_eq!(fs::remove_dir(at("d")).unwrap_err().kind(), ErrorKind::DirectoryNotEmpty);
    fs::rename(at("f"), at("d/f")).unwrap();
    assert_eq!(fs::read(at("d/f")).unwrap(), b"one");
    assert_eq!(ctl.names("/d"), ["below", "f"]);
    symlink("d/f", at("link")).unwrap();
    assert_eq!(
        (fs::read_link(at("link")).unwrap(), fs::read(at("link")).unwrap()),
        ("d/f".into(), b"one".into())
    );
    fs::set_permissions(at("d/f"), Permissions::from_mode(0o640)).unwrap();
    assert_eq!(fs::metadata(at("d/f")).unwrap().mode() & 0o7777, 0o640);
    assert!(ctl.ok("stat /d/f").text().contains("mode=0640"));
    File::open(at("d/f")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(fs::metadata(at("d/f")).unwrap().modified().unwrap(), std::time::UNIX_EPOCH);

    ctl.run_with(["put", "-", "/g"], b"two").ok();
    let exists = rename(&at("d/f"), &at("g"), RenameFlags::NOREPLACE);
    assert_eq!(exists, Err(rustix::io::Errno::EXIST));
    rename(&at("d/f"), &at("g"), RenameFlags::EXCHANGE).unwrap();
    assert_eq!((fs::read(at("d/f")).unwrap(), fs::read(at("g")).unwrap()), (b"two".into(), b"one".into()));

    setxattr(at("g"), "user.a", b"b", XattrFlags::CREATE).unwrap();
    assert_eq!(setxattr(at("g"), "user.a", b"b", XattrFlags::CREATE), Err(rustix::io::Errno::EXIST));
    let mut value = [0; 10];
    assert_eq!(getxattr(at("g"), "user.a", &mut value), Ok(1));
    removexattr(at("g"), "user.a").unwrap();
    assert_eq!(getxattr(at("g"), "user.a", &mut value), Err(rustix::io::Errno::NODATA));

    // A pipe and a socket connect the programs of this host, and the cluster keeps them.
    let kind = rustix::fs::FileType::Fifo;
    rustix::fs::mknodat(rustix::fs::CWD, at("pipe"), kind, rustix::fs::Mode::RUSR, 0).unwrap();
    fs::set_permissions(at("pipe"), Permissions::from_mode(0o600)).unwrap();
    let mut pipe = File::options().read(true).write(true).open(at("pipe")).unwrap();
    let mut through = [0; 7];
    pipe.write_all(b"through").unwrap();
    pipe.read_exact(&mut through).unwrap();
    assert_eq!(&through, b"through");
    let socket = UnixListener::bind(at("socket")).unwrap();
    UnixStream::connect(at("socket")).unwrap();
    drop((pipe, socket));
    let listed = ctl.ok("ls -l /").text();
    assert!(listed.contains("prw-------") && listed.contains("\ns"), "{listed}");
    for name in ["pipe", "socket"] {
        fs::remove_file(at(name)).unwrap();
    }

    // When another host saves a file, programs that have it open keep the old version.
    let mut open = File::open(at("g")).unwrap();
    ctl.run_with(["put", "-", "/g"], b"three").ok();
    assert_eq!(fs::read(at("g")).unwrap(), b"three", "every open asks for the newest version");
    let mut old = String::new();
    open.read_to_string(&mut old).unwrap();
    assert_eq!(old, "one");
    drop(open);
    // A saved file keeps its inode number, once the shards of a new cluster track file identities.
    until("a number that stays", TOO_LONG, || {
        ctl.run_with(["put", "-", "/h"], b"1").ok();
        std::thread::sleep(CACHE_EXPIRY_WAIT);
        let first = fs::metadata(at("h")).unwrap();
        ctl.run_with(["put", "-", "/h"], b"22").ok();
        std::thread::sleep(CACHE_EXPIRY_WAIT);
        let saved = fs::metadata(at("h")).unwrap();
        assert_eq!((first.len(), saved.len()), (1, 2));
        (saved.ino() == first.ino()).then_some(())
    });

    fs::remove_file(at("g")).unwrap();
    fs::remove_dir_all(at("d")).unwrap();
    assert_eq!(names(mount.path()), ["h", "link"]);
    assert_eq!(ctl.names("/"), ["h", "link"]);
    ctl.assert_clean();
    mount.stop();
    up.stop();
}

#[test]
fn large_directories_are_listed_and_emptied() {
    let folder = scratch();
    let many = folder.path().join("many");
    fs::create_dir(&many).unwrap();
    for n in 0..5000 {
        fs::write(many.join(format!("{n:05}")), "").unwrap();
    }
    let up = Up::start(&folder.path().join("data"));
    up.ctl().in_folder(folder.path()).ok("put -r many /many");
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let mounted = mount.path().join("many");
    assert_eq!(names(&mounted), names(&many));
    let listed = run(Command::new("ls").arg("-l").arg(&mounted), b"", TOO_LONG).ok().text();
    assert_eq!(listed.lines().count(), 5001);
    // This takes 5,000 sequential commits, so allow more time.
    run(Command::new("rm").arg("-r").arg(&mounted), b"", 5 * TOO_LONG).ok();
    assert!(up.ctl().names("/").is_empty());
    mount.stop();
    up.stop();
}

#[test]
fn history_and_deleted_files_are_reachable_by_path() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/below");
    ctl.run_with(["put", "-", "/d/f"], b"old").ok();
    let then = ctl.ok("stat --json /d/f").json()["created_at_ns"].to_string();
    ctl.run_with(["put", "-", "/d/f"], b"new").ok();
    ctl.run_with(["put", "-", "/d/below/gone"], b"gone").ok();
    ctl.ok("rm -r /d/below");

    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let eggs = mount.path().join(".eggs");
    assert!(names(mount.path()) == ["d"] && names(&eggs).is_empty());
    let past = eggs.join("at").join(&then).join("d");
    assert_eq!(fs::read(past.join("f")).unwrap(), b"old");
    assert_eq!(fs::read(mount.path().join("d/f")).unwrap(), b"new");
    assert_eq!(names(&past), ["below", "f"]);
    assert_eq!(fs::remove_file(past.join("f")).unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    assert!(!eggs.join("at/nonsense").exists() && eggs.join("at/now").exists());
    // `rm -r` has removed a directory and its contents. The previous version of `f` is also dead.
    let dead = eggs.join("dead/d");
    assert_eq!(names(&dead), ["below", "f"]);
    assert_eq!(fs::read(dead.join("below/gone")).unwrap(), b"gone");
    assert_eq!(fs::read(dead.join("f")).unwrap(), b"old");
    mount.stop();

    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--at", &then]);
    assert_eq!(fs::read(mount.path().join("d/f")).unwrap(), b"old");
    let refused = fs::create_dir(mount.path().join("new")).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ReadOnlyFilesystem);
    mount.stop();
    up.stop();
}

/// An `eggsctl mount` that runs in the background and is always unmounted on drop.
struct InBackground {
    ctl: Ctl,
    mountpoint: PathBuf,
    log: String,
}

impl InBackground {
    /// Prepares a mount at `m` in `folder`.
    fn new(ctl: &Ctl, folder: &Path) -> InBackground {
        let mountpoint = folder.canonicalize().unwrap().join("m");
        fs::create_dir(&mountpoint).unwrap();
        InBackground { ctl: ctl.clone(), mountpoint, log: folder.join("mount.log").display().to_string() }
    }

    fn mount(&self) -> Watchdog {
        let cache = format!("{}.cache", self.log);
        let words = ["mount", "--log", &self.log, "--cache-dir", &cache].map(OsStr::new);
        self.ctl.run(words.into_iter().chain([self.mountpoint.as_os_str()])).ok();
        Watchdog::over(&self.mountpoint)
    }

    /// Returns the id of the process that serves the mount.
    fn process(&self) -> Option<i32> {
        let mounts = self.ctl.ok("mounts --json").json();
        let is_it =
            |mount: &&serde_json::Value| Path::new(mount["path"].as_str().unwrap()) == self.mountpoint;
        let mount = mounts.as_array().unwrap().iter().find(is_it)?.clone();
        mount["process"].as_i64().and_then(|process| i32::try_from(process).ok())
    }
}

impl Drop for InBackground {
    fn drop(&mut self) {
        while is_mounted(&self.mountpoint) {
            Watchdog::over(&self.mountpoint).cut();
            let _ = rustix::mount::unmount(&self.mountpoint, rustix::mount::UnmountFlags::DETACH);
        }
    }
}

#[test]
fn mount_is_restored_after_its_process_is_killed() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.run_with(["put", "-", "/f"], b"f").ok();
    let mount = InBackground::new(&ctl, folder.path());
    let mountpoint = mount.mountpoint.clone();

    // The mountpoint must be an empty directory.
    let refused = |words: &str, reasons: &[&str]| {
        ctl.refused(&format!("mount --log {} {words}", mount.log), reasons);
    };
    refused("nowhere", &["nowhere", "no such file or directory"]);
    fs::write(mountpoint.join("hidden"), "").unwrap();
    refused("m", &["m: the directory is not empty"]);
    // This directory also contains the log.
    refused(".", &[".: the directory is not empty"]);
    fs::remove_file(mountpoint.join("hidden")).unwrap();
    refused("m /nothing", &["/nothing", "no such file or directory"]);
    ctl.refused("umount m", &["no EggsFS directory is mounted there"]);

    let watchdog = mount.mount();
    assert_eq!(fs::read(mountpoint.join("f")).unwrap(), b"f");
    refused("m", &["has mounted something there"]);
    fs::write(mountpoint.join("written"), "w").unwrap();
    let first = mount.process().unwrap();
    let pid = rustix::process::Pid::from_raw(first).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    until("another mount process", TOO_LONG, || mount.process().filter(|process| *process != first));
    drop(watchdog);
    let _watchdog = Watchdog::over(&mountpoint);
    assert_eq!(fs::read(mountpoint.join("f")).unwrap(), b"f");
    assert_eq!(fs::read(mountpoint.join("written")).unwrap(), b"w", "its close was answered");

    // The error names the process that uses the mount.
    let open = File::open(mountpoint.join("f")).unwrap();
    ctl.refused("umount m", &["in use by", &std::process::id().to_string()]);
    drop(open);
    until("an idle mount", TOO_LONG, || (ctl.run(["umount", "m"]).code == Some(0)).then_some(()));
    assert!(!is_mounted(&mountpoint));
    // The namespaces of other tests may have copies of the mount.
    until("the end of the process", TOO_LONG, || mount.process().is_none().then_some(()));
    assert!(names(&mountpoint).is_empty());
    up.stop();
}
