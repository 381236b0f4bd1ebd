//! Applies undeletes and purges to both the shard and the model.

use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardError, pb};

use super::namespace::Model;
use super::{World, choice};
use crate::support::*;

/// Name, died_at, target, owned.
type Death = (&'static str, u64, u64, bool);

impl World {
    pub(super) fn death(&self, directory: u64, index: usize) -> Option<Death> {
        let dead = &self.model.directories[&directory].dead;
        let at = index.checked_rem(dead.len())?;
        dead.iter().nth(at).map(|(&(name, died_at), &(target, owned))| (name, died_at, target, owned))
    }

    pub(super) fn undelete(&mut self, from: u64, death: Death, to: u64, new: &'static str) {
        let (old, died_at, target, owned) = death;
        if to == target {
            return;
        }
        self.transaction += 1;
        let transaction = self.transaction;
        let is_directory = InodeId(target).is_directory();
        let owns = if owned { Ok(()) } else { Err(ShardError::NotOwned) };
        let alive = self.model.alive(to);
        let free = |model: &Model| model.replaceable(to, new, is_directory, false);
        let directory = from;
        let name = bytes::Bytes::from_static(old.as_bytes());
        let new_name = bytes::Bytes::from_static(new.as_bytes());
        if is_directory {
            let revive = pb::ReviveDirectory { transaction, directory: target, owner: to };
            let expected = self.model.alive(target).map_or(Ok(()), |()| Err(ShardError::NotOwned));
            let (_, answer) = self.shard.one(Op::ReviveDirectory(revive));
            assert_eq!(answer.map(drop), expected);
            if expected.is_err() {
                return;
            }
            // A directory that has no name yet accepts no new entries.
            assert_eq!(self.shard.refused(put_small(target, "b", b"", choice(true))), ShardError::Locked);
        }
        let expected = if from == to {
            let expected = alive.and(owns).and_then(|()| free(&self.model));
            let op = if is_directory {
                Op::UndeleteEdge(pb::UndeleteEdge { transaction, directory, name, died_at, target, new_name })
            } else {
                Op::Undelete(pb::Undelete { directory, name, died_at, target, new_name })
            };
            let (time, answer) = self.shard.one(op);
            assert_eq!(answer.map(|answer| link(answer).inode), expected.map(|()| target));
            expected.map(|()| time.0)
        } else {
            self.undelete_elsewhere(from, death, to, new)
        };
        if let Ok(time) = expected {
            self.model.directories.get_mut(&from).unwrap().dead.insert((old, died_at), (target, false));
            self.model.link(to, new, target, time);
            self.record(time);
        }
        if is_directory && expected.is_ok() {
            self.model.directories.get_mut(&target).unwrap().removed = false;
            self.shard.ok(Op::UnlockDirectory(pb::UnlockDirectory { transaction, directory: target }));
        } else if is_directory {
            self.shard.ok(Op::RemoveDirectory(pb::RemoveDirectory { transaction, directory: target }));
        }
    }

    /// Locks the dead edge, links the target and frees the edge. Returns the instant at which the new name
    /// was created.
    fn undelete_elsewhere(
        &mut self,
        directory: u64,
        (name, died_at, target, owned): Death,
        to: u64,
        new: &'static str,
    ) -> Result<u64, ShardError> {
        let transaction = self.transaction;
        let name = bytes::Bytes::from_static(name.as_bytes());
        let lock = pb::LockDeadEdge {
            transaction,
            directory,
            name: name.clone(),
            died_at,
            target,
            areas: Vec::new(),
        };
        let (_, answer) = self.shard.one(Op::LockDeadEdge(lock));
        assert_eq!(answer.is_ok(), owned);
        answer?;
        let purge = pb::Purge { directory, name: name.clone(), died_at, target, owned, removal: None };
        assert_eq!(self.shard.refused(Op::Purge(purge)), ShardError::Locked);
        let is_directory = InodeId(target).is_directory();
        let expected =
            self.model.alive(to).and_then(|()| self.model.replaceable(to, new, is_directory, false));
        let (time, answer) = self.link_edge(to, new, target, false);
        assert_eq!(answer.map(drop), expected);
        let lives = expected.is_ok();
        self.shard.ok(Op::FreeDeadEdge(pb::FreeDeadEdge { transaction, directory, name, died_at, lives }));
        expected.map(|()| time)
    }

    pub(super) fn purge(&mut self, directory: u64, death: Death) {
        let (old, died_at, target, owned) = death;
        let name = bytes::Bytes::from_static(old.as_bytes());
        let listed = self.shard.list(pb::List { directory, dead: true, ..Default::default() });
        let is_it = |entry: &&pb::Entry| entry.name == old.as_bytes() && entry.died_at == died_at;
        let created_at = listed.iter().find(is_it).unwrap().created_at;
        let op = Op::Purge(pb::Purge {
            directory,
            name: name.clone(),
            died_at,
            target,
            owned: false,
            removal: None,
        });
        if owned && InodeId(target).is_directory() {
            assert_eq!(self.shard.refused(op), ShardError::IsDirectory);
            self.transaction += 1;
            let transaction = self.transaction;
            let lock = pb::LockDirectory { transaction, directory: target, owner: 0, removed: true };
            let (_, answer) = self.shard.one(Op::LockDirectory(lock));
            if !self.model.directories[&target].dead.is_empty() {
                assert_eq!(answer.map(drop), Err(ShardError::NotEmpty));
                return;
            }
            answer.unwrap();
            self.shard.ok(Op::PurgeDeadEdge(pb::PurgeDeadEdge {
                transaction,
                directory,
                name,
                died_at,
                target,
                removal: None,
            }));
            self.shard.ok(Op::PurgeDirectory(pb::PurgeDirectory { transaction, directory: target }));
            self.model.directories.remove(&target);
            assert_eq!(self.shard.stat(target), None);
        } else {
            self.shard.ok(op);
            if owned {
                self.model.contents.remove(&target);
                assert_eq!(self.shard.stat(target), None);
            }
        }
        let row = self.model.directories.get_mut(&directory).unwrap();
        row.dead.remove(&(old, died_at));
        if self.raised {
            row.whole_since = row.whole_since.max(died_at);
        }
        for (_, maps) in self.history.iter_mut().filter(|(time, _)| (created_at..died_at).contains(time)) {
            maps.get_mut(&directory).unwrap().remove(old);
        }
    }
}
