//! Finds the files that cannot survive the loss of another block, because disks are offline or lost.

use std::collections::BTreeSet;

use eggs_proto::{BlockServiceId, pb};

use crate::disks::{Disk, Disks, Presence};
use crate::lost::silent;
use crate::need::Need;

/// Returns the disks whose blocks cannot be read: offline disks, and written-off disks that are not in
/// `empty` yet.
pub fn missing(disks: &Disks, empty: &BTreeSet<BlockServiceId>) -> BTreeSet<BlockServiceId> {
    let is_missing = |id: BlockServiceId, disk: &Disk| match disk.presence() {
        Presence::Here => false,
        Presence::Away => silent(disk),
        Presence::Gone => !empty.contains(&id),
    };
    disks.iter().filter(|&(id, disk)| is_missing(id, disk)).map(|(id, _)| id).collect()
}

/// Returns the redundancy of a file with blocks on the disk `at`, if the file cannot lose another block: 0,
/// or a negative number if the file is unreadable.
///
/// Returns `None` if redundancy remains, or if the file is counted for another disk. A file on several of the
/// `missing` disks is counted for the first one.
pub fn none_left(
    spans: &[pb::Span],
    at: BlockServiceId,
    disks: &Disks,
    missing: &BTreeSet<BlockServiceId>,
) -> Option<i32> {
    let at_risk = spans.iter().filter_map(|span| {
        let left = Need::of(span, disks, &BTreeSet::new()).redundancy;
        let blocks = span.blocks.iter().flat_map(|blocks| &blocks.blocks);
        let first =
            blocks.map(|block| BlockServiceId(block.block_service)).filter(|id| missing.contains(id)).min();
        first.filter(|_| left <= 0).map(|first| (first, left))
    });
    let (first, left) = at_risk.reduce(|a, b| (a.0.min(b.0), a.1.min(b.1)))?;
    (first == at).then_some(left)
}

#[cfg(test)]
mod tests {
    use eggs_proto::flags::{DECOMMISSIONED, LOST, NO_READ, STALE};

    use super::*;
    use crate::disks::tests::{disks, span};

    fn ids<const N: usize>(ids: [u64; N]) -> BTreeSet<BlockServiceId> {
        ids.map(BlockServiceId).into()
    }

    #[test]
    fn disks_are_missing_until_they_are_back_or_empty() {
        let disks =
            disks(&[0, STALE, LOST, NO_READ, DECOMMISSIONED, DECOMMISSIONED | LOST, DECOMMISSIONED | STALE]);
        assert_eq!(missing(&disks, &ids([7])), ids([2, 3, 6]));
    }

    #[test]
    fn file_is_counted_as_at_risk_once_and_only_when_no_redundancy_is_left() {
        let disks = disks(&[0, LOST, LOST, 0, LOST]);
        let missing = ids([2, 3, 5]);
        let left =
            |spans: &[pb::Span]| [2, 3, 5].map(|at| none_left(spans, BlockServiceId(at), &disks, &missing));
        assert_eq!(left(&[span(&[1, 2, 4])]), [None; 3], "it can lose one more");
        assert_eq!(left(&[span(&[1, 3, 5])]), [None, Some(0), None]);
        assert_eq!(left(&[span(&[5, 1]), span(&[2, 3, 5])]), [Some(-1), None, None]);
        assert_eq!(left(&[span(&[1]), span(&[1, 2, 4])]), [None; 3], "nobody wanted more copies");
        assert_eq!(left(&[pb::Span::default()]), [None; 3]);
    }
}
