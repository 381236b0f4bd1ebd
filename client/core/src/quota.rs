//! Decides whether a change fits the quotas above it, mostly without a request.
//!
//! For each directory with a quota, a client keeps an estimate: the last exact usage, plus all that it has added since. It never subtracts,
//! and takes the stored totals when those are higher, which is how it learns of other clients. The estimate alone can admit a change. Only
//! an exact count that began after the change was asked for can refuse it, so room that was freed can be used at once (CL-40).

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::{InodeId, pb};

/// Limits and stored totals are read again after this time. The janitor updates the totals about as often.
pub const FRESH: Duration = Duration::from_secs(2);
/// Of each map. An entry takes some 150 bytes.
const DIRECTORIES_MAX: usize = 4096;

/// What quotas count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    pub bytes: u64,
    /// Files, symlinks and directories.
    pub entries: u64,
}

impl Amount {
    /// One name with so many bytes.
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

    /// Each part stops at 0.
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
    /// The limit that `more` would exceed. A part that does not grow exceeds none, however much is used.
    pub fn exceeded(quota: &pb::Quota, used: Amount, more: Amount) -> Option<Limit> {
        let all = used.plus(more);
        let bytes = quota.bytes.filter(|&limit| more.bytes > 0 && all.bytes > limit);
        let entries = quota.files.filter(|&limit| more.entries > 0 && all.entries > limit);
        bytes.map(Limit::Bytes).or(entries.map(Limit::Entries))
    }
}

/// What [`Budgets::take`] answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The amount is pending until [`Budgets::release`].
    Taken,
    /// Read the directory's stored totals, call [`Budgets::refreshed`], and ask again. Only one caller is told so.
    Refresh(InodeId),
    /// Read its exact usage between [`Budgets::begin_count`] and [`Budgets::counted`], and ask again.
    Count(InodeId),
    /// `is_sure` is false if the change fits without what this client has added during the count, which may have been counted twice.
    Over { directory: InodeId, limit: Limit, used: Amount, is_sure: bool },
}

/// The tightest limits above a directory, each with what is left of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Headroom {
    pub bytes: Option<(u64, u64)>,
    pub entries: Option<(u64, u64)>,
}

#[derive(Debug, Default)]
struct Account {
    quota: pb::Quota,
    /// The estimate, without `pending`.
    used: Amount,
    /// Admitted, and not stored yet.
    pending: Amount,
    /// Released since the latest count began, and how much that was when the count ended.
    released: Amount,
    doubtful: Amount,
    /// When the last finished count began.
    counted_at: Option<Duration>,
    refreshed_at: Duration,
}

/// What one client knows of quotas. Times are since any beginning.
#[derive(Debug, Default)]
pub struct Budgets {
    accounts: BTreeMap<InodeId, Account>,
    /// The quotas at and above directories that no walk has led to, and since when they are known.
    above: BTreeMap<InodeId, (Vec<InodeId>, Duration)>,
}

impl Budgets {
    fn account(&mut self, directory: InodeId) -> &mut Account {
        if self.accounts.len() >= DIRECTORIES_MAX && !self.accounts.contains_key(&directory) {
            self.accounts.retain(|_, account| account.pending != Amount::default());
        }
        self.accounts.entry(directory).or_default()
    }

    /// Takes `more` from all of these quotas, or from none. `asked`: when the caller first asked for it.
    pub fn take(&mut self, quotas: &[InodeId], more: Amount, asked: Duration) -> Admission {
        self.take_without(quotas, more, Amount::default(), asked)
    }

    /// As [`Budgets::take`], as if `leaving` were not in use.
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

    /// What was taken is stored, or given up. It counts as used either way, because an estimate may be too high.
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

    /// False: there is a count that began at `since` or later. The caller runs one count at a time.
    pub fn begin_count(&mut self, directory: InodeId, since: Duration) -> bool {
        let account = self.account(directory);
        account.released = Amount::default();
        account.counted_at.is_none_or(|counted_at| counted_at < since)
    }

    /// `found` is `None` if the cluster has not answered. Then the estimate must do.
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
            let left = |account: &Account| {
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

    /// What [`Budgets::learn_above`] was told of a directory within [`FRESH`].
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
    fn only_a_count_after_the_question_refuses() {
        let mut budgets = Budgets::default();
        assert_eq!(budgets.take(&[INNER], bytes(60), ms(1)), Count(INNER));
        count(&mut budgets, INNER, ms(1), 100, bytes(40));
        assert_eq!(budgets.take(&[INNER], bytes(60), ms(1)), Taken);
        // A count does not see what is pending.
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
    fn what_does_not_grow_is_admitted_far_over_the_limit() {
        let mut budgets = Budgets::default();
        assert_eq!(budgets.take(&[INNER], Amount::default(), ms(0)), Taken);
        count(&mut budgets, INNER, ms(0), 100, Amount { bytes: 900, entries: 9 });
        assert_eq!(budgets.take(&[INNER], Amount::entry(0), ms(0)), Taken);
        let refused = budgets.take(&[INNER], Amount::entry(0), ms(0));
        assert!(matches!(refused, Over { limit: Limit::Entries(10), .. }));
    }

    #[test]
    fn nested_quotas_are_taken_together() {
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
    fn what_is_stored_during_a_count_is_not_lost_and_makes_it_doubtful() {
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
    fn accounts_are_bounded_and_keep_what_is_pending() {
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
