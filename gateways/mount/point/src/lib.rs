//! Mountpoints on this host: the kernel's mount table, mountpoint checks, and unmounting. This crate also
//! provides the log file of a background process.
//!
//! This is all the code that the cluster mount and `eggsctl chaos` share.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod log;
mod table;

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::io::Errno;
use rustix::mount::UnmountFlags;

pub use log::{LOG_BYTES_MAX, RotatingLog};
pub use table::{GUARD, Mounted, SUBTYPE, split_source};

/// The program that unmounts for non-root users, from the Debian package fuse3.
const HELPER: &str = "fusermount3";
/// Maximum number of programs reported as using a mount.
const USERS_MAX: usize = 5;
/// Maximum number of symbolic links to follow, the same as the kernel's limit for one path.
const LINKS_MAX: usize = 40;
/// How long to wait when probing whether a mount's process is alive. The kernel answers immediately if the
/// process is dead, but a busy host may be slow to run the probing thread.
const DEAD_WITHIN: Duration = Duration::from_secs(5);

/// The reason why a path cannot be used as a mountpoint.
#[derive(Debug, thiserror::Error)]
pub enum Unfit {
    #[error("not a directory")]
    NotDirectory,
    #[error("the directory is not empty; a mount would hide its contents")]
    NotEmpty,
    #[error("process {0} has mounted something there; `eggsctl umount` it first")]
    Mounted(u32),
    #[error("another user has mounted something there")]
    MountedByOther,
    /// A live process serves a mount at the mountpoint, but there is no record of which process.
    #[error("a live process has mounted something there; `eggsctl umount` it first")]
    MountedByUnknown,
    #[error(
        "x-systemd.automount is not supported, because the mount process would wait for itself; remove that option"
    )]
    Automount,
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Returns whether the process that serves a mount has ended, according to the kernel. The kernel fails the
/// probe if the process is dead, and forwards it otherwise. A live process may take arbitrarily long to
/// reply, so the probe runs on a thread that is abandoned after a timeout.
pub fn is_dead(mountpoint: &Path) -> bool {
    let (sender, answer) = mpsc::channel();
    let place = mountpoint.to_owned();
    let ask = move || {
        let _ = sender.send(rustix::fs::statfs(&place).err());
    };
    let asking = thread::Builder::new().name("eggs-dead".to_owned()).spawn(ask);
    let refused = asking.ok().and_then(|_| answer.recv_timeout(DEAD_WITHIN).ok()).flatten();
    matches!(refused, Some(Errno::NOTCONN | Errno::CONNABORTED))
}

/// The name of this host, as its mounts report it to the registry.
pub fn this_host() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let is_odd = |c: char| c.is_control() || c.is_whitespace() || c == ',';
    Some(name.trim())
        .filter(|name| !name.is_empty() && !name.contains(is_odd))
        .unwrap_or("localhost")
        .to_owned()
}

/// Checks that a path is an empty directory. This accesses any file system that is mounted there.
///
/// # Errors
/// See [`Unfit`].
pub fn check_directory(mountpoint: &Path) -> Result<(), Unfit> {
    if Mounted::at(mountpoint)?.is_some_and(|mounted| mounted.is_automount()) {
        return Err(Unfit::Automount);
    }
    if !mountpoint.metadata()?.is_dir() {
        return Err(Unfit::NotDirectory);
    }
    match mountpoint.read_dir()?.next() {
        None => Ok(()),
        Some(_) => Err(Unfit::NotEmpty),
    }
}

/// Returns the path of a mountpoint as it appears in the mount table. Symbolic links are followed without
/// accessing the mount at the end, which may be dead. realpath(3) would access it before glibc 2.33, and so
/// would a trailing slash.
///
/// # Errors
/// Fails if the path does not exist.
pub fn full(mountpoint: &Path) -> io::Result<PathBuf> {
    let mut path = std::path::absolute(mountpoint)?;
    for _ in 0..LINKS_MAX {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return path.canonicalize();
        };
        let parent = parent.canonicalize()?;
        let place = parent.join(name);
        match place.read_link() {
            Ok(target) => path = parent.join(target),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(place),
            Err(error) => return Err(error),
        }
    }
    Err(Errno::LOOP.into())
}

/// Unmounts a file system. If `lazy` is set, it is detached even while programs use it: they can continue,
/// but no other program can reach it.
///
/// # Errors
/// `ResourceBusy` if programs are using the mount.
pub fn unmount(mountpoint: &Path, lazy: bool) -> io::Result<()> {
    let flags = if lazy { UnmountFlags::NOFOLLOW | UnmountFlags::DETACH } else { UnmountFlags::NOFOLLOW };
    match rustix::mount::unmount(mountpoint, flags) {
        Err(Errno::PERM) => unmount_as_user(mountpoint, lazy),
        unmounted => Ok(unmounted?),
    }
}

