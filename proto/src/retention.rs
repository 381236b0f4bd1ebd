//! The retention policy, which says how much of a directory's history is kept: its settings (called words),
//! how they are inherited, and how they change.
//!
//! `keep` is a duration, `versions` is a number of old versions per name, and `daily` and `weekly` are
//! numbers of snapshots. Each setting is inherited separately, so that `versions=100` on a directory leaves
//! its parent's `keep` in force. The decisions based on these settings are made in `janitor/core`.

use crate::limits::{FORMER_KEPT_MAX, POLICY_DELAY, VERSIONS_MAX};
use crate::pb::{DirectoryPlaces, FormerKept, Kept, Policies, Retention, SnapshotPolicy, Versioning};
use crate::time::Time;

/// The value of `keep` that means forever.
pub const ALL_TIME: u64 = u64::MAX;
/// The value of `versions` that keeps all versions.
pub const ALL_VERSIONS: u32 = u32::MAX;
/// The number of the field `locked` in [`Kept`]. It is not a [`Word`], because released programs match
/// exhaustively on that enum.
pub const LOCKED: u32 = 270;
/// The maximum numbers of snapshots: a year of daily ones, and ten years of weekly ones.
const DAILY_MAX: u32 = 366;
const WEEKLY_MAX: u32 = 520;
/// The longest object lock, a hundred years as in S3. The end date of such a lock still fits into a [`Time`].
const OBJECT_LOCK_DAYS_MAX: u64 = 36_525;
const DAY_NS: u64 = 24 * 3600 * 1_000_000_000;

/// A setting of the policy, identified by the number of its field in [`Kept`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum Word {
    Keep = 1,
    Versions = 2,
    Daily = 3,
    Weekly = 4,
}

impl Word {
    pub const ALL: [Word; 4] = [Word::Keep, Word::Versions, Word::Daily, Word::Weekly];
    /// The settings that 0.1.0's policy `snapshot` covers. Setting or unsetting that policy leaves the other
    /// settings unchanged.
    pub const OF_SNAPSHOT: [Word; 2] = [Word::Keep, Word::Versions];

    pub fn from_number(number: u32) -> Option<Word> {
        Word::ALL.into_iter().find(|word| *word as u32 == number)
    }

    /// Returns the setting's name as users type it.
    pub fn name(self) -> &'static str {
        match self {
            Word::Keep => "keep",
            Word::Versions => "versions",
            Word::Daily => "daily",
            Word::Weekly => "weekly",
        }
    }

    /// Returns this setting's value in the policy.
    pub fn of(self, kept: &Kept) -> Option<u64> {
        match self {
            Word::Keep => kept.keep_ns,
            Word::Versions => kept.versions.map(u64::from),
            Word::Daily => kept.daily.map(u64::from),
            Word::Weekly => kept.weekly.map(u64::from),
        }
    }

    /// Returns the setting's default value.
    pub fn unsaid(self) -> u64 {
        match self {
            Word::Keep => ALL_TIME,
            Word::Versions => u64::from(ALL_VERSIONS),
            Word::Daily | Word::Weekly => 0,
        }
    }
}

/// A setting for how long files and their versions last, identified by the number of its field in [`Kept`].
/// Its value is in nanoseconds. These settings are separate from [`Word`], because released programs match
/// exhaustively on that enum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
#[non_exhaustive]
pub enum Lifetime {
    /// How long a version stays after it was replaced or deleted.
    Noncurrent = 520,
    /// The age at which the janitor deletes a file.
    Expire = 521,
    /// Allows versions to be locked. Unless the value is 0, the gateway locks each upload for this long.
    ObjectLock = 522,
}

impl Lifetime {
    pub const ALL: [Lifetime; 3] = [Lifetime::Noncurrent, Lifetime::Expire, Lifetime::ObjectLock];

    pub fn from_number(number: u32) -> Option<Lifetime> {
        Lifetime::ALL.into_iter().find(|word| *word as u32 == number)
    }

