//! Decides whether a change fits within the quotas of its ancestor directories, usually without a request.
//!
//! For each directory with a quota, a client keeps an estimate: the last exact usage plus everything that the
//! client has added since. The client never subtracts from the estimate. It adopts the stored usage totals
//! when they are higher, which is how it learns about other clients. The estimate alone can admit a change,
//! but only an exact count that started after the change was requested can reject the change, so freed space
//! can be used immediately (CL-40).

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::{InodeId, pb};

/// Age after which quota limits and stored usage totals are read again. The janitor updates the totals at
/// about the same interval.
pub const FRESH: Duration = Duration::from_secs(2);
/// Maximum number of directories in each map of `Budgets`. An entry takes about 150 bytes.
const DIRECTORIES_MAX: usize = 4096;

/// An amount of the resources that quotas limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    pub bytes: u64,
    /// Number of files, symlinks and directories.
    pub entries: u64,
}

impl Amount {
    /// Returns the amount for one entry of `bytes` bytes.
    pub fn entry(bytes: u64) -> Amount {
        Amount { bytes, entries: 1 }
    }

    fn with(self, other: Amount, each: fn(u64, u64) -> u64) -> Amount {
        Amount { bytes: each(self.bytes, other.bytes), entries: each(self.entries, other.entries) }
    }

    #[must_use]
    pub fn plus(self, other: Amount) -> Amount {
        self.with(other, u64::saturating_add)
    }

    /// Subtracts `other`, saturating each component at 0.
    #[must_use]
    pub fn minus(self, other: Amount) -> Amount {
        self.with(other, u64::saturating_sub)
    }
}

/// One of the two limits of a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    Bytes(u64),
    Entries(u64),
}

impl Limit {
    /// Returns the limit that adding `more` would exceed, if any. A component that does not grow never
    /// exceeds its limit, however high its usage is.
    pub fn exceeded(quota: &pb::Quota, used: Amount, more: Amount) -> Option<Limit> {
        let all = used.plus(more);
        let bytes = quota.bytes.filter(|&limit| more.bytes > 0 && all.bytes > limit);
        let entries = quota.files.filter(|&limit| more.entries > 0 && all.entries > limit);
        bytes.map(Limit::Bytes).or(entries.map(Limit::Entries))
    }
}

/// The result of checking a change against its quotas with [`Budgets::take`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The change fits within the quotas. Its amount stays reserved until [`Budgets::release`].
    Taken,
    /// Read the directory's stored totals, call [`Budgets::refreshed`], and retry. Only one caller gets this
    /// result.
    Refresh(InodeId),
    /// Read the directory's exact usage between [`Budgets::begin_count`] and [`Budgets::counted`], and retry.
    Count(InodeId),
    /// The change exceeds a quota limit. `is_sure` is false if the change would fit without the usage that
    /// this client added while the exact usage was being counted, since that usage may have been counted
    /// twice.
    Over { directory: InodeId, limit: Limit, used: Amount, is_sure: bool },
}

/// The tightest quota limits that apply to a directory, each as the limit and the amount that is still
/// available.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Headroom {
    pub bytes: Option<(u64, u64)>,
    pub entries: Option<(u64, u64)>,
}

#[derive(Debug, Default)]
struct QuotaAccount {
    quota: pb::Quota,
    /// Estimated usage, excluding `pending`.
    used: Amount,
    /// The quota usage of changes that have been admitted but not stored yet.
    pending: Amount,
    /// The total of the quota reservations released since the latest exact usage count began. `doubtful` is
    /// this total at the time that count ended.
    released: Amount,
    doubtful: Amount,
    /// Start time of the last completed count of the exact usage.
    counted_at: Option<Duration>,
    refreshed_at: Duration,
}

/// One client's estimates of quota usage. Times are measured from an arbitrary instant.
#[derive(Debug, Default)]
pub struct Budgets {
    accounts: BTreeMap<InodeId, QuotaAccount>,
    /// For each directory that was not reached by a path walk: which of it and its ancestors have quotas, and
    /// when that was learned.
    above: BTreeMap<InodeId, (Vec<InodeId>, Duration)>,
}

impl Budgets {
    fn account(&mut self, directory: InodeId) -> &mut QuotaAccount {
        if self.accounts.len() >= DIRECTORIES_MAX && !self.accounts.contains_key(&directory) {
            self.accounts.retain(|_, account| account.pending != Amount::default());
        }
        self.accounts.entry(directory).or_default()
    }

    /// Reserves `more` in all of `quotas`, or in none of them. `asked` is the time of the caller's first
    /// attempt.
    pub fn take(&mut self, quotas: &[InodeId], more: Amount, asked: Duration) -> Admission {
        self.take_without(quotas, more, Amount::default(), asked)
    }

