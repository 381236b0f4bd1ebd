//! The quota credit of one shard host: spare credit that all writes share, and reserves for the queues of
//! write delegation holders.
//!
//! A holder acknowledges changes to programs before the shard has them, so those changes must not be refused
//! (QU-4). The holder therefore gets a delegation under a quota only together with a reserve, which its queue
//! draws on once the registry denies credit. From then on the holder's lease is *ending*: it gets no more
//! delegations, and the I/O shell fails its `AwaitChange`. Every holder reacts to that failure by no longer
//! acknowledging changes, sending its queue and ending the lease.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::credit::{RESERVE, RESERVE_LIFETIME};
use eggs_proto::pb::Amount;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

/// Minimum interval between requests for more spare quota credit. Within one interval, only the first write
/// that finds no spare credit asks for more.
const REFILL_PAUSE: Duration = Duration::from_millis(100);
/// When there are more spare credit entries or holders than this, expired credit and inactive holders are
/// evicted.
const REMEMBERED_MAX: usize = 4096;
/// A lease with reserved quota credit is considered ended if it was not renewed for this long.
const SILENT_MAX: Duration = Duration::from_secs(60);

/// The quota credit that one operation needs.
#[derive(Debug, Clone, Default)]
pub struct Charge {
    /// The amount that the operation adds under each quota. A quota may be listed several times.
    pub growth: Vec<(pb::Quota, Amount)>,
    pub is_of_upload: bool,
    /// If nonzero, the lease that queued the operation, or for which the operation acquires a write
    /// delegation.
    pub lease: u64,
    /// Whether `lease` has a write delegation on the operation's directory.
    pub is_held: bool,
    /// The quotas that cover the directory on which the operation acquires a write delegation.
    pub holds_under: Vec<pb::Quota>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum QuotaVerdict {
    Admitted,
    Refused(pb::Error),
}

#[derive(Debug, Clone, Copy, Default)]
struct ExpiringCredit {
    left: Amount,
    until: Time,
}

impl ExpiringCredit {
    fn covers(&self, amount: Amount, now: Time) -> bool {
        now < self.until && amount.fits(self.left)
    }
}

/// The quota credit and other registry answers that were fetched for one write. No other write can use this
/// credit, so large writes are not starved by small ones.
#[derive(Debug, Default)]
pub struct Purse {
    credit: BTreeMap<u64, ExpiringCredit>,
    full: BTreeMap<u64, pb::FullQuota>,
    sizes: BTreeMap<InodeId, Amount>,
    has_asked_for_reserves: bool,
    was_denied: bool,
}

impl Purse {
    pub fn measured(&mut self, inodes: &[InodeId], amounts: &[Amount]) {
        self.sizes.extend(inodes.iter().copied().zip(amounts.iter().copied()));
    }

