//! SH-20: snapshots keep attributes however often they change, and the collector leaves no other archived
//! row.

use eggs_proto::ShardError;
use eggs_proto::limits::{LEVEL_0_4_0, PAST_ATTRIBUTES_MAX};
use eggs_proto::pb::write_result::Result as Answer;
use eggs_shard_core::schema::{ARCHIVE_VISIT, ARCHIVED, ARCHIVED_XATTRS};

use super::*;

const HOUR: u64 = 3600 * SECOND;

/// An instant, and the attributes that were read then.
type State = (u64, pb::Attributes);

/// Changes each attribute at a different interval. Access times change in between, which writes no history
/// row.
fn churn(shard: &mut Shard, inode: u64, changes: u32) -> Vec<State> {
    let change = |turn: u32| {
        let every = |period| turn.is_multiple_of(period).then_some(turn);
        let value = |turn: u32| pb::ExtendedAttribute { value: turn.to_string().into(), ..xattr("user.a") };
        let (at, _) = shard.one(Op::SetAttributes(pb::SetAttributes {
            inode,
            uid: Some(1000 + turn),
            gid: every(7),
            mode: every(50),
            mtime: every(3).map(u64::from),
            set_xattrs: every(40).map(value).into_iter().collect(),
            remove_xattrs: Vec::from_iter((turn % 120 == 60).then(|| "user.a".into())),
            ..Default::default()
        }));
        let state = (at.0, shard.stat(inode).unwrap());
        shard.ok(Op::SetAttributes(pb::SetAttributes { inode, atime: Some(at.0), ..Default::default() }));
        state
    };
    (0..changes).map(change).collect()
}

/// Returns the indexes of the states that can still be read, and checks that each of them is exact.
fn known(shard: &Shard, states: &[State]) -> Vec<usize> {
    let kept = |of: pb::Attributes| (of.mode, of.uid, of.gid, of.crc.map(|_| of.mtime), of.xattrs);
    let is_known = |&index: &usize| {
        let (at, was) = states[index].clone();
        let read = stat_at(shard, was.inode, at);
        assert!(read.later || kept(read.clone()) == kept(was), "state {index}: {read:?}");
        !read.later
    };
    (0..states.len()).filter(is_known).collect()
}

fn step(pinned: &[u64], pins_read_at: u64) -> Op {
    let removal = Some(pb::Removal { pinned: pinned.to_vec(), pins_read_at, ..Default::default() });
    Op::CollectAttributes(pb::CollectAttributes { removal })
}

/// Advances the clock by `hours`, then collects for as long as the shard is listed as due. Returns the number
/// of steps.
fn collect(shard: &mut Shard, hours: u64, pinned: &[u64]) -> usize {
    shard.now += hours * HOUR;
    let now = shard.now;
    let is_due = |shard: &Shard| {
        let op = pb::ListDue { until: now - HOUR, ..Default::default() };
        !eggs_shard_core::list_due(|_| Some(&shard.table), &op).unwrap().attribute_shards.is_empty()
    };
    let mut steps = 0;
    while is_due(shard) {
        let answer = shard.ok(step(pinned, now));
        assert_eq!(answer, Answer::CollectAttributes(pb::CollectAttributesReply { more: is_due(shard) }));
        steps += 1;
    }
    shard.verify();
    steps
}

fn archived(shard: &Shard) -> [usize; 3] {
    [ARCHIVED, ARCHIVED_XATTRS, ARCHIVE_VISIT]
        .map(|tag| shard.rows().iter().filter(|(key, _)| key[0] == tag).count())
}

#[test]
fn attribute_history_is_kept_for_grace_period_then_only_for_snapshots() {
    for is_directory in [false, true] {
        let mut shard = Shard::raised();
        let inode = if is_directory { shard.mkdir(1, ROOT, "d") } else { shard.put(ROOT, "f", b"1") };
        let states = churn(&mut shard, inode, 300);
        let recent = (299 - PAST_ATTRIBUTES_MAX..300).collect::<Vec<_>>();
        assert_eq!(archived(&shard), [284, 10, 284], "only changes of extended attributes store them");

        // GC-5: a delayed request does not know the newest snapshots.
        let late = step(&[], shard.now);
        shard.now += 2 * HOUR;
        shard.ok(late);
        assert_eq!(known(&shard, &states).len(), 300);

        let pinned = [states[5].0, states[40].0 - 1, states[70].0, states[281].0];
        assert_eq!(collect(&mut shard, 0, &pinned), 2);
        assert_eq!(known(&shard, &states), [&[5, 39, 70, 281], &recent[..]].concat());
        assert_eq!(archived(&shard), [4; 3]);

        churn(&mut shard, inode, 70);
        collect(&mut shard, 26, &[pinned[0], pinned[3]]);
        assert_eq!(known(&shard, &states), [5, 281]);
        collect(&mut shard, 26, &[]);
        assert_eq!(archived(&shard), [0; 3]);
    }
}

#[test]
fn the_archive_of_a_purged_file_is_collected() {
    let mut shard = Shard::raised();
    let target = shard.put(ROOT, "f", b"1");
    let states = churn(&mut shard, target, 30);
    let died_at = shard.one(unlink(ROOT, "f")).0.0;
    let name = "f".into();
    shard.ok(Op::Purge(pb::Purge { directory: ROOT, name, died_at, target, owned: true, removal: None }));
    shard.verify();
    assert_eq!(collect(&mut shard, 2, &[states[3].0]), 1);
    assert_eq!(archived(&shard), [0; 3]);
}

#[test]
fn snapshot_from_before_level_4_keeps_remaining_attributes() {
    let mut shard = Shard::at_level(LEVEL_0_4_0 - 1);
    let file = shard.put(ROOT, "f", b"1");
    let instants = (0..20).map(|mode| shard.one(set(file, mode)).0.0).collect::<Vec<_>>();
    assert_eq!(shard.refused(step(&[], 1)), ShardError::UnsupportedVersion);
    assert_eq!(archived(&shard), [0; 3]);
    shard.raise();
    churn(&mut shard, file, 40);
    collect(&mut shard, 2, &[instants[0], instants[10]]);
    assert!(stat_at(&shard, file, instants[0]).later);
    let kept = stat_at(&shard, file, instants[10]);
    assert_eq!((kept.mode, kept.later), (10, false));
}