    /// Returns the setting's name as users type it.
    pub fn name(self) -> &'static str {
        match self {
            Lifetime::Noncurrent => "noncurrent",
            Lifetime::Expire => "expire",
            Lifetime::ObjectLock => "object-lock",
        }
    }

    /// Returns the one value that is not typed as a duration, and its text.
    pub fn named_value(self) -> (u64, &'static str) {
        match self {
            Lifetime::Noncurrent => (ALL_TIME, "all"),
            Lifetime::Expire => (ALL_TIME, "never"),
            Lifetime::ObjectLock => (0, "on"),
        }
    }

    /// Returns this setting's value in the policy.
    pub fn of(self, kept: &Kept) -> Option<u64> {
        match self {
            Lifetime::Noncurrent => kept.noncurrent_ns,
            Lifetime::Expire => kept.expire_ns,
            Lifetime::ObjectLock => kept.object_lock_ns,
        }
    }

    /// Returns the value that was set last, even if its one-day delay has not passed yet.
    pub fn in_policies(self, policies: &Policies) -> Option<u64> {
        self.of(&policies.retention.as_ref()?.kept?)
    }

    pub fn put(self, kept: &mut Kept, ns: Option<u64>) {
        match self {
            Lifetime::Noncurrent => kept.noncurrent_ns = ns,
            Lifetime::Expire => kept.expire_ns = ns,
            Lifetime::ObjectLock => kept.object_lock_ns = ns,
        }
    }
}

/// Returns whether a directory has only a policy that 0.1.0 stored. That policy had no effect then, so
/// everything is kept until the policy is set again.
pub fn keeps_all(own: &Policies) -> bool {
    own.snapshot.is_some() && own.retention.is_none()
}

impl DirectoryPlaces {
    /// Returns whether the directory has only a policy from 0.1.0. See [`keeps_all`]. The `keeps_all` field
    /// alone does not show this, because it is also set together with `versioning`, so that 0.3.0 janitors
    /// leave the versions alone.
    pub fn has_policy_of_0_1_0(&self) -> bool {
        self.keeps_all && self.retention.is_none()
    }
}

/// The policy of a scratch directory, which any writer can make. Uploads through S3 are in such directories.
pub fn of_scratch() -> Kept {
    Kept { keep_ns: Some(0), ..Kept::default() }
}

/// Returns whether a directory was created as a scratch directory. If an admin has set `keep` instead,
/// `snapshot` is set to the same value.
pub fn is_scratch(own: &Policies) -> bool {
    own.snapshot.is_none() && own.retention.as_ref().is_some_and(|own| own.kept == Some(of_scratch()))
}

/// Returns the setting for locking daily and weekly snapshots.
pub fn locked(policies: &Policies) -> Option<bool> {
    policies.retention.as_ref()?.kept?.locked
}

/// Returns a directory's own retention settings.
pub fn own(own: &Policies) -> Option<Retention> {
    if keeps_all(own) {
        Some(Retention { kept: Some(of_snapshot(SnapshotPolicy::default())), ..Retention::default() })
    } else {
        own.retention.clone()
    }
}

/// Merges settings, using `near` where it is set and `far` elsewhere.
fn over(near: &Kept, far: &Kept) -> Kept {
    Kept {
        keep_ns: near.keep_ns.or(far.keep_ns),
        versions: near.versions.or(far.versions),
        daily: near.daily.or(far.daily),
        weekly: near.weekly.or(far.weekly),
        locked: near.locked.or(far.locked),
        noncurrent_ns: near.noncurrent_ns.or(far.noncurrent_ns),
        expire_ns: near.expire_ns.or(far.expire_ns),
        object_lock_ns: near.object_lock_ns.or(far.object_lock_ns),
    }
}

/// Returns the retention that applies in a directory from now on, given its own settings `near` and its
/// parent's `far`. Former settings are omitted.
pub fn inherit(near: Option<Retention>, far: Option<&Retention>) -> Option<Retention> {
    let Some(far) = far else { return near };
    let near = near.unwrap_or_default();
    let kept = near.kept.map(|near| over(&near, &far.kept.unwrap_or_default())).or(far.kept);
    let tiers = near.tiers.unwrap_or_default().over(far.tiers.unwrap_or_default()).if_set();
    let mut quotas = near.quotas;
    // Remove duplicate quotas, because a path walk that resumes at a directory visits that directory twice.
    quotas.retain(|near| far.quotas.iter().all(|far| far.directory != near.directory));
    quotas.extend(&far.quotas);
    let versioning = Versioning::inherit(near.versioning, far.versioning.as_ref());
    let share = near.share.or(far.share);
    let durable = if near.durable == 0 { far.durable } else { near.durable };
    Some(Retention { kept, before: Vec::new(), share, tiers, quotas, versioning, defaults: None, durable })
}