    /// Like [`Budgets::take`], but does not count the amount `leaving` as quota usage.
    pub fn take_without(
        &mut self,
        quotas: &[InodeId],
        more: Amount,
        leaving: Amount,
        asked: Duration,
    ) -> Admission {
        if more == Amount::default() {
            return Admission::Taken;
        }
        for &directory in quotas {
            let account = self.account(directory);
            let used = account.used.plus(account.pending).minus(leaving);
            let Some(counted_at) = account.counted_at else { return Admission::Count(directory) };
            match Limit::exceeded(&account.quota, used, more) {
                Some(_) if counted_at < asked => return Admission::Count(directory),
                Some(limit) => {
                    let is_sure =
                        Limit::exceeded(&account.quota, used.minus(account.doubtful), more).is_some();
                    return Admission::Over { directory, limit, used, is_sure };
                }
                None if account.refreshed_at + FRESH <= asked => {
                    account.refreshed_at = asked;
                    return Admission::Refresh(directory);
                }
                None => {}
            }
        }
        for &directory in quotas {
            let account = self.account(directory);
            account.pending = account.pending.plus(more);
        }
        Admission::Taken
    }

    /// Releases a quota reservation after its change was stored or abandoned. The amount counts as used
    /// either way, because the usage estimate is allowed to be too high.
    pub fn release(&mut self, quotas: &[InodeId], amount: Amount) {
        for &directory in quotas {
            let account = self.account(directory);
            account.pending = account.pending.minus(amount);
            (account.used, account.released) = (account.used.plus(amount), account.released.plus(amount));
        }
    }

    pub fn refreshed(&mut self, directory: InodeId, quota: pb::Quota, stored: Amount) {
        let account = self.account(directory);
        (account.quota, account.used) = (quota, account.used.with(stored, u64::max));
    }

    /// Starts counting a directory's exact quota usage. Returns false if there already is a count that began
    /// at or after `since`. The caller must run only one count at a time.
    pub fn begin_count(&mut self, directory: InodeId, since: Duration) -> bool {
        let account = self.account(directory);
        account.released = Amount::default();
        account.counted_at.is_none_or(|counted_at| counted_at < since)
    }

    /// Records the result of counting a directory's exact quota usage. `found` is `None` if the cluster did
    /// not reply, in which case the estimated usage is used.
    pub fn counted(&mut self, directory: InodeId, began: Duration, found: Option<(pb::Quota, Amount)>) {
        let account = self.account(directory);
        (account.counted_at, account.refreshed_at, account.doubtful) =
            (Some(began), began, Amount::default());
        if let Some((quota, used)) = found {
            (account.quota, account.used) = (quota, used.plus(account.released));
            account.doubtful = account.released;
        }
    }

    pub fn headroom(&self, quotas: &[InodeId]) -> Headroom {
        let tightest = |limit: fn(&pb::Quota) -> Option<u64>, part: fn(Amount) -> u64| {
            let left = |account: &QuotaAccount| {
                let used = part(account.used.plus(account.pending));
                limit(&account.quota).map(|limit| (limit, limit.saturating_sub(used)))
            };
            let limits = quotas.iter().filter_map(|directory| self.accounts.get(directory).and_then(left));
            limits.min_by_key(|&(_, left)| left)
        };
        Headroom {
            bytes: tightest(|quota| quota.bytes, |used| used.bytes),
            entries: tightest(|quota| quota.files, |used| used.entries),
        }
    }

    /// Returns the quotas that were passed to [`Budgets::learn_above`] for `directory` within the last
    /// [`FRESH`].
    pub fn above(&self, directory: InodeId, now: Duration) -> Option<Vec<InodeId>> {
        let (quotas, learned_at) = self.above.get(&directory)?;
        (now < *learned_at + FRESH).then(|| quotas.clone())
    }

