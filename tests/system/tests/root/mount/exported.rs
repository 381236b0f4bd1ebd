//! File handles, as an NFS server uses them (MT-24).

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, scratch, until};

use super::names;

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
