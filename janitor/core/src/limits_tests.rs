//! Tests the history limit against a model that knows where each entry was created.

use eggs_client_core::needs::history_limit::RetentionCutoff;
use eggs_client_core::retention::{Noncurrent, Places, Said};
use eggs_client_core::snapshot_paths::Ways;
use eggs_proto::pb::{DirectoryPlaces, FormerParent, Kept, Pin, Quota, Retention};
use eggs_proto::{InodeId, InodeType, ShardId};
use proptest::prelude::*;

use super::*;

const NOW: Time = Time(1000);
const GRACE: u64 = 50;
const KEEP: u64 = 800;
/// The time at which the directories of [`Site`] were moved or removed.
const MOVED_AT: u64 = 600;

/// The directories of the model. `Top` has the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Site {
    Top = 1,
    Below,
    /// Moved from `Below` to `Top`.
    MovedWithin,
    Removed,
    /// A directory with zero retention.
    Scratch,
    MovedIn,
    BelowMovedIn,
    MovedOut,
    Outside,
}

impl Site {
    const ALL: [Site; 9] = {
        use Site::*;
        [Top, Below, MovedWithin, Removed, Scratch, MovedIn, BelowMovedIn, MovedOut, Outside]
    };

    fn inode(self) -> InodeId {
        InodeId::new(InodeType::Directory, ShardId(2), self as u64)
    }

    fn place(self) -> DirectoryPlaces {
        let (owner, left) = match self {
            Site::Top | Site::Outside => (InodeId::ROOT, None),
            Site::Below | Site::Scratch => (Site::Top.inode(), None),
            Site::MovedWithin => (Site::Top.inode(), Some(Site::Below)),
            Site::Removed => (InodeId::NULL, Some(Site::Below)),
            Site::MovedIn => (Site::Top.inode(), Some(Site::Outside)),
            Site::BelowMovedIn => (Site::MovedIn.inode(), None),
            Site::MovedOut => (Site::Outside.inode(), Some(Site::Top)),
        };
        let was_in =
            Vec::from_iter(left.map(|left| FormerParent { directory: left.inode().0, until: MOVED_AT }));
        let retention = (self == Site::Scratch).then(|| keep(0));
        DirectoryPlaces { directory: self.inode().0, owner: owner.0, was_in, retention, ..Default::default() }
    }

    fn is_below_top(self) -> bool {
        !matches!(self, Site::MovedOut | Site::Outside)
    }
}

fn keep(keep_ns: u64) -> Retention {
    Retention { kept: Some(Kept { keep_ns: Some(keep_ns), ..Kept::default() }), ..Retention::default() }
}

fn places() -> Places {
    let root = InodeId::ROOT.0;
    let root =
        DirectoryPlaces { directory: root, owner: root, retention: Some(keep(KEEP)), ..Default::default() };
    let all = Site::ALL.into_iter().map(Site::place).chain([root]).collect::<Vec<_>>();
    let asked = all.iter().map(|place| InodeId(place.directory)).collect::<Vec<_>>();
    let mut places = Places::default();
    places.learn(&asked, all);
    places
}

#[derive(Debug, Clone, Copy)]
struct Dead {
    site: Site,
    created_at: u64,
    died_at: u64,
    size: u64,
}

impl Dead {
    fn entry(self) -> Entry {
        Entry { created_at: self.created_at, died_at: self.died_at, size: self.size, ..Entry::default() }
    }

    fn verdict(self, rule: &Rule) -> Verdict {
        rule.judge(&self.entry(), 0, NOW)
    }

    fn is_pinned(self, instants: &[u64]) -> bool {
        instants.iter().any(|instant| (self.created_at..self.died_at).contains(instant))
    }

    fn is_retained(self) -> bool {
        self.site != Site::Scratch && self.died_at + KEEP > NOW.0
    }

    fn was_made_below_top(self) -> bool {
        let arrived_later =
            matches!(self.site, Site::MovedIn | Site::BelowMovedIn) && self.created_at < MOVED_AT;
        self.site.is_below_top() && !arrived_later
    }
}

fn dead() -> impl Strategy<Value = Dead> {
    (0..Site::ALL.len(), 1..NOW.0, 1..NOW.0, 0..100u64).prop_map(|(site, one, other, size)| {
        let site = Site::ALL[site];
        let end = if site == Site::Removed { MOVED_AT } else { NOW.0 };
        Dead { site, created_at: one.min(other).min(end - 1), died_at: one.max(other).min(end), size }
    })
}

