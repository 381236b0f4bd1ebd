//! Single-shard operations: putting, unlinking and renaming files.

use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as WriteAnswer;
use eggs_proto::{InodeId, ShardError, SpecialFile, Time, pb};

use super::calls::{GaveUp, refusal};
use super::files::{FileError, NewFile, one as one_of};
use super::workload::{FILE_BYTES_MAX, SMALL_BYTES_MAX, Workload};
use crate::history::{Claim, Edge, Expect, Outcome, contents};

impl Workload {
    pub(super) fn set_size(&self, id: u32, size: usize) {
        self.common.history.borrow_mut().begun(id).size = size as u32;
    }

    pub(super) fn attributes(id: u32) -> pb::NewAttributes {
        pb::NewAttributes { mode: 0o644, uid: id, gid: 0, mtime: None }
    }

    pub(super) fn small(&self, id: u32, edge: &Edge, replace: pb::Replace) -> Op {
        // Some files are pipes, once all shards support them.
        let is_pipe = id.is_multiple_of(8) && self.common.raised_at.get().is_some();
        // Other files are placeholders, even before the upgrade. A shard below the required level creates
        // empty files instead.
        let placeholder = !is_pipe && id.is_multiple_of(3);
        let size = if is_pipe || placeholder { 0 } else { self.port().below(SMALL_BYTES_MAX + 1) };
        self.set_size(id, size);
        Op::PutSmall(pb::PutSmall {
            directory: edge.directory.0,
            name: edge.name.clone(),
            bytes: contents(self.common.seed, id, size as u32).into(),
            symlink: false,
            attributes: Some(Self::attributes(id)),
            replace: replace.into(),
            special_file: if is_pipe { SpecialFile::Fifo as u32 } else { 0 },
            placeholder,
            ..pb::PutSmall::default()
        })
    }

    pub(super) fn born_unknown(edge: &Edge) -> Vec<Claim> {
        vec![Claim::Born { edge: edge.clone(), target: None, at: None }]
    }

    pub(super) fn linked(&self, id: u32, edge: &Edge, link: &pb::LinkReply, time: u64) {
        let target = InodeId(link.inode);
        if link.created_at != time {
            self.fail(id, "its reply has two instants");
        }
        let at = Some(Time(time));
        let mut claims = vec![Claim::Born { edge: edge.clone(), target: Some(target), at }];
        if link.replaced != 0 {
            let replaced = Some(InodeId(link.replaced));
            claims.insert(0, Claim::Died { edge: edge.clone(), target: replaced, at, owned: true });
        }
        self.end(id, Outcome::Acknowledged, claims);
    }

    /// Sends a write for the operation `id`. If there is no result, ends the operation and returns `None`.
    pub(super) async fn write_one(
        &self,
        id: u32,
        directory: InodeId,
        op: Op,
        until: u64,
    ) -> Option<pb::WriteResult> {
        match self.calls.write(directory.shard(), vec![op], until).await.map(one_of) {
            Ok(Ok(result)) => return Some(result),
            Ok(Err(_)) => self.fail(id, "not one answer"),
            Err(GaveUp) => self.gave_up(id),
        }
        None
    }

    pub(super) async fn put_small(&self) {
        self.put_small_at(self.edge(), self.replace()).await;
    }

    pub(super) async fn put_small_at(&self, edge: Edge, replace: pb::Replace) {
        let id = self.begin(format!("put small {edge:?} {replace:?}"), Self::born_unknown(&edge));
        let op = self.small(id, &edge, replace);
        let until = self.calls.patience();
        let Ok(results) = self.calls.write(edge.directory.shard(), vec![op], until).await else {
            return self.gave_up(id);
        };
        self.end_put(id, &edge, results.into_iter().next().unwrap_or_default());
    }

    pub(super) fn end_put(&self, id: u32, edge: &Edge, result: pb::WriteResult) {
        match (refusal(&result), result.result) {
            (Some(error), _) => self.end_refused(id, edge, error, Time(result.time)),
            (None, Some(WriteAnswer::Link(link))) => self.linked(id, edge, &link, result.time),
            (None, other) => self.fail(id, &format!("answered {other:?}")),
        }
    }

