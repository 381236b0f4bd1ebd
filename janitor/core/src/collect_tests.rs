//! Tests which dead entries are removed, and when a directory is revisited.

use eggs_client_core::retention::{Noncurrent, Said};

use super::*;

const NOW: Time = Time(1000 * HOUR);

fn always(value: u64) -> Vec<Said> {
    vec![Said { value, left: Time::MAX, ends: Time::MAX }]
}

fn rule(keep_hours: u64, versions: u32) -> Rule {
    let versions = always(versions.into());
    Rule {
        keep: always(keep_hours * HOUR),
        versions,
        noncurrent: Noncurrent::default(),
        pins: Vec::new(),
        grace_ns: HOUR,
    }
}

fn ago(hours: u64) -> Time {
    Time(NOW.0 - hours * HOUR)
}

fn lived(created_at: Time, died_at: Time) -> Entry {
    Entry { created_at: created_at.0, died_at: died_at.0, ..Entry::default() }
}

#[test]
fn deleted_entry_is_removed_once_it_is_outside_retention_and_grace_period() {
    let rule = rule(10, ALL_VERSIONS);
    assert_eq!(rule.judge(&lived(ago(90), ago(10)), 0, NOW), Verdict::Goes);
    assert_eq!(rule.judge(&lived(ago(90), ago(9)), 0, NOW), Verdict::Stays(Time(NOW.0 + HOUR)));
    assert_eq!(rule.kept_since(NOW), ago(10));
    // No entry is removed within the grace period, however short the policy is.
    let short = Rule { keep: always(0), ..rule };
    assert_eq!(short.judge(&lived(ago(90), NOW), 0, NOW), Verdict::Stays(Time(NOW.0 + HOUR)));
    assert!(!short.keeps_all(NOW));
}

#[test]
fn collection_waits_for_a_long_running_move() {
    let begun = |quarters: u64, finished| TransactionInfo {
        started_at: NOW.0 - quarters * HOUR / 4,
        finished,
        ..TransactionInfo::default()
    };
    assert!(!has_to_wait(&[begun(1, false), begun(9, true)], NOW, HOUR));
    assert!(has_to_wait(&[begun(1, false), begun(3, false)], NOW, HOUR));
}

#[test]
fn ended_policy_keeps_nothing() {
    let mut rule = rule(1, ALL_VERSIONS);
    rule.keep.push(Said { value: 100 * HOUR, left: Time::MAX, ends: Time(NOW.0 + 3 * HOUR) });
    assert_eq!(rule.judge(&lived(ago(90), ago(5)), 0, NOW), Verdict::Stays(Time(NOW.0 + 3 * HOUR)));
    assert_eq!(rule.kept_since(NOW), ago(100));
    let later = Time(NOW.0 + 3 * HOUR);
    assert_eq!(rule.judge(&lived(ago(90), ago(5)), 0, later), Verdict::Goes);
    assert_eq!(rule.kept_since(later), Time(later.0 - HOUR));
}

#[test]
fn snapshot_keeps_entries_visible_at_its_instant() {
    let pin =
        |name: &str, hours, until| Pin { name: name.into(), instant: ago(hours).0, until, ..Pin::default() };
    let pins = vec![pin("short", 60, NOW.0 + 1), pin("long", 70, NOW.0 + 9), pin("before", 95, 0)];
    let rule = Rule { pins: pins.clone(), ..rule(10, ALL_VERSIONS) };
    assert_eq!(rule.judge(&lived(ago(90), ago(50)), 0, NOW), Verdict::Pinned(pins[1].clone()));
    assert_eq!(rule.judge(&lived(ago(90), ago(80)), 0, NOW), Verdict::Goes);
    assert_eq!(
        rule.judge(&lived(ago(60), ago(50)), 0, NOW),
        Verdict::Pinned(pins[0].clone()),
        "visible at the instant of its creation"
    );
    assert_eq!(
        rule.judge(&lived(ago(90), ago(60)), 0, NOW),
        Verdict::Pinned(pins[1].clone()),
        "not visible at the instant of its death"
    );
}

