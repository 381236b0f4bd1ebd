//! How much of the past of a directory is kept: the words of that policy, how they are inherited, and how
//! they change.
//!
//! `keep` is a time, `versions` a number of old versions of one name, `daily` and `weekly` are snapshots.
//! Each word is inherited by itself, so that `versions=100` on a directory leaves its parent's `keep` in
//! force. What goes by them is decided in `janitor/core`.

use crate::limits::{FORMER_KEPT_MAX, POLICY_DELAY, VERSIONS_MAX};
use crate::pb::{DirectoryPlaces, FormerKept, Kept, Policies, Retention, SnapshotPolicy, Versioning};
use crate::time::Time;

/// The value of `keep` for all of time.
pub const ALL_TIME: u64 = u64::MAX;
/// The value of `versions` for all of them.
pub const ALL_VERSIONS: u32 = u32::MAX;
/// The number of the field `locked` in [`Kept`]. It is no [`Word`], because released programs match all of
/// those.
pub const LOCKED: u32 = 270;
/// A year of days, ten years of weeks.
const DAILY_MAX: u32 = 366;
const WEEKLY_MAX: u32 = 520;
/// A hundred years, as in S3. The date of such a lock still fits into a [`Time`].
const OBJECT_LOCK_DAYS_MAX: u64 = 36_525;
const DAY_NS: u64 = 24 * 3600 * 1_000_000_000;

/// A word of the policy, by the number of its field in [`Kept`].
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
    /// What 0.1.0's policy `snapshot` says. To set or unset it leaves the other words as they are.
    pub const OF_SNAPSHOT: [Word; 2] = [Word::Keep, Word::Versions];

    pub fn from_number(number: u32) -> Option<Word> {
        Word::ALL.into_iter().find(|word| *word as u32 == number)
    }

    /// As it is typed.
    pub fn name(self) -> &'static str {
        match self {
            Word::Keep => "keep",
            Word::Versions => "versions",
            Word::Daily => "daily",
            Word::Weekly => "weekly",
        }
    }

    /// What the policy says of this word.
    pub fn of(self, kept: &Kept) -> Option<u64> {
        match self {
            Word::Keep => kept.keep_ns,
            Word::Versions => kept.versions.map(u64::from),
            Word::Daily => kept.daily.map(u64::from),
            Word::Weekly => kept.weekly.map(u64::from),
        }
    }

    /// The default of the word.
    pub fn unsaid(self) -> u64 {
        match self {
            Word::Keep => ALL_TIME,
            Word::Versions => u64::from(ALL_VERSIONS),
            Word::Daily | Word::Weekly => 0,
        }
    }
}

/// A word that says how long files and their versions last, by the number of its field in [`Kept`]. Its value
/// is in nanoseconds. These are apart from [`Word`], because released programs match all of those.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
#[non_exhaustive]
pub enum Lifetime {
    /// How long a version stays after it was replaced or deleted.
    Noncurrent = 520,
    /// The age at which the janitor deletes a file.
    Expire = 521,
    /// Versions may be locked. Unless it is 0, the gateway locks each upload for this long.
    ObjectLock = 522,
}

impl Lifetime {
    pub const ALL: [Lifetime; 3] = [Lifetime::Noncurrent, Lifetime::Expire, Lifetime::ObjectLock];

    pub fn from_number(number: u32) -> Option<Lifetime> {
        Lifetime::ALL.into_iter().find(|word| *word as u32 == number)
    }

    /// As it is typed.
    pub fn name(self) -> &'static str {
        match self {
            Lifetime::Noncurrent => "noncurrent",
            Lifetime::Expire => "expire",
            Lifetime::ObjectLock => "object-lock",
        }
    }

    /// The one value that is not typed as a time, and its text.
    pub fn named_value(self) -> (u64, &'static str) {
        match self {
            Lifetime::Noncurrent => (ALL_TIME, "all"),
            Lifetime::Expire => (ALL_TIME, "never"),
            Lifetime::ObjectLock => (0, "on"),
        }
    }

    /// What the policy says of this word.
    pub fn of(self, kept: &Kept) -> Option<u64> {
        match self {
            Lifetime::Noncurrent => kept.noncurrent_ns,
            Lifetime::Expire => kept.expire_ns,
            Lifetime::ObjectLock => kept.object_lock_ns,
        }
    }

    /// The value that was set last, even if it still waits for its day.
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

