//! Operations that involve several directories: creating and removing directories, and moving entries.

use bytes::Bytes;
use eggs_proto::pb::crossdir_reply::Result as CrossdirAnswer;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::{CrossdirError, InodeId, Time, pb};

use super::alone::DirectoryOpRoute;
use super::calls::GaveUp;
use super::workload::{DIRECTORIES_MAX, Workload};
use crate::history::{Claim, Edge, Expect, Outcome};

impl Workload {
    pub(super) fn heard_of(&self, directory: InodeId) {
        let mut directories = self.common.directories.borrow_mut();
        if !directories.contains(&directory) && directory != InodeId::ROOT {
            directories.push(directory);
        }
    }

    /// Sends the operation `id`. If there is no reply, ends the operation and returns `None`.
    async fn cross(
        &self,
        id: u32,
        op: Op,
        way: DirectoryOpRoute,
    ) -> Option<Result<CrossdirAnswer, CrossdirError>> {
        self.calls.cross(op, way, self.calls.patience()).await.map_err(|GaveUp| self.gave_up(id)).ok()
    }

    /// Ends an operation that failed to create its directory.
    fn not_made(&self, id: u32, edge: Edge, answer: Result<CrossdirAnswer, CrossdirError>) {
        match answer {
            Err(CrossdirError::Exists) => {
                self.refused(id, Claim::Saw { edge, expect: Expect::Present, at: None });
            }
            Err(CrossdirError::NotFound) => self.refused(id, Claim::Gone(edge.directory)),
            other => self.fail(id, &format!("answered {other:?}")),
        }
    }

    pub(super) async fn mkdir(&self) {
        if self.common.directories.borrow().len() >= DIRECTORIES_MAX {
            return self.rmdir().await;
        }
        if let Some(made) = self.make(self.edge(), DirectoryOpRoute::Any).await {
            self.heard_of(made);
        }
    }

    /// Creates a directory. Returns `None` if the request was rejected or its outcome is unknown.
    pub(super) async fn make(&self, edge: Edge, way: DirectoryOpRoute) -> Option<InodeId> {
        let id = self.begin(format!("mkdir {edge:?}"), Self::born_unknown(&edge));
        let op = Op::Mkdir(pb::Mkdir {
            parent: edge.directory.0,
            name: edge.name.clone(),
            attributes: Some(pb::NewAttributes { mode: 0o755, uid: id, gid: 0, mtime: None }),
            ..pb::Mkdir::default()
        });
        let answer = self.cross(id, op, way).await?;
        match answer {
            Ok(CrossdirAnswer::Mkdir(made)) => {
                let target = InodeId(made.inode);
                let at = Some(Time(made.created_at));
                let born = Claim::Born { edge: edge.clone(), target: Some(target), at };
                self.end(id, Outcome::Acknowledged, vec![born]);
                return Some(target);
            }
            other => self.not_made(id, edge, other),
        }
        None
    }

    /// Creates two or three nested directories in one request.
    pub(super) async fn mkdir_path(&self) {
        if self.common.directories.borrow().len() + 2 >= DIRECTORIES_MAX {
            return self.rmdir().await;
        }
        let edge = self.edge();
        let below = 1 + self.port().below(2);
        let names: Vec<Bytes> =
            std::iter::once(edge.name.clone()).chain((0..below).map(|_| self.name())).collect();
        let id = self.begin(format!("mkdir {edge:?} and below {names:?}"), Self::born_unknown(&edge));
        self.common.history.borrow_mut().begun(id).below = below;
        let attributes = Some(pb::NewAttributes { mode: 0o755, uid: id, gid: 0, mtime: None });
        let op = Op::MkdirPath(pb::MkdirPath {
            parent: edge.directory.0,
            names: names.clone(),
            on_the_way: attributes,
            attributes,
        });
        let Some(answer) = self.cross(id, op, DirectoryOpRoute::Any).await else { return };
        match answer {
            Ok(CrossdirAnswer::MkdirPath(made)) if made.inodes.len() == names.len() => {
                let at = Some(Time(made.created_at));
                let mut claims = Vec::new();
                let mut parent = edge.directory;
                for (name, &inode) in names.iter().zip(&made.inodes) {
                    let edge = Edge { directory: parent, name: name.clone() };
                    let target = InodeId(inode);
                    self.heard_of(target);
                    // The lower directories were linked into their parents earlier, while no client could see
                    // them.
                    claims.push(if claims.is_empty() {
                        Claim::Born { edge, target: Some(target), at }
                    } else {
                        Claim::Saw { edge, expect: Expect::Is(target), at }
                    });
                    parent = target;
                }
                self.end(id, Outcome::Acknowledged, claims);
            }
            other => self.not_made(id, edge, other),
        }
    }