fn unmount_as_user(mountpoint: &Path, lazy: bool) -> io::Result<()> {
    let mut helper = Command::new(HELPER);
    helper.arg("-u").args(lazy.then_some("-z")).arg("--").arg(mountpoint);
    let helped = helper.stdin(Stdio::null()).output().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => without_helper(),
        _ => error,
    })?;
    let said = String::from_utf8_lossy(&helped.stderr);
    if helped.status.success() {
        Ok(())
    } else if said.contains("busy") {
        Err(io::ErrorKind::ResourceBusy.into())
    } else {
        Err(io::Error::other(format!("{HELPER}: {}", said.trim())))
    }
}

/// Returns the error for an unprivileged user who cannot mount or unmount because `fusermount3` is missing.
fn without_helper() -> io::Error {
    io::Error::other(format!("{HELPER} is not installed (package fuse3); users other than root need it"))
}

/// Turns a mount error from the `fuser` crate into a human-readable one.
pub fn explained(error: io::Error) -> io::Error {
    match (error.kind(), error.raw_os_error()) {
        // The mountpoint existed a moment ago, so the missing file is the device.
        (io::ErrorKind::NotFound, Some(_)) => io::Error::other("this host has no /dev/fuse"),
        (io::ErrorKind::NotFound, None) => without_helper(),
        // Permission was denied for the device: the mountpoint was readable, and a refused mount(2) is either
        // retried with fusermount3 or reported without an OS error number.
        (io::ErrorKind::PermissionDenied, Some(_)) => {
            io::Error::other("cannot open /dev/fuse: permission denied")
        }
        (_, Some(_)) => error,
        // Messages from fusermount3 end with a newline.
        (kind, None) => io::Error::new(kind, error.to_string().trim().to_owned()),
    }
}

/// Returns the other programs that have a file open in a mount, or their working or root directory in it, as
/// `PID (name)`. Only this user's programs are found, unless the user is root.
pub fn users(mountpoint: &Path) -> Vec<String> {
    let Ok(processes) = std::fs::read_dir("/proc") else { return Vec::new() };
    let users = processes.flatten().filter_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        if pid == std::process::id() {
            return None;
        }
        // The links in `/proc` are read but not followed, so no mount is accessed.
        let mut links = vec![process.path().join("cwd"), process.path().join("root")];
        links.extend(
            std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten().map(|fd| fd.path()),
        );
        let is_in_it =
            |link: &PathBuf| std::fs::read_link(link).is_ok_and(|path| path.starts_with(mountpoint));
        links.iter().any(is_in_it).then(|| {
            let name = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            format!("{pid} ({})", name.trim())
        })
    });
    users.take(USERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_errors_are_explained_in_plain_words() {
        let missing = |error: io::Error| explained(error).to_string();
        assert!(missing(io::ErrorKind::NotFound.into()).contains("fusermount3 is not installed"));
        assert!(missing(rustix::io::Errno::NOENT.into()).contains("/dev/fuse"));
        assert!(missing(rustix::io::Errno::ACCESS.into()).contains("/dev/fuse"));
        assert_eq!(missing(io::Error::other("fusermount3: refused\n")), "fusermount3: refused");
    }

    #[test]
    fn symlinks_resolve_to_the_mountpoint() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().canonicalize().unwrap();
        std::fs::create_dir_all(path.join("m/below")).unwrap();
        for (link, target) in [("one", "m/"), ("two", "./one"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, path.join(link)).unwrap();
        }
        for typed in ["m", "m/", "m/.", "two/", "two/below/.."] {
            assert_eq!(full(&path.join(typed)).unwrap(), path.join("m"), "{typed}");
        }
        assert!(full(&path.join("loop")).is_err() && full(&path.join("none")).is_err());
    }

    #[test]
    fn processes_using_a_directory_are_listed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().canonicalize().unwrap();
        let _open = std::fs::File::create(path.join("f")).unwrap();
        let mut other = Command::new("cat").current_dir(&path).stdin(Stdio::piped()).spawn().unwrap();
        let found = users(&path);
        other.kill().unwrap();
        other.wait().unwrap();
        assert!(found.contains(&format!("{} (cat)", other.id())), "{found:?}");
        let own = format!("{} (", std::process::id());
        assert!(!found.iter().any(|user| user.starts_with(&own)), "who asks is left out: {found:?}");
    }
}
