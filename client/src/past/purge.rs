//! Purges dead entries, unless something still needs them (ADR 0057).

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

/// For each entry of a purge, why it was spared, if it was.
type Outcomes = Vec<Result<Option<pb::Spared>>>;

/// What a purge does about object locks and legal holds.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLock {
    Spare,
    /// Servers refuse this without the cluster secret.
    Break,
}

impl OnLock {
    /// A lock is reported only if nothing else needs the entry ([`Need::ALL`]).
    fn apply_to(self, outcomes: &mut Outcomes) {
        for spared in outcomes.iter_mut().flatten() {
            spared.take_if(|spared| self == OnLock::Break && spared.need == Need::ObjectLock.name());
        }
    }
}

impl Death {
    /// Whether the directory's shard can purge it without the coordinator.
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

    /// `removal` has the instants that must stay readable.
    fn purge(&self, removal: Option<pb::Removal>) -> write_op::Op {
        let pb::DeadEntry { directory, name, died_at, target } = self.to_wire();
        write_op::Op::Purge(pb::Purge { directory, name, died_at, target, owned: self.owned, removal })
    }
}

/// # Deleted names
impl Client {
    /// Removes a dead entry for good. If it owns what died, that is removed too: a file, whose blocks may be
    /// erased then, or a directory, but only if it has no dead entries left. The past does not show the name
    /// any more. It first waits until a file has been deleted for 2 s, since a program may have just opened it.
    ///
    /// # Errors
    /// `NotFound`: it is gone already. `NotEmpty`: dead entries are left in the directory. `NotOwned`: the
    /// directory lives again. `Other`: it is still needed, and the reason says by what: a snapshot, an object lock, another client that has it open,
    /// another hard link, or the retention of a former name outside the grants of this user.
    pub fn purge<'a>(&'a self, death: &'a Death) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.purge_many(death.directory, std::slice::from_ref(death)).await.into_iter().collect()
        })
    }

    /// Purges many deaths of one directory, many in one request if its shard can do it alone. The results are
    /// in the order of the deaths.
    pub fn purge_many<'a>(
        &'a self,
        directory: InodeId,
        deaths: &'a [Death],
    ) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            refusals(self.purge_within(directory, deaths, 1, None, Instant::now(), OnLock::Spare).await)
        })
    }

    /// Removes nothing, and returns the refusals of [`Client::purge_many`] for entries that are still needed.
    pub fn check_purge<'a>(&'a self, deaths: &'a [Death]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            refusals(self.check_purge_within(deaths, 1, None, Instant::now(), OnLock::Spare).await)
        })
    }

    /// As [`Client::purge_many`], as a part of a purge that `began` then, and covers this many `links` of the file whose versions these are.
    ///
    /// What `publish` has replaced is spared unless that was in `top` or below it. [`InodeId::NULL`] covers no directory. With `None`, the
    /// user has named these entries, so they go wherever they were replaced.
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
            // Earlier levels have no locks, and their replicas would store different commands.
            if on_lock == OnLock::Break && self.shared.map().has_level_needs {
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

    /// The dry run of [`Client::purge_within`]. A death at [`Time::ZERO`] stands for a living entry.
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

    /// Waits until programs have reported the files that they opened just before these were deleted (GC-12). Small files count, too,
    /// because an open that a hold has answered brings no contents.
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

    /// Also returns what a removal of the other entries must say. `began` and `until` are as in [`Client::pinned`].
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
        let spared = if keepers.is_partial() && self.shared.map().has_level_needs {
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
        // The shard says what is wrong with an entry that was not found.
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
