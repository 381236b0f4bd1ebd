//! fsck: checks every invariant that the cluster can check of itself, while it serves.
//!
//! The shards check their rows, each on one view of its state. What takes several shards is checked here ([`survey`]): whether the owner
//! of each directory has a name for it and no other directory has one ([`names`]), whether its way up leads to the root, and whether the
//! transactions that hold locks still run. A cluster may have billions of directories, so they are not kept in memory. The only
//! thing that fsck mends is [`loans`].
//!
//! A tree that changes while it is looked at looks wrong in places. So what is suspected is looked at again until it is right, or has been
//! wrong for longer than any operation leaves it so.
//!
//! To be wrong at each look is not enough: two directories that are exchanged all the time are between their
//! parents at many looks. A suspicion stays only if it was wrong from the first look to the last without a
//! break, and if the past says so. Names must be the ones of the first look, and their instants of creation
//! distinguish them from others at the same place. A directory has no name only if its owner had none for it
//! at any instant since fsck began.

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
use crate::names::locked::Moves;
use crate::names::path::Path;
use crate::names::walk::{Start, Want};
use crate::types::{FsckFinding, FsckProgress, FsckReport, ListOptions};

/// Directories that are listed in parallel; in a [`survey`], of each shard.
const DIRECTORIES_IN_FLIGHT: usize = 16;
/// Findings kept; a cluster with more has one problem, not many.
const FINDINGS_MAX: usize = 10_000;
/// The pauses between looks at a suspicion, in milliseconds; it has to hold each time. A step of a transaction is
/// repeated after 5 seconds without an answer: together they are longer than any operation takes while all shards are led.
const PAUSES_MS: [u64; 6] = [0, 300, 700, 2000, 4000, 6000];
/// Directories above suspicious ones that are remembered as right.
const SETTLED_MAX: usize = 1 << 20;

/// A name of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Edge {
    directory: InodeId,
    name: Bytes,
    created_at: Time,
}

/// Whether a directory's owner has a name for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Named {
    /// One that leads to it since then.
    Since(Time),
    /// One that died since fsck began: it is being moved, or removed.
    Before,
    Never,
}

/// The way from a directory up into a loop: each owner, and since when its name leads to the one below.
type Chain = Vec<(InodeId, Time)>;

/// What looks wrong.
#[derive(Debug, PartialEq)]
enum Suspicion {
    Orphan(InodeId),
    Loop(InodeId, Chain),
    TwoNames(InodeId, Edge, Edge),
    WrongOwner(InodeId, Edge),
    NotListed(InodeId, String),
    StuckLock(ShardId, pb::HeldLock),
}

/// # Administration: fsck
impl Client {
    /// Checks every shard's invariants, and then the tree. Finds directories that have another owner
    /// than the directory they are found in, directories that no name leads to, and locks of transactions
    /// that are over. The cluster may be in use.
    ///
    /// As far as the caller's role allows, it also makes missing loans of shared contents again, and ends those that no file needs.
    pub async fn fsck(&self, progress: impl FnMut(FsckProgress) + Send) -> Result<FsckReport> {
        Ok(self.fsck_with_loans(progress).await?.0)
    }

