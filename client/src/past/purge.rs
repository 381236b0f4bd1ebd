//! Purges deleted entries, unless something still needs them (ADR 0057).

use std::collections::HashMap;
use std::time::Instant;

use eggs_client_core::needs::open_files::REPORTED_WITHIN;
use eggs_client_core::needs::{Need, is_replaced_name};
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::types::Death;
use crate::upkeep::{Keepers, PurgeCheck, Upkeep};

/// The result for each entry of a purge, with the reason if the entry was spared.
type Outcomes = Vec<Result<Option<pb::Spared>>>;

/// How a purge treats object locks and legal holds.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLock {
    Spare,
    /// Purges despite locks. Servers reject this without the cluster secret.
    Break,
}

impl OnLock {
    /// Clears the outcomes that report an object lock, if locks are to be broken. This is safe because a lock
    /// is reported only if nothing else needs the entry ([`Need::ALL`]).
    fn apply_to(self, outcomes: &mut Outcomes) {
        for spared in outcomes.iter_mut().flatten() {
            spared.take_if(|spared| self == OnLock::Break && spared.need == Need::ObjectLock.name());
        }
    }
}

impl Death {
    /// Returns whether the directory's shard can purge this entry without the coordinator.
    fn is_local(&self) -> bool {
        !self.owned || (!self.target.is_directory() && self.target.shard() == self.directory.shard())
    }

    fn to_wire(&self) -> pb::DeadEntry {
        pb::DeadEntry {
            directory: self.directory.0,
            name: self.name.clone(),
            died_at: self.died_at.0,
            target: self.target.0,
        }
    }

    /// Builds the purge operation. `removal` lists the instants that must stay readable.
    fn purge(&self, removal: Option<pb::Removal>) -> write_op::Op {
        let pb::DeadEntry { directory, name, died_at, target } = self.to_wire();
        write_op::Op::Purge(pb::Purge { directory, name, died_at, target, owned: self.owned, removal })
    }
}

