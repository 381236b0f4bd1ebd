//! Acquires quota credit for the usage that a transaction adds, before the transaction begins.
//! [`eggs_crossdir_core::quota`] computes the amounts.

use eggs_crossdir_core::quota::{self, Arrival, IncomingEntry};
use eggs_daemon::registry::Registry;
use eggs_proto::pb::Amount;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::{CrossdirError, InodeId, ServiceError, Time, pb};
use eggs_replica::{Quotas, WriteIds};

/// Maximum number of registry requests for one entry while the registry is still counting usage. After that
/// the reply is `Busy`, and the client retries.
const ASKS_MAX: usize = 8;

/// Context for the quota checks of one request.
struct QuotaAdmission<'a> {
    quotas: &'a Quotas,
    registry: &'a Registry,
    asked_at: Time,
}

fn busy(why: impl std::fmt::Display) -> pb::Error {
    CrossdirError::Busy.with(why)
}

/// Refuses a request that would exceed a quota.
pub(crate) async fn admit(
    quotas: &Quotas,
    registry: &Registry,
    op: &Op,
    write: WriteIds,
) -> Result<(), pb::Error> {
    let admission = QuotaAdmission { quotas, registry, asked_at: quotas.asked_at(write) };
    for entry in quota::entries(op) {
        admission.admit(&entry).await.inspect_err(|error| {
            if error.code == CrossdirError::Busy.code() {
                quotas.will_repeat(write, admission.asked_at);
            }
        })?;
    }
    Ok(())
}

impl QuotaAdmission<'_> {
    async fn admit(&self, entry: &IncomingEntry) -> Result<(), pb::Error> {
        let everything = Amount { bytes: u64::MAX, entries: u64::MAX };
        if self.wanted(entry, everything, Time::ZERO).await?.is_empty() {
            return Ok(());
        }
        let amount = match entry.arrival {
            Arrival::Directories(entries) => Amount { bytes: 0, entries },
            Arrival::Inode(inode) => {
                self.measure(pb::Measure { inode: inode.0, ..Default::default() }).await?
            }
        };
        if self.take(self.wanted(entry, amount, Time::ZERO).await?).await?.is_none() {
            return Ok(());
        }
        // Look up the entry that would be replaced, and the directories' current positions in the tree, only
        // now. They matter only when the request is about to be refused.
        let replaced =
            self.measure(pb::Measure { inode: entry.directory.0, name: entry.name.clone() }).await?;
        let growth = entry.growth(amount, replaced);
        match self.take(self.wanted(entry, growth, self.asked_at).await?).await? {
            Some(full) => Err(full.refusal(CrossdirError::NoSpace, growth)),
            None => Ok(()),
        }
    }

    async fn wanted(
        &self,
        entry: &IncomingEntry,
        growth: Amount,
        since: Time,
    ) -> Result<Vec<pb::WantedCredit>, pb::Error> {
        let to = self.above(entry.directory, since).await?;
        let from = match entry.from.filter(|from| from.is_directory() && !to.is_empty()) {
            Some(from) => self.above(from, since).await?,
            None => Vec::new(),
        };
        Ok(quota::wanted(&from, &to, growth))
    }

    async fn above(&self, directory: InodeId, since: Time) -> Result<Vec<pb::Quota>, pb::Error> {
        if let Some(quotas) = self.quotas.above(directory, since, self.quotas.now()) {
            return Ok(quotas);
        }
        self.quotas.locate(self.registry, vec![directory], since).await.map_err(busy)?;
        self.quotas.above(directory, since, Time::ZERO).ok_or_else(|| busy("the quotas are not known yet"))
    }

    async fn measure(&self, measure: pb::Measure) -> Result<Amount, pb::Error> {
        let op = pb::TakeCredit { measures: vec![measure], ..Default::default() };
        Ok(self.quotas.ask(self.registry, op).await.map_err(busy)?.measured.pop().unwrap_or_default())
    }

    /// Requests the wanted quota credit from the registry. Returns the quota that is full, or `None` if all
    /// credit was granted.
    async fn take(&self, wanted: Vec<pb::WantedCredit>) -> Result<Option<pb::FullQuota>, pb::Error> {
        if wanted.is_empty() {
            return Ok(None);
        }
        let op = pb::TakeCredit { since: self.asked_at.0, wanted, ..Default::default() };
        for _ in 0..ASKS_MAX {
            let answer = self.quotas.ask(self.registry, op.clone()).await.map_err(busy)?;
            if answer.full.is_some() || self.quotas.now() < Time(answer.until) {
                return Ok(answer.full);
            }
        }
        Err(busy("the registry is still counting the usage of a tree that has a quota"))
    }
}
