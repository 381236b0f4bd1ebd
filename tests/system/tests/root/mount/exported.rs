//! File handles, as an NFS server uses them (MT-24).

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, scratch, until};
use rustix::fs::{RawDir, SeekFrom};
use rustix::io::Errno;

use super::{InBackground, names};

/// A `struct file_handle`.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Handle([u32; 10]);

impl Handle {
    fn of(path: &Path) -> Handle {
        let path = CString::new(path.as_os_str().as_bytes()).unwrap();
        let mut handle = Handle([32, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        let mut mount = 0;
        // SAFETY: the handle's buffer has the capacity that its size field states.
        let result = unsafe {
            libc::syscall(
                libc::SYS_name_to_handle_at,
                libc::AT_FDCWD,
                path.as_ptr(),
                handle.0.as_mut_ptr(),
                &raw mut mount,
                0,
            )
        };
        assert_eq!(result, 0, "{path:?}: {}", io::Error::last_os_error());
        handle
    }

    fn open(self, mount: &Path, flags: i32) -> io::Result<File> {
        let mount = File::open(mount)?;
        // SAFETY: the call only reads the handle.
        match unsafe {
            libc::syscall(
                libc::SYS_open_by_handle_at,
                mount.as_raw_fd(),
                self.0.as_ptr(),
                flags | libc::O_CLOEXEC,
            )
        } {
            -1 => Err(io::Error::last_os_error()),
            // SAFETY: the descriptor is new.
            descriptor => Ok(unsafe { File::from_raw_fd(descriptor as i32) }),
        }
    }

    /// Reads a few names of a directory as ganesha does: through a new descriptor, from a cookie on. Returns
    /// each name with its cookie.
    fn list(self, mount: &Path, cookie: u64) -> Result<Vec<(String, u64)>, Errno> {
        let directory = self.open(mount, libc::O_RDONLY).unwrap();
        rustix::fs::seek(&directory, SeekFrom::Start(cookie))?;
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut entries = RawDir::new(&directory, &mut buffer);
        let mut page = Vec::new();
        while let Some(entry) = entries.next().transpose()?.filter(|_| page.len() < 10) {
            page.push((entry.file_name().to_str().unwrap().to_owned(), entry.next_entry_cookie()));
        }
        Ok(page)
    }

    /// Reads the file, or returns `None` if the handle is stale.
    fn read(self, mount: &Path) -> Option<String> {
        match self.open(mount, libc::O_RDONLY) {
            Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => None,
            opened => Some(io::read_to_string(opened.unwrap()).unwrap()),
        }
    }
}

#[test]
fn handles_survive_cache_drops_and_restarts_and_never_open_other_files() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /export /outside");
    let here = &folder.path().join("m");
    let start = || MountedDirectory::start_of(up.address(), here, "/export", &["--nfs"]);
    let other = MountedDirectory::start(up.address(), &folder.path().join("other"), &[]);
    let mut mount = start();
    for event in ["nothing", "dropped-caches", "restart"] {
        let top = here.join(event).join("deep");
        let elsewhere = other.path().join("export").join(event).join("deep");
        fs::create_dir_all(top.join("leaving")).unwrap();
        let [kept, saved, renamed, linked, replaced, moved_out, below] =
            ["kept", "saved", "renamed", "linked", "replaced", "moved-out", "leaving/below"].map(|name| {
                fs::write(top.join(name), name).unwrap();
                Handle::of(&top.join(name))
            });
        fs::hard_link(top.join("linked"), top.join("link")).unwrap();
        let [directory, leaving] = [&top, &top.join("leaving")].map(|path| Handle::of(path));
        fs::write(elsewhere.join("saved"), "a longer version").unwrap();
        fs::rename(elsewhere.join("renamed"), elsewhere.join("../renamed")).unwrap();
        fs::write(elsewhere.join("../renamed"), "renamed and saved").unwrap();
        fs::remove_file(elsewhere.join("replaced")).unwrap();
        fs::write(elsewhere.join("replaced"), "another file").unwrap();
        ctl.ok(&format!("mv /export/{event}/deep/moved-out /outside/{event}-file"));
        ctl.ok(&format!("mv /export/{event}/deep/leaving /outside/{event}"));
        ctl.ok(&format!("undelete /export/{event}/deep/saved --to /export/{event}/former"));
        match event {
            "dropped-caches" => {
                rustix::mount::mount_remount(here, rustix::mount::MountFlags::NOSUID, "").unwrap();
            }
            "restart" => {
                mount.stop();
                mount = start();
            }
            _ => assert_eq!(Handle::of(&top.join("../renamed")), renamed),
        }

        assert_ne!(Handle::of(&top.join("../former")), saved, "{event}");
        let read = [kept, saved, renamed, linked, replaced, moved_out]
            .map(|handle| handle.read(here).unwrap_or_default());
        assert_eq!(read, ["kept", "a longer version", "renamed and saved", "linked", "", ""], "{event}");
        until("a directory outside is stale", TOO_LONG, || leaving.open(here, libc::O_RDONLY).err());
        // For the duration of `--meta-ttl`, the mount still assumes that the file's directory is inside the
        // export.
        until("a file below it is stale", TOO_LONG, || below.read(here).is_none().then_some(()));
        let listed = directory.open(here, libc::O_RDONLY).unwrap();
        let names = names(Path::new(&format!("/proc/self/fd/{}", listed.as_raw_fd())));
        assert_eq!(names, ["kept", "link", "linked", "replaced", "saved"], "{event}");
        kept.open(here, libc::O_WRONLY | libc::O_APPEND).unwrap().write_all(b"!").unwrap();
        assert_eq!(fs::read(elsewhere.join("kept")).unwrap(), b"kept!", "{event}");

        let _held_by_the_server = saved.open(here, libc::O_RDONLY).unwrap();
        fs::write(elsewhere.join("saved"), "third").unwrap();
        assert_eq!(saved.read(here).unwrap(), "third", "{event}");
        assert_eq!(Handle::of(&top.join("saved")), saved, "{event}");
    }
    mount.stop();
    other.stop();
    up.stop();
}

/// MT-25 and MT-26.
#[test]
fn listings_and_synced_files_continue_after_removals_and_restarts() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mount = InBackground::new(&ctl, folder.path());
    let _watchdog = mount.mount_with("--nfs");
    let root = &mount.mountpoint;
    fs::create_dir(root.join("d")).unwrap();
    let all: Vec<String> = (0..40).map(|n| format!("{n:02}")).collect();
    all.iter().for_each(|name| fs::write(root.join("d").join(name), "").unwrap());
    let directory = Handle::of(&root.join("d"));
    let mut listed = directory.list(root, 0).unwrap().split_off(2);
    let removed = listed[0].1;
    listed.iter().for_each(|(name, _)| fs::remove_file(root.join("d").join(name)).unwrap());
    listed.extend(directory.list(root, listed.last().unwrap().1).unwrap());