    pub(super) async fn rmdir(&self) {
        let edge = if self.port().chance(80) { self.used_directory() } else { self.used_edge() };
        let Some(target) = self.find(&edge).await.filter(|target| target.is_directory()) else { return };
        if self.remove((edge, target), DirectoryOpRoute::Any).await.is_some() && self.port().chance(80) {
            self.common.directories.borrow_mut().retain(|&other| other != target);
        }
    }

    /// Removes a directory. Returns the instant of its death if the removal was acknowledged.
    pub(super) async fn remove(
        &self,
        (edge, target): (Edge, InodeId),
        way: DirectoryOpRoute,
    ) -> Option<Time> {
        let id = self.begin_remove(&edge, target);
        let op = rmdir_of(&edge, target);
        let answer = self.cross(id, op, way).await?;
        self.end_remove(id, &edge, target, answer)
    }

    pub(super) fn begin_remove(&self, edge: &Edge, target: InodeId) -> u32 {
        let died = Claim::Died { edge: edge.clone(), target: Some(target), at: None, owned: true };
        let id = self.begin(format!("rmdir {edge:?} {target}"), vec![died]);
        self.common.history.borrow_mut().begun(id).removes = Some(target);
        id
    }

    pub(super) fn end_remove(
        &self,
        id: u32,
        edge: &Edge,
        target: InodeId,
        answer: Result<CrossdirAnswer, CrossdirError>,
    ) -> Option<Time> {
        let saw = |expect| Claim::Saw { edge: edge.clone(), expect, at: None };
        let claim = match answer {
            Ok(CrossdirAnswer::Rmdir(removed)) => {
                let died_at = Time(removed.died_at);
                let died =
                    Claim::Died { edge: edge.clone(), target: Some(target), at: Some(died_at), owned: true };
                self.end(id, Outcome::Acknowledged, vec![died]);
                return Some(died_at);
            }
            Err(CrossdirError::NotEmpty) => Claim::NotEmpty(target),
            Err(CrossdirError::NotFound) => {
                Claim::AnyOf(vec![Claim::Gone(target), Claim::Gone(edge.directory), saw(Expect::Absent)])
            }
            // At one of the two steps, the directory had a different name or parent.
            Err(CrossdirError::Changed) => saw(Expect::IsNot(target)),
            other => {
                self.fail(id, &format!("answered {other:?}"));
                return None;
            }
        };
        self.refused(id, claim);
        None
    }

    /// Returns the claims that the two names have swapped their inodes at `at`.
    pub(super) fn exchanged(one: &(Edge, InodeId), other: &(Edge, InodeId), at: Option<Time>) -> Vec<Claim> {
        let of = |(edge, target): &(Edge, InodeId), new: InodeId| {
            let died = Claim::Died { edge: edge.clone(), target: Some(*target), at, owned: false };
            [died, Claim::Born { edge: edge.clone(), target: Some(new), at }]
        };
        of(one, other.1).into_iter().chain(of(other, one.1)).collect()
    }