    pub(super) async fn put_file(&self) {
        let edge = self.edge();
        let replace = self.replace();
        let size = 1 + match self.port().below(3) {
            0 => self.port().below(6000),
            _ => self.port().below(FILE_BYTES_MAX),
        };
        let abandon_after = self.port().chance(10).then(|| 1 + self.port().below(3));
        let id = self.begin(format!("put {edge:?} {replace:?} {size} bytes"), Self::born_unknown(&edge));
        self.set_size(id, size);
        let bytes = contents(self.common.seed, id, size as u32);
        let file = NewFile {
            directory: edge.directory,
            name: edge.name.clone(),
            replace,
            attributes: Self::attributes(id),
            contents: &bytes,
            abandon_after,
        };
        match self.calls.write_file(&file, self.calls.patience()).await {
            Ok(Some((link, time))) => self.linked(id, &edge, &link, time),
            Ok(None) => self.end(id, Outcome::Refused, Vec::new()),
            Err(FileError::GaveUp) => self.gave_up(id),
            Err(FileError::Refused(error, time)) => self.end_refused(id, &edge, error, Time(time)),
            // Too many disks are offline, so the file stays unpublished.
            Err(FileError::Blocks(_)) => self.end(id, Outcome::Refused, Vec::new()),
            Err(FileError::Wrong(what)) => self.fail(id, &what),
        }
    }

    /// Sends several operations to one shard in a single request.
    pub(super) async fn batch(&self) {
        let directory = self.directory();
        let until = self.calls.patience();
        let mut ids = Vec::new();
        let mut ops = Vec::new();
        for _ in 0..2 + self.port().below(4) {
            let edge = Edge { directory, name: self.name() };
            let replace = self.replace();
            let what = format!("put small {edge:?} {replace:?} in a batch");
            let id = self.begin(what, Self::born_unknown(&edge));
            ops.push(self.small(id, &edge, replace));
            ids.push((id, edge));
        }
        match self.calls.write(directory.shard(), ops, until).await {
            Ok(results) if results.len() == ids.len() => {
                for ((id, edge), result) in ids.iter().zip(results) {
                    self.end_put(*id, edge, result);
                }
            }
            Ok(_) => self.fail(ids[0].0, "a batch has another number of answers"),
            Err(GaveUp) => {
                for (id, _) in &ids {
                    self.gave_up(*id);
                }
            }
        }
    }

    pub(super) async fn unlink(&self) {
        let edge = self.used_edge();
        let expected = if self.port().chance(50) {
            self.find(&edge).await.filter(|target| !target.is_directory())
        } else {
            None
        };
        self.unlink_edge(&edge, expected).await;
    }

    pub(super) async fn unlink_edge(&self, edge: &Edge, expected: Option<InodeId>) {
        let id = self.begin_unlink(edge, expected);
        let op = unlink_of(edge, expected);
        let until = self.calls.patience();
        let Some(result) = self.write_one(id, edge.directory, op, until).await else { return };
        self.end_unlink(id, edge, expected, result);
    }

    pub(super) fn begin_unlink(&self, edge: &Edge, expected: Option<InodeId>) -> u32 {
        let died = Claim::Died { edge: edge.clone(), target: expected, at: None, owned: true };
        self.begin(format!("unlink {edge:?} expecting {expected:?}"), vec![died])
    }

    pub(super) fn end_unlink(
        &self,
        id: u32,
        edge: &Edge,
        expected: Option<InodeId>,
        result: pb::WriteResult,
    ) {
        let at = Some(Time(result.time));
        let saw = |expect| Claim::Saw { edge: edge.clone(), expect, at };
        match (refusal(&result), result.result) {
            // The name was a hard link. Updating the link's mark is left to the janitor.
            (None, Some(WriteAnswer::Link(link))) if InodeId(link.replaced).is_link() => {
                self.end(id, Outcome::Acknowledged, Vec::new());
            }
            (None, Some(WriteAnswer::Done(_))) => {
                let died = Claim::Died { edge: edge.clone(), target: expected, at, owned: true };
                self.end(id, Outcome::Acknowledged, vec![died]);
            }
            (Some(ShardError::NotFound), _) => {
                let gone = Claim::Gone(edge.directory);
                self.refused(id, Claim::AnyOf(vec![saw(Expect::Absent), gone]));
            }
            (Some(ShardError::Changed), _) => {
                let expect = expected.map_or(Expect::Absent, Expect::IsNot);
                self.refused(id, saw(expect));
            }
            (Some(error), _) => self.end_refused(id, edge, error, Time(result.time)),
            (None, other) => self.fail(id, &format!("answered {other:?}")),
        }
    }