/// Validates retention settings, and returns a human-readable error if one is invalid.
pub fn validate(kept: &Kept) -> Result<(), String> {
    if kept.versions.is_some_and(|versions| versions > VERSIONS_MAX && versions != ALL_VERSIONS) {
        return Err(format!("versions: at most {VERSIONS_MAX}, or all"));
    }
    if kept.daily.is_some_and(|days| days > DAILY_MAX) {
        return Err(format!("daily: at most {DAILY_MAX} snapshots"));
    }
    if kept.weekly.is_some_and(|weeks| weeks > WEEKLY_MAX) {
        return Err(format!("weekly: at most {WEEKLY_MAX} snapshots"));
    }
    if kept.object_lock_ns.is_some_and(|ns| ns > OBJECT_LOCK_DAYS_MAX * DAY_NS) {
        return Err(format!("object-lock: at most {OBJECT_LOCK_DAYS_MAX} days"));
    }
    Ok(())
}

/// Returns a directory's own policy after applying the values in `set` and removing the settings in `unset`.
/// Returns `None` if the directory no longer has its own policy.
///
/// The settings in force until `now` continue to apply for [`POLICY_DELAY`]. With `at_once`, the changed
/// settings take effect immediately.
///
/// # Errors
/// Fails if the policy was changed too often recently.
pub fn changed(
    retention: Option<Retention>,
    set: &Kept,
    unset: &[Word],
    now: Time,
    at_once: bool,
) -> Result<Option<Retention>, String> {
    changed_with(retention, set, (unset, &[]), now, at_once)
}

/// Returns a directory's own policy after a change, like [`changed`], and can also unset the lifetime
/// settings.
///
/// # Errors
/// Fails if the policy was changed too often recently.
pub fn changed_with(
    retention: Option<Retention>,
    set: &Kept,
    (unset, unset_lifetimes): (&[Word], &[Lifetime]),
    now: Time,
    at_once: bool,
) -> Result<Option<Retention>, String> {
    let Retention { kept, mut before, share, tiers, quotas, versioning, defaults: _, durable } =
        retention.unwrap_or_default();
    let former = kept.unwrap_or_default();
    let change = |kept: Kept| {
        let mut kept = over(set, &kept);
        for word in unset {
            match word {
                Word::Keep => kept.keep_ns = None,
                Word::Versions => kept.versions = None,
                Word::Daily => kept.daily = None,
                Word::Weekly => kept.weekly = None,
            }
        }
        for word in unset_lifetimes {
            word.put(&mut kept, None);
        }
        kept
    };
    let kept = change(former);
    before.retain(|former| former.until > now.0);
    if at_once {
        // Earlier changes to other settings still wait for their delay to pass.
        for other in &mut before {
            other.kept = other.kept.map(change);
        }
        before.retain(|other| other.kept != Some(kept));
    } else if (Kept { object_lock_ns: former.object_lock_ns, ..kept }) != former {
        // A change to `object-lock` alone needs no delay, because existing locks stay and so it removes
        // nothing.
        before.retain(|other| other.kept != Some(former));
        if before.len() >= FORMER_KEPT_MAX {
            return Err(
                "the policy was changed too often within a day: try again tomorrow, or use --now".to_owned()
            );
        }
        let until = now.saturating_add(POLICY_DELAY).0;
        // Former policies that `prolong` has extended must not delay `expire`.
        for prolonged in before.iter_mut().filter(|other| other.until > until) {
            prolonged.kept.get_or_insert_default().expire_ns = kept.expire_ns;
        }
        before.push(FormerKept { kept: Some(former), until });
    }
    let says_nothing = kept == Kept::default() && before.is_empty();
    let kept = (!says_nothing).then_some(kept);
    let retention = Retention { kept, before, share, tiers, quotas, versioning, defaults: None, durable };
    Ok((retention != Retention::default()).then_some(retention))
}

