//! Listings of the dead map with the newest deaths first.

use std::cmp::Reverse;

use super::*;

fn all_pages(shard: &Shard, mut list: pb::List) -> Vec<pb::Entry> {
    let mut entries = Vec::new();
    loop {
        let Reply::List(page) = shard.read(Read::List(list.clone())) else { panic!("no listing") };
        let last = page.entries.last().map(|entry| (entry.name.clone(), entry.died_at));
        entries.extend(page.entries);
        if !page.more {
            return entries;
        }
        let looked_at = (!page.looked_at.is_empty()).then_some((page.looked_at, page.looked_at_died_at));
        (list.after_name, list.after_died_at) = looked_at.or(last).unwrap();
    }
}

#[test]
fn newest_first_returns_same_entries_in_reverse_order() {
    let mut shard = Shard::raised();
    // Use version counts around the thresholds at which a name's time range is bisected, and create the
    // versions in bursts.
    for (name, versions) in [("a", 1), ("a\u{1}", 33), ("b", 256), ("ba", 257), ("c", 700), ("d", 2)] {
        let delete = [put_small(ROOT, name, b"", pb::Replace::File), unlink(ROOT, name)];
        for version in 0..versions {
            shard.now += if version % 100 == 50 { 1 << 45 } else { 0 };
            shard.batch(if version % 3 == 0 { vec![marker(ROOT, name)] } else { delete.to_vec() });
        }
    }
    let all =
        pb::List { directory: ROOT, dead: true, with_markers: true, goes_on: true, ..Default::default() };
    let deaths = all_pages(&shard, all.clone());
    assert_eq!(deaths.len(), 1249);
    let only = Some(pb::NamesWanted { names: vec!["a".into(), "c".into(), "e".into()] });
    for list in [
        all.clone(),
        pb::List { with_markers: false, ..all.clone() },
        pb::List { goes_on: false, ..all.clone() },
        pb::List { prefix: "b".into(), ..all.clone() },
        pb::List { only, ..all.clone() },
        pb::List { since: deaths[100].died_at, until: deaths[1000].died_at, ..all.clone() },
    ] {
        let mut expected = all_pages(&shard, list.clone());
        expected.sort_by_key(|entry| (entry.name.clone(), Reverse(entry.died_at)));
        for limit in [0, 7, 256] {
            let list = pb::List { newest_first: true, limit, ..list.clone() };
            assert!(all_pages(&shard, list.clone()) == expected, "{list:?}");
        }
    }
    // Each page reaches its scan limit after skipping one name.
    let until = deaths[0].died_at + 1;
    assert_eq!(
        all_pages(&shard, pb::List { newest_first: true, limit: 1, until, ..all.clone() }),
        deaths[..1]
    );
    for (after_died_at, first) in [(u64::MAX, "c"), (0, "d")] {
        let list = pb::List { newest_first: true, after_name: "c".into(), after_died_at, ..all.clone() };
        assert_eq!(shard.list(list)[0].name, first);
    }
}
