//! Identifiers of clients and files, and a client's view of a file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::dice::hash;

/// A machine on the simulated network. Clients are numbered from 0 in the order in which they joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u16);

/// The id of a file, directory or link. Programs see it as the inode number.
///
/// The number is the same in every run of a program, regardless of the backing directory's inodes and the
/// program's temporary names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FileId(pub u64);

impl FileId {
    /// The root of the backing directory.
    pub const ROOT: FileId = FileId(1);

    /// Returns the id of the `count`-th file that a client has created.
    pub fn made(client: ClientId, count: u32) -> FileId {
        FileId((u64::from(client.0) + 1) << 32 | u64::from(count))
    }

    /// Returns the id of a file that was found in the backing directory, rather than created by a client. Bit
    /// 52 distinguishes such ids from the other ids, and JSON readers can still represent them exactly.
    pub fn found(directory: FileId, name: &[u8]) -> FileId {
        FileId(hash(directory.0, name) >> 12 | 1 << 52)
    }
}

/// The file that a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub file: FileId,
    /// The file type bits of the mode.
    pub kind: u32,
}

/// The names in a directory.
pub type Listing = BTreeMap<OsString, Entry>;

/// The attributes that `stat` returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    /// The mode, including the file type bits.
    pub mode: u32,
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    pub device: u32,
    pub size: u64,
    /// The number of 512-byte blocks.
    pub blocks: u64,
    pub accessed: SystemTime,
    pub modified: SystemTime,
    pub changed: SystemTime,
}

impl Attributes {
    /// Returns the file type bits of the mode.
    pub fn kind(&self) -> u32 {
        self.mode & 0o170_000
    }

    pub fn is_directory(&self) -> bool {
        self.kind() == 0o040_000
    }

    pub fn is_regular(&self) -> bool {
        self.kind() == 0o100_000
    }
}
