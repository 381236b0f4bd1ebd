//! Tests which current and former locations apply to a directory, and what they keep.

use eggs_proto::pb::{Entry, Retention};
use eggs_proto::{InodeType, ShardId};

use super::*;

const HOUR: u64 = 3_600_000_000_000;

fn inode(counter: u64) -> InodeId {
    InodeId::new(InodeType::Directory, ShardId(2), counter)
}

fn keep(keep_ns: u64) -> Option<Retention> {
    let kept = Some(Kept { keep_ns: Some(keep_ns), ..Kept::default() });
    Some(Retention { kept, ..Retention::default() })
}

fn place(directory: InodeId, owner: InodeId, retention: Option<Retention>) -> DirectoryPlaces {
    DirectoryPlaces { directory: directory.0, owner: owner.0, retention, ..Default::default() }
}

fn dead(created_at: u64, died_at: u64) -> Entry {
    Entry { created_at, died_at, ..Entry::default() }
}

fn known(places: Vec<DirectoryPlaces>) -> Places {
    let asked: Vec<InodeId> = places.iter().map(|place| InodeId(place.directory)).collect();
    let mut known = Places::default();
    known.learn(&asked, places);
    known
}

#[test]
fn ancestors_are_requested_level_by_level() {
    let mut places = Places::default();
    assert_eq!(places.missing(inode(1)), [inode(1)]);
    let was_in = vec![FormerParent { directory: inode(3).0, until: 9 }];
    places.learn(&[inode(1)], vec![DirectoryPlaces { was_in, ..place(inode(1), inode(2), None) }]);
    assert_eq!(places.missing(inode(1)), [inode(2), inode(3)]);
    // Directory 3 was purged, so the reply leaves it out.
    places.learn(&[inode(2), inode(3)], vec![place(inode(2), InodeId::ROOT, None)]);
    assert_eq!(places.missing(inode(1)), [InodeId::ROOT]);
}

#[test]
fn longest_retention_of_all_locations_applies() {
    let was_in = vec![FormerParent { directory: inode(3).0, until: 5 * HOUR }];
    let places = known(vec![
        place(InodeId::ROOT, InodeId::ROOT, None),
        DirectoryPlaces { was_in, ..place(inode(1), inode(2), None) },
        place(inode(2), InodeId::ROOT, keep(HOUR)),
        place(inode(3), InodeId::ROOT, keep(30 * HOUR)),
    ]);
    let mut rule = places.rule(inode(1), &[], HOUR);
    rule.keep.sort_by_key(|said| said.value);
    let there = Said { value: HOUR, left: Time::MAX, ends: Time::MAX };
    let left = Said { value: 30 * HOUR, left: Time(5 * HOUR), ends: Time(35 * HOUR) };
    assert_eq!(rule.keep, [there, left]);
    // No policy sets `versions`, so all versions are kept.
    assert!(rule.versions.iter().any(|said| said.value == Word::Versions.unsaid()));
}

#[test]
fn removed_directory_follows_its_own_policy() {
    let was_in = vec![FormerParent { directory: InodeId::ROOT.0, until: 5 * HOUR }];
    let places = known(vec![
        place(InodeId::ROOT, InodeId::ROOT, None),
        DirectoryPlaces { was_in, ..place(inode(1), InodeId::NULL, keep(30 * HOUR)) },
    ]);
    let rule = places.rule(inode(1), &[], HOUR);
    let verdict = |now| rule.judge(&dead(HOUR, 4 * HOUR), 0, Time(now));
    assert_eq!(verdict(10 * HOUR), Verdict::Stays(Time(34 * HOUR)));
    assert_eq!(verdict(34 * HOUR), Verdict::Goes);
}

