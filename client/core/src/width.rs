//! How much of one file must be on its way to keep a cluster busy (ADR 0087).

/// A block of a usual span and a half, so that a host has work while the next one is asked for.
const AHEAD_BYTES_PER_LANE: u64 = 24 << 20;
/// Enough for about forty hosts. Beyond that, no client's own link keeps up.
const AHEAD_BYTES_MAX: u64 = 1 << 30;
const SPANS_MAX: usize = 8;

/// The parts of a cluster that work at the same time: its hosts, or its hard disks if those are more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Width(usize);

impl Width {
    pub fn new(hosts: usize, hard_disks: usize) -> Width {
        Width(hosts.max(hard_disks))
    }

    /// How far a reader that keeps waiting may fetch ahead.
    pub fn ahead_bytes(self) -> u64 {
        AHEAD_BYTES_MAX.min(AHEAD_BYTES_PER_LANE * self.0 as u64)
    }

    /// How many spans of this many blocks a writer sends at a time. One more than covers the cluster hides the pause between two.
    pub fn spans(self, blocks: usize) -> usize {
        if self.0 <= 1 { 1 } else { SPANS_MAX.min(self.0.div_ceil(blocks.max(1)) + 1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wider_clusters_get_more_up_to_a_limit() {
        for (hosts, hard_disks, spans, mib) in
            [(1, 0, 1, 24), (3, 0, 2, 72), (1, 12, 3, 288), (12, 0, 3, 288), (500, 6000, 8, 1024)]
        {
            let width = Width::new(hosts, hard_disks);
            assert_eq!((width.spans(6), width.ahead_bytes() >> 20), (spans, mib), "{width:?}");
        }
    }
}