/// Whether a directory has a policy that 0.1.0 stored, and no other. It had no effect then, so everything is
/// kept until the policy is set again.
pub fn keeps_all(own: &Policies) -> bool {
    own.snapshot.is_some() && own.retention.is_none()
}

impl DirectoryPlaces {
    /// See [`keeps_all`]. That field is also set beside `versioning`, so that janitors of 0.3.0 leave the
    /// versions alone.
    pub fn has_policy_of_0_1_0(&self) -> bool {
        self.keeps_all && self.retention.is_none()
    }
}

/// The policy of a scratch directory, which any writer can make. Uploads through S3 are in such directories.
pub fn of_scratch() -> Kept {
    Kept { keep_ns: Some(0), ..Kept::default() }
}

/// Whether a directory was made as a scratch directory. Where an admin has set `keep`, `snapshot` says the
/// same.
pub fn is_scratch(own: &Policies) -> bool {
    own.snapshot.is_none() && own.retention.as_ref().is_some_and(|own| own.kept == Some(of_scratch()))
}

/// What the policies say of locking daily and weekly snapshots.
pub fn locked(policies: &Policies) -> Option<bool> {
    policies.retention.as_ref()?.kept?.locked
}

/// What a directory says itself.
pub fn own(own: &Policies) -> Option<Retention> {
    if keeps_all(own) {
        Some(Retention { kept: Some(of_snapshot(SnapshotPolicy::default())), ..Retention::default() })
    } else {
        own.retention.clone()
    }
}

/// `near` where it says something, `far` elsewhere.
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

/// What holds in a directory from now on, when `far` holds in the one above. What was set before is left out.
pub fn inherit(near: Option<Retention>, far: Option<&Retention>) -> Option<Retention> {
    let Some(far) = far else { return near };
    let near = near.unwrap_or_default();
    let kept = near.kept.map(|near| over(&near, &far.kept.unwrap_or_default())).or(far.kept);
    let tiers = near.tiers.unwrap_or_default().over(far.tiers.unwrap_or_default()).if_set();
    let mut quotas = near.quotas;
    // A walk that continues at a directory passes it twice.
    quotas.retain(|near| far.quotas.iter().all(|far| far.directory != near.directory));
    quotas.extend(&far.quotas);
    let versioning = Versioning::inherit(near.versioning, far.versioning.as_ref());
    let share = near.share.or(far.share);
    Some(Retention { kept, before: Vec::new(), share, tiers, quotas, versioning, defaults: None })
}

/// What is wrong with it, for people.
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

/// A directory's own policy after a change: `set` where it says something, without the words of `unset`. What
/// held until `now` goes on to hold for [`POLICY_DELAY`]; with `at_once` not for the words that change.
/// `None`: it has no policy of its own any more.
///
/// # Errors
/// It was changed too often lately.
pub fn changed(
    retention: Option<Retention>,
    set: &Kept,
    unset: &[Word],
    now: Time,
    at_once: bool,
) -> Result<Option<Retention>, String> {
    changed_with(retention, set, (unset, &[]), now, at_once)
}

/// As [`changed`], and also unsets lifetimes.
///
/// # Errors
/// It was changed too often lately.
pub fn changed_with(
    retention: Option<Retention>,
    set: &Kept,
    (unset, unset_lifetimes): (&[Word], &[Lifetime]),
    now: Time,
    at_once: bool,
) -> Result<Option<Retention>, String> {
    let Retention { kept, mut before, share, tiers, quotas, versioning, defaults: _ } =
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
        // What was said of other words before still waits for its day.
        for other in &mut before {
            other.kept = other.kept.map(change);
        }
        before.retain(|other| other.kept != Some(kept));
    } else if (Kept { object_lock_ns: former.object_lock_ns, ..kept }) != former {
        // `object-lock` alone does not come here: locks that exist stay, so it ends nothing.
        before.retain(|other| other.kept != Some(former));
        if before.len() >= FORMER_KEPT_MAX {
            return Err(
                "the policy was changed too often within a day: try again tomorrow, or use --now".to_owned()
            );
        }
        let until = now.saturating_add(POLICY_DELAY).0;
        // What `prolong` has kept for longer does not delay `expire`.
        for prolonged in before.iter_mut().filter(|other| other.until > until) {
            prolonged.kept.get_or_insert_default().expire_ns = kept.expire_ns;
        }
        before.push(FormerKept { kept: Some(former), until });
    }
    let says_nothing = kept == Kept::default() && before.is_empty();
    let kept = (!says_nothing).then_some(kept);
    let retention = Retention { kept, before, share, tiers, quotas, versioning, defaults: None };
    Ok((retention != Retention::default()).then_some(retention))
}