/// # Deleted names
impl Client {
    /// Permanently removes a deleted entry, so that history no longer shows the name. If the entry owns its
    /// inode, the inode is removed too: a file's blocks may then be erased, and a directory is removed only
    /// if it has no deleted entries left. The call first waits until a file has been deleted for 2 s, because
    /// a program may have just opened it.
    ///
    /// # Errors
    /// - `NotFound` if the entry no longer exists.
    /// - `NotEmpty` if deleted entries are left in the directory.
    /// - `NotOwned` if the directory is alive again.
    /// - `Other` if the entry is still needed. The reason says by what: a snapshot, an object lock, another
    ///   client that has the file open, another hard link, or the retention of a former name outside this
    ///   user's grants.
    pub fn purge<'a>(&'a self, death: &'a Death) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.purge_many(death.directory, std::slice::from_ref(death)).await.into_iter().collect()
        })
    }

    /// Purges several deleted entries of one directory, in batched requests if its shard can do so without
    /// the coordinator. The results are in the order of `deaths`.
    pub fn purge_many<'a>(
        &'a self,
        directory: InodeId,
        deaths: &'a [Death],
    ) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            refusals(self.purge_within(directory, deaths, 1, None, Instant::now(), OnLock::Spare).await)
        })
    }

    /// Returns the errors that [`Client::purge_many`] would return for entries that are still needed, without
    /// removing anything.
    pub fn check_purge<'a>(&'a self, deaths: &'a [Death]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            refusals(self.check_purge_within(deaths, 1, None, Instant::now(), OnLock::Spare).await)
        })
    }

    /// Like [`Client::purge_many`], but as part of a larger purge that started at `began`. If the entries are
    /// versions of a hard-linked file, `links` is how many of that file's links the purge covers.
    ///
    /// Entries that `publish` has replaced are spared unless they were in or below `top`. [`InodeId::NULL`]
    /// covers no directory. A `top` of `None` means that the user has named these entries explicitly, so they
    /// are purged wherever they were replaced.
    #[doc(hidden)]
    pub fn purge_within<'a>(
        &'a self,
        directory: InodeId,
        deaths: &'a [Death],
        links: u32,
        top: Option<InodeId>,
        began: Instant,
        on_lock: OnLock,
    ) -> BoxFuture<'a, Outcomes> {
        Box::pin(async move {
            if let Err(error) = self.await_reports(deaths).await {
                return vec![Err(error); deaths.len()];
            }
            let _withdrawn = self.shared.withdraw_uses(targets(deaths)).await;
            let until = deaths.iter().map(|death| death.died_at).max().unwrap_or_default();
            let (mut outcomes, mut removal) = self.check_needs(deaths, links, top, began, until).await;
            on_lock.apply_to(&mut outcomes);
            // Do not send this flag at earlier feature levels, which have no locks, because their replicas
            // would store different commands.
            if on_lock == OnLock::Break && self.shared.map().has_level_0_4_0 {
                removal.get_or_insert_default().breaks_locks = true;
            }
            let unneeded =
                deaths.iter().zip(&mut outcomes).filter(|(_, outcome)| matches!(outcome, Ok(None)));
            let (local, others): (Vec<_>, Vec<_>) = unneeded.partition(|(death, _)| death.is_local());
            let batch: Vec<Death> = local.iter().map(|&(death, _)| death.clone()).collect();
            let purged = self.batch(directory, &batch, |death| death.purge(removal.clone())).await;
            for ((_, outcome), purged) in local.into_iter().zip(purged) {
                *outcome = purged.map(|()| None);
            }
            for (death, outcome) in others {
                let pb::DeadEntry { directory, name, died_at, target } = death.to_wire();
                let op = pb::PurgeInode { directory, name, died_at, target, removal: removal.clone() };
                *outcome =
                    self.shared.transact(op, &String::from_utf8_lossy(&death.name)).await.map(|_| None);
            }
            outcomes
        })
    }

    /// Performs a dry run of [`Client::purge_within`]. An entry whose deletion time is [`Time::ZERO`]
    /// represents a live entry.
    #[doc(hidden)]
    pub fn check_purge_within<'a>(
        &'a self,
        deaths: &'a [Death],
        links: u32,
        top: Option<InodeId>,
        began: Instant,
        on_lock: OnLock,
    ) -> BoxFuture<'a, Outcomes> {
        Box::pin(async move {
            let _withdrawn = self.shared.withdraw_uses(targets(deaths)).await;
            let (mut outcomes, _) = self.check_needs(deaths, links, top, began, Time::ZERO).await;
            on_lock.apply_to(&mut outcomes);
            outcomes
        })
    }

    /// Waits until programs have reported any files that they opened just before the files were deleted
    /// (GC-12). This includes small files, because an open that is answered under a hold (delegation) does
    /// not fetch the contents.
    async fn await_reports(&self, deaths: &[Death]) -> Result<()> {
        let left = |death: &Death| REPORTED_WITHIN.saturating_sub(self.now().since(death.died_at));
        let is_recent = |death: &&Death| death.owned && death.target.is_file() && !left(death).is_zero();
        let files: Vec<InodeId> = deaths.iter().filter(is_recent).map(|death| death.target).collect();
        let has_link = files.iter().any(|file| file.is_link());
        let has_contents = |file: &pb::Attributes| file.size > 0;
        if has_link || !Upkeep::new(self).own_sizes(files, has_contents).await?.is_empty() {
            let longest = deaths.iter().map(left).max().unwrap_or_default();
            tokio::time::sleep(longest).await;
        }
        Ok(())
    }

    /// Checks which entries are still needed, and also returns the `Removal` to send when purging the rest.
    /// `began` and `until` are as in [`Client::pinned`].
    async fn check_needs(
        &self,
        deaths: &[Death],
        links: u32,
        top: Option<InodeId>,
        began: Instant,
        until: Time,
    ) -> (Outcomes, Option<pb::Removal>) {
        let keepers = match self.pinned(began, until).await {
            Ok(keepers) => keepers,
            Err(error) => return (vec![Err(error); deaths.len()], None),
        };
        let mut outcomes = Vec::with_capacity(deaths.len());
        for deaths in deaths.chunks(BATCH_OPS_MAX) {
            match self.spared(&keepers, deaths, links, top).await {
                Ok(spared) => {
                    outcomes.extend(deaths.iter().map(|death| Ok(spared.get(&death.to_wire()).cloned())));
                }
                Err(error) => outcomes.extend(vec![Err(error); deaths.len()]),
            }
        }
        (outcomes, keepers.removal())
    }

    async fn spared(
        &self,
        keepers: &Keepers,
        deaths: &[Death],
        links: u32,
        top: Option<InodeId>,
    ) -> Result<HashMap<pb::DeadEntry, pb::Spared>> {
        let entries: Vec<pb::DeadEntry> = deaths.iter().map(Death::to_wire).collect();
        let upkeep = &Upkeep::new(self);
        let check = PurgeCheck { upkeep, keepers, links, top, grants: None, visible: keepers.pins() };
        let spared = if keepers.is_partial() && self.shared.map().has_level_0_4_0 {
            let mut spared = self
                .shared
                .ask_registry(pb::CheckPurge { entries, links, ..Default::default() })
                .await?
                .spared;
            if top.is_some() {
                let may_be_replaced = |death: &&Death| !death.owned || is_replaced_name(&death.name);
                let entries: Vec<_> = deaths.iter().filter(may_be_replaced).map(Death::to_wire).collect();
                spared.extend(check.replaced(&entries).await?);
            }
            spared
        } else {
            check.run(&entries).await?
        };
        // Skip entries that were not found: the shard reports the error for them.
        let needed = spared.into_iter().filter(|spared| !spared.need.is_empty());
        Ok(needed.filter_map(|spared| Some((spared.entry.clone()?, spared))).collect())
    }
}

fn targets(deaths: &[Death]) -> Vec<InodeId> {
    deaths.iter().filter(|death| death.owned).map(|death| death.target).collect()
}

fn refusals(outcomes: Outcomes) -> Vec<Result<()>> {
    let refuse = |spared: pb::Spared| {
        let name = spared.entry.unwrap_or_default().name;
        Err(ClientError::refused(Refusal::Other, spared.message, String::from_utf8_lossy(&name)))
    };
    outcomes.into_iter().map(|outcome| outcome?.map_or(Ok(()), refuse)).collect()
}