    pub(super) async fn rename(&self) {
        let old = self.used_edge();
        let new = Edge { directory: old.directory, name: self.name() };
        if old == new {
            return;
        }
        let replace = self.replace();
        let died = Claim::Died { edge: old.clone(), target: None, at: None, owned: false };
        let born = Claim::Born { edge: new.clone(), target: None, at: None };
        let id = self.begin(format!("rename {old:?} to {new:?} {replace:?}"), vec![died, born]);
        let op = Op::Rename(pb::Rename {
            directory: old.directory.0,
            old_name: old.name.clone(),
            new_name: new.name.clone(),
            replace: replace.into(),
        });
        let until = self.calls.patience();
        let Some(result) = self.write_one(id, old.directory, op, until).await else { return };
        let at = Some(Time(result.time));
        match (refusal(&result), result.result) {
            (None, Some(WriteAnswer::Link(link))) => {
                let target = Some(InodeId(link.inode));
                let mut claims = vec![Claim::Died { edge: old, target, at, owned: false }];
                if link.replaced != 0 {
                    let replaced = Some(InodeId(link.replaced));
                    claims.push(Claim::Died { edge: new.clone(), target: replaced, at, owned: true });
                }
                claims.push(Claim::Born { edge: new, target, at });
                self.end(id, Outcome::Acknowledged, claims);
            }
            (Some(ShardError::NotFound), _) => {
                let absent = Claim::Saw { edge: old.clone(), expect: Expect::Absent, at };
                self.refused(id, Claim::AnyOf(vec![absent, Claim::Gone(old.directory)]));
            }
            (Some(ShardError::NotDirectory), _) => {
                self.refused(id, Claim::Saw { edge: new, expect: Expect::File, at });
            }
            (Some(error), _) => self.end_refused(id, &new, error, Time(result.time)),
            (None, other) => self.fail(id, &format!("answered {other:?}")),
        }
    }

    /// Exchanges two names in the same directory.
    pub(super) async fn exchange_within(&self, one: (Edge, InodeId), other: (Edge, InodeId)) {
        let directory = one.0.directory;
        // The exchange applies to whatever the names lead to by then, so the claims leave the targets open.
        let what = format!("exchange {:?} and {:?}", one.0, other.0);
        let unknown = |edge: &Edge| {
            let died = Claim::Died { edge: edge.clone(), target: None, at: None, owned: false };
            [died, Claim::Born { edge: edge.clone(), target: None, at: None }]
        };
        let claims = unknown(&one.0).into_iter().chain(unknown(&other.0)).collect();
        let id = self.begin(what, claims);
        let op = Op::Exchange(pb::Exchange {
            directory: directory.0,
            name: one.0.name.clone(),
            other_name: other.0.name.clone(),
            ..pb::Exchange::default()
        });
        let until = self.calls.patience();
        let Some(result) = self.write_one(id, directory, op, until).await else { return };
        let at = Some(Time(result.time));
        let absent = |edge: &Edge| Claim::Saw { edge: edge.clone(), expect: Expect::Absent, at };
        match (refusal(&result), result.result) {
            (None, Some(WriteAnswer::Link(link))) => {
                let now = (InodeId(link.replaced), InodeId(link.inode));
                let claims = Self::exchanged(&(one.0, now.0), &(other.0, now.1), at);
                self.end(id, Outcome::Acknowledged, claims);
            }
            (Some(ShardError::NotFound), _) => {
                let claims = vec![absent(&one.0), absent(&other.0), Claim::Gone(directory)];
                self.refused(id, Claim::AnyOf(claims));
            }
            (Some(error), _) => self.end_refused(id, &one.0, error, Time(result.time)),
            (None, other) => self.fail(id, &format!("answered {other:?}")),
        }
    }
}

pub(super) fn unlink_of(edge: &Edge, expected: Option<InodeId>) -> Op {
    Op::Unlink(pb::Unlink {
        directory: edge.directory.0,
        name: edge.name.clone(),
        expected: expected.map_or(0, |expected| expected.0),
        ..Default::default()
    })
}