    /// As [`Client::fsck`], and says what it has found of shared contents.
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
                        loans.mend(of_loans, &mut report).await?;
                        suspicions.extend(self.suspect(of_names).await?);
                    }
                    // So much is wrong, or has changed meanwhile, that it takes a pass for each part of the edges.
                    None => shares.extend(share.split()),
                }
                let (held, more) = self.what_stays(suspicions, began).await?;
                stays.extend(held);
                left_out += more;
            }
            loans.is_whole &= shares.is_empty();
            let loans = loans.end(&mut report).await?;
            // A directory without a name may be in a loop, too, and is reported once.
            let mut lost = BTreeSet::new();
            stays.retain(|suspicion| match suspicion {
                Suspicion::Orphan(id) | Suspicion::Loop(id, _) => lost.insert(*id),
                _ => true,
            });
            // What is below a lost directory was counted as reached, since owners lead up from there to the root. If the pass that counts
            // again fails, these numbers stay too high, but the findings are not lost.
            if stays.iter().any(|suspicion| matches!(suspicion, Suspicion::Orphan(_)))
                && let Ok(survey) = self.survey(Share::ALL, &lost, progress).await
            {
                let counted = survey.report;
                (report.directories_reached, report.entries) = (counted.directories_reached, counted.entries);
            }
            if left_out > 0 {
                let message = format!("{left_out} more look wrong, and were not checked again");
                report.add("too many".to_owned(), "/".to_owned(), message);
            }
            let mut paths = BTreeMap::new();
            for suspicion in stays {
                report.orphans += u64::from(matches!(suspicion, Suspicion::Orphan(_) | Suspicion::Loop(..)));
                let (invariant, place, message) = self.words(&suspicion, &mut paths).await;
                report.add(invariant.to_owned(), place, message);
            }
            Ok((report, loans))
        })
    }

    // ---- certainty ----

    /// `None`: it is gone.
    async fn owner_of(&self, directory: InodeId) -> Result<Option<InodeId>> {
        let metadata = if_found(self.stat_inode(directory).await)?;
        Ok(metadata.and_then(|metadata| metadata.parent).filter(|parent| !parent.is_null()))
    }

    /// Whether a name leads to the directory, and has all the time. One that stays locked is taken to lead where it did.
    async fn leads_to(&self, edge: &Edge, child: InodeId) -> Result<bool> {
        let path = Path { names: vec![edge.name.clone()] };
        let what = edge.directory.to_string();
        match self.walk(&Start::at(edge.directory), path, Want::default(), &what).await {
            Ok(walked) => Ok(walked.inode == child && walked.created_at == edge.created_at),
            Err(ClientError::Protocol(_)) => Ok(true),
            Err(ClientError::Refused { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Those that hold each time they are looked at, and how many were looked at only once.
    async fn what_stays(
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
                .map(|suspicion| async move { self.look_again(suspicion, began, settled).await });
            let looked: Vec<_> = looks.buffered(DIRECTORIES_IN_FLIGHT).collect().await;
            suspicions = looked.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?;
            left_out += suspicions.len().saturating_sub(FINDINGS_MAX);
            suspicions.truncate(FINDINGS_MAX);
        }
        Ok((suspicions, left_out))
    }

    /// What it is by now; `None`: it is right, or another one than it was.
    async fn look_again(
        &self,
        suspicion: Suspicion,
        began: Time,
        settled: &Mutex<BTreeSet<InodeId>>,
    ) -> Result<Option<Suspicion>> {
        let (Suspicion::Orphan(id) | Suspicion::Loop(id, _)) = suspicion else {
            return Ok(self.holds(&suspicion).await?.then_some(suspicion));
        };
        let now = self.lead_to(id, began, settled).await?;
        Ok(now.filter(|now| match (&suspicion, now) {
            // All names of the loop were there at one instant if each is there at two looks.
            (Suspicion::Loop(_, before), Suspicion::Loop(_, now)) => before == now,
            _ => true,
        }))
    }

    /// Climbs from a directory that was not reached: the root, nowhere, or round. What it passes and has nothing to say of is
    /// `settled` for the others of this look: in a deep tree each would climb all of it.
    async fn lead_to(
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
            // Removed by now; what is below a removed one is said of that itself.
            let Some(owner) = self.owner_of(at).await? else { break };
            match self.named(at, owner, began).await {
                Ok(Named::Since(created_at)) => chain.push((owner, created_at)),
                Ok(Named::Before) => break,
                // Of a lost tree only its top is said.
                Ok(Named::Never) if at == id => return Ok(Some(Suspicion::Orphan(id))),
                Ok(Named::Never) => {
                    seen.remove(&at);
                    break;
                }
                // It may be named there: that the owner cannot be listed is said of the owner.
                Err(error) if is_of_one(&error) => break,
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

    /// Whether a name in `owner` leads to the directory, or did since fsck began.
    ///
    /// A directory has its new owner after its new name, and an exchange takes its old one at the instant of that: for as
    /// long as that takes, what it is owned by has no name for it any more.
    async fn named(&self, id: InodeId, owner: InodeId, began: Time) -> Result<Named> {
        let living = ListOptions::default();
        let dead = ListOptions { dead: true, since: began, ..ListOptions::default() };
        for options in [living, dead] {
            let listing = crate::Listing::new(self, owner, options, owner.to_string().into());
            // An owner that was removed still has its dead entries.
            if let Some(entry) = listing.with_what_is_locked().entry_of(id).await? {
                return Ok(entry.died_at.map_or(Named::Since(entry.created_at), |_| Named::Before));
            }
        }
        Ok(Named::Never)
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
                // One that was removed since has no owner.
                Err(error) if is_of_one(&error) => Ok(!matches!(self.owner_of(*id).await, Ok(None))),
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
            // Of a directory, or a dead name, only its shard's check tells.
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
        let nothing = Moves::new(self, Time::ZERO);
        let names = std::slice::from_ref(&lock.name);
        let walked = self.walk_once(directory, names, Want::default(), &nothing).await?;
        Ok(walked.is_ok_and(|reply| reply.locked_by == lock.transaction))
    }

    /// Invariant, place and message.
    async fn words(
        &self,
        suspicion: &Suspicion,
        paths: &mut BTreeMap<InodeId, String>,
    ) -> (&'static str, String, String) {
        match suspicion {
            Suspicion::Orphan(id) => {
                let owner = self.owner_of(*id).await.ok().flatten().unwrap_or(InodeId::NULL);
                let message = format!("directory {id} is owned by {owner}, but no name leads to it");
                ("orphan", format!("shard {}", id.shard()), message)
            }
            Suspicion::Loop(id, _) => {
                let owner = self.owner_of(*id).await.ok().flatten().unwrap_or(InodeId::NULL);
                let message =
                    format!("directory {id} is below {owner}, and that leads back to it, not to the root");
                ("loop", format!("shard {}", id.shard()), message)
            }
            Suspicion::TwoNames(id, one, other) => {
                let one = self.path_to(one, paths).await;
                ("two names", self.path_to(other, paths).await, format!("directory {id} is {one} as well"))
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
                let message = format!("{what} is locked by transaction {by}, which is over");
                ("stuck lock", format!("shard {shard}"), message)
            }
        }
    }
}

/// The cluster answers, but not about this one.
fn is_of_one(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { .. } | ClientError::Protocol(_))
}

/// The shard cannot read a row that it was asked about. Its check reports that row.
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
