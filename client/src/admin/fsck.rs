//! Online fsck: checks every invariant that the cluster can verify by itself, while it is in use.
//!
//! Each shard checks its own rows, on a single view of its state. Invariants that span shards are checked
//! here ([`survey`]): that each directory has a name in its owner (parent) and in no other directory
//! ([`names`]), that its chain of owners leads to the root, and that the transactions holding locks are still
//! running. A cluster may have billions of directories, so they are not kept in memory. The only thing that
//! fsck repairs is the references between files that share data ([`loans`]).
//!
//! A tree that changes during the scan appears inconsistent in places. Each suspected problem is therefore
//! rechecked until it disappears, or has lasted longer than any operation could explain.
//!
//! Failing every recheck is not enough: two directories that are constantly exchanged are often caught
//! between their parents. A suspected problem is only reported if history shows that it existed without
//! interruption from the first check to the last. The names must be the same as in the first check, and their
//! creation times distinguish them from other names at the same place. A directory only counts as having no
//! name if its owner had no name for it at any instant since fsck began.

pub(crate) mod loans;
mod names;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::edges::{Difference, Share};
use eggs_proto::{InodeId, ShardId, Time, TransactionId, pb};
use eggs_wire_core::ask::shortened;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;

use self::loans::{FsckLoans, LoanCheck};
use crate::Client;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::names::locked::MoveOutcomes;
use crate::names::path::ParsedPath;
use crate::names::walk::{PathWalkOptions, WalkStart};
use crate::types::{FsckFinding, FsckProgress, FsckReport, ListOptions};

/// Number of directories that are listed in parallel. In a [`survey`], the limit applies to each shard.
const DIRECTORIES_IN_FLIGHT: usize = 16;
/// Maximum number of findings to keep. More findings than this point to one common cause.
const FINDINGS_MAX: usize = 10_000;
/// Pauses between the checks of a suspected inconsistency, in milliseconds. It is only reported if every
/// check finds it. A transaction step is retried after 5 seconds without a reply, so the pauses add up to
/// more than any operation takes while every shard has a leader.
const PAUSES_MS: [u64; 6] = [0, 300, 700, 2000, 4000, 6000];
/// Maximum number of ancestors of suspicious directories that are cached as already checked.
const SETTLED_MAX: usize = 1 << 20;

/// A directory entry that points to a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DirectoryEdge {
    directory: InodeId,
    name: Bytes,
    created_at: Time,
}

/// Whether a directory's recorded parent (owner) has an entry that points to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameInOwner {
    /// The parent (owner) has an entry that has pointed to the directory since this time.
    Since(Time),
    /// The parent (owner) had an entry for the directory that was removed after fsck began, so the directory
    /// is being moved or deleted.
    Before,
    Never,
}

/// The path from a directory up into a loop of parents: each parent, with the creation time of its entry for
/// the directory below.
type Chain = Vec<(InodeId, Time)>;

/// A suspected inconsistency, which is rechecked before it is reported.
#[derive(Debug, PartialEq)]
enum Suspicion {
    Orphan(InodeId),
    Loop(InodeId, Chain),
    TwoNames(InodeId, DirectoryEdge, DirectoryEdge),
    WrongOwner(InodeId, DirectoryEdge),
    NotListed(InodeId, String),
    StuckLock(ShardId, pb::HeldLock),
}

/// # Administration: fsck
impl Client {
    /// Checks every shard's invariants, and then the directory tree. Finds directories whose recorded parent
    /// (owner) differs from the directory that contains them, directories that have no name, and locks held
    /// by transactions that have ended. The cluster may be in use.
    ///
    /// If the caller's role allows, also restores missing references between files that share contents
    /// (loans), and releases the references that no file needs.
    pub async fn fsck(&self, progress: impl FnMut(FsckProgress) + Send) -> Result<FsckReport> {
        Ok(self.fsck_with_loans(progress).await?.0)
    }

    /// Like [`Client::fsck`], but also returns the results of checking shared contents.
    pub async fn fsck_with_loans(
        &self,
        mut progress: impl FnMut(FsckProgress) + Send,
    ) -> Result<(FsckReport, FsckLoans)> {
        self.check_tree(&mut progress).await
    }