/// Extends the former policies that still apply to the later time `until`. `expire` removes no history, so it
/// only waits for its normal one-day delay.
pub fn prolong(own: &mut Retention, until: u64, now: Time) {
    let expire_ns = own.kept.and_then(|kept| kept.expire_ns);
    let mut copies = Vec::new();
    for former in own.before.iter_mut().filter(|former| now.0 < former.until && former.until < until) {
        let kept = former.kept.unwrap_or_default();
        if kept.expire_ns == expire_ns {
            former.until = until;
        } else {
            copies.push(FormerKept { kept: Some(Kept { expire_ns, ..kept }), until });
        }
    }
    for copy in copies {
        if copy.kept != own.kept && !own.before.contains(&copy) {
            own.before.push(copy);
        }
    }
}

/// Converts a policy from the format of 0.1.0, in which `None` keeps everything.
pub fn of_snapshot(policy: SnapshotPolicy) -> Kept {
    Kept {
        keep_ns: Some(policy.keep_ns.unwrap_or(ALL_TIME)),
        versions: Some(policy.keep_versions.map_or(ALL_VERSIONS, |versions| versions.min(VERSIONS_MAX))),
        ..Kept::default()
    }
}

/// Converts a policy to the format that 0.1.0 programs read. Returns `None` if the policy is inherited.
pub fn to_snapshot(kept: &Kept) -> Option<SnapshotPolicy> {
    let says_something = kept.keep_ns.is_some() || kept.versions.is_some();
    says_something.then_some(SnapshotPolicy {
        keep_ns: kept.keep_ns.filter(|&keep| keep != ALL_TIME),
        keep_versions: kept.versions.filter(|&versions| versions != ALL_VERSIONS),
    })
}

