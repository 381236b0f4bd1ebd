//! Attribute changes and read-only operations: walks, listings and reads, of both the present and history.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};
use rand::RngExt;

use super::calls::{GaveUp, refusal};
use super::files::{FileError, one};
use super::workload::{MODE_BITS, OWN_NAMES, SHARED_NAMES, Workload};
use crate::history::{Claim, Edge, Expect, Outcome};
use crate::kernel::MILLISECOND;
use crate::violation::Check;

/// Returns the claim that a name cannot be resolved at an instant, because its directory is no longer
/// readable at that instant or its target was purged.
fn not_kept(edge: Edge, at: Time) -> Claim {
    Claim::AnyOf(vec![Claim::NotKept { directory: edge.directory, at }, Claim::Lost { edge, at }])
}

impl Workload {
    /// Walks one name and records the result as a separate claim.
    pub(super) async fn walk(
        &self,
        edge: &Edge,
        at: Option<Time>,
        attributes: bool,
    ) -> Option<pb::WalkReply> {
        let id = self.begin(format!("walk {edge:?} at {at:?}"), Vec::new());
        let walk = pb::Walk {
            start: edge.directory.0,
            components: vec![edge.name.clone()],
            at: at.map_or(0, |at| at.0),
            want_attributes: attributes,
            ..pb::Walk::default()
        };
        let until = self.calls.patience();
        let answer = self.calls.walk(walk, until).await.map_err(|GaveUp| self.gave_up(id)).ok()?;
        let Ok(ShardAnswer::Walk(reply)) = answer else {
            self.fail(id, &format!("answered {answer:?}"));
            return None;
        };
        self.end_walk(id, edge, at, reply)
    }

    /// Records the result of walking one name.
    fn end_walk(
        &self,
        id: u32,
        edge: &Edge,
        at: Option<Time>,
        reply: pb::WalkReply,
    ) -> Option<pb::WalkReply> {
        let saw = |expect| Claim::Saw { edge: edge.clone(), expect, at };
        let stopped = reply.stopped.as_ref().and_then(|error| ShardError::from_code(error.code));
        let claim = match stopped {
            None => saw(Expect::Is(InodeId(reply.inode))),
            Some(ShardError::NotFound) => match at {
                // The past of a removed directory can still be looked at.
                Some(_) => saw(Expect::Absent),
                None => Claim::AnyOf(vec![saw(Expect::Absent), Claim::Gone(edge.directory)]),
            },
            Some(error) => match at.filter(|_| error == ShardError::Collected) {
                Some(at) => not_kept(edge.clone(), at),
                None => {
                    self.fail(id, &format!("stopped by {error:?}"));
                    return None;
                }
            },
        };
        self.end(id, Outcome::Acknowledged, vec![claim]);
        (stopped.is_none()).then_some(reply)
    }

    /// Looks up one name on every replica of its shard. A replica that is not the leader must not answer from
    /// its own state.
    pub(super) async fn look_everywhere(&self, edge: &Edge) {
        let shard = edge.directory.shard();
        for node in self.calls.replicas_of(shard) {
            let id = self.begin(format!("walk {edge:?} at {node}"), Vec::new());
            let walk = pb::shard_request::Op::Walk(pb::Walk {
                start: edge.directory.0,
                components: vec![edge.name.clone()],
                ..pb::Walk::default()
            });
            match self.calls.shard_at(node, shard, walk).await {
                // The result depends on the coordinator.
                Some(ShardAnswer::Walk(reply)) if reply.locked_by != 0 => {
                    self.end(id, Outcome::Refused, Vec::new());
                }
                Some(ShardAnswer::Walk(reply)) => {
                    self.end_walk(id, edge, None, reply);
                }
                Some(other) => self.fail(id, &format!("answered {other:?}")),
                // The replica is not the leader, or is offline.
                None => self.end(id, Outcome::Refused, Vec::new()),
            }
        }
    }

