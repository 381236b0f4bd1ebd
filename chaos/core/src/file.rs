//! Clients, files, and what a client sees of a file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::dice::hash;

/// A machine of the imagined network. Clients count from 0 in the order in which they joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u16);

/// A file, directory or link. Programs see it as the number of the inode.
///
/// The number is the same in every run of a program, whatever the backing's inodes and the program's
/// temporary names are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FileId(pub u64);

impl FileId {
    /// The top of the backing.
    pub const ROOT: FileId = FileId(1);

    /// Of the `count`-th file that a client has made.
    pub fn made(client: ClientId, count: u32) -> FileId {
        FileId((u64::from(client.0) + 1) << 32 | u64::from(count))
    }

    /// Of a file that no client has made. Bit 52 keeps it apart from the others, and JSON readers still get
    /// it exactly.
    pub fn found(directory: FileId, name: &[u8]) -> FileId {
        FileId(hash(directory.0, name) >> 12 | 1 << 52)
    }
}

/// What a name leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub file: FileId,
    /// The bits of the mode that say what kind of file it is.
    pub kind: u32,
}

/// The names in a directory.
pub type Listing = BTreeMap<OsString, Entry>;

/// What `stat` says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    /// With the kind of the file.
    pub mode: u32,
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    pub device: u32,
    pub size: u64,
    /// Of 512 bytes.
    pub blocks: u64,
    pub accessed: SystemTime,
    pub modified: SystemTime,
    pub changed: SystemTime,
}

impl Attributes {
    /// The bits of the mode that say what kind of file it is.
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
