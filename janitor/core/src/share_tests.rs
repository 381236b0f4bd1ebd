//! Tests that shares divide all work evenly, and that no share is mistaken for a whole disk.

use eggs_proto::InodeType;
use proptest::prelude::*;

use super::*;

fn shares(count: u32) -> impl Iterator<Item = Share> {
    (0..count).map(move |index| Share::new(index, count))
}

fn listed(shard: u8, counter: u64, blocks: u32) -> pb::ServiceFile {
    let file = InodeId::new(InodeType::File, ShardId(shard), counter).0;
    pb::ServiceFile { file, blocks, published: true, ..Default::default() }
}

/// Searches as a janitor does, on a disk where each file has one span.
fn search(share: Share, files: &[pb::ServiceFile]) -> (Vec<u64>, bool) {
    let mut search = Search::new(share);
    let mut taken = Vec::new();
    for file in files {
        if search.lists(InodeId(file.file).shard()) && search.reads(file) && search.takes(file, 0) {
            taken.push(file.file);
        }
    }
    (taken, search.is_empty())
}

fn assert_even(count: u32, has: impl Fn(Share, u64) -> bool) {
    let items = 1000 * u64::from(count);
    for share in shares(count) {
        let own = (0..items).filter(|&item| has(share, item)).count();
        assert!((800..1200).contains(&own), "{share:?} has {own} of {items}");
    }
}

#[test]
fn one_directory_and_one_long_file_are_divided_evenly() {
    for count in 1..=Division::COARSE.janitors_per_shard_max {
        assert_even(count, |share, counter| share.has_span(&listed(7, counter, 1), 0));
        assert_even(count, |share, span| share.has_span(&listed(7, 1, 1000), span << 26));
    }
}

#[test]
fn finer_division_spreads_a_file_with_few_blocks_on_the_disk_over_twelve_janitors() {
    let file = pb::ServiceFile { size: 1 << 30, ..listed(7, 1, 1) };
    assert_even(12, |share, span| share.finer().has_span(&file, span << 26));
}

#[test]
fn finer_division_needs_level_6_and_the_support_of_all_janitors() {
    let is_fine = |level, supports: [bool; 2]| {
        let member = |(index, divides_finely): (u32, bool)| pb::JanitorMember {
            boot: index.into(),
            share: Some(pb::JanitorShare { index, count: 2 }),
            divides_finely,
            ..Default::default()
        };
        let members = (0..).zip(supports).map(member).collect();
        let janitor = Some(pb::JanitorInfo { members, ..Default::default() });
        Share::of(&pb::ClusterMapReply { level, janitor, ..Default::default() }, 0).division == Division::FINE
    };
    assert!(is_fine(LEVEL_0_6_0, [true, true]));
    assert!(!is_fine(LEVEL_0_6_0, [true, false]));
    assert!(!is_fine(LEVEL_0_6_0 - 1, [true, true]));
}

#[test]
fn many_janitors_also_divide_the_shards() {
    assert_even(40, |share, counter| share.has(InodeId(listed(counter as u8, counter, 1).file)));
    let listings: usize = shares(40).map(|share| share.shards().count()).sum();
    assert_eq!(listings, 256 * Division::COARSE.janitors_per_shard_max as usize);
}

#[test]
fn share_is_read_from_the_cluster_map() {
    let mut janitor = pb::JanitorInfo { boot: 7, alive: true, ..Default::default() };
    let of = |janitor: &pb::JanitorInfo, boot| {
        Share::of(&pb::ClusterMapReply { janitor: Some(janitor.clone()), ..Default::default() }, boot)
    };
    assert_eq!([7, 8].map(|boot| of(&janitor, boot)), [Share::ALL, Share::NONE], "a 0.2.0 registry");
    let member = |boot, index, count| pb::JanitorMember {
        boot,
        share: Some(pb::JanitorShare { index, count }),
        ..Default::default()
    };
    janitor.members = vec![member(7, 0, 0), member(8, 1, 2), member(9, 2, 2)];
    let none = Share::NONE;
    assert_eq!([7, 8, 9, 10].map(|boot| of(&janitor, boot)), [none, Share::new(1, 2), none, none]);
    assert_eq!((none.shards().count(), search(none, &[listed(1, 1, 99)])), (0, (vec![], false)));
}

#[test]
fn a_janitor_is_stuck_for_a_while_when_nothing_succeeds() {
    let mut headway = Headway::default();
    let start = Time(1);
    let later = start.saturating_add(STUCK_AFTER);
    headway.failed(start);
    headway.succeeded();
    headway.failed(later);
    assert!(!headway.is_stuck(later), "something has succeeded in between");
    let stuck = later.saturating_add(STUCK_AFTER);
    headway.failed(stuck);
    assert!(headway.is_stuck(stuck));
    let again = stuck.saturating_add(STUCK_FOR);
    headway.failed(again);
    assert!(!headway.is_stuck(again), "the timeout starts again");
}