/// Makes the former policies that still count hold `until` a later time. `expire` ends no history, so it
/// waits only for its day.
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

/// The policy as 0.1.0's programs say it: `None` keeps everything there.
pub fn of_snapshot(policy: SnapshotPolicy) -> Kept {
    Kept {
        keep_ns: Some(policy.keep_ns.unwrap_or(ALL_TIME)),
        versions: Some(policy.keep_versions.map_or(ALL_VERSIONS, |versions| versions.min(VERSIONS_MAX))),
        ..Kept::default()
    }
}

/// The policy as 0.1.0's programs read it; `None`: it is inherited.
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
    fn each_word_is_inherited_by_itself() {
        let above = Retention { kept: Some(Kept { daily: Some(7), ..keep(DAY) }), ..Retention::default() };
        let own =
            Retention { kept: Some(Kept { versions: Some(9), ..Kept::default() }), ..Retention::default() };
        let kept = inherit(Some(own), Some(&above)).unwrap().kept.unwrap();
        assert_eq!(kept, Kept { keep_ns: Some(DAY), versions: Some(9), daily: Some(7), ..Kept::default() });
        assert_eq!(inherit(None, Some(&above)), Some(above));
        assert_eq!(inherit(None, None), None);
    }

    #[test]
    fn what_was_set_holds_for_another_day_unless_people_say_now() {
        let now = Time(100 * DAY);
        let set = |retention, kept: &Kept, now, at_once| changed(retention, kept, &[], now, at_once).unwrap();
        let first = set(None, &keep(30 * DAY), now, true);
        assert_eq!(first.as_ref().unwrap().before, []);
        let versions = Kept { versions: Some(5), ..Kept::default() };
        let both = set(first.clone(), &versions, now, false).unwrap();
        assert_eq!(both.kept, Some(Kept { versions: Some(5), ..keep(30 * DAY) }), "keep stays");
        let former = FormerKept { kept: Some(keep(30 * DAY)), until: now.0 + DAY };
        assert_eq!(both.before, [former]);
        // A day later it is forgotten, and what is the same needs no memory.
        let later = Time(now.0 + DAY);
        assert_eq!(set(Some(both.clone()), &versions, later, false).unwrap().before, []);
        // `--now` is about the words that are named: the old versions are not.
        let waits = FormerKept { kept: Some(keep(DAY)), until: now.0 + DAY };
        assert_eq!(set(Some(both.clone()), &keep(DAY), now, true).unwrap().before, [waits]);
        assert_eq!(set(Some(both), &versions, now, true).unwrap().before, []);
        // Inherited again, and then there is nothing of its own.
        let none = changed(first, &Kept::default(), &Word::ALL, now, true).unwrap();
        assert_eq!(none, None);
    }

    #[test]
    fn lifetimes_wait_for_their_day_but_an_object_lock_does_not() {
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
    fn changes_without_end_are_refused() {
        let mut retention = None;
        for hour in 1..=FORMER_KEPT_MAX as u64 {
            retention = changed(retention, &keep(hour), &[], Time(DAY), false).unwrap();
        }
        assert!(changed(retention.clone(), &keep(99), &[], Time(DAY), false).is_err());
        assert!(changed(retention, &keep(99), &[], Time(DAY), true).is_ok());
    }

    #[test]
    fn a_policy_from_before_keeps_everything() {
        let old = Policies { snapshot: Some(SnapshotPolicy::default()), ..Policies::default() };
        let above = Retention { kept: Some(keep(DAY)), ..Retention::default() };
        let kept = inherit(own(&old), Some(&above)).unwrap().kept.unwrap();
        assert_eq!((kept.keep_ns, kept.versions), (Some(ALL_TIME), Some(ALL_VERSIONS)));
        let again = Policies { retention: Some(above.clone()), ..old };
        assert_eq!((keeps_all(&again), own(&again)), (false, Some(above)));
    }

    #[test]
    fn old_programs_read_what_is_set() {
        let policy = SnapshotPolicy { keep_ns: Some(5), keep_versions: None };
        assert_eq!(to_snapshot(&of_snapshot(policy)), Some(policy));
        assert_eq!(of_snapshot(SnapshotPolicy::default()).keep_ns, Some(ALL_TIME));
        assert_eq!(to_snapshot(&Kept { daily: Some(7), ..Kept::default() }), None);
    }

    #[test]
    fn numbers_that_cannot_be_counted_are_refused() {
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