proptest! {
    /// GC-17.
    #[test]
    fn history_limit_removes_only_the_oldest_history(
        all in prop::collection::vec(dead(), 0..60),
        instants in prop::collection::vec(1..NOW.0, 0..2),
        limit in 0..1500u64,
    ) {
        let places = places();
        let top = Site::Top.inode();
        let pin = |&instant: &u64| Pin { directory: InodeId::ROOT.0, instant, ..Pin::default() };
        let pins = instants.iter().map(pin).collect::<Vec<_>>();
        let rule = |dead: &Dead| places.rule(dead.site.inode(), &pins, GRACE);
        let mut history = HistoryTally::default();
        for dead in all.iter().filter(|dead| dead.site.is_below_top()) {
            let entered_at = places.entered_at(dead.site.inode(), top);
            history.add(&dead.entry(), &dead.verdict(&rule(dead)), &rule(dead), entered_at);
        }
        let until = history.cut(limit, u64::MAX).unwrap_or_default();

        let counts = |dead: &&Dead| dead.site.is_below_top() && (dead.is_retained() || dead.is_pinned(&instants));
        let may_go = |dead: &Dead| dead.was_made_below_top() && !dead.is_pinned(&instants);
        let left_after = |until: u64| -> u64 {
            all.iter().filter(counts).filter(|dead| !may_go(dead) || dead.died_at > until).map(|dead| dead.size).sum()
        };
        prop_assert!(left_after(until.0) <= limit.max(left_after(u64::MAX)), "too little is removed");
        prop_assert!(until.is_unset() || left_after(until.0 - 1) > limit, "too much is removed");

        // The cutoff also applies in directories that the count did not visit.
        for dead in &all {
            let cut = RetentionCutoff { top, until }.shorten(rule(dead), &places, dead.site.inode(), NOW);
            let is_taken = may_go(dead) && dead.died_at <= until.0 && dead.died_at + GRACE <= NOW.0;
            let goes = is_taken || dead.verdict(&rule(dead)) == Verdict::Goes;
            prop_assert_eq!(dead.verdict(&cut) == Verdict::Goes, goes, "{:?}", dead);
        }
    }
}

#[test]
fn a_move_from_outside_is_remembered_while_there_is_a_limit() {
    let is_forgotten = |site: Site, history_bytes: Option<u64>| {
        let quotas = vec![Quota { history_bytes, ..Quota::default() }];
        let retention = Some(Retention { quotas, ..Retention::default() });
        let top = DirectoryPlaces { retention, ..Site::Top.place() };
        let moved = DirectoryPlaces { retention: Some(keep(u64::MAX)), ..site.place() };
        let mut places = places();
        places.learn(&[Site::Top.inode(), site.inode()], vec![top, moved]);
        !places.take_over(site.inode(), &[], &Ways::default(), NOW, GRACE).is_empty()
    };
    assert!(!is_forgotten(Site::MovedIn, Some(0)));
    assert!(is_forgotten(Site::MovedIn, None));
    assert!(is_forgotten(Site::MovedWithin, Some(0)));
}

/// GC-17.
#[test]
fn transferred_history_limit_applies_from_the_time_of_transfer() {
    let quotas = vec![Quota { history_bytes: Some(0), handed_at: 7, ..Quota::default() }];
    let retention = Some(Retention { quotas, ..Retention::default() });
    let mut places = places();
    let top = Site::Top.inode();
    assert_eq!(places.entered_at(Site::MovedWithin.inode(), top), Time::ZERO);
    places.learn(&[top], vec![DirectoryPlaces { retention, ..Site::Top.place() }]);
    assert_eq!(
        [top, Site::MovedWithin.inode()].map(|directory| places.entered_at(directory, top)),
        [Time(7); 2]
    );
}

#[test]
fn locked_version_is_counted_but_not_removable() {
    let rule = places().rule(Site::Top.inode(), &[], GRACE);
    let mut history = HistoryTally::at(NOW);
    for (locked_until, may_go) in [(NOW.0, true), (NOW.0 + 1, false)] {
        let version = Some(eggs_proto::pb::VersionState { locked_until, ..Default::default() });
        let entry = Entry { died_at: 900, size: 7, version, ..Entry::default() };
        assert_eq!(history.add(&entry, &Verdict::Stays(Time::MAX), &rule, Time::ZERO), may_go);
    }
    assert_eq!(history.fixed_bytes(), 7);
}

#[test]
fn a_large_history_is_counted_in_bounded_memory() {
    let always = vec![Said { value: u64::MAX, left: Time::MAX, ends: Time::MAX }];
    let rule = Rule {
        keep: always.clone(),
        versions: always,
        noncurrent: Noncurrent::default(),
        pins: Vec::new(),
        grace_ns: 0,
    };
    let mut history = HistoryTally::default();
    let entries = 3 * DEATHS_MAX as u64;
    for died_at in 1..=entries {
        let entry = Entry { died_at, size: 1, ..Entry::default() };
        assert!(history.add(&entry, &Verdict::Stays(Time::MAX), &rule, Time::ZERO));
    }
    assert!(history.removable.len() <= DEATHS_MAX);
    // Each bucket contains four deaths.
    assert_eq!(history.cut(entries - 100, u64::MAX), Some(Time(103)));
    assert_eq!(history.cut(entries - 100, entries - 100), None, "a purge has freed space");
}

#[test]
fn a_quota_is_nearly_full_from_ninety_percent_on() {
    assert_eq!([89, 90, 241].map(|used| nearly_full(used, Some(100))), [None, Some(90), Some(241)]);
    assert_eq!(nearly_full(u64::MAX, None), None);
    assert_eq!(nearly_full(0, Some(0)), None);
}