    pub(super) async fn find(&self, edge: &Edge) -> Option<InodeId> {
        self.walk(edge, None, false).await.map(|reply| InodeId(reply.inode))
    }

    pub(super) async fn read_file(&self) {
        let edge = self.used_edge();
        let Some(reply) = self.walk(&edge, None, true).await else { return };
        let inode = InodeId(reply.inode);
        if !inode.is_file() {
            return;
        }
        let id = self.begin(format!("read {edge:?} {inode}"), Vec::new());
        let until = self.calls.patience();
        let attributes = match reply.attributes {
            Some(attributes) => attributes,
            // The file was moved here from a shard on another host.
            None => {
                let stat = pb::shard_request::Op::Stat(pb::Stat { inode: inode.0, ..pb::Stat::default() });
                match self.calls.read(inode.shard(), stat, until).await {
                    Ok(Ok(ShardAnswer::Stat(pb::StatReply { attributes: Some(attributes) }))) => attributes,
                    Err(GaveUp) => return self.gave_up(id),
                    Ok(Err(ShardError::NotFound)) => return self.purged(id, inode),
                    other => return self.fail(id, &format!("stat answered {other:?}")),
                }
            }
        };
        match self.calls.read_file(inode, attributes.size, until).await {
            Ok(bytes) => {
                if self.common.history.borrow().contents(self.common.seed, attributes.uid) != Some(bytes) {
                    return self.fail_check(Check::Contents, id, "the bytes are not the ones written");
                }
                self.end(id, Outcome::Acknowledged, Vec::new());
            }
            Err(FileError::GaveUp | FileError::Blocks(_)) => self.gave_up(id),
            Err(FileError::Refused(ShardError::NotFound, _)) => self.purged(id, inode),
            Err(FileError::Refused(error, _)) => self.fail(id, &format!("refused with {error:?}")),
            Err(FileError::Wrong(what)) => self.fail_check(Check::Contents, id, &what),
        }
    }

    /// Ends the operation with the claim that the inode was purged.
    fn purged(&self, id: u32, inode: InodeId) {
        self.end(id, Outcome::Acknowledged, vec![Claim::PurgedInode(inode)]);
    }

    pub(super) async fn list_page(&self, id: u32, op: pb::List) -> Option<Result<pb::ListReply, ShardError>> {
        let shard = InodeId(op.directory).shard();
        let directory = op.directory;
        let at = op.at;
        let until = self.calls.patience();
        let gave_up = |GaveUp| self.gave_up(id);
        match self.calls.read(shard, pb::shard_request::Op::List(op), until).await.map_err(gave_up).ok()? {
            Ok(ShardAnswer::List(mut reply)) => {
                for entry in std::mem::take(&mut reply.entries) {
                    let settled = self.calls.settled(entry, directory, at, until).await;
                    reply.entries.extend(settled.map_err(gave_up).ok()?);
                }
                Some(Ok(reply))
            }
            Err(error) => Some(Err(error)),
            Ok(_) => {
                self.fail(id, "another reply to List");
                None
            }
        }
    }