/// When a file expires. An age of whole days is rounded up to midnight UTC, as in S3.
#[doc(hidden)]
pub fn expires_at(modified_at: Time, age_ns: u64) -> Time {
    const DAY_NS: u64 = 24 * 3600 * 1_000_000_000;
    let unit = if age_ns > 0 && age_ns.is_multiple_of(DAY_NS) { DAY_NS } else { 1 };
    Time(modified_at.0.saturating_add(age_ns).checked_next_multiple_of(unit).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600 * 1_000_000_000;

    fn keep(keep_ns: u64) -> Kept {
        Kept { keep_ns: Some(keep_ns), ..Kept::default() }
    }

    #[test]
    fn each_setting_is_inherited_separately() {
        let above = Retention { kept: Some(Kept { daily: Some(7), ..keep(DAY) }), ..Retention::default() };
        let own =
            Retention { kept: Some(Kept { versions: Some(9), ..Kept::default() }), ..Retention::default() };
        let kept = inherit(Some(own), Some(&above)).unwrap().kept.unwrap();
        assert_eq!(kept, Kept { keep_ns: Some(DAY), versions: Some(9), daily: Some(7), ..Kept::default() });
        assert_eq!(inherit(None, Some(&above)), Some(above));
        assert_eq!(inherit(None, None), None);
    }

    #[test]
    fn former_policy_applies_for_a_day_unless_now_is_given() {
        let now = Time(100 * DAY);
        let set = |retention, kept: &Kept, now, at_once| changed(retention, kept, &[], now, at_once).unwrap();
        let first = set(None, &keep(30 * DAY), now, true);
        assert_eq!(first.as_ref().unwrap().before, []);
        let versions = Kept { versions: Some(5), ..Kept::default() };
        let both = set(first.clone(), &versions, now, false).unwrap();
        assert_eq!(both.kept, Some(Kept { versions: Some(5), ..keep(30 * DAY) }), "keep stays");
        let former = FormerKept { kept: Some(keep(30 * DAY)), until: now.0 + DAY };
        assert_eq!(both.before, [former]);
        // A day later the former policy is forgotten, and an unchanged policy adds no former one.
        let later = Time(now.0 + DAY);
        assert_eq!(set(Some(both.clone()), &versions, later, false).unwrap().before, []);
        // `--now` applies only to the named settings, so the change to `versions` is still delayed.
        let waits = FormerKept { kept: Some(keep(DAY)), until: now.0 + DAY };
        assert_eq!(set(Some(both.clone()), &keep(DAY), now, true).unwrap().before, [waits]);
        assert_eq!(set(Some(both), &versions, now, true).unwrap().before, []);
        // After all settings are unset, the directory has no policy of its own.
        let none = changed(first, &Kept::default(), &Word::ALL, now, true).unwrap();
        assert_eq!(none, None);
    }

    #[test]
    fn lifetime_changes_are_delayed_except_for_object_lock() {
        let now = Time(100 * DAY);
        let change = |retention, set: Kept, unset: &[Lifetime]| {
            changed_with(retention, &set, (&[], unset), now, false).unwrap()
        };
        let lock = Kept { object_lock_ns: Some(0), ..Kept::default() };
        let locked = change(None, lock, &[]);
        assert_eq!(locked, Some(Retention { kept: Some(lock), ..Retention::default() }));
        assert_eq!(change(locked, Kept::default(), &[Lifetime::ObjectLock]), None);

        let expire = Kept { expire_ns: Some(DAY), ..Kept::default() };
        let waits = |kept| FormerKept { kept: Some(kept), until: now.0 + DAY };
        let expiring = change(None, expire, &[]);
        assert_eq!(expiring.as_ref().unwrap().before, [waits(Kept::default())]);
        let unset = change(expiring, Kept::default(), &[Lifetime::Expire]).unwrap();
        assert_eq!(unset.kept, Some(Kept::default()));
        assert_eq!(unset.before, [waits(Kept::default()), waits(expire)]);
        assert!(validate(&Kept { object_lock_ns: Some(ALL_TIME), ..Kept::default() }).is_err());
    }

    #[test]
    fn a_prolonged_retention_does_not_delay_expiry() {
        let set = |own, kept: Kept, day| changed(own, &kept, &[], Time(day * DAY), false).unwrap();
        let expire = |days| Kept { expire_ns: Some(days * DAY), ..Kept::default() };
        let counting = |own: &Retention, day| {
            let counting = own.before.iter().filter(|former| former.until > day * DAY);
            counting.filter_map(|former| former.kept).collect::<Vec<_>>()
        };
        let mut own = set(set(None, keep(DAY), 1), expire(30), 1).unwrap();
        for _ in 0..2 {
            prolong(&mut own, u64::MAX, Time(DAY));
        }
        assert_eq!(counting(&own, 1), [Kept::default(), keep(DAY), expire(30)]);
        assert_eq!(counting(&own, 2), [expire(30)]);
        assert_eq!(counting(&set(Some(own), expire(7), 5).unwrap(), 6), [expire(7)]);
    }

    #[test]
    fn too_frequent_changes_are_refused() {
        let mut retention = None;
        for hour in 1..=FORMER_KEPT_MAX as u64 {
            retention = changed(retention, &keep(hour), &[], Time(DAY), false).unwrap();
        }
        assert!(changed(retention.clone(), &keep(99), &[], Time(DAY), false).is_err());
        assert!(changed(retention, &keep(99), &[], Time(DAY), true).is_ok());
    }

    #[test]
    fn empty_policy_from_0_1_0_keeps_everything() {
        let old = Policies { snapshot: Some(SnapshotPolicy::default()), ..Policies::default() };
        let above = Retention { kept: Some(keep(DAY)), ..Retention::default() };
        let kept = inherit(own(&old), Some(&above)).unwrap().kept.unwrap();
        assert_eq!((kept.keep_ns, kept.versions), (Some(ALL_TIME), Some(ALL_VERSIONS)));
        let again = Policies { retention: Some(above.clone()), ..old };
        assert_eq!((keeps_all(&again), own(&again)), (false, Some(above)));
    }

    #[test]
    fn retention_converts_to_and_from_the_0_1_0_format() {
        let policy = SnapshotPolicy { keep_ns: Some(5), keep_versions: None };
        assert_eq!(to_snapshot(&of_snapshot(policy)), Some(policy));
        assert_eq!(of_snapshot(SnapshotPolicy::default()).keep_ns, Some(ALL_TIME));
        assert_eq!(to_snapshot(&Kept { daily: Some(7), ..Kept::default() }), None);
    }

    #[test]
    fn out_of_range_counts_are_refused() {
        assert!(validate(&Kept { versions: Some(VERSIONS_MAX + 1), ..Kept::default() }).is_err());
        assert!(validate(&Kept { versions: Some(ALL_VERSIONS), ..keep(0) }).is_ok());
        assert!(validate(&Kept { daily: Some(367), ..Kept::default() }).is_err());
        assert!(validate(&Kept { weekly: Some(521), ..Kept::default() }).is_err());
        for word in Word::ALL {
            assert_eq!(Word::from_number(word as u32), Some(word));
        }
        assert_eq!(Word::from_number(5), None);
    }
}