#[test]
fn former_location_keeps_only_entries_created_before_the_move() {
    let was_in = vec![FormerParent { directory: inode(3).0, until: 5 * HOUR }];
    let places = known(vec![
        place(InodeId::ROOT, InodeId::ROOT, None),
        DirectoryPlaces { was_in, ..place(inode(1), inode(2), None) },
        place(inode(2), InodeId::ROOT, keep(HOUR)),
        place(inode(3), InodeId::ROOT, None),
        place(inode(4), inode(1), None),
    ]);
    let now = Time(99 * HOUR);
    for directory in [inode(1), inode(4)] {
        let rule = places.rule(directory, &[], HOUR);
        let verdict = |created_at| rule.judge(&dead(created_at, 9 * HOUR), 0, now);
        assert_eq!(verdict(5 * HOUR - 1), Verdict::Stays(Time::MAX));
        assert_eq!(verdict(5 * HOUR), Verdict::Goes);
        assert!(!rule.keeps_all(now));
    }
}

#[test]
fn former_parents_that_keep_nothing_can_be_forgotten() {
    let former = |counter, until| FormerParent { directory: inode(counter).0, until };
    let [long, short, purged] = [former(3, 5 * HOUR), former(4, 6 * HOUR), former(5, 7 * HOUR)];
    let was_in = vec![long, short, purged];
    let mut places = known(vec![
        place(InodeId::ROOT, InodeId::ROOT, keep(HOUR)),
        DirectoryPlaces { was_in: was_in.clone(), ..place(inode(1), InodeId::ROOT, None) },
        place(inode(2), inode(1), None),
        place(inode(3), InodeId::ROOT, keep(30 * HOUR)),
        place(inode(4), InodeId::ROOT, None),
        // A removed directory, whose last location determines how long it is kept.
        DirectoryPlaces { was_in, ..place(inode(6), InodeId::NULL, None) },
    ]);
    places.learn(&[inode(5)], Vec::new());
    let over = |places: &Places, directory, pins: &[Pin], hours: u64| {
        places.clone().take_over(directory, pins, &Ways::new(pins), Time(hours * HOUR), HOUR)
    };
    // A parent that was left within the grace period may still get a snapshot.
    assert_eq!(over(&places, inode(2), &[], 7), [(inode(1), vec![short])]);
    let pin = |directory: InodeId, instant| Pin { directory: directory.0, instant, ..Pin::default() };
    let held = pin(inode(4), 6 * HOUR - 1);
    assert_eq!(over(&places, inode(2), &[held], 9), [(inode(1), vec![purged])]);
    let others = [pin(InodeId::ROOT, 1), pin(inode(4), 6 * HOUR)];
    assert_eq!(over(&places, inode(2), &others, 9), [(inode(1), vec![short, purged])]);
    assert_eq!(over(&places, inode(1), &[], 35), [(inode(1), vec![long, short, purged])]);
    assert!(over(&places, inode(6), &[], 99).is_empty());
    // The path to a snapshot of the directory itself leads through the parents that it has left since.
    assert_eq!(over(&places, inode(1), &[pin(inode(1), 6 * HOUR)], 35), [(inode(1), vec![long, short])]);
    assert!(places.has_former_parents(inode(2)) && !places.has_former_parents(inode(3)));
    // Each former parent is returned only once.
    assert_eq!(places.take_over(inode(2), &[], &Ways::default(), Time(9 * HOUR), HOUR).len(), 1);
    assert!(places.take_over(inode(2), &[], &Ways::default(), Time(9 * HOUR), HOUR).is_empty());
    assert_eq!(places.rule(inode(2), &[], HOUR).keep.len(), 2);
}

/// The former parent's `versions` still matters, because subdirectories may have their own `keep`.
#[test]
fn a_former_parent_with_more_versions_is_not_forgotten() {
    let versions = |versions| {
        let kept = Some(Kept { versions: Some(versions), ..Kept::default() });
        Some(Retention { kept, ..Retention::default() })
    };
    let is_over = |there, here, own| {
        let was_in = vec![FormerParent { directory: inode(3).0, until: 5 * HOUR }];
        let mut places = known(vec![
            place(InodeId::ROOT, InodeId::ROOT, keep(HOUR)),
            DirectoryPlaces { was_in, ..place(inode(1), inode(2), own) },
            place(inode(2), InodeId::ROOT, versions(here)),
            place(inode(3), InodeId::ROOT, versions(there)),
        ]);
        !places.take_over(inode(1), &[], &Ways::default(), Time(9 * HOUR), HOUR).is_empty()
    };
    assert!(!is_over(9, 5, None));
    assert!(is_over(5, 9, None));
    assert!(is_over(9, 5, versions(1)));
}

