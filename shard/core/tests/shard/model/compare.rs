//! Compares the shard with the model, in the present and at every past instant.

use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::{ShardError, pb};

use super::namespace::Living;
use super::{NAMES, World};
use crate::support::*;

impl World {
    /// Compares the current living and dead maps, times and contents.
    pub(super) fn compare_now(&self) {
        for (&id, directory) in &self.model.directories {
            let dead = self.shard.list(pb::List { directory: id, dead: true, ..Default::default() });
            let dead: Vec<_> = dead.iter().map(|e| (&e.name[..], e.died_at, e.target, e.owned)).collect();
            let expected: Vec<_> = directory
                .dead
                .iter()
                .map(|(&(name, died_at), &(target, owned))| (name.as_bytes(), died_at, target, owned))
                .collect();
            assert_eq!(dead, expected);
            let attributes = self.shard.stat(id).unwrap();
            assert_eq!(attributes.mtime, directory.mtime, "mtime of {id:#x}");
            assert_eq!(attributes.parent == Some(0), directory.removed);
            if !directory.removed {
                assert_eq!(self.living_at(id, 0), directory.living);
            }
        }
        for (&file, bytes) in &self.model.contents {
            let attributes = self.shard.stat(file).unwrap();
            assert_eq!((attributes.size, attributes.crc), (bytes.len() as u64, Some(crc(bytes))));
        }
        if self.raised {
            let rows = |tags: &[u8]| {
                self.shard.table.iter().filter(|(key, _)| tags.contains(&key[0])).count() as u64
            };
            // The root does not count, because the shard did not create it.
            let expected = rows(b"D") - 1 + rows(b"FE") / 16;
            assert_eq!(eggs_shard_core::weight(&self.shard.table).unwrap(), expected, "its weight");
        }
    }

    fn living_at(&self, directory: u64, at: u64) -> Living {
        let listed = self.shard.list(pb::List { directory, at, ..Default::default() });
        listed
            .iter()
            .map(|entry| {
                (*NAMES.iter().find(|name| name.as_bytes() == &entry.name[..]).unwrap(), entry.target)
            })
            .collect()
    }

    /// SH-12: listings and walks at every instant show what existed then.
    pub(super) fn compare_history(&self) {
        for (index, (time, maps)) in self.history.iter().enumerate() {
            let until = self.history.get(index + 1).map_or(time + 1, |next| next.0 - 1);
            for at in [*time, until] {
                // Purged directories have no history.
                let there = |id: &u64| self.model.directories.contains_key(id);
                for (&directory, living) in maps.iter().filter(|(id, _)| there(id)) {
                    let is_whole = at >= self.model.directories[&directory].whole_since;
                    if is_whole {
                        assert_eq!(&self.living_at(directory, at), living, "{directory:#x} at {at}");
                    } else {
                        let list = pb::List { directory, at, ..Default::default() };
                        let Reply::Error(error) = self.shard.read(Read::List(list)) else { panic!("listed") };
                        assert_eq!(code(&error), ShardError::Collected);
                        assert_eq!(error.oldest, self.model.directories[&directory].whole_since);
                    }
                    for name in NAMES {
                        let components = vec![name.into()];
                        let walk = pb::Walk { start: directory, components, at, ..Default::default() };
                        let reply = self.shard.walk(&walk).unwrap();
                        let found = (reply.consumed == 1).then_some(reply.inode);
                        let was = living.get(name).copied();
                        // The inode was moved away, and has been purged since.
                        let is_gone = was.is_some_and(|inode| !self.model.exists(inode));
                        assert_eq!(found, was.filter(|_| !is_gone), "{directory:#x} {name:?} at {at}");
                        let is_missing = is_whole && !is_gone;
                        let missing = if is_missing { ShardError::NotFound } else { ShardError::Collected };
                        assert_eq!(
                            reply.stopped.map(|error| code(&error)),
                            found.is_none().then_some(missing)
                        );
                    }
                }
            }
        }
    }
}
