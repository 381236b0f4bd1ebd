//! Attributes of files, directories and links.

use bytes::Bytes;
use eggs_proto::names::ANCHORED;
use eggs_proto::{Device, InodeId, InodeType, Time};

use crate::request::NameInDir;

/// Placeholder version for a file that has not been published yet. The value is a regular file id with
/// counter 0, which no shard ever allocates.
pub const UNPUBLISHED: InodeId = InodeId(1 << 61);

/// Selects which state of the tree is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum View {
    Now,
    /// The tree as it was at an instant.
    At(Time),
    /// Deleted entries, under directories that either still exist or were deleted too.
    Dead,
}

/// Attributes of an inode. Times use the [`eggs_proto::Time`] format. `mtime`, `atime` and `born_at` may be
/// before 1970, and are unset if they are not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    pub inode: InodeId,
    /// Identifier shared by all versions of a file that was overwritten.
    pub identity: u64,
    pub kind: InodeType,
    pub size: u64,
    /// `size` excluding holes. May be an overestimate while the file is open for writing.
    pub data_bytes: u64,
    /// Permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: Time,
    pub atime: Time,
    pub changed_at: Time,
    pub born_at: Time,
    pub device: Device,
    /// Hard link information, or `None` if the file never had more than one name.
    pub links: Option<Links>,
}

/// The hard links of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Links {
    pub anchor: InodeId,
    pub names: u32,
}

impl Links {
    /// Returns the name, in the hard-linked file's hidden directory (anchor), under which the file's versions
    /// are published.
    pub fn place(self) -> NameInDir {
        NameInDir { directory: self.anchor, name: Bytes::from_static(ANCHORED) }
    }
}

impl Attributes {
    pub fn is_directory(&self) -> bool {
        self.kind == InodeType::Directory
    }

    /// Returns whether the inode is a regular file.
    pub fn is_file(&self) -> bool {
        self.inode.is_file()
    }
}

/// Names and values of extended attributes, sorted by name.
pub type Xattrs = Vec<(Bytes, Bytes)>;

/// An inode's metadata as reported by the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InodeInfo {
    pub attributes: Attributes,
    pub xattrs: Xattrs,
}

#[doc(hidden)]
pub use InodeInfo as Found;

/// Attribute changes. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Changes {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mtime: Option<Time>,
    pub atime: Option<Time>,
    /// Whether to also clear the bits that [`without_setid`] removes from a file's mode, unless a new mode is
    /// given.
    pub removes_setid: bool,
}

/// Returns `mode` without the setuid and setgid bits that would run the file with its owner's or group's
/// rights.
pub fn without_setid(mode: u32) -> u32 {
    const SETUID: u32 = 0o4000;
    const SETGID: u32 = 0o2000;
    const GROUP_EXECUTE: u32 = 0o010;
    match mode & GROUP_EXECUTE {
        0 => mode & !SETUID,
        _ => mode & !(SETUID | SETGID),
    }
}

impl Changes {
    /// Applies the changes, with `now` as the change time.
    pub fn apply(&self, attributes: &mut Attributes, now: Time) {
        attributes.mode = self.mode.unwrap_or(attributes.mode);
        attributes.uid = self.uid.unwrap_or(attributes.uid);
        attributes.gid = self.gid.unwrap_or(attributes.gid);
        attributes.mtime = self.mtime.unwrap_or(attributes.mtime);
        attributes.atime = self.atime.unwrap_or(attributes.atime);
        attributes.changed_at = now;
    }
}
