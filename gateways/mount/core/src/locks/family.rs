//! The related files that a lock covers in addition to the locked file.
//!
//! A database locks one file and keeps others open, such as its journal. These must be refreshed, published
//! and fenced with the lock. Doing that to every open file would expose half-written files of other programs,
//! so the names decide: `app.db`, `app.db-journal` and `app.db.lock` in one directory are a family.

use bytes::Bytes;

use crate::request::NameInDir;

/// Name suffixes of a database's related files. Journals come first, so that they are published before the
/// files that they protect.
const SUFFIXES: [&str; 7] = ["-journal", "-wal", ".wal", "-shm", "-lock", ".lock", ""];
/// The names of LMDB's lock file and data file.
const LOCK_MDB: &[u8] = b"lock.mdb";
const DATA_MDB: &[u8] = b"data.mdb";

/// A family of related files, identified by their name without its suffix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Family(NameInDir);

impl Family {
    pub fn of(NameInDir { directory, name }: &NameInDir) -> Family {
        let stem = SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix.as_bytes())).unwrap_or(name);
        let name = if stem == LOCK_MDB { Bytes::from_static(DATA_MDB) } else { name.slice_ref(stem) };
        Family(NameInDir { directory: *directory, name })
    }

    pub fn directory(&self) -> eggs_proto::InodeId {
        self.0.directory
    }

    pub fn members(&self) -> impl Iterator<Item = NameInDir> {
        let names = SUFFIXES.iter().map(|suffix| [&self.0.name[..], suffix.as_bytes()].concat());
        names.map(|name| NameInDir { directory: self.0.directory, name: name.into() })
    }
}