    fn check_tree<'a>(
        &'a self,
        progress: &'a mut (dyn FnMut(FsckProgress) + Send),
    ) -> BoxFuture<'a, Result<(FsckReport, FsckLoans)>> {
        Box::pin(async move {
            let began = self.now();
            let mut report = FsckReport::default();
            let mut stays = Vec::new();
            let mut left_out = 0;
            let mut loans = LoanCheck::begin(self).await?;
            let mut shares = vec![Share::ALL];
            while stays.len() < FINDINGS_MAX
                && let Some(share) = shares.pop()
            {
                let survey = self.survey(share, &BTreeSet::new(), progress).await?;
                let mut suspicions = Vec::new();
                if share == Share::ALL {
                    (report, suspicions, left_out) = (survey.report, survey.suspicions, survey.left_out);
                    (loans.counts.nameless_files, loans.unlent) = (survey.nameless_files, survey.unlent);
                }
                match survey.edges.differences() {
                    Some(differences) => {
                        let (of_loans, of_names) = differences.into_iter().partition(Difference::is_loan);
                        loans.repair(of_loans, &mut report).await?;
                        suspicions.extend(self.suspect(of_names).await?);
                    }
                    // There are too many inconsistencies or concurrent changes for one pass, so split the
                    // directory entries into subsets and check each subset in its own pass.
                    None => shares.extend(share.split()),
                }
                let (held, more) = self.confirm_suspicions(suspicions, began).await?;
                stays.extend(held);
                left_out += more;
            }
            loans.is_complete &= shares.is_empty();
            let loans = loans.end(&mut report).await?;
            // A directory without a name may also be in a loop. Report it only once.
            let mut lost = BTreeSet::new();
            stays.retain(|suspicion| match suspicion {
                Suspicion::Orphan(id) | Suspicion::Loop(id, _) => lost.insert(*id),
                _ => true,
            });
            // Directories below an orphaned directory were counted as reachable, because their recorded
            // parents lead up to the root, so count again. If that pass fails, the counts stay too high, but
            // the findings are kept.
            if stays.iter().any(|suspicion| matches!(suspicion, Suspicion::Orphan(_)))
                && let Ok(survey) = self.survey(Share::ALL, &lost, progress).await
            {
                let counted = survey.report;
                (report.directories_reached, report.entries) = (counted.directories_reached, counted.entries);
            }
            if left_out > 0 {
                let message = format!("{left_out} more possible problems were found, but were not rechecked");
                report.add("too many".to_owned(), "/".to_owned(), message);
            }
            let mut paths = BTreeMap::new();
            for suspicion in stays {
                report.orphans += u64::from(matches!(suspicion, Suspicion::Orphan(_) | Suspicion::Loop(..)));
                let (invariant, place, message) = self.describe(&suspicion, &mut paths).await;
                report.add(invariant.to_owned(), place, message);
            }
            Ok((report, loans))
        })
    }

    // ---- confirming suspicions ----

    /// Returns the owner (parent) of a directory, or `None` if the directory was deleted.
    async fn owner_of(&self, directory: InodeId) -> Result<Option<InodeId>> {
        let metadata = if_found(self.stat_inode(directory).await)?;
        Ok(metadata.and_then(|metadata| metadata.parent).filter(|parent| !parent.is_null()))
    }

    /// Returns whether the directory entry `edge` still points to `child`, and has not been replaced in the
    /// meantime. An entry that stays locked is assumed to be unchanged.
    async fn leads_to(&self, edge: &DirectoryEdge, child: InodeId) -> Result<bool> {
        let path = ParsedPath { names: vec![edge.name.clone()] };
        let what = edge.directory.to_string();
        match self.walk(&WalkStart::at(edge.directory), path, PathWalkOptions::default(), &what).await {
            Ok(walked) => Ok(walked.inode == child && walked.created_at == edge.created_at),
            Err(ClientError::Protocol(_)) => Ok(true),
            Err(ClientError::Refused { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Rechecks the suspected inconsistencies after each pause. Returns those that every check confirmed, and
    /// the number that were dropped for exceeding `FINDINGS_MAX`.
    async fn confirm_suspicions(
        &self,
        mut suspicions: Vec<Suspicion>,
        began: Time,
    ) -> Result<(Vec<Suspicion>, usize)> {
        let mut left_out = 0;
        for pause in PAUSES_MS {
            if suspicions.is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let settled = &Mutex::new(BTreeSet::new());
            let looks = stream::iter(suspicions)
                .map(|suspicion| async move { self.recheck(suspicion, began, settled).await });
            let looked: Vec<_> = looks.buffered(DIRECTORIES_IN_FLIGHT).collect().await;
            suspicions = looked.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?;
            left_out += suspicions.len().saturating_sub(FINDINGS_MAX);
            suspicions.truncate(FINDINGS_MAX);
        }
        Ok((suspicions, left_out))
    }

    /// Rechecks a suspicion and returns its current form. Returns `None` if the problem has disappeared or is
    /// no longer the same problem.
    async fn recheck(
        &self,
        suspicion: Suspicion,
        began: Time,
        settled: &Mutex<BTreeSet<InodeId>>,
    ) -> Result<Option<Suspicion>> {
        let (Suspicion::Orphan(id) | Suspicion::Loop(id, _)) = suspicion else {
            return Ok(self.holds(&suspicion).await?.then_some(suspicion));
        };
        let now = self.check_ancestors(id, began, settled).await?;
        Ok(now.filter(|now| match (&suspicion, now) {
            // If each directory entry in the loop of parents is present at two checks, then all of them
            // existed at the same instant.
            (Suspicion::Loop(_, before), Suspicion::Loop(_, now)) => before == now,
            _ => true,
        }))
    }

    /// Follows the recorded parents (owners) of an unreachable directory until they reach the root, end, or
    /// form a loop. Directories that are passed without a finding are added to `settled`, so that the other
    /// checks of this round can stop there. Otherwise each check would climb the whole of a deep tree.
    async fn check_ancestors(
        &self,
        id: InodeId,
        began: Time,
        settled: &Mutex<BTreeSet<InodeId>>,
    ) -> Result<Option<Suspicion>> {
        let mut at = id;
        let mut seen = BTreeSet::new();
        let mut chain = Chain::new();
        while at != InodeId::ROOT && !settled.lock().contains(&at) {
            if !seen.insert(at) {
                return Ok(Some(Suspicion::Loop(id, chain)));
            }
            // The directory has been removed. Anything left below a removed directory gets its own finding.
            let Some(owner) = self.owner_of(at).await? else { break };
            match self.named(at, owner, began).await {
                Ok(NameInOwner::Since(created_at)) => chain.push((owner, created_at)),
                Ok(NameInOwner::Before) => break,
                // Report only the top directory of an orphaned tree.
                Ok(NameInOwner::Never) if at == id => return Ok(Some(Suspicion::Orphan(id))),
                Ok(NameInOwner::Never) => {
                    seen.remove(&at);
                    break;
                }
                // The parent may still have an entry for the directory. The failure to list the parent is
                // reported as a separate finding.
                Err(error) if is_item_error(&error) => break,
                Err(error) => return Err(error),
            }
            at = owner;
        }
        let mut settled = settled.lock();
        if settled.len() > SETTLED_MAX {
            settled.clear();
        }
        settled.append(&mut seen);
        Ok(None)
    }

    /// Returns whether an entry in the recorded parent `owner` points to the directory, or has done so since
    /// fsck began.
    ///
    /// A moved directory gets its new name before its recorded parent is updated, and an exchange removes the
    /// old name at the same instant. In between, the recorded parent no longer has an entry for the
    /// directory.
    async fn named(&self, id: InodeId, owner: InodeId, began: Time) -> Result<NameInOwner> {
        let living = ListOptions::default();
        let dead = ListOptions { dead: true, since: began, ..ListOptions::default() };
        for options in [living, dead] {
            let listing = crate::Listing::new(self, owner, options, owner.to_string().into());
            // A parent directory that was removed still has its deleted entries.
            if let Some(entry) = listing.with_locked_names().entry_of(id).await? {
                return Ok(entry
                    .died_at
                    .map_or(NameInOwner::Since(entry.created_at), |_| NameInOwner::Before));
            }
        }
        Ok(NameInOwner::Never)
    }

    async fn holds(&self, suspicion: &Suspicion) -> Result<bool> {
        match suspicion {
            Suspicion::Orphan(_) | Suspicion::Loop(..) => Ok(true),
            Suspicion::TwoNames(id, one, other) => {
                Ok(self.leads_to(one, *id).await? && self.leads_to(other, *id).await?)
            }
            Suspicion::WrongOwner(id, edge) => match self.owner_of(*id).await {
                Ok(owner) => Ok(owner != Some(edge.directory) && self.leads_to(edge, *id).await?),
                Err(error) if is_unreadable(&error) => Ok(false),
                Err(error) => Err(error),
            },
            Suspicion::NotListed(id, _) => match self.list_whole(*id, drop).await {
                Ok(()) => Ok(false),
                // A directory that has been removed in the meantime has no parent (owner).
                Err(error) if is_item_error(&error) => Ok(!matches!(self.owner_of(*id).await, Ok(None))),
                Err(error) => Err(error),
            },
            Suspicion::StuckLock(shard, lock) => {
                let reply =
                    self.shared.crossdir_read(pb::ResolveMove { transaction: lock.transaction }).await?;
                Ok(reply.outcome() == pb::MoveOutcome::MoveOver && self.is_locked(*shard, lock).await?)
            }
        }
    }

    async fn is_locked(&self, shard: ShardId, lock: &pb::HeldLock) -> Result<bool> {
        if lock.name.is_empty() || lock.died_at != 0 {
            // Only the shard's consistency check reports locks on a directory or on a deleted entry, so page
            // through that check.
            let mut cursor = Bytes::new();
            loop {
                let page = self.check_page(shard, &cursor).await?;
                if page.locks.contains(lock) || page.cursor.is_empty() {
                    return Ok(page.locks.contains(lock));
                }
                cursor = page.cursor;
            }
        }
        let directory = InodeId(lock.directory);
        let nothing = MoveOutcomes::new(self, Time::ZERO);
        let names = std::slice::from_ref(&lock.name);
        let walked = self.walk_once(directory, names, PathWalkOptions::default(), &nothing).await?;
        Ok(walked.is_ok_and(|reply| reply.locked_by == lock.transaction))
    }

    /// Describes a suspicion as a finding: the invariant, the location and the message.
    async fn describe(
        &self,
        suspicion: &Suspicion,
        paths: &mut BTreeMap<InodeId, String>,
    ) -> (&'static str, String, String) {
        match suspicion {
            Suspicion::Orphan(id) => {
                let owner = self.owner_of(*id).await.ok().flatten().unwrap_or(InodeId::NULL);
                let message =
                    format!("directory {id} is owned by {owner}, but no directory entry points to it");
                ("orphan", format!("shard {}", id.shard()), message)
            }
            Suspicion::Loop(id, _) => {
                let owner = self.owner_of(*id).await.ok().flatten().unwrap_or(InodeId::NULL);
                let message = format!(
                    "directory {id} is below {owner}, whose parents form a cycle and never reach the root"
                );
                ("loop", format!("shard {}", id.shard()), message)
            }
            Suspicion::TwoNames(id, one, other) => {
                let one = self.path_to(one, paths).await;
                (
                    "two names",
                    self.path_to(other, paths).await,
                    format!("directory {id} also appears as {one}"),
                )
            }
            Suspicion::WrongOwner(id, edge) => {
                let owner = self.owner_of(*id).await.ok().flatten();
                let says = owner.map_or("it is gone".to_owned(), |owner| format!("its owner is {owner}"));
                let message = format!("directory {id} is found in {}, but {says}", edge.directory);
                ("wrong owner", self.path_to(edge, paths).await, message)
            }
            Suspicion::NotListed(id, why) => {
                let path = Some(self.path_of(*id).await).filter(|path| !path.is_empty());
                let place = path.unwrap_or_else(|| "/".to_owned());
                ("not listed", place, format!("cannot be listed: {}", shortened(why)))
            }
            Suspicion::StuckLock(shard, lock) => {
                let what = if lock.name.is_empty() {
                    format!("directory {}", InodeId(lock.directory))
                } else {
                    format!("'{}' in {}", lock.name.escape_ascii(), InodeId(lock.directory))
                };
                let by = TransactionId(lock.transaction);
                let message = format!("{what} is locked by transaction {by}, which is no longer running");
                ("stuck lock", format!("shard {shard}"), message)
            }
        }
    }
}

/// Returns whether the error concerns only the requested item, and the cluster is otherwise responding.
fn is_item_error(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { .. } | ClientError::Protocol(_))
}

/// Returns whether the shard failed to read a requested row. The shard's own check reports that row.
fn is_unreadable(error: &ClientError) -> bool {
    error.refusal() == Some(Refusal::Other)
}

impl FsckReport {
    fn add(&mut self, invariant: String, place: String, message: String) {
        if self.findings.len() < FINDINGS_MAX {
            self.findings.push(FsckFinding { invariant, place, message });
        }
    }

    fn progress(&self) -> FsckProgress {
        FsckProgress {
            shards_checked: self.shards_checked,
            rows: self.rows,
            directories_reached: self.directories_reached,
            findings: self.findings.len(),
        }
    }
}

#[cfg(test)]
mod tests;
