//! The quota keeper, which grants shards and the coordinator quota credit for the data that they add to a
//! tree (ADR 0076).
//!
//! The keeper maintains a usage *estimate* for each quota: the last exact count of the tree, plus all credit
//! that had not expired when that count began. It grants credit while the estimate stays under the quota's
//! ceiling (QU-1). Only a count lowers the estimate, and a write is refused only on the basis of a count that
//! began after the write was requested (QU-2). All of this state lives in the leader's memory.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::credit::{CREDIT_LIFETIME, RESERVE, RESERVE_LIFETIME};
use eggs_proto::limits::{CLOCK_OFFSET_MAX, LEVEL_0_4_0};
use eggs_proto::pb::Amount;
use eggs_proto::pb::registry_reply::Result as Reply;
use eggs_proto::{InodeId, Message, RegistryError, ServiceError, Time, pb};

use crate::machine::RequestAbort;
use crate::{Health, schema};

/// Granularity of the expiry times of granted quota credit. Credit that expires within the same step is
/// recorded together, and one whole step late, because a command's instant is slightly later than its
/// leader's quota check.
const STEP_NS: u64 = 100_000_000;
/// Maximum number of records of granted credit (bookings) per quota. Beyond this, the oldest are merged.
const BOOKINGS_MAX: usize = 64;
/// Maximum number of leases with reserved credit per quota. Further write delegations are refused.
const HOLDERS_MAX: usize = 4096;
/// Maximum number of tracked quotas. Beyond this, quotas without recent credit are forgotten.
const ACCOUNTS_MAX: usize = 16_384;
/// Maximum number of trees whose usage is counted concurrently.
const COUNTS_MAX: usize = 16;
/// Spare credit is the remaining quota divided by this number, and at most [`SPARE_MAX`].
const SPARE_PARTS: u64 = 16;
const SPARE_MAX: Amount = Amount { bytes: 256 << 20, entries: 4096 };
/// Interval at which a tree in use is recounted, to detect growth that happened without credit.
const COUNT_EVERY: Duration = Duration::from_secs(30);
/// Once a tree's usage count is this old, writers wait for a new one. They wait no longer than [`PATIENCE`],
/// because a shard may be offline.
const OUTDATED_AFTER: Duration = Duration::from_secs(60);
const PATIENCE: Duration = Duration::from_secs(5);

/// An exact count of a tree's quota usage.
#[derive(Debug, Clone, Copy)]
struct TreeUsageCount {
    /// The count includes every change up to this instant.
    began: Time,
    quota: pb::Quota,
    used: Amount,
}

enum CreditDecision {
    Fits,
    Wait,
    Full(pb::FullQuota),
}

#[derive(Debug, Default)]
struct QuotaCreditAccount {
    count: Option<TreeUsageCount>,
    /// Granted quota credit that the last usage count may not include, by expiry time.
    bookings: BTreeMap<Time, Amount>,
    /// The leases that have reserved quota credit, with the expiry time of each reserve.
    holders: BTreeMap<u64, Time>,
    is_due: bool,
    /// When the usage count that is in progress began.
    counting: Option<Time>,
    outdated_since: Option<Time>,
    /// When a writer last had to wait for quota credit that was granted to others.
    awaited_at: Time,
    asked_at: Time,
}

/// Grants and tracks the credit of all quotas. Times are on the hybrid clock.
#[derive(Debug)]
pub struct QuotaKeeper {
    /// No usage count begins before this time, by which the quota credit granted under earlier leaders has
    /// expired (QU-3).
    opens_at: Time,
    accounts: BTreeMap<InodeId, QuotaCreditAccount>,
    counts: usize,
}

impl QuotaCreditAccount {
    fn open(&self) -> Amount {
        let holders = self.holders.len() as u64;
        let reserved = Amount { bytes: RESERVE.bytes * holders, entries: RESERVE.entries * holders };
        self.bookings.values().fold(reserved, |sum, &amount| sum.plus(amount))
    }

    fn estimate(&self) -> Amount {
        self.count.map_or(Amount::ZERO, |count| count.used).plus(self.open())
    }

    fn is_awaited(&self, now: Time) -> bool {
        now.since(self.awaited_at) < CREDIT_LIFETIME
    }

    fn count_first(&mut self) -> CreditDecision {
        self.is_due = true;
        CreditDecision::Wait
    }

