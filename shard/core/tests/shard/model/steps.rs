//! Applies `mkdir`, `rmdir` and moves as coordinator steps to both the shard and the model.

use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, ShardError, pb};

use super::namespace::Directory;
use super::{World, choice};
use crate::support::*;

impl World {
    /// Runs the coordinator's mkdir: create the directory, then link or discard it.
    pub(super) fn mkdir(&mut self, parent: u64, name: &'static str) {
        self.transaction += 1;
        let transaction = self.transaction;
        let make = pb::CreateDirectory { transaction, owner: parent, attributes: None, ..Default::default() };
        let made = link(self.shard.ok(Op::CreateDirectory(make))).inode;
        let expected =
            self.model.alive(parent).and_then(|()| self.model.replaceable(parent, name, true, false));
        let (time, answer) = self.link_edge(parent, name, made, false);
        assert_eq!(answer.map(|_| ()), expected);
        match expected {
            Ok(()) => {
                self.model.directories.insert(made, Directory { mtime: time, ..Default::default() });
                let mtime = self.shard.stat(made).unwrap().mtime;
                self.model.directories.get_mut(&made).unwrap().mtime = mtime;
                self.model.link(parent, name, made, time);
                self.record(time);
            }
            Err(_) => {
                let discard = pb::DiscardDirectory { transaction, directory: made };
                self.shard.ok(Op::DiscardDirectory(discard));
            }
        }
    }

    pub(super) fn link_edge(
        &mut self,
        directory: u64,
        name: &str,
        target: u64,
        replace: bool,
    ) -> (u64, Result<Answer, ShardError>) {
        let op = Op::LinkEdge(pb::LinkEdge {
            transaction: self.transaction,
            directory,
            name: name.to_owned().into(),
            target,
            replace: choice(replace) as i32,
            ..Default::default()
        });
        let first = self.shard.one(op.clone());
        // A duplicate changes nothing and gets the same reply.
        assert_eq!(self.shard.one(op), first);
        (first.0.0, first.1)
    }

    fn unlink_edge(&mut self, directory: u64, name: &'static str, target: u64, owned: bool) {
        let op = Op::UnlinkEdge(pb::UnlinkEdge {
            transaction: self.transaction,
            directory,
            name: name.into(),
            target,
            owned,
            died_at: 0,
            ..Default::default()
        });
        let (time, answer) = self.shard.one(op.clone());
        answer.unwrap();
        assert_eq!(self.shard.one(op).0, time);
        self.model.unlink(directory, name, time.0, owned);
        self.record(time.0);
    }

    pub(super) fn rmdir(&mut self, parent: u64, name: &'static str) {
        let Ok(target) = self.model.living(parent, name) else { return };
        if !InodeId(target).is_directory() {
            return;
        }
        self.transaction += 1;
        let transaction = self.transaction;
        let remove = pb::LockDirectory { transaction, directory: target, owner: parent, removed: false };
        let (_, answer) = self.shard.one(Op::LockDirectory(remove));
        if !self.model.directories[&target].living.is_empty() {
            assert_eq!(answer, Err(ShardError::NotEmpty));
            return;
        }
        answer.unwrap();
        self.model.directories.get_mut(&target).unwrap().removed = true;
        self.unlink_edge(parent, name, target, true);
        self.shard.ok(Op::RemoveDirectory(pb::RemoveDirectory { transaction, directory: target }));
    }

    /// Runs the coordinator's move: lock, link, set the owner and unlink, or unlock if the new name is
    /// refused. There is no cycle check here, so directories are only moved to the root.
    pub(super) fn move_edge(&mut self, old: (u64, &'static str), new: (u64, &'static str), replace: bool) {
        let Ok(target) = self.model.living(old.0, old.1) else { return };
        let is_directory = InodeId(target).is_directory();
        if old.0 == new.0 || (is_directory && new.0 != ROOT) {
            return;
        }
        self.transaction += 1;
        let transaction = self.transaction;
        self.shard.ok(Op::LockEdge(pb::LockEdge {
            transaction,
            directory: old.0,
            name: old.1.into(),
            target,
            areas: Vec::new(),
        }));
        assert_eq!(self.shard.refused(rename(old.0, old.1, "b!", pb::Replace::File)), ShardError::Locked);
        let expected = self
            .model
            .alive(new.0)
            .and_then(|()| self.model.replaceable(new.0, new.1, is_directory, replace));
        let (time, answer) = self.link_edge(new.0, new.1, target, replace);
        assert_eq!(answer.map(|_| ()), expected);
        if expected.is_err() {
            let unlock = pb::UnlockEdge { transaction, directory: old.0, name: old.1.into() };
            self.shard.ok(Op::UnlockEdge(unlock));
            return;
        }
        self.model.link(new.0, new.1, target, time);
        self.record(time);
        if is_directory {
            let set = pb::SetOwner { transaction, directory: target, owner: new.0 };
            self.shard.ok(Op::SetOwner(set));
        }
        self.unlink_edge(old.0, old.1, target, false);
    }
}