    pub(super) async fn list(&self) {
        let directory = self.directory();
        let at = self.port().chance(30).then(|| self.past());
        let id = self.begin(format!("list {directory} at {at:?}"), Vec::new());
        let op = pb::List {
            directory: directory.0,
            limit: 1000,
            at: at.map_or(0, |at| at.0),
            // Unless this is set, the shard rejects a listing that it cannot answer completely.
            goes_on: at.is_some() && self.port().chance(50),
            ..pb::List::default()
        };
        let Some(answer) = self.list_page(id, op).await else { return };
        let reply = match answer {
            Ok(reply) => reply,
            Err(ShardError::NotFound) if at.is_none() => {
                return self.end(id, Outcome::Acknowledged, vec![Claim::Gone(directory)]);
            }
            // The directory was created after that instant, and the replica has not applied its creation yet.
            Err(ShardError::NotFound) => pb::ListReply::default(),
            Err(error) => match at.filter(|_| error == ShardError::Collected) {
                Some(at) => {
                    return self.end(id, Outcome::Acknowledged, vec![Claim::NotKept { directory, at }]);
                }
                None => return self.fail(id, &format!("refused with {error:?}")),
            },
        };
        let mut names: BTreeMap<Bytes, Expect> = SHARED_NAMES
            .iter()
            .map(|name| Bytes::from_static(name.as_bytes()))
            .chain((0..OWN_NAMES).map(|n| Bytes::from(format!("{}{n}", self.prefix))))
            .map(|name| (name, Expect::Absent))
            .collect();
        for entry in &reply.entries {
            let target = InodeId(entry.target);
            names.insert(entry.name.clone(), Expect::Is(target));
            if target.is_directory() && at.is_none() {
                self.heard_of(target);
            }
        }
        names.retain(|name, _| !reply.unknown.contains(name));
        let claim = |(name, expect)| Claim::Saw { edge: Edge { directory, name }, expect, at };
        self.end(id, Outcome::Acknowledged, names.into_iter().map(claim).collect());
    }

    /// Returns a past instant. It is usually recent, but may be any instant since the cluster was created.
    pub(super) fn past(&self) -> Time {
        let now = self.port().heard();
        let age = self.port().now().max(2);
        let back = match self.port().below(10) {
            0..5 => self.port().random(|rng| rng.random_range(1..MILLISECOND)),
            5..8 => self.port().random(|rng| rng.random_range(1..2_000 * MILLISECOND)),
            _ => self.port().random(|rng| rng.random_range(1..age)),
        };
        Time(now.0.saturating_sub(back))
    }

    pub(super) async fn look_at_the_past(&self) {
        let edge = self.used_edge();
        self.walk(&edge, Some(self.past()), false).await;
    }

    /// Walks a path of several components, across as many hosts as needed. Only the last edge is claimed.
    pub(super) async fn walk_path(&self) {
        let start = if self.port().chance(70) { InodeId::ROOT } else { self.directory() };
        let path: Vec<Bytes> = (0..1 + self.port().below(4)).map(|_| self.name()).collect();
        let at = self.port().chance(30).then(|| self.past());
        let id = self.begin(format!("walk {start} {path:?} at {at:?}"), Vec::new());
        let until = self.calls.patience();
        let mut here = start;
        let mut rest = &path[..];
        let claim = loop {
            let walk = pb::Walk {
                start: here.0,
                components: rest.to_vec(),
                at: at.map_or(0, |at| at.0),
                ..pb::Walk::default()
            };
            let reply = match self.calls.walk(walk, until).await {
                Ok(Ok(ShardAnswer::Walk(reply))) if reply.consumed as usize <= rest.len() => reply,
                Err(GaveUp) => return self.gave_up(id),
                other => return self.fail(id, &format!("answered {other:?}")),
            };
            let (walked, left) = rest.split_at(reply.consumed as usize);
            let reached = InodeId(reply.inode);
            match (&reply.stopped, left.first()) {
                (Some(error), Some(name)) if error.code == ShardError::NotFound.code() => {
                    let edge = Edge { directory: reached, name: name.clone() };
                    let absent = Claim::Saw { edge, expect: Expect::Absent, at };
                    break Some(match at {
                        Some(_) => absent,
                        None => Claim::AnyOf(vec![absent, Claim::Gone(reached)]),
                    });
                }
                (Some(error), Some(name)) if error.code == ShardError::Collected.code() => {
                    let edge = Edge { directory: reached, name: name.clone() };
                    break at.map(|at| not_kept(edge, at));
                }
                (Some(error), Some(_)) if error.code == ShardError::NotDirectory.code() => {
                    if reached.is_directory() {
                        return self.fail(id, "a directory is said to be none");
                    }
                    break None;
                }
                (None, _) => {}
                other => return self.fail(id, &format!("stopped by {other:?}")),
            }
            if let (None, Some(name)) = (left.first(), walked.last()) {
                let edge = Edge { directory: InodeId(reply.directory), name: name.clone() };
                break Some(Claim::Saw { edge, expect: Expect::Is(reached), at });
            }
            if walked.is_empty() {
                return self.fail(id, "a walk does not get on");
            }
            (here, rest) = (reached, left);
        };
        self.end(id, Outcome::Acknowledged, Vec::from_iter(claim));
    }