    fn judge(&mut self, wanted: &pb::WantedCredit, since: Time, now: Time) -> CreditDecision {
        self.asked_at = now;
        let Some(count) = self.count else { return self.count_first() };
        let is_fresh = count.began >= since;
        let quota = if is_fresh { count.quota } else { wanted.quota.unwrap_or_default() };
        // The tree may have grown without credit while it had different limits.
        let is_outdated = now.since(count.began) > OUTDATED_AFTER || quota.limit() != count.quota.limit();
        if is_outdated && !is_fresh && now.since(*self.outdated_since.get_or_insert(now)) < PATIENCE {
            return self.count_first();
        }
        let (ceiling, amount) = self.demand(wanted, &quota);
        let is_unwelcome = wanted.lease != 0 && self.is_awaited(now);
        if !is_unwelcome && quota.limited(amount).fits(ceiling.minus(self.estimate())) {
            return CreditDecision::Fits;
        }
        if !is_fresh {
            return self.count_first();
        }
        let room = ceiling.minus(count.used);
        if wanted.lease != 0 || !quota.limited(amount).fits(room) {
            return CreditDecision::Full(pb::FullQuota { quota: Some(quota), room: Some(room) });
        }
        // Only outstanding credit blocks the request. A count after that credit expires will show how much
        // was used.
        self.awaited_at = now;
        self.is_due |= self.bookings.keys().chain(self.holders.values()).any(|&until| until <= now);
        CreditDecision::Wait
    }

    /// Returns the maximum usage allowed for this request, and the amount that the request needs.
    fn demand(&self, wanted: &pb::WantedCredit, quota: &pb::Quota) -> (Amount, Amount) {
        let amount = wanted.amount.unwrap_or_default();
        match wanted.lease {
            0 if wanted.is_of_upload => (quota.ceiling().plus(quota.limit()), amount),
            0 => (quota.ceiling(), amount),
            lease if self.holders.contains_key(&lease) => (quota.limit(), Amount { bytes: 1, entries: 1 }),
            _ if self.holders.len() >= HOLDERS_MAX => (Amount::ZERO, RESERVE),
            // Require a margin beyond the reserved credit, because otherwise the first write would end the
            // write delegation.
            _ => (quota.limit(), RESERVE.plus(RESERVE.part(4))),
        }
    }

    /// Records the requested quota credit as granted, and returns the spare credit granted along with it.
    fn grant(&mut self, wanted: &pb::WantedCredit, until: Time, now: Time) -> Amount {
        let ends_at = Time((until.0 / STEP_NS).saturating_add(2).saturating_mul(STEP_NS));
        if wanted.lease != 0 {
            self.holders.insert(wanted.lease, ends_at);
            return Amount::ZERO;
        }
        let amount = wanted.amount.unwrap_or_default();
        let quota = wanted.quota.unwrap_or_default();
        let count = self.count.unwrap_or(TreeUsageCount { began: now, quota, used: Amount::ZERO });
        let limit = quota.limit().with(count.quota.limit(), u64::min);
        let spare = if wanted.wants_spare && !self.is_awaited(now) {
            limit.minus(self.estimate()).minus(amount).part(SPARE_PARTS).with(SPARE_MAX, u64::min)
        } else {
            Amount::ZERO
        };
        self.book(ends_at, amount.plus(spare));
        // Recount the tree's usage ahead of time, so that writers do not have to wait for a count.
        let has_ended = self.bookings.keys().next().is_some_and(|&until| until <= now);
        let is_half_used = !self.open().fits(limit.minus(count.used).part(2));
        self.is_due |=
            now.since(count.began) > if is_half_used && has_ended { CREDIT_LIFETIME } else { COUNT_EVERY };
        spare
    }

    fn book(&mut self, ends_at: Time, amount: Amount) {
        let booked = self.bookings.entry(ends_at).or_default();
        *booked = booked.plus(amount);
        if self.bookings.len() > BOOKINGS_MAX
            && let Some((_, oldest)) = self.bookings.pop_first()
            && let Some(next) = self.bookings.values_mut().next()
        {
            *next = next.plus(oldest);
        }
    }
}

impl QuotaKeeper {
    /// Creates the quota keeper for a registry replica that has been the leader since `leads_since`.
    pub fn new(leads_since: Time) -> QuotaKeeper {
        let opens_at = leads_since.saturating_add(CREDIT_LIFETIME + CLOCK_OFFSET_MAX);
        QuotaKeeper { opens_at, accounts: BTreeMap::new(), counts: 0 }
    }

