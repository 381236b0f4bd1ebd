//! What is known of a file, directory or link.

use bytes::Bytes;
use eggs_proto::names::ANCHORED;
use eggs_proto::{Device, InodeId, InodeType, Time};

use crate::request::NameInDir;

/// Stands for the version of a file that has none yet. It is the id of a regular file, but no shard gives out
/// the counter 0.
pub const UNPUBLISHED: InodeId = InodeId(1 << 61);

/// Which tree is looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum View {
    Now,
    /// As it was at an instant.
    At(Time),
    /// What was deleted, below the directories that are there or were deleted themselves.
    Dead,
}

/// Attributes of an inode. Times are those of [`eggs_proto::Time`]; `mtime`, `atime` and `born_at` may be
/// before 1970, and are unset if they are not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    pub inode: InodeId,
    /// The same for all versions of a file that was saved over.
    pub identity: u64,
    pub kind: InodeType,
    pub size: u64,
    /// `size` without holes. It may be higher than that while the file is open for writing.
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
    /// `None`: it never had more than one name.
    pub links: Option<Links>,
}

/// The hard links of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Links {
    pub anchor: InodeId,
    pub names: u32,
}

impl Links {
    /// The name under which the file's versions are published.
    pub fn place(self) -> NameInDir {
        NameInDir { directory: self.anchor, name: Bytes::from_static(ANCHORED) }
    }
}

impl Attributes {
    pub fn is_directory(&self) -> bool {
        self.kind == InodeType::Directory
    }

    /// Whether it is a regular file.
    pub fn is_file(&self) -> bool {
        self.inode.is_file()
    }
}

/// Names and values of extended attributes, in the order of the names.
pub type Xattrs = Vec<(Bytes, Bytes)>;

/// What the cluster says of an inode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InodeInfo {
    pub attributes: Attributes,
    pub xattrs: Xattrs,
}

#[doc(hidden)]
pub use InodeInfo as Found;

/// Changes of attributes. What is `None` stays as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Changes {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mtime: Option<Time>,
    pub atime: Option<Time>,
    /// Also what [`without_setid`] takes away from the mode of a file, if no other is given.
    pub removes_setid: bool,
}

/// Permission bits without those that lend the rights of the file's owner and group to whoever runs it.
pub fn without_setid(mode: u32) -> u32 {
    const SETUID: u32 = 0o4000;
    const SETGID: u32 = 0o2000;
    const GROUP_RUNS_IT: u32 = 0o010;
    match mode & GROUP_RUNS_IT {
        0 => mode & !SETUID,
        _ => mode & !(SETUID | SETGID),
    }
}

impl Changes {
    /// Makes them, at the instant `now`.
    pub fn apply(&self, attributes: &mut Attributes, now: Time) {
        attributes.mode = self.mode.unwrap_or(attributes.mode);
        attributes.uid = self.uid.unwrap_or(attributes.uid);
        attributes.gid = self.gid.unwrap_or(attributes.gid);
        attributes.mtime = self.mtime.unwrap_or(attributes.mtime);
        attributes.atime = self.atime.unwrap_or(attributes.atime);
        attributes.changed_at = now;
    }
}