/// Returns how often a janitor becomes stuck within `time`. While not stuck, it tries `spans` spans every ten
/// seconds, and all of them fail.
fn times_stuck(spans: usize, time: Duration) -> usize {
    let mut headway = Headway::default();
    let mut times = 0;
    for second in (0..time.as_secs()).step_by(10) {
        let now = Time(1).saturating_add(Duration::from_secs(second));
        if headway.is_stuck(now) {
            headway.pause();
            continue;
        }
        (0..spans as u64).for_each(|offset| headway.span_failed(SpanKey { file: InodeId(1), offset }, now));
        times += usize::from(headway.is_stuck(now));
    }
    times
}

#[test]
fn spans_that_always_fail_do_not_keep_reassigning_work_between_janitors() {
    assert_eq!([1, HANDED_OVER_MAX].map(|spans| times_stuck(spans, HANDED_OVER_FOR)), [1, 1]);
    assert_eq!(times_stuck(1, 2 * HANDED_OVER_FOR), 2, "the others get another try");
    let time = 5 * (STUCK_AFTER + STUCK_FOR);
    assert_eq!(times_stuck(HANDED_OVER_MAX + 1, time), 5, "a janitor that fails at everything is relieved");
}

proptest! {
    /// JA-10.
    #[test]
    fn every_span_is_assigned_to_exactly_one_janitor(
        count in 1u32..300, is_fine: bool, shard: u8, counter: u32, blocks in 0u32..40, size in 0u64..1 << 27,
        offset: u64,
    ) {
        let file = pb::ServiceFile { size, ..listed(shard, u64::from(counter), blocks) };
        let shares = shares(count).map(|share| if is_fine { share.finer() } else { share });
        let owners: Vec<Share> = shares.filter(|share| share.has_span(&file, offset)).collect();
        prop_assert_eq!(owners.len(), 1);
        prop_assert!(owners[0].has_some_of(&file) && owners[0].meets(ShardId(shard)));
    }

    /// JA-10, JA-11.
    #[test]
    fn disk_counts_as_empty_only_if_no_janitor_has_files_left_on_it(
        count in 1u32..40,
        files in prop::collection::vec((any::<u8>(), 0u32..40, 0u8..3), 0..4),
    ) {
        let file = |(counter, &(shard, blocks, state))| pb::ServiceFile {
            published: state == 0,
            expired: state == 1,
            ..listed(shard, counter, blocks)
        };
        let files: Vec<pb::ServiceFile> = (0..).zip(&files).map(file).collect();
        let mut needed: Vec<u64> = files.iter().filter(|file| !file.expired).map(|file| file.file).collect();
        let mut taken = Vec::new();
        for share in shares(count) {
            let (own, is_empty) = search(share, &files);
            prop_assert_eq!(is_empty, needed.is_empty() && share.is_first());
            taken.extend(own);
        }
        taken.sort_unstable();
        needed.sort_unstable();
        prop_assert_eq!(taken, needed);
    }
}

/// JA-15
#[test]
fn each_shard_and_each_tiered_file_has_one_janitor() {
    for count in [1, 2, 3, 8, 9, 300] {
        for shard in ShardId::all() {
            let file = InodeId(listed(shard.0, 77, 1).file);
            assert_eq!(shares(count).filter(|share| share.owns(shard)).count(), 1);
            assert_eq!(shares(count).filter(|share| share.among_few().has(file)).count(), 1);
            assert!(!Share::NONE.owns(shard));
        }
    }
}

#[test]
fn chosen_janitor_does_all_maintenance_unless_registry_divides_it() {
    let of = |upkeep_share: Option<pb::JanitorShare>| {
        let share = Some(pb::JanitorShare { index: 1, count: 2 });
        let members = vec![pb::JanitorMember { boot: 8, share, upkeep_share, ..Default::default() }];
        let janitor = Some(pb::JanitorInfo { boot: 7, alive: true, members, ..Default::default() });
        let map = pb::ClusterMapReply { janitor, ..Default::default() };
        [7, 8].map(|boot| Share::of_upkeep(&map, boot))
    };
    assert_eq!(of(None), [Share::ALL, Share::NONE]);
    assert_eq!(of(Some(Share::ALL.into())), [Share::NONE, Share::ALL]);
}

#[test]
fn slow_janitor_declines_a_share_until_repair_ends_or_timeout() {
    let mut headway = Headway::default();
    let now = Time(1);
    headway.fell_behind(now);
    headway.succeeded();
    assert!(headway.wants_relief(now.saturating_add(STUCK_FOR)), "its last spans still succeed");
    assert!(!headway.wants_relief(now.saturating_add(SLOW_FOR)));
    headway.forget_lag();
    assert!(!headway.wants_relief(now));
}
