//! Undeletes and purges dead entries.

use eggs_proto::pb::crossdir_reply::Result as CrossdirAnswer;
use eggs_proto::pb::crossdir_request::Op as CrossdirOp;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as WriteAnswer;
use eggs_proto::{CrossdirError, InodeId, ShardError, Time, pb};

use super::calls::{GaveUp, refusal};
use super::workload::{SHARED_NAMES, Workload};
use crate::history::{Claim, Death, Edge, Expect, Outcome};

/// The reason why a shard or the coordinator rejected an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeadEntryRejection {
    NotFound,
    Exists,
    NotEmpty,
    NotOwned,
}

impl DeadEntryRejection {
    fn by_shard(error: ShardError) -> Option<DeadEntryRejection> {
        match error {
            ShardError::NotFound => Some(DeadEntryRejection::NotFound),
            ShardError::Exists => Some(DeadEntryRejection::Exists),
            ShardError::NotOwned => Some(DeadEntryRejection::NotOwned),
            _ => None,
        }
    }

    fn by_coordinator(error: CrossdirError) -> Option<DeadEntryRejection> {
        match error {
            CrossdirError::NotFound => Some(DeadEntryRejection::NotFound),
            CrossdirError::Exists => Some(DeadEntryRejection::Exists),
            CrossdirError::NotEmpty => Some(DeadEntryRejection::NotEmpty),
            CrossdirError::NotOwned => Some(DeadEntryRejection::NotOwned),
            _ => None,
        }
    }
}

impl Workload {
    /// Returns a random dead entry of a random directory, usually one that owns its inode.
    async fn death(&self) -> Option<Death> {
        let directory = self.directory();
        let deaths = self.deaths(directory).await?;
        let owned: Vec<&Death> = deaths.iter().filter(|death| death.owned).collect();
        if !owned.is_empty() && self.port().chance(85) {
            return Some(owned[self.port().below(owned.len())].clone());
        }
        (!deaths.is_empty()).then(|| deaths[self.port().below(deaths.len())].clone())
    }

    /// Returns whether this client may use the name. A client's own names are never changed by other clients.
    fn may_have(&self, edge: &Edge) -> bool {
        self.is_own(edge) || SHARED_NAMES.iter().any(|name| edge.name == name.as_bytes())
    }

    pub(super) async fn undelete(&self) {
        let Some(death) = self.death().await else { return };
        let same = self.port().chance(60) && self.may_have(&death.edge);
        let new = if same { death.edge.clone() } else { self.edge() };
        if new.directory != death.target {
            self.undelete_as(death, new).await;
        }
    }

    pub(super) async fn undelete_as(&self, death: Death, new: Edge) {
        let target = death.target;
        let born = |at| Claim::Born { edge: new.clone(), target: Some(target), at };
        let id = self.begin(format!("undelete {death:?} as {new:?}"), vec![born(None)]);
        let directory = death.edge.directory;
        let name = death.edge.name.clone();
        let died_at = death.died_at.0;
        let until = self.calls.patience();
        let (answer, at) = if new.directory == directory && !target.is_directory() {
            let op = Op::Undelete(pb::Undelete {
                directory: directory.0,
                name,
                died_at,
                target: target.0,
                new_name: new.name.clone(),
            });
            let Some(result) = self.write_one(id, directory, op, until).await else { return };
            let time = Time(result.time);
            match (refusal(&result), result.result) {
                (None, Some(WriteAnswer::Link(link))) => (Ok(Time(link.created_at)), Some(time)),
                // The shard returned transient errors until the deadline, so the undelete did not happen.
                (Some(ShardError::Locked), _) => return self.end(id, Outcome::Refused, Vec::new()),
                (Some(error), _) => {
                    (Err((DeadEntryRejection::by_shard(error), format!("{error:?}"))), Some(time))
                }
                (None, other) => return self.fail(id, &format!("answered {other:?}")),
            }
        } else {
            let op = CrossdirOp::UndeleteInode(pb::UndeleteInode {
                directory: directory.0,
                name,
                died_at,
                target: target.0,
                new_directory: new.directory.0,
                new_name: new.name.clone(),
            });
            match self.calls.crossdir(op, until).await {
                Ok(Ok(CrossdirAnswer::UndeleteInode(reply))) => (Ok(Time(reply.created_at)), None),
                Ok(Err(error)) => {
                    (Err((DeadEntryRejection::by_coordinator(error), format!("{error:?}"))), None)
                }
                Err(GaveUp) => return self.gave_up(id),
                other => return self.fail(id, &format!("answered {other:?}")),
            }
        };
        match answer {
            Ok(at) => {
                if target.is_directory() {
                    self.heard_of(target);
                }
                self.end(id, Outcome::Acknowledged, vec![born(Some(at))]);
            }
            Err((Some(DeadEntryRejection::Exists), _)) => {
                self.refused(id, Claim::Saw { edge: new, expect: Expect::Present, at });
            }
            Err((Some(DeadEntryRejection::NotFound), _)) => {
                // A directory that was moved away may have died, and been purged, elsewhere.
                let purged = Claim::PurgedInode(target);
                let claims = vec![Claim::Gone(new.directory), Claim::NoDeath(death), purged];
                self.refused(id, Claim::AnyOf(claims));
            }
            Err((Some(DeadEntryRejection::NotOwned), _)) => self.refused(id, Claim::NotOwned(death)),
            Err((_, error)) => self.fail(id, &format!("refused with {error}")),
        }
    }