    pub(super) fn size_of(&self, inode: InodeId) -> Option<Amount> {
        self.sizes.get(&inode).copied()
    }
}

#[derive(Debug, Default)]
struct SpareCredit {
    credit: ExpiringCredit,
    asked_at: Time,
}

#[derive(Debug, Clone, Default)]
struct HolderReserves {
    reserves: BTreeMap<u64, (pb::Quota, ExpiringCredit)>,
    is_ending: bool,
    seen_at: Time,
}

impl HolderReserves {
    /// Charges a queued operation to the reserved quota credit, if the reserves cover all of its growth.
    fn draw(&mut self, charge: &Charge, now: Time) -> bool {
        let mut reserves = self.reserves.clone();
        for (quota, amount) in &charge.growth {
            // Create the credit reserve if it is missing, which happens if the write delegation predates the
            // quota or this leader.
            if charge.is_held {
                let credit = ExpiringCredit { left: RESERVE, until: now.saturating_add(RESERVE_LIFETIME) };
                reserves.entry(quota.directory).or_insert((*quota, credit));
            }
            match reserves.get_mut(&quota.directory) {
                Some((_, credit)) if credit.covers(*amount, now) => credit.left = credit.left.minus(*amount),
                _ => return false,
            }
        }
        *self = HolderReserves { reserves, is_ending: true, seen_at: now };
        true
    }
}

/// The total credit that a write needs, keyed by quota directory.
type CreditNeeds = BTreeMap<u64, pb::WantedCredit>;

/// The quota credit that a host has. All times come from the hybrid clock.
#[derive(Debug, Default)]
pub struct Spender {
    spare: BTreeMap<u64, SpareCredit>,
    holders: BTreeMap<u64, HolderReserves>,
}

impl Spender {
    /// Spends quota credit on the operations of a write whose timestamp is `now`.
    ///
    /// # Errors
    /// Returns the missing credit, and spends nothing. Request that credit from the registry, call
    /// [`Spender::answered`], and try again.
    pub fn spend(
        &mut self,
        charges: &[Charge],
        purse: &Purse,
        now: Time,
    ) -> Result<Vec<QuotaVerdict>, Vec<pb::WantedCredit>> {
        let mut needs = CreditNeeds::new();
        let mut drawn: BTreeMap<u64, HolderReserves> = BTreeMap::new();
        let mut verdicts = Vec::with_capacity(charges.len());
        for charge in charges {
            if !charge.holds_under.is_empty() {
                verdicts.push(self.hold(charge, purse, now)?);
                continue;
            }
            // Let a lease that must end draw on its reserve immediately. If each batch first waited for the
            // registry to deny credit, the reserve would expire before the queue was flushed.
            let may_draw = purse.was_denied || self.is_ending(charge.lease);
            if may_draw && charge.lease != 0 && !charge.growth.is_empty() {
                let mut holder =
                    drawn.get(&charge.lease).or(self.holders.get(&charge.lease)).cloned().unwrap_or_default();
                if holder.draw(charge, now) {
                    drawn.insert(charge.lease, holder);
                    verdicts.push(QuotaVerdict::Admitted);
                    continue;
                }
            }
            verdicts.push(add_unless_full(&mut needs, charge, purse));
        }
        self.pay(needs, purse, now)?;
        for (lease, holder) in drawn {
            *self.holder(lease, now) = holder;
        }
        Ok(verdicts)
    }

    fn pay(&mut self, mut needs: CreditNeeds, purse: &Purse, now: Time) -> Result<(), Vec<pb::WantedCredit>> {
        let amount = |need: &pb::WantedCredit| need.amount.unwrap_or_default();
        needs.retain(|quota, need| !purse.credit.get(quota).is_some_and(|own| own.covers(amount(need), now)));
        if self.spare.len() > REMEMBERED_MAX {
            self.spare.retain(|_, spare| now < spare.credit.until);
        }
        let mut wanted = Vec::new();
        for (&quota, need) in &needs {
            let spare = self.spare.entry(quota).or_default();
            if !spare.credit.covers(amount(need), now) {
                let wants_spare = now.since(spare.asked_at) >= REFILL_PAUSE;
                spare.asked_at = if wants_spare { now } else { spare.asked_at };
                wanted.push(pb::WantedCredit { wants_spare, ..*need });
            }
        }
        if !wanted.is_empty() {
            return Err(wanted);
        }
        for (quota, need) in needs {
            let credit = &mut self.spare.entry(quota).or_default().credit;
            credit.left = credit.left.minus(amount(&need));
        }
        Ok(())
    }

    fn hold(&self, charge: &Charge, purse: &Purse, now: Time) -> Result<QuotaVerdict, Vec<pb::WantedCredit>> {
        let holder = self.holders.get(&charge.lease);
        let has_reserve = |quota: &&pb::Quota| {
            let reserve = holder.and_then(|holder| holder.reserves.get(&quota.directory));
            reserve.is_some_and(|(_, credit)| now < credit.until)
        };
        let lacking = charge.holds_under.iter().filter(|quota| !has_reserve(quota)).collect::<Vec<_>>();
        let is_ending = holder.is_some_and(|holder| holder.is_ending);
        if lacking.is_empty() && !is_ending {
            return Ok(QuotaVerdict::Admitted);
        }
        if is_ending
            || purse.has_asked_for_reserves
            || lacking.iter().any(|quota| !RESERVE.fits(quota.limit()))
        {
            return Ok(QuotaVerdict::Refused(ShardError::Changed.with("a quota has no room for a queue")));
        }
        Err(lacking.into_iter().map(|quota| reserve(charge.lease, *quota)).collect())
    }

