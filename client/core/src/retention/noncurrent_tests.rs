//! Tests which entries the rule of a directory keeps as versions.

use eggs_proto::pb::{Kept, Retention, VersionState};
use eggs_proto::{InodeType, ShardId};

use super::*;
use crate::needs::history_limit::RetentionCutoff;
use crate::retention::{Longest, Verdict};
use crate::snapshot_paths::Ways;

const HOUR: u64 = 3_600_000_000_000;
const ROOT: InodeId = InodeId::ROOT;
const FOREVER: Verdict = Verdict::Stays(Time::MAX);

fn inode(counter: u64) -> InodeId {
    InodeId::new(InodeType::Directory, ShardId(2), counter)
}

fn hour(hours: u64) -> Time {
    Time(hours * HOUR)
}

fn place(directory: u64, owner: InodeId) -> DirectoryPlaces {
    DirectoryPlaces { directory: inode(directory).0, owner: owner.0, ..Default::default() }
}

/// Enables versioning on `place` from hour 2 on, in the form that a shard reports.
fn versioned(mut place: DirectoryPlaces) -> DirectoryPlaces {
    let versioning = Versioning { changes: vec![2 * HOUR], ends_at: 0 };
    place.retention.get_or_insert_default().versioning = Some(versioning);
    DirectoryPlaces { keeps_all: true, ..place }
}

fn lasting(hours: u64, mut place: DirectoryPlaces) -> DirectoryPlaces {
    place.retention.get_or_insert_default().kept.get_or_insert_default().noncurrent_ns = Some(hours * HOUR);
    place
}

/// Records that `place` left the parent `from` at hour 10.
fn moved(from: u64, place: DirectoryPlaces) -> DirectoryPlaces {
    DirectoryPlaces { was_in: vec![FormerParent { directory: inode(from).0, until: 10 * HOUR }], ..place }
}

/// Returns the root directory, with `keep=1h`.
fn root() -> DirectoryPlaces {
    let kept = Some(Kept { keep_ns: Some(HOUR), ..Kept::default() });
    let retention = Some(Retention { kept, ..Retention::default() });
    DirectoryPlaces { directory: ROOT.0, owner: ROOT.0, retention, ..Default::default() }
}

fn known(mut places: Vec<DirectoryPlaces>) -> Places {
    places.push(root());
    let asked = places.iter().map(|place| InodeId(place.directory)).collect::<Vec<_>>();
    let mut known = Places::default();
    known.learn(&asked, places);
    known
}

fn file(created: u64, died: u64) -> Entry {
    let target = InodeId::new(InodeType::File, ShardId(2), 1).0;
    Entry { target, owned: true, created_at: created * HOUR, died_at: died * HOUR, ..Entry::default() }
}

fn verdict(places: &Places, directory: u64, entry: &Entry, hours: u64) -> Verdict {
    places.rule(inode(directory), &[], 0).judge(entry, 0, hour(hours))
}

#[test]
fn only_object_versions_and_locked_entries_outlast_the_keep_period() {
    let places = known(vec![versioned(place(1, ROOT)), place(2, inode(1)), place(3, ROOT)]);
    let with = |state| Entry { version: Some(state), ..file(3, 5) };
    let plain = VersionState::default();
    let marker = Entry { version: Some(VersionState { is_marker: true, ..plain }), ..file(5, 5) };
    for (directory, entry, expected) in [
        (2, file(3, 5), FOREVER),
        (2, file(1, 5), FOREVER),
        (2, marker, FOREVER),
        (2, file(1, 2), Verdict::Goes),
        (2, Entry { owned: false, ..file(3, 5) }, Verdict::Goes),
        (2, with(VersionState { is_dropped: true, ..plain }), Verdict::Goes),
        (3, file(3, 5), Verdict::Goes),
        (3, with(VersionState { locked_until: 100 * HOUR, ..plain }), Verdict::Stays(hour(100))),
        (3, with(VersionState { has_legal_hold: true, ..plain }), FOREVER),
    ] {
        assert_eq!(verdict(&places, directory, &entry, 99), expected, "{entry:?}");
    }
    assert_eq!(
        Longest::of(&[versioned(root())], hour(99)),
        Longest { has_versioning: true, ..Longest::of(&[root()], hour(99)) }
    );
}

#[test]
fn nearest_noncurrent_version_policy_applies_wherever_versioning_is_set() {
    let places = known(vec![
        lasting(20, place(1, ROOT)),
        versioned(place(2, inode(1))),
        lasting(30, place(3, inode(2))),
        lasting(0, place(4, inode(2))),
    ]);
    assert_eq!(verdict(&places, 2, &file(3, 5), 9), Verdict::Stays(hour(25)));
    assert_eq!(verdict(&places, 2, &file(3, 5), 25), Verdict::Goes);
    assert_eq!(verdict(&places, 3, &file(3, 5), 9), Verdict::Stays(hour(35)));
    assert_eq!(verdict(&places, 4, &file(3, 5), 9), Verdict::Goes);
    assert_eq!(verdict(&places, 1, &file(3, 5), 9), Verdict::Goes);
}

#[test]
fn policy_that_keeps_fewer_versions_applies_after_its_delay() {
    let mut shortened = lasting(3, versioned(place(1, ROOT)));
    shortened.retention.as_mut().unwrap().before = vec![FormerKept { kept: None, until: 50 * HOUR }];
    let mut unset = versioned(place(2, ROOT));
    unset.retention.as_mut().unwrap().versioning.as_mut().unwrap().ends_at = 50 * HOUR;
    let places = known(vec![shortened, unset]);
    for directory in [1, 2] {
        assert_eq!(verdict(&places, directory, &file(3, 5), 49), Verdict::Stays(hour(50)));
        assert_eq!(verdict(&places, directory, &file(3, 5), 50), Verdict::Goes);
        assert_eq!(places.rule(inode(directory), &[], 0).changes_at(hour(49)), hour(50));
    }
}

#[test]
fn move_or_removal_does_not_change_version_retention() {
    let places = known(vec![
        lasting(20, versioned(place(1, ROOT))),
        place(2, ROOT),
        moved(1, place(3, inode(2))),
        moved(2, place(4, inode(1))),
        moved(1, place(5, InodeId::NULL)),
        moved(1, place(6, inode(1))),
    ]);
    for directory in [3, 4, 5, 6] {
        assert_eq!(verdict(&places, directory, &file(3, 5), 19), Verdict::Stays(hour(25)), "{directory}");
    }
    assert_eq!(verdict(&places, 3, &file(11, 12), 19), Verdict::Goes, "it was made after the move");
    let forgets = |directory, hours| {
        !places.clone().take_over(inode(directory), &[], &Ways::default(), hour(hours), 0).is_empty()
    };
    assert!(!forgets(3, 29) && forgets(3, 30));
    assert!(forgets(4, 19) && forgets(6, 19));
}

#[test]
fn history_limit_only_expires_versions_created_below_it() {
    let places = known(vec![versioned(place(1, ROOT)), place(2, ROOT), moved(2, place(3, inode(1)))]);
    let cut = RetentionCutoff { top: inode(1), until: hour(20) };
    let rule = cut.shorten(places.rule(inode(3), &[], 0), &places, inode(3), hour(99));
    let verdict = |entry| rule.judge(&entry, 0, hour(99));
    assert_eq!(verdict(file(11, 20)), Verdict::Goes);
    assert_eq!(verdict(file(11, 21)), Verdict::Stays(hour(100)));
    assert_eq!(verdict(file(9, 20)), FOREVER);
}
