//! The kernel's mount table. Reading it does not access any mount.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// The file system type of a cluster mount in the mount table, after the `fuse.` prefix.
pub const SUBTYPE: &str = "eggsfs";

/// The source name of a guard mount: a mount without a process, which protects a mountpoint while nothing
/// else is mounted there.
pub const GUARD: &str = "eggsfs-guard";

/// A mount of this host, of any kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mounted {
    pub mountpoint: PathBuf,
    /// The directory of the file system that is seen at the mountpoint. It is `/` except for bind mounts.
    pub root: PathBuf,
    /// The mount source. For EggsFS mounts this is `HOST:PORT:/PATH`.
    pub source: String,
    pub read_only: bool,
    /// The user who created the mount. Known only for EggsFS mounts.
    pub user: Option<u32>,
    kind: String,
    device: String,
}

impl Mounted {
    /// Returns whether this is a mount of an EggsFS cluster.
    pub fn is_ours(&self) -> bool {
        self.is_fuse(SUBTYPE)
    }

    /// Returns whether this mount only protects the mountpoint. See [`GUARD`].
    pub fn is_guard(&self) -> bool {
        self.is_ours() && self.source == GUARD
    }

    /// Returns whether the mount's file system type is `fuse.SUBTYPE`.
    pub fn is_fuse(&self, subtype: &str) -> bool {
        self.kind.strip_prefix("fuse.") == Some(subtype)
    }

    /// Returns the major and minor device number, which also name the mount's settings in `/sys`.
    pub fn device(&self) -> &str {
        &self.device
    }

    /// Returns whether the mount belongs to the FUSE connection that got this device number. A guard mount,
    /// which only protects the mountpoint, never does, but may be given the same number after that connection
    /// has ended.
    #[doc(hidden)]
    pub fn is_of_connection(&self, device: &str) -> bool {
        self.device == device && !self.is_guard()
    }

    /// Returns whether systemd mounts something at this mountpoint on first access.
    pub(crate) fn is_automount(&self) -> bool {
        self.kind == "autofs"
    }

    /// Returns whether the current user created the mount. For another user's mount, this process cannot tell
    /// whether the mount's process is alive.
    pub fn is_of_this_user(&self) -> bool {
        self.user == Some(rustix::process::geteuid().as_raw())
    }

    /// Like [`is_dead`](crate::is_dead). Returns `None` if the mount belongs to another user, because the
    /// kernel does not tell in that case.
    pub fn is_dead(&self) -> Option<bool> {
        self.is_of_this_user().then(|| crate::is_dead(&self.mountpoint))
    }

    /// Returns all mounts that this process can see. If several share a mountpoint, the last one is on top.
    ///
    /// # Errors
    /// Fails if `/proc` is not available.
    pub fn all() -> io::Result<Vec<Mounted>> {
        let table = std::fs::read("/proc/self/mountinfo")?;
        Ok(table.split(|&byte| byte == b'\n').filter_map(parse).collect())
    }

    /// Returns the mount that contains a path. Symbolic links in the path are not resolved.
    ///
    /// # Errors
    /// See [`Mounted::all`].
    pub fn over(path: &Path) -> io::Result<Option<Mounted>> {
        let above = Mounted::all()?.into_iter().filter(|mounted| path.starts_with(&mounted.mountpoint));
        // If several mounts share a mountpoint, this picks the last one.
        Ok(above.max_by_key(|mounted| mounted.mountpoint.as_os_str().len()))
    }

    /// Returns the mount at exactly this path.
    ///
    /// # Errors
    /// See [`Mounted::all`].
    pub fn at(mountpoint: &Path) -> io::Result<Option<Mounted>> {
        Ok(Mounted::all()?.into_iter().rfind(|mounted| mounted.mountpoint == mountpoint))
    }
}

/// Splits a mount source into addresses and path. The source is `HOST:PORT:/PATH`, possibly with several
/// comma-separated addresses, or a path alone.
pub fn split_source(source: &[u8]) -> (Option<&[u8]>, &[u8]) {
    match source.windows(2).position(|two| two == b":/") {
        Some(colon) => (Some(&source[..colon]), &source[colon + 1..]),
        None if source.starts_with(b"/") => (None, source),
        None => (Some(source).filter(|source| !source.is_empty()), b"/"),
    }
}

/// Parses a line such as `36 35 0:51 / /mnt rw,nosuid shared:1 - fuse.eggsfs 127.0.0.1:5000:/ rw,user_id=0`.
/// The number of fields before the dash varies.
fn parse(line: &[u8]) -> Option<Mounted> {
    let fields: Vec<&[u8]> = line.split(|&byte| byte == b' ').collect();
    let dash = fields.iter().position(|field| *field == b"-")?;
    let text = |field: &[u8]| String::from_utf8_lossy(&unescaped(field)).into_owned();
    let mut options = fields.get(dash + 3)?.split(|&byte| byte == b',');
    let user =
        options.find_map(|option| std::str::from_utf8(option.strip_prefix(b"user_id=")?).ok()?.parse().ok());
    Some(Mounted {
        mountpoint: OsString::from_vec(unescaped(fields.get(4)?)).into(),
        root: OsString::from_vec(unescaped(fields.get(3)?)).into(),
        source: text(fields.get(dash + 2)?),
        read_only: fields.get(5)?.split(|&byte| byte == b',').any(|option| option == b"ro"),
        user,
        kind: text(fields.get(dash + 1)?),
        device: text(fields.get(2)?),
    })
}

/// Decodes octal escapes such as `\040`, which the table uses for spaces, tabs, newlines and backslashes.
fn unescaped(field: &[u8]) -> Vec<u8> {
    let mut whole = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&first, after)) = rest.split_first() {
        let octal =
            after.get(..3).filter(|_| first == b'\\').and_then(|digits| std::str::from_utf8(digits).ok());
        match octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                whole.push(byte);
                rest = &after[3..];
            }
            None => {
                whole.push(first);
                rest = after;
            }
        }
    }
    whole
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_lines_are_parsed() {
        let line =
            br"36 35 0:51 / /mnt/a\040b rw,nosuid shared:1 - fuse.eggsfs 127.0.0.1:5000:/x\134 rw,user_id=0";
        let mounted = parse(line).unwrap();
        assert_eq!(
            (mounted.mountpoint.to_str(), &mounted.source[..]),
            (Some("/mnt/a b"), r"127.0.0.1:5000:/x\")
        );
        assert!(mounted.is_ours() && !mounted.read_only && mounted.device == "0:51");
        assert_eq!(mounted.user, Some(0));
        let other = parse(b"21 1 8:1 / / ro,relatime - ext4 /dev/sda1 rw").unwrap();
        assert!(!other.is_ours() && other.read_only);
        assert_eq!((parse(b""), parse(b"1 2 3 -")), (None, None));
        assert!(Mounted::all().unwrap().iter().any(|mounted| mounted.mountpoint == Path::new("/")));
    }
}
