//! Checks TO-2: the totals of each directory equal a recount of its tree, unless an H row at or below it
//! marks them as possibly stale, or the directory has not been counted yet. The check shares no arithmetic
//! with the shards.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, pb};
use eggs_shard_core::schema::Key;
use eggs_shard_core::totals::read::report;
use prost::Message;

use crate::world::World;

/// The counts of living files, symlinks, directories and bytes, followed by the files and bytes in history.
type Sums = [u64; 6];

#[derive(Default)]
struct Rows {
    files: BTreeMap<InodeId, pb::FileRow>,
    directories: BTreeMap<InodeId, pb::DirectoryRow>,
    /// The inodes that each directory owns, and whether each one is dead.
    owned: BTreeMap<InodeId, Vec<(InodeId, bool)>>,
    /// The newest version of each anchor's file.
    newest: BTreeMap<InodeId, InodeId>,
    unpropagated: BTreeSet<InodeId>,
    is_worked_off: bool,
}

impl Rows {
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), prost::DecodeError> {
        match Key::parse(key) {
            Some(Key::File(id)) => drop(self.files.insert(id, Message::decode(value)?)),
            Some(Key::Directory(id)) => drop(self.directories.insert(id, Message::decode(value)?)),
            Some(Key::Living(directory, name)) => {
                let target = InodeId(pb::EdgeRow::decode(value)?.target);
                self.owned.entry(directory).or_default().push((target, false));
                if name == ANCHORED {
                    self.newest.insert(directory, target);
                }
            }
            Some(Key::Dead(directory, ..)) => {
                let row = pb::DeadEdgeRow::decode(value)?;
                self.owned
                    .entry(directory)
                    .or_default()
                    .extend(row.owned.then_some((InodeId(row.target), true)));
            }
            Some(Key::Untold(inode) | Key::Awaited(inode, _)) => drop(self.unpropagated.insert(inode)),
            _ => {}
        }
        Ok(())
    }

    fn size(&self, file: InodeId) -> u64 {
        self.files.get(&file).map_or(0, |row| row.size)
    }

    fn of_file(&self, file: InodeId, is_dead: bool) -> Sums {
        let anchor = InodeId(self.files.get(&file).map_or(0, |row| row.anchor));
        let version = self.newest.get(&anchor).copied().filter(|_| file.is_link()).unwrap_or(file);
        let size = if file.is_symlink() { 0 } else { self.size(version) };
        let mut sums = match (is_dead, file.is_symlink()) {
            (true, _) => [0, 0, 0, 0, 1, if file.is_link() { 0 } else { size }],
            (false, true) => [0, 1, 0, 0, 0, 0],
            (false, false) => [1, 0, 0, size, 0, 0],
        };
        let first = self.files.iter().find(|(id, row)| id.is_link() && row.anchor == anchor.0);
        if first.is_some_and(|(first, _)| *first == file) {
            let versions = self.owned.get(&anchor).into_iter().flatten();
            for (old, _) in versions.filter(|(old, is_dead)| *is_dead && !old.is_link()) {
                (sums[4], sums[5]) = (sums[4] + 1, sums[5] + self.size(*old));
            }
            sums[5] +=
                if self.directories.get(&anchor).is_some_and(|row| row.named_links == 0) { size } else { 0 };
        }
        sums
    }

    /// Recounts a tree and compares the result with its stored totals. Returns the sums, and whether anything
    /// in the tree is unpropagated.
    fn recount(&self, world: &World, directory: InodeId, wrong: &mut Vec<String>) -> (Sums, bool) {
        let mut sums = [0; 6];
        let mut is_unpropagated = self.unpropagated.contains(&directory);
        for &(target, is_dead) in self.owned.get(&directory).into_iter().flatten() {
            let (mut below, is_below_unpropagated) = if target.is_directory() {
                self.recount(world, target, wrong)
            } else {
                (self.of_file(target, is_dead), self.unpropagated.contains(&target))
            };
            below[2] += u64::from(target.is_directory() && !is_dead);
            sums = std::array::from_fn(|at| sums[at] + below[at]);
            is_unpropagated |= is_below_unpropagated;
        }
        let view = world.shard_host(directory.shard()).and_then(|host| host.view(directory.shard()));
        let stored = view.and_then(|view| report(view, directory).ok()??.totals).unwrap_or_default();
        let stored = [
            stored.files,
            stored.symlinks,
            stored.directories,
            stored.bytes,
            stored.past_files,
            stored.past_bytes,
        ];
        let tally = self.directories.get(&directory).and_then(|row| row.tally.as_ref());
        let is_listed = !self.is_worked_off && tally.is_none_or(|tally| tally.counting.is_some());
        if !is_unpropagated && !is_listed && stored != sums {
            wrong.push(format!("TO-2: directory {directory} has {sums:?}, and its totals say {stored:?}"));
        }
        (sums, is_unpropagated)
    }
}

/// Checks the totals of all directories. `is_worked_off` means that the janitor has finished, so nothing may
/// be unpropagated.
pub(crate) fn check(world: &World, is_worked_off: bool, wrong: &mut Vec<String>) {
    let mut rows = Rows { is_worked_off, ..Rows::default() };
    for shard in world.cluster.shards() {
        for (key, value) in world.shard_host(shard).into_iter().flat_map(|host| host.store.rows(shard.into()))
        {
            wrong.extend(rows.add(&key, &value).err().map(|error| error.to_string()));
        }
    }
    // Skip the recount if other planted bugs have created loops. The tree check reports those.
    let owners = rows
        .owned
        .values()
        .flatten()
        .map(|(target, _)| *target)
        .filter(|target| target.is_directory())
        .collect::<Vec<_>>();
    if BTreeSet::from_iter(&owners).len() == owners.len()
        && rows.recount(world, InodeId::ROOT, wrong).1
        && is_worked_off
    {
        wrong.push(format!("TO-2: the janitor has finished, and {:?} are unpropagated", rows.unpropagated));
    }
}