    fn holder(&mut self, lease: u64, now: Time) -> &mut HolderReserves {
        if self.holders.len() > REMEMBERED_MAX {
            self.holders.retain(|_, holder| now.since(holder.seen_at) < SILENT_MAX);
        }
        let holder = self.holders.entry(lease).or_default();
        holder.seen_at = now;
        holder
    }

    /// Records the registry's answer to the credit that [`Spender::spend`] asked for. If there was no answer,
    /// pass an empty one.
    pub fn answered(
        &mut self,
        wanted: &[pb::WantedCredit],
        answer: &pb::Credits,
        purse: &mut Purse,
        now: Time,
    ) {
        let until = Time(answer.until);
        if wanted.iter().any(|wanted| wanted.lease != 0) {
            // A write may acquire write delegations under several quotas, and requests a credit reserve for
            // each in turn.
            purse.has_asked_for_reserves |= until <= now;
            return self.reserved(wanted, until, now);
        }
        purse.was_denied |= until <= now;
        if let Some(full) = answer.full {
            purse.full.insert(full.quota.unwrap_or_default().directory, full);
        }
        for (wanted, &left) in wanted.iter().zip(&answer.spare) {
            let quota = wanted.quota.unwrap_or_default().directory;
            purse.credit.insert(quota, ExpiringCredit { left: wanted.amount.unwrap_or_default(), until });
            if wanted.wants_spare {
                self.spare.entry(quota).or_default().credit = ExpiringCredit { left, until };
            }
        }
    }

    fn reserved(&mut self, wanted: &[pb::WantedCredit], until: Time, now: Time) {
        for wanted in wanted.iter().filter(|_| now < until) {
            let quota = wanted.quota.unwrap_or_default();
            let holder = self.holder(wanted.lease, now);
            if !holder.is_ending {
                holder.reserves.insert(quota.directory, (quota, ExpiringCredit { left: RESERVE, until }));
            }
        }
    }

    /// Returns the reserves of quota credit that must be extended before a lease is renewed. If there are
    /// any, call [`Spender::extended`] afterwards.
    pub fn renewing(&mut self, lease: u64, now: Time) -> Vec<pb::WantedCredit> {
        let Some(holder) = self.holders.get_mut(&lease) else { return Vec::new() };
        holder.seen_at = now;
        let reserves = holder.reserves.values().filter(|_| !holder.is_ending);
        reserves.map(|(quota, _)| reserve(lease, *quota)).collect()
    }

    pub fn extended(&mut self, lease: u64, wanted: &[pb::WantedCredit], answer: &pb::Credits, now: Time) {
        self.holder(lease, now).is_ending |= Time(answer.until) <= now;
        self.reserved(wanted, Time(answer.until), now);
    }

    /// Returns whether the holder of this lease must flush its queue and end the lease.
    pub fn is_ending(&self, lease: u64) -> bool {
        self.holders.get(&lease).is_some_and(|holder| holder.is_ending)
    }

    /// Forgets a lease that has ended. Returns whether it had reserves.
    pub fn forget(&mut self, lease: u64) -> bool {
        self.holders.remove(&lease).is_some()
    }
}

fn reserve(lease: u64, quota: pb::Quota) -> pb::WantedCredit {
    pb::WantedCredit { quota: Some(quota), lease, ..Default::default() }
}

/// Adds a charge to the quota credit that its write needs, unless the registry has reported that the sum
/// would exceed a quota.
fn add_unless_full(needs: &mut CreditNeeds, charge: &Charge, purse: &Purse) -> QuotaVerdict {
    let mut changed = CreditNeeds::new();
    for &(quota, more) in &charge.growth {
        let before = changed.get(&quota.directory).or(needs.get(&quota.directory));
        let amount = before.and_then(|before| before.amount).unwrap_or_default().plus(more);
        let is_of_upload = charge.is_of_upload && before.is_none_or(|before| before.is_of_upload);
        if let Some(full) = purse.full.get(&quota.directory)
            && !full.quota.unwrap_or(quota).limited(amount).fits(full.room.unwrap_or_default())
        {
            return QuotaVerdict::Refused(full.refusal(ShardError::NoSpace, amount));
        }
        let need =
            pb::WantedCredit { quota: Some(quota), amount: Some(amount), is_of_upload, ..Default::default() };
        changed.insert(quota.directory, need);
    }
    needs.append(&mut changed);
    QuotaVerdict::Admitted
}
