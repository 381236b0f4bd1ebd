//! The expected namespace of the shard, modelled with plain maps instead of rows.

use std::collections::BTreeMap;

use eggs_proto::{InodeId, ShardError};

pub(super) type Living = BTreeMap<&'static str, u64>;
/// Maps name and `died_at` to target and `owned`.
type Dead = BTreeMap<(&'static str, u64), (u64, bool)>;

#[derive(Debug, Clone, Default)]
pub(super) struct Directory {
    pub living: Living,
    pub dead: Dead,
    pub mtime: u64,
    pub removed: bool,
    /// Earlier instants cannot be read any more.
    pub whole_since: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    pub directories: BTreeMap<u64, Directory>,
    pub contents: BTreeMap<u64, Vec<u8>>,
}

impl Model {
    /// Checks whether a target may take the name, following the rules of rename(2).
    pub fn replaceable(
        &self,
        directory: u64,
        name: &str,
        target_is_directory: bool,
        replace: bool,
    ) -> Result<(), ShardError> {
        let Some(&old) = self.directories[&directory].living.get(name) else { return Ok(()) };
        match (replace, target_is_directory, InodeId(old).is_directory()) {
            (false, ..) | (true, true, true) => Err(ShardError::Exists),
            (true, false, true) => Err(ShardError::IsDirectory),
            (true, true, false) => Err(ShardError::NotDirectory),
            (true, false, false) => Ok(()),
        }
    }

    pub fn exists(&self, inode: u64) -> bool {
        self.directories.contains_key(&inode) || self.contents.contains_key(&inode)
    }

    pub fn alive(&self, directory: u64) -> Result<(), ShardError> {
        if self.directories[&directory].removed { Err(ShardError::NotFound) } else { Ok(()) }
    }

    pub fn living(&self, directory: u64, name: &str) -> Result<u64, ShardError> {
        self.alive(directory)?;
        self.directories[&directory].living.get(name).copied().ok_or(ShardError::NotFound)
    }

    pub fn link(&mut self, directory: u64, name: &'static str, target: u64, time: u64) {
        let directory = self.directories.get_mut(&directory).unwrap();
        if let Some(old) = directory.living.insert(name, target) {
            directory.dead.insert((name, time), (old, true));
        }
        directory.mtime = time;
    }

    pub fn unlink(&mut self, directory: u64, name: &'static str, time: u64, owned: bool) {
        let directory = self.directories.get_mut(&directory).unwrap();
        let old = directory.living.remove(name).unwrap();
        directory.dead.insert((name, time), (old, owned));
        directory.mtime = time;
    }
}
