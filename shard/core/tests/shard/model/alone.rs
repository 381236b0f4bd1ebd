//! Applies the operations that need no coordinator to both the shard and the model.

use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, ShardError, pb};

use super::namespace::Directory;
use super::{World, choice};
use crate::support::*;

impl World {
    /// Runs an operation that publishes a file under a name.
    pub(super) fn appears(
        &mut self,
        op: Op,
        directory: u64,
        name: &'static str,
        bytes: Vec<u8>,
        replace: bool,
    ) {
        let alive = self.model.alive(directory);
        let expected = alive.and_then(|()| self.model.replaceable(directory, name, false, replace));
        let (time, answer) = self.shard.one(op);
        assert_eq!(answer.clone().map(|_| ()), expected);
        if let Ok(answer) = answer {
            let reply = link(answer);
            assert_eq!(
                reply.replaced,
                self.model.directories[&directory].living.get(name).copied().unwrap_or(0)
            );
            self.model.contents.insert(reply.inode, bytes);
            self.save(directory, name, reply.inode, time.0);
            self.record(time.0);
        }
    }

    /// Gives a file a name in the model. If this overwrites another file, the directory keeps its time.
    fn save(&mut self, directory: u64, name: &'static str, file: u64, time: u64) {
        let before = self.model.directories[&directory].clone();
        self.model.link(directory, name, file, time);
        if self.raised && before.living.get(name).is_some_and(|&old| InodeId(old).is_file()) {
            self.model.directories.get_mut(&directory).unwrap().mtime = before.mtime;
        }
    }

    pub(super) fn exchange(&mut self, directory: u64, one: &'static str, other: &'static str) {
        let both = self.model.living(directory, one);
        let both = both.and_then(|first| Ok((first, self.model.living(directory, other)?)));
        let name = one.into();
        let other_name = other.into();
        let (time, answer) =
            self.shard.one(Op::Exchange(pb::Exchange { directory, name, other_name, ..Default::default() }));
        let (first, second) = match both {
            Ok(both) => both,
            Err(error) => return assert_eq!(answer.map(|_| ()), Err(error)),
        };
        let reply = link(answer.unwrap());
        if one == other {
            return assert_eq!((reply.inode, reply.replaced), (first, 0));
        }
        assert_eq!((reply.inode, reply.replaced, reply.created_at), (second, first, time.0));
        for (name, target) in [(one, second), (other, first)] {
            self.model.unlink(directory, name, time.0, false);
            self.model.link(directory, name, target, time.0);
        }
        self.record(time.0);
    }

    pub(super) fn put_twice(&mut self, directory: u64, name: &'static str) {
        let put = |bytes| put_small(directory, name, bytes, pb::Replace::File);
        let possible = self.model.living(directory, name).is_ok_and(|old| !InodeId(old).is_directory());
        let results = self.shard.batch(vec![put(b"1"), put(b"22")]);
        for (result, bytes) in results.iter().zip([&b"1"[..], b"22"]) {
            let Ok(reply) = answer(result) else {
                assert!(!possible);
                continue;
            };
            let inode = link(reply).inode;
            self.model.contents.insert(inode, bytes.to_vec());
            self.save(directory, name, inode, result.time);
            self.record(result.time);
        }
    }

    /// Writes a file span by span through an eden file.
    pub(super) fn write(&mut self, directory: u64, name: &'static str, replace: bool, spans: &[u8]) {
        let (_, started) = self.shard.one(start(directory, None));
        let Ok(file) = started.map(eden) else {
            assert_eq!(self.model.alive(directory), Err(ShardError::NotFound));
            return;
        };
        let mut bytes = Vec::new();
        let mut certify = None;
        for kind in spans {
            let offset = bytes.len() as u64;
            let size = 3 + u32::from(*kind);
            let new = match kind {
                0 => vec![0; size as usize],
                kind => vec![*kind; size as usize],
            };
            let span = match kind {
                0 => zeros_span(offset, size),
                1 => inline_span(offset, &new),
                _ => blocks_span(offset, size, crc(&new), 1, 2),
            };
            bytes.extend_from_slice(&new);
            let op = pb::ExtendEden {
                file: file.file,
                cookie: file.cookie,
                certify: certify.take(),
                span: Some(span),
                ..Default::default()
            };
            let placed = eden(self.shard.ok(Op::ExtendEden(op))).blocks;
            certify = Some(pb::CertifySpan { offset, proofs: Shard::proofs(&placed) });
        }
        let op = Op::LinkEden(pb::LinkEden {
            file: file.file,
            cookie: file.cookie,
            certify,
            directory,
            name: name.into(),
            replace: choice(replace) as i32,
            size: bytes.len() as u64,
            crc: crc(&bytes),
            ..Default::default()
        });
        self.appears(op, directory, name, bytes, replace);
    }