    pub fn learn_above(&mut self, directory: InodeId, quotas: Vec<InodeId>, now: Duration) {
        if self.above.len() >= DIRECTORIES_MAX {
            self.above.clear();
        }
        self.above.insert(directory, (quotas, now));
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::{Count, Over, Refresh, Taken};
    use super::*;

    const INNER: InodeId = InodeId(1);
    const OUTER: InodeId = InodeId(2);

    fn bytes(bytes: u64) -> Amount {
        Amount { bytes, entries: 0 }
    }

    fn quota(bytes: u64) -> pb::Quota {
        pb::Quota { directory: 0, bytes: Some(bytes), files: Some(10), ..Default::default() }
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn count(budgets: &mut Budgets, directory: InodeId, at: Duration, limit: u64, used: Amount) {
        assert!(budgets.begin_count(directory, at));
        budgets.counted(directory, at, Some((quota(limit), used)));
    }

    fn over(limit: u64, used: u64, is_sure: bool) -> Admission {
        Over { directory: INNER, limit: Limit::Bytes(limit), used: bytes(used), is_sure }
    }

    #[test]
    fn write_is_rejected_only_by_a_usage_count_started_after_it() {
        let mut budgets = Budgets::default();
        assert_eq!(budgets.take(&[INNER], bytes(60), ms(1)), Count(INNER));
        count(&mut budgets, INNER, ms(1), 100, bytes(40));
        assert_eq!(budgets.take(&[INNER], bytes(60), ms(1)), Taken);
        // A count does not include pending amounts.
        assert_eq!(budgets.take(&[INNER], bytes(1), ms(2)), Count(INNER));
        count(&mut budgets, INNER, ms(3), 100, bytes(40));
        assert!(!budgets.begin_count(INNER, ms(2)));
        assert_eq!(budgets.take(&[INNER], bytes(1), ms(2)), over(100, 100, true));
        // The file was stored and removed.
        budgets.release(&[INNER], bytes(60));
        assert_eq!(budgets.take(&[INNER], bytes(1), ms(4)), Count(INNER));
        count(&mut budgets, INNER, ms(4), 100, bytes(40));
        assert_eq!(budgets.take(&[INNER], bytes(60), ms(4)), Taken);
    }

    #[test]
    fn stored_totals_only_raise_the_estimate() {
        let mut budgets = Budgets::default();
        count(&mut budgets, INNER, ms(0), 100, bytes(50));
        for (at, stored, left) in [(FRESH, 0, 49), (2 * FRESH, 90, 9)] {
            assert_eq!(budgets.take(&[INNER], bytes(1), at), Refresh(INNER));
            budgets.refreshed(INNER, quota(100), bytes(stored));
            assert_eq!(budgets.take(&[INNER], bytes(1), at), Taken);
            budgets.release(&[INNER], bytes(1));
            assert_eq!(budgets.headroom(&[INNER]).bytes, Some((100, left)));
        }
    }

    #[test]
    fn change_without_growth_is_admitted_over_the_limit() {
        let mut budgets = Budgets::default();
        assert_eq!(budgets.take(&[INNER], Amount::default(), ms(0)), Taken);
        count(&mut budgets, INNER, ms(0), 100, Amount { bytes: 900, entries: 9 });
        assert_eq!(budgets.take(&[INNER], Amount::entry(0), ms(0)), Taken);
        let refused = budgets.take(&[INNER], Amount::entry(0), ms(0));
        assert!(matches!(refused, Over { limit: Limit::Entries(10), .. }));
    }

    #[test]
    fn nested_quotas_are_reserved_atomically() {
        let mut budgets = Budgets::default();
        count(&mut budgets, INNER, ms(0), 100, bytes(0));
        count(&mut budgets, OUTER, ms(0), 1000, bytes(950));
        assert!(matches!(budgets.take(&[INNER, OUTER], bytes(60), ms(0)), Over { directory: OUTER, .. }));
        assert_eq!(budgets.take(&[INNER, OUTER], Amount::entry(20), ms(0)), Taken);
        assert_eq!(budgets.headroom(&[INNER]).bytes, Some((100, 80)));
        let both = Headroom { bytes: Some((1000, 30)), entries: Some((10, 9)) };
        assert_eq!(budgets.headroom(&[INNER, OUTER]), both);
    }

    #[test]
    fn amount_written_during_a_usage_count_is_charged_but_marked_uncertain() {
        let mut budgets = Budgets::default();
        count(&mut budgets, INNER, ms(0), 100, bytes(0));
        assert_eq!(budgets.take(&[INNER], bytes(50), ms(0)), Taken);
        assert!(budgets.begin_count(INNER, ms(1)));
        budgets.release(&[INNER], bytes(50));
        budgets.counted(INNER, ms(1), Some((quota(100), bytes(50))));
        assert_eq!(budgets.take(&[INNER], bytes(50), ms(1)), over(100, 100, false));
        assert_eq!(budgets.take(&[INNER], bytes(51), ms(1)), over(100, 100, true));
    }

    #[test]
    fn accounts_are_bounded_and_keep_pending_amounts() {
        let mut budgets = Budgets::default();
        count(&mut budgets, INNER, ms(0), 100, bytes(0));
        assert_eq!(budgets.take(&[INNER], bytes(100), ms(0)), Taken);
        for n in 0..2 * DIRECTORIES_MAX as u64 {
            budgets.counted(InodeId(10 + n), ms(0), None);
        }
        assert!(budgets.accounts.len() <= DIRECTORIES_MAX);
        assert_eq!(budgets.take(&[INNER], bytes(1), ms(0)), over(100, 100, true));
    }
}