fn dead(name: &'static str, hours: u64) -> Entry {
    let attributes = Some(eggs_proto::pb::Attributes { size: 7, ..Default::default() });
    Entry {
        name: name.into(),
        target: 1 << 61 | hours,
        created_at: ago(hours + 1).0,
        died_at: ago(hours).0,
        owned: true,
        attributes,
        ..Entry::default()
    }
}

fn gone(visit: &mut Visit, entries: Vec<Entry>) -> Vec<u64> {
    let mut judged: Vec<(Entry, Verdict)> =
        entries.into_iter().flat_map(|entry| visit.entry(entry)).collect();
    judged.extend(visit.end());
    let gone = judged.into_iter().filter(|(_, verdict)| *verdict == Verdict::Goes);
    gone.map(|(entry, _)| (NOW.0 - entry.died_at) / HOUR).collect()
}

#[test]
fn old_versions_are_counted_for_each_name() {
    let mut visit = Visit::new(rule(1000, 2), NOW);
    let entries = vec![dead("a", 9), dead("a", 8), dead("a", 7), dead("a", 6), dead("b", 9), dead("b", 8)];
    assert_eq!(gone(&mut visit, entries), [9, 8]);
    // Only entries from the last hour stay.
    let mut visit = Visit::new(rule(1000, 0), NOW);
    assert_eq!(gone(&mut visit, vec![dead("a", 2), dead("a", 0), dead("b", 3)]), [2, 3]);
}

#[test]
fn buffered_entries_have_no_extended_attributes() {
    let mut visit = Visit::new(rule(1000, 2), NOW);
    let mut entry = dead("a", 9);
    entry.attributes.as_mut().unwrap().xattrs = vec![eggs_proto::pb::ExtendedAttribute::default()];
    assert!(visit.entry(entry).is_empty());
    assert_eq!(visit.end().remove(0).0, dead("a", 9));
}

#[test]
fn snapshot_instants_are_deduplicated() {
    let pin = |instant| Pin { instant, ..Pin::default() };
    assert_eq!(instants(&[pin(7), pin(3), pin(7)]), [3, 7]);
}

#[test]
fn snapshot_usage_is_counted_once_per_directory() {
    let (mut pinned, sum) = (Pinned::default(), |entries, bytes| Sum { entries, bytes });
    for (directory, found, total) in [
        (1, sum(2, 20), sum(2, 20)),
        (2, sum(1, 5), sum(3, 25)),
        (1, sum(1, 10), sum(2, 15)),
        (2, Sum::default(), sum(1, 10)),
        (3, sum(4, 4), sum(5, 14)),
    ] {
        pinned.set(InodeId(directory), found, Time(directory));
        assert_eq!(pinned.total(), total);
    }
    pinned.forget(|_, next| next <= Time(2));
    assert_eq!(pinned.total(), sum(4, 4));
}

#[test]
fn revisit_follows_due_time_with_a_minimum_interval() {
    let at = |visit: &Visit| visit.next().0 + HOUR - NOW.0;
    let mut visit = Visit::new(rule(64, ALL_VERSIONS), NOW);
    assert_eq!(gone(&mut visit, vec![dead("a", 40), dead("b", 50)]), [0; 0]);
    assert_eq!(at(&visit), 14 * HOUR);
    assert_eq!(gone(&mut visit, vec![dead("c", 63)]), [0; 0]);
    assert_eq!(at(&visit), 2 * HOUR, "no revisit before the minimum interval");
    let empty = Visit::new(rule(64, ALL_VERSIONS), NOW);
    assert_eq!(at(&empty), 64 * HOUR, "entries deleted from now on are due then");
    let for_ever = Rule { keep: always(u64::MAX), ..rule(1, ALL_VERSIONS) };
    assert!(for_ever.keeps_all(NOW));
    assert_eq!(at(&Visit::new(for_ever, NOW)), VISIT_MAX);
}

#[test]
fn versions_are_counted_every_hour_while_files_are_replaced() {
    for (died, hours) in [(0, 1), (30, 1), (96, 3), (900, 24)] {
        let mut visit = Visit::new(rule(990, 5), NOW);
        assert_eq!(gone(&mut visit, vec![dead("a", died), dead("b", 901)]), [0; 0]);
        assert_eq!(visit.next().0 + HOUR - NOW.0, hours * HOUR, "{died}");
    }
}