    pub(super) fn rename(&mut self, directory: u64, old: &'static str, new: &'static str, replace: bool) {
        let expected = self.model.living(directory, old).and_then(|target| {
            if old != new {
                self.model.replaceable(directory, new, InodeId(target).is_directory(), replace)?;
            }
            Ok(target)
        });
        let (time, answer) = self.shard.one(rename(directory, old, new, choice(replace)));
        assert_eq!(answer.clone().map(|answer| link(answer).inode), expected);
        if let Ok(target) = expected
            && old != new
        {
            self.model.unlink(directory, old, time.0, false);
            self.model.link(directory, new, target, time.0);
            self.record(time.0);
        }
    }

    pub(super) fn unlink(&mut self, directory: u64, name: &'static str) {
        let expected = self.model.living(directory, name).and_then(|target| {
            if InodeId(target).is_directory() { Err(ShardError::IsDirectory) } else { Ok(()) }
        });
        let (time, answer) = self.shard.one(unlink(directory, name));
        assert_eq!(answer.map(|_| ()), expected);
        if expected.is_ok() {
            self.model.unlink(directory, name, time.0, true);
            self.record(time.0);
        }
    }

    /// Creates two nested directories.
    pub(super) fn mkdir_alone(&mut self, parent: u64, name: &'static str) {
        let expected =
            self.model.alive(parent).and_then(|()| self.model.replaceable(parent, name, true, false));
        let names = vec![name.into(), "a".into()];
        let op = Op::LocalMkdir(pb::LocalMkdir { parent, names, ..Default::default() });
        let (time, answer) = self.shard.one(op);
        assert_eq!(answer.clone().map(drop), expected);
        let Ok(Answer::LocalMkdir(made)) = answer else { return };
        for directory in [made.inode, made.inode + 1] {
            self.model.directories.insert(directory, Directory { mtime: time.0, ..Default::default() });
        }
        self.model.link(made.inode, "a", made.inode + 1, time.0);
        self.model.link(parent, name, made.inode, time.0);
        self.record(time.0);
    }

    pub(super) fn rmdir_alone(&mut self, parent: u64, name: &'static str) {
        let Ok(target) = self.model.living(parent, name) else { return };
        let expected = match self.model.directories.get(&target) {
            None => Err(ShardError::NotDirectory),
            Some(directory) if !directory.living.is_empty() => Err(ShardError::NotEmpty),
            Some(_) => Ok(()),
        };
        let (time, answer) =
            self.shard.one(Op::LocalRmdir(pb::LocalRmdir { parent, name: name.into(), target }));
        assert_eq!(answer.map(drop), expected);
        if expected.is_ok() {
            self.model.directories.get_mut(&target).unwrap().removed = true;
            self.model.unlink(parent, name, time.0, true);
            self.record(time.0);
        }
    }

    pub(super) fn move_alone(&mut self, old: (u64, &'static str), new: (u64, &'static str), replace: bool) {
        let Ok(target) = self.model.living(old.0, old.1) else { return };
        if old.0 == new.0 || InodeId(target).is_directory() {
            return;
        }
        let expected =
            self.model.alive(new.0).and_then(|()| self.model.replaceable(new.0, new.1, false, replace));
        let (time, answer) = self.shard.one(Op::LocalMove(pb::LocalMove {
            old_directory: old.0,
            old_name: old.1.into(),
            target,
            new_directory: new.0,
            new_name: new.1.into(),
            replace: choice(replace) as i32,
        }));
        assert_eq!(answer.map(|answer| link(answer).inode), expected.map(|()| target));
        if expected.is_ok() {
            self.model.unlink(old.0, old.1, time.0, false);
            self.model.link(new.0, new.1, target, time.0);
            self.record(time.0);
        }
    }

    pub(super) fn exchange_alone(&mut self, one: (u64, &'static str), other: (u64, &'static str)) {
        let targets = (self.model.living(one.0, one.1), self.model.living(other.0, other.1));
        let (Ok(target), Ok(other_target)) = targets else { return };
        let is_directory = [target, other_target].iter().any(|&inode| InodeId(inode).is_directory());
        if one.0 == other.0 || is_directory {
            return;
        }
        let (time, answer) = self.shard.one(Op::LocalExchange(pb::LocalExchange {
            directory: one.0,
            name: one.1.into(),
            target,
            other_directory: other.0,
            other_name: other.1.into(),
            other_target,
        }));
        let reply = link(answer.unwrap());
        assert_eq!((reply.inode, reply.replaced, reply.created_at), (other_target, target, time.0));
        for ((directory, name), target) in [(one, other_target), (other, target)] {
            self.model.unlink(directory, name, time.0, false);
            self.model.link(directory, name, target, time.0);
        }
        self.record(time.0);
    }
}