    /// Answers a request for quota credit. If this returns `None`, run the usage counts from
    /// [`QuotaKeeper::begin_count`] and call this method again.
    ///
    /// This replica must have been confirmed as the leader at some moment after `confirmed`.
    pub fn ask(&mut self, op: &pb::TakeCredit, confirmed: Time, now: Time) -> Option<pb::Credits> {
        if self.accounts.len() >= ACCOUNTS_MAX {
            self.accounts
                .retain(|_, it| it.counting.is_some() || now.since(it.asked_at) < 2 * RESERVE_LIFETIME);
        }
        let since = Time(op.since).min(confirmed);
        let mut must_wait = false;
        for wanted in &op.wanted {
            match self.account(wanted).judge(wanted, since, now) {
                CreditDecision::Fits => {}
                CreditDecision::Wait => must_wait = true,
                CreditDecision::Full(full) => {
                    return Some(pb::Credits { full: Some(full), ..Default::default() });
                }
            }
        }
        if must_wait {
            return None;
        }
        let is_reserve = op.wanted.iter().all(|wanted| wanted.lease != 0);
        let until = confirmed.saturating_add(if is_reserve { RESERVE_LIFETIME } else { CREDIT_LIFETIME });
        let spare = op.wanted.iter().map(|wanted| self.account(wanted).grant(wanted, until, now)).collect();
        Some(pb::Credits { until: until.0, spare, ..Default::default() })
    }

    fn account(&mut self, wanted: &pb::WantedCredit) -> &mut QuotaCreditAccount {
        self.accounts.entry(InodeId(wanted.quota.unwrap_or_default().directory)).or_default()
    }

    /// Expires a lease's reserved quota credit immediately.
    pub fn end_lease(&mut self, lease: u64, now: Time) {
        for until in self.accounts.values_mut().filter_map(|account| account.holders.get_mut(&lease)) {
            *until = now.min(*until);
        }
    }

    /// Returns a directory whose usage the caller must count, including every change up to `now`. The caller
    /// then calls [`QuotaKeeper::end_count`].
    pub fn begin_count(&mut self, op: &pb::TakeCredit, now: Time) -> Option<InodeId> {
        if now < self.opens_at || self.counts >= COUNTS_MAX {
            return None;
        }
        for directory in
            op.wanted.iter().filter_map(|wanted| wanted.quota).map(|quota| InodeId(quota.directory))
        {
            if let Some(account) =
                self.accounts.get_mut(&directory).filter(|it| it.is_due && it.counting.is_none())
            {
                account.counting = Some(now);
                self.counts += 1;
                return Some(directory);
            }
        }
        None
    }

    /// Records the result of a usage count. `found` is `None` if the count failed. A count that an earlier
    /// keeper began is ignored.
    pub fn end_count(&mut self, directory: InodeId, began: Time, found: Option<(pb::Quota, Amount)>) {
        let Some(account) = self.accounts.get_mut(&directory).filter(|it| it.counting == Some(began)) else {
            return;
        };
        self.counts -= 1;
        account.counting = None;
        account.is_due = false;
        let Some((quota, used)) = found else { return };
        account.count =
            Some(TreeUsageCount { began, quota: pb::Quota { directory: directory.0, ..quota }, used });
        account.outdated_since = None;
        account.bookings.retain(|&until, _| until > began);
        account.holders.retain(|_, until| *until > began);
    }
}

impl Health {
    /// Returns the keeper, creating it on first use. `steady` is on the heartbeat clock, and `now` is on the
    /// hybrid clock.
    pub fn keeper(&mut self, steady: Time, now: Time) -> &mut QuotaKeeper {
        let led_for = steady.0.saturating_sub(self.started_at.0);
        self.keeper.get_or_insert_with(|| QuotaKeeper::new(Time(now.0.saturating_sub(led_for))))
    }
}

/// Returns the command that marks the cluster as having quotas in the cluster map. Returns `None` if it is
/// already marked, or if the cluster's feature level is too low.
///
/// # Errors
/// If the table cannot be read.
pub fn first_quota(view: &dyn Table) -> Result<Option<pb::RegistryCommand>, TableError> {
    let is_due = schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_0_4_0 && !meta.has_quotas);
    let command = Some(pb::registry_command::Command::NoteQuotas(true));
    Ok(is_due.then_some(pb::RegistryCommand { command, ..Default::default() }))
}

pub(crate) fn note_quotas(tx: &mut Tx<'_>) -> Result<Reply, RequestAbort> {
    let meta = schema::meta(tx)?.filter(|meta| meta.level >= LEVEL_0_4_0);
    let meta = meta.ok_or_else(|| RegistryError::Malformed.with("command"))?;
    tx.put(schema::META, pb::RegistryMetaRow { has_quotas: true, ..meta }.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}
