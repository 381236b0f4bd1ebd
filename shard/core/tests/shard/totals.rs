//! Tests for what readers of totals can see at each step of the janitor.

use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, InodeType, ShardId, Time, pb};
use eggs_shard_core::totals;

use crate::support::*;

/// Returns whether a reader that lists this shard now would learn that the totals above `directory` are
/// stale.
fn is_stale(shard: &Shard, directory: u64) -> bool {
    let op = pb::ListUntold { shards: vec![shard.shard.0.into()], ..Default::default() };
    let page = totals::read::list_unpropagated(|_| Some(&shard.table), |_| true, &op, Time::ZERO).unwrap();
    page.untold.iter().any(|report| report.inode == directory)
        || page.awaited.iter().any(|child| child.directory == directory)
}

fn mark_propagated(shard: &mut Shard, inode: u64) {
    let version = totals::read::report(&shard.table, InodeId(inode)).unwrap().unwrap().version;
    shard.ok(Op::Told(pb::Told { inode, version }));
}

/// TO-2. The reader may have listed the child's shard before the child was marked.
#[test]
fn directory_totals_stay_stale_after_a_child_reports_until_they_are_propagated() {
    let mut shard = Shard::raised();
    let directory = shard.mkdir(1, ROOT, "d");
    let target = InodeId::new(InodeType::File, ShardId(9), 5);
    let name = "f".into();
    let inode = target.0;
    shard.ok(Op::LinkEdge(pb::LinkEdge {
        transaction: 2,
        directory,
        name,
        target: inode,
        ..Default::default()
    }));
    mark_propagated(&mut shard, directory);
    assert!(is_stale(&shard, directory));

    let totals = Some(pb::Totals::of(target, 700));
    let report = pb::TotalsReport {
        inode,
        totals,
        version: 1,
        counted_in: directory,
        counted_since: u64::MAX,
        ..Default::default()
    };
    shard.ok(Op::TellTotals(pb::TellTotals { report: Some(report) }));
    assert!(is_stale(&shard, directory));
    mark_propagated(&mut shard, directory);
    assert!(!is_stale(&shard, directory));
}