#[test]
fn entries_from_forgotten_locations_are_kept() {
    let was_in = vec![FormerParent { directory: 0, until: 5 * HOUR }];
    let places = known(vec![
        place(InodeId::ROOT, InodeId::ROOT, keep(HOUR)),
        DirectoryPlaces { was_in, ..place(inode(1), InodeId::ROOT, None) },
    ]);
    assert!(places.missing(inode(1)).is_empty());
    let pin = |instant| Pin { directory: inode(9).0, instant, ..Pin::default() };
    let rule = places.rule(inode(1), &[pin(4 * HOUR), pin(6 * HOUR)], 0);
    assert_eq!(rule.pins, [pin(4 * HOUR)]);
    let verdict = |created_at| rule.judge(&dead(created_at, 9 * HOUR), 0, Time(99 * HOUR));
    assert_eq!(verdict(4 * HOUR + 1), Verdict::Stays(Time::MAX));
    assert_eq!(verdict(5 * HOUR), Verdict::Goes);
}

#[test]
fn former_values_apply_until_expiry_and_legacy_policies_keep_all() {
    let former = |kept, until| FormerKept { kept, until };
    let before = vec![former(keep(9 * HOUR).unwrap().kept, 7), former(None, 5)];
    let own = Some(Retention { before, ..keep(HOUR).unwrap() });
    let places = known(vec![
        place(InodeId::ROOT, InodeId::ROOT, keep(2 * HOUR)),
        place(inode(1), InodeId::ROOT, own),
        DirectoryPlaces { keeps_all: true, ..place(inode(2), InodeId::ROOT, None) },
        place(inode(3), inode(2), None),
    ]);
    let said = |value, ends| Said { value, left: Time::MAX, ends };
    let keep = |directory| places.rule(directory, &[], 0).keep;
    let now = [said(9 * HOUR, Time(7)), said(HOUR, Time::MAX), said(2 * HOUR, Time(5))];
    assert_eq!(keep(inode(1)), now);
    assert_eq!(keep(inode(3)), [said(u64::MAX, Time::MAX)]);
}

#[test]
fn cycle_of_former_parents_terminates() {
    let was_in = |directory: u64, until| vec![FormerParent { directory: inode(directory).0, until }];
    let places = known(vec![
        DirectoryPlaces { was_in: was_in(2, 5), ..place(inode(1), InodeId::ROOT, None) },
        DirectoryPlaces { was_in: was_in(1, 9), ..place(inode(2), inode(1), None) },
        place(InodeId::ROOT, InodeId::ROOT, keep(HOUR)),
    ]);
    assert!(places.missing(inode(1)).is_empty());
    let there = Said { value: HOUR, left: Time::MAX, ends: Time::MAX };
    assert!(places.rule(inode(2), &[], 0).keep.contains(&there));
}

#[test]
fn snapshot_protects_directories_that_were_below_it_when_it_was_taken() {
    let was_in = vec![FormerParent { directory: inode(3).0, until: 50 }];
    let places = known(vec![
        place(InodeId::ROOT, InodeId::ROOT, None),
        DirectoryPlaces { was_in, ..place(inode(1), inode(2), None) },
        place(inode(2), InodeId::ROOT, None),
        place(inode(3), InodeId::ROOT, None),
    ]);
    let pin = |name: &str, directory: InodeId, instant| Pin {
        name: name.into(),
        directory: directory.0,
        instant,
        ..Pin::default()
    };
    let pins = [
        pin("here", inode(2), 70),
        pin("there", inode(3), 49),
        pin("too late", inode(3), 50),
        pin("all", InodeId::ROOT, 99),
        pin("another", inode(4), 1),
    ];
    let names: Vec<String> = places.rule(inode(1), &pins, 0).pins.into_iter().map(|pin| pin.name).collect();
    assert_eq!(names, ["here", "there", "all"]);
}