    // ---- attributes ----

    /// Sets the mode of an inode to the operation's number, or reads its current or a past mode.
    pub(super) async fn attributes_of(&self) {
        let edge = self.used_edge();
        let Some(inode) = self.find(&edge).await else { return };
        match self.port().below(4) {
            0 | 1 => self.set_mode(inode).await,
            2 => self.look_at_mode(inode, None).await,
            _ => self.look_at_mode(inode, Some(self.past())).await,
        }
    }

    async fn set_mode(&self, inode: InodeId) {
        let until = self.calls.patience();
        let kept = self.has_past(inode, until).await;
        let set = |at| vec![Claim::Set { inode, at, kept }];
        let id = self.begin(format!("set mode of {inode}"), set(None));
        let op =
            pb::SetAttributes { inode: inode.0, mode: Some(id & MODE_BITS), ..pb::SetAttributes::default() };
        let written = self.calls.write(inode.shard(), vec![Op::SetAttributes(op)], until).await;
        let Ok(Ok(result)) = written.map(one) else { return self.gave_up(id) };
        match refusal(&result) {
            None => {
                self.end(id, Outcome::Acknowledged, set(Some(Time(result.time))));
                if self.port().chance(50) {
                    self.look_at_mode(inode, Some(Time(result.time - 1))).await;
                }
            }
            Some(ShardError::NotFound) => {
                let claims = vec![Claim::Gone(inode), Claim::PurgedInode(inode)];
                self.refused(id, Claim::AnyOf(claims));
            }
            Some(error) => self.fail(id, &format!("refused with {error:?}")),
        }
    }

    async fn look_at_mode(&self, inode: InodeId, at: Option<Time>) {
        let id = self.begin(format!("stat {inode} at {at:?}"), Vec::new());
        match self.attributes_at(inode, at, self.calls.patience()).await {
            Ok(Some(attributes)) => {
                let mode = attributes.mode;
                let claim = match at {
                    Some(at) => Claim::ModeAt { inode, mode, at },
                    None => Claim::Mode { inode, mode },
                };
                self.end(id, Outcome::Acknowledged, vec![claim]);
            }
            // The inode was created after that instant, and the replica has not applied its creation yet.
            Ok(None) if at.is_some() => self.end(id, Outcome::Acknowledged, Vec::new()),
            Ok(None) => self.purged(id, inode),
            Err(Some(what)) => self.fail(id, &what),
            Err(None) => self.gave_up(id),
        }
    }

    /// Returns whether the inode's shard is known to be at the level that keeps history. The result may be
    /// false even if it is.
    pub(super) async fn has_past(&self, inode: InodeId, until: u64) -> bool {
        let found = self.attributes_at(inode, None, until).await;
        matches!(found, Ok(Some(attributes)) if attributes.changed_at != 0)
    }

    /// Returns an inode's attributes, or `Ok(None)` if the inode does not exist. `Err(None)` means that there
    /// was no reply.
    async fn attributes_at(
        &self,
        inode: InodeId,
        at: Option<Time>,
        until: u64,
    ) -> Result<Option<pb::Attributes>, Option<String>> {
        let stat = pb::Stat { inode: inode.0, at: at.map_or(0, |at| at.0) };
        match self.calls.read(inode.shard(), pb::shard_request::Op::Stat(stat), until).await {
            Ok(Ok(ShardAnswer::Stat(pb::StatReply { attributes }))) => Ok(attributes),
            Ok(Err(ShardError::NotFound)) => Ok(None),
            Err(GaveUp) => Err(None),
            other => Err(Some(format!("answered {other:?}"))),
        }
    }
}