    pub(super) async fn purge(&self) {
        let Some(death) = self.death().await else { return };
        let target = death.target;
        // Read the inode's creator now, because that is impossible after the purge.
        let stat = pb::shard_request::Op::Stat(pb::Stat { inode: target.0, ..pb::Stat::default() });
        let until = self.calls.patience();
        let maker = match self.calls.read(target.shard(), stat, until).await {
            Ok(Ok(ShardAnswer::Stat(pb::StatReply { attributes: Some(attributes) }))) => Some(attributes.uid),
            Ok(Err(ShardError::NotFound)) => None,
            _ => return,
        };
        let noted = self.has_past(death.edge.directory, until).await;
        let purged = Claim::Purged { death: death.clone(), maker, noted, collected: None };
        let id = self.begin(format!("purge {death:?}"), vec![purged.clone()]);
        let directory = death.edge.directory;
        let name = death.edge.name.clone();
        let died_at = death.died_at.0;
        let local = !death.owned || (!target.is_directory() && target.shard() == directory.shard());
        let answer = if local {
            let purge = pb::Purge {
                directory: directory.0,
                name,
                died_at,
                target: target.0,
                owned: death.owned,
                removal: None,
            };
            let op = Op::Purge(purge);
            let Some(result) = self.write_one(id, directory, op, until).await else { return };
            match (refusal(&result), result.result) {
                (None, Some(WriteAnswer::Done(_))) => Ok(()),
                (Some(ShardError::Locked), _) => return self.end(id, Outcome::Refused, Vec::new()),
                (Some(error), _) => Err((DeadEntryRejection::by_shard(error), format!("{error:?}"))),
                (None, other) => return self.fail(id, &format!("answered {other:?}")),
            }
        } else {
            let directory = directory.0;
            let target = target.0;
            let op = pb::PurgeInode { directory, name, died_at, target, removal: None };
            match self.calls.crossdir(CrossdirOp::PurgeInode(op), until).await {
                Ok(Ok(CrossdirAnswer::PurgeInode(_))) => Ok(()),
                Ok(Err(error)) => Err((DeadEntryRejection::by_coordinator(error), format!("{error:?}"))),
                Err(GaveUp) => return self.gave_up(id),
                other => return self.fail(id, &format!("answered {other:?}")),
            }
        };
        let claim = match answer {
            Ok(()) => return self.end(id, Outcome::Acknowledged, vec![purged]),
            Err((Some(DeadEntryRejection::NotFound), _)) => Claim::NoDeath(death),
            Err((Some(DeadEntryRejection::NotOwned), _)) => Claim::NotOwned(death),
            Err((Some(DeadEntryRejection::NotEmpty), _)) => Claim::HadDead(target),
            Err((_, error)) => return self.fail(id, &format!("refused with {error}")),
        };
        self.refused(id, claim);
    }

    /// Lists the dead map of a directory and records its entries as claims.
    pub(super) async fn deaths(&self, directory: InodeId) -> Option<Vec<Death>> {
        let id = self.begin(format!("list dead {directory}"), Vec::new());
        let op = pb::List { directory: directory.0, limit: 1000, dead: true, ..pb::List::default() };
        let reply = match self.list_page(id, op).await? {
            Ok(reply) => reply,
            Err(ShardError::NotFound) => {
                self.end(id, Outcome::Acknowledged, vec![Claim::PurgedInode(directory)]);
                return None;
            }
            Err(_) => {
                self.fail(id, "refused");
                return None;
            }
        };
        let deaths: Vec<Death> = reply.entries.iter().map(|entry| Death::listed(directory, entry)).collect();
        self.end(id, Outcome::Acknowledged, deaths.iter().cloned().map(Claim::Version).collect());
        Some(deaths)
    }
}