#[test]
fn revisit_is_scheduled_for_when_retention_shrinks() {
    let at = |visit: &Visit| visit.next().0 + HOUR - NOW.0;
    let tomorrow = Time(NOW.0 + DAY);
    // A policy was set a moment ago, and everything was kept until then.
    let changed = |value| vec![Said { ends: tomorrow, ..always(u64::MAX)[0] }, always(value)[0]];
    let all = u64::from(ALL_VERSIONS);
    let versions = vec![Said { value: all, ends: tomorrow, ..always(all)[0] }, always(5)[0]];
    for rule in [
        Rule { keep: changed(90 * HOUR), ..rule(1, ALL_VERSIONS) },
        Rule { keep: always(u64::MAX), versions, ..rule(1, ALL_VERSIONS) },
    ] {
        assert!(rule.keeps_all(NOW) && !rule.keeps_all(tomorrow), "{rule:?}");
        assert_eq!(at(&Visit::new(rule, NOW)), DAY);
    }
    // The directory was moved here from a place that keeps everything.
    let left = Said { left: Time(NOW.0 - 1), ..always(u64::MAX)[0] };
    let moved = Rule { keep: vec![left, always(9 * HOUR)[0]], ..rule(1, ALL_VERSIONS) };
    assert_eq!(at(&Visit::new(moved, NOW)), 9 * HOUR);
    // The next visit would be in two hours if there were no snapshot.
    let pin = Pin { instant: ago(90).0 - 1, until: NOW.0 + HOUR + 1, ..Pin::default() };
    let mut visit = Visit::new(Rule { pins: vec![pin], ..rule(64, ALL_VERSIONS) }, NOW);
    assert_eq!(gone(&mut visit, vec![dead("a", 90)]), [0; 0]);
    assert_eq!(at(&visit), HOUR + 1);
}

/// Returns the removed entries, the time of the next visit, and the number of entries read. `deaths` holds
/// (name, hours since death) pairs.
fn look(rule: &Rule, deaths: &BTreeSet<(u8, u64)>, skips: bool) -> (Vec<Entry>, Time, usize) {
    let mut entries: Vec<_> = deaths.iter().map(|&(name, hours)| (name, ago(hours))).collect();
    entries.sort_unstable();
    let mut visit = Visit::new(rule.clone(), NOW);
    let mut judged = Vec::new();
    for (name, died_at) in entries {
        if !skips || died_at < visit.skips_since() {
            let name = vec![name].into();
            let created_at = died_at.0 - HOUR;
            judged.extend(visit.entry(Entry { name, created_at, died_at: died_at.0, ..Entry::default() }));
        }
    }
    judged.extend(visit.end());
    let read = judged.len();
    let goes = judged.into_iter().filter(|(_, verdict)| *verdict == Verdict::Goes);
    (goes.map(|(entry, _)| entry).collect(), visit.next(), read)
}

#[test]
fn busy_directory_skips_most_retained_entries() {
    let deaths = (0..10).flat_map(|name| (0..=64).map(move |hours| (name, hours))).collect();
    let (gone, _, read) = look(&rule(64, ALL_VERSIONS), &deaths, true);
    assert_eq!((gone.len(), read), (10, 11));
}

proptest::proptest! {
    #[test]
    fn skipping_entries_does_not_change_the_result(
        deaths in proptest::collection::btree_set((0u8..3, 0u64..100), 0..60),
        keep in 0u64..90, versions in proptest::option::of(0u32..5),
        former in proptest::option::of((0u64..90, 0u32..5, 0u64..90)),
    ) {
        let mut rule = rule(keep, versions.unwrap_or(ALL_VERSIONS));
        if let Some((keep, versions, left)) = former {
            let (left, ends) = (ago(left), Time(ago(left).0 + keep * HOUR));
            rule.keep.push(Said { value: keep * HOUR, left, ends });
            rule.versions.push(Said { value: versions.into(), left, ends });
        }
        let ((gone, next, _), all) = (look(&rule, &deaths, true), look(&rule, &deaths, false));
        proptest::prop_assert_eq!((gone, next), (all.0, all.1));
    }
}