    pub(super) async fn exchange(&self) {
        let pick = || if self.port().chance(40) { self.used_directory() } else { self.used_edge() };
        let one = pick();
        let other = pick();
        if one == other {
            return;
        }
        let Some(target) = self.find(&one).await else { return };
        let Some(other_target) = self.find(&other).await else { return };
        if target == other_target {
            return;
        }
        let one = (one, target);
        let other = (other, other_target);
        if one.0.directory == other.0.directory {
            return self.exchange_within(one, other).await;
        }
        let directories = [one.0.directory, other.0.directory];
        if directories.contains(&target) || directories.contains(&other_target) {
            return;
        }
        let id = self.begin(format!("exchange {one:?} and {other:?}"), Self::exchanged(&one, &other, None));
        let op = Op::Exchange(pb::ExchangeAcross {
            directory: one.0.directory.0,
            name: one.0.name.clone(),
            target: target.0,
            other_directory: other.0.directory.0,
            other_name: other.0.name.clone(),
            other_target: other_target.0,
        });
        let Some(answer) = self.cross(id, op, DirectoryOpRoute::Any).await else { return };
        let saw = |edge: &Edge, expect| Claim::Saw { edge: edge.clone(), expect, at: None };
        let claim = match answer {
            Ok(CrossdirAnswer::Exchange(reply)) => {
                let claims = Self::exchanged(&one, &other, Some(Time(reply.exchanged_at)));
                return self.end(id, Outcome::Acknowledged, claims);
            }
            Err(CrossdirError::NotFound) => Claim::AnyOf(vec![
                saw(&one.0, Expect::Absent),
                saw(&other.0, Expect::Absent),
                Claim::Gone(one.0.directory),
                Claim::Gone(other.0.directory),
                Claim::Gone(target),
                Claim::Gone(other_target),
            ]),
            Err(CrossdirError::Changed) => Claim::AnyOf(vec![
                saw(&one.0, Expect::IsNot(target)),
                saw(&other.0, Expect::IsNot(other_target)),
            ]),
            Err(CrossdirError::Loop) if target.is_directory() || other_target.is_directory() => {
                let into = vec![other.0.directory, one.0.directory];
                Claim::Loop { moved: vec![target, other_target], into }
            }
            other => return self.fail(id, &format!("answered {other:?}")),
        };
        self.refused(id, claim);
    }

    pub(super) async fn move_entry(&self) {
        let old = if self.port().chance(40) { self.used_directory() } else { self.used_edge() };
        let new = self.edge();
        if old.directory == new.directory {
            return self.rename().await;
        }
        let Some(target) = self.find(&old).await else { return };
        if target == new.directory || target == old.directory {
            return;
        }
        self.move_to((old, target), new, self.replace(), DirectoryOpRoute::Any).await;
    }

    /// Moves an entry to another directory. Returns whether the move was acknowledged.
    pub(super) async fn move_to(
        &self,
        (old, target): (Edge, InodeId),
        new: Edge,
        replace: pb::Replace,
        way: DirectoryOpRoute,
    ) -> bool {
        let died = Claim::Died { edge: old.clone(), target: Some(target), at: None, owned: false };
        let born = Claim::Born { edge: new.clone(), target: Some(target), at: None };
        let both = vec![died.clone(), born.clone()];
        let id = self.begin(format!("move {old:?} {target} to {new:?} {replace:?}"), both);
        let op = Op::Move(pb::Move {
            old_directory: old.directory.0,
            old_name: old.name.clone(),
            target: target.0,
            new_directory: new.directory.0,
            new_name: new.name.clone(),
            replace: replace.into(),
            replaced_directory: 0,
        });
        let Some(answer) = self.cross(id, op, way).await else { return false };
        let saw = |edge: &Edge, expect| Claim::Saw { edge: edge.clone(), expect, at: None };
        let gone = |directory| Claim::Gone(directory);
        let claim = match answer {
            Ok(CrossdirAnswer::Move(_)) => {
                self.end(id, Outcome::Acknowledged, vec![died, born]);
                return true;
            }
            Err(CrossdirError::NotFound) => Claim::AnyOf(vec![
                saw(&old, Expect::Absent),
                gone(old.directory),
                gone(new.directory),
                gone(target),
            ]),
            Err(CrossdirError::Changed) => saw(&old, Expect::IsNot(target)),
            Err(CrossdirError::Exists) => saw(&new, Expect::Present),
            Err(CrossdirError::IsDirectory) => saw(&new, Expect::Directory),
            Err(CrossdirError::NotDirectory) => saw(&new, Expect::File),
            Err(CrossdirError::Loop) if target.is_directory() => {
                Claim::Loop { moved: vec![target], into: vec![new.directory] }
            }
            other => {
                self.fail(id, &format!("answered {other:?}"));
                return false;
            }
        };
        self.refused(id, claim);
        false
    }
}

pub(super) fn rmdir_of(edge: &Edge, target: InodeId) -> Op {
    let parent = edge.directory.0;
    let name = edge.name.clone();
    let target = target.0;
    Op::Rmdir(pb::Rmdir { parent, name, target })
}