    let [synced, resized, unsynced, locked] = ["synced", "resized", "unsynced", "locked"].map(|name| {
        fs::write(root.join(name), "old").unwrap();
        Handle::of(&root.join(name)).open(root, libc::O_RDWR).unwrap()
    });
    let committer = Handle::of(&root.join("synced")).open(root, libc::O_WRONLY).unwrap();
    ctl.run_with(["put", "-", "/read"], b"contents").ok();
    let reader = Handle::of(&root.join("read")).open(root, libc::O_RDONLY).unwrap();
    resized.set_len(1).unwrap();
    unsynced.write_all_at(b"lost", 0).unwrap();
    locked.lock().unwrap();
    for offset in [0, 1] {
        synced.write_all_at(b"N", offset).unwrap();
        synced.sync_all().unwrap();
        mount.kill();
        committer.sync_all().unwrap();
        assert!(unsynced.sync_all().is_err() && unsynced.write_all_at(b"more", 4).is_err());
        assert!(locked.write_all_at(b"no lock", 0).is_err());
    }
    // A change through a file that was opened again is lost like any other.
    resized.write_all_at(b"lost", 1).unwrap();
    mount.kill();
    assert!(resized.sync_all().is_err());
    assert_eq!(ctl.ok("cat /resized").text(), "o");
    assert_eq!(io::read_to_string(&reader).unwrap(), "contents");
    synced.write_all_at(b"!", 3).unwrap();
    drop(synced);
    assert_eq!(ctl.ok("cat /synced").text(), "NNd!");

    assert_eq!(directory.list(root, removed), Err(Errno::STALE));
    loop {
        let page = directory.list(root, listed.last().unwrap().1).unwrap();
        if page.is_empty() {
            break;
        }
        listed.extend(page);
    }
    assert_eq!(listed.into_iter().map(|(name, _)| name).collect::<Vec<_>>(), all);
    up.stop();
}
