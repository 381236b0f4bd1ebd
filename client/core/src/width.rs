//! Computes how much of one file must be in flight to keep a cluster busy (ADR 0087).

/// Read-ahead per host or hard disk: one and a half blocks of a typical span, so that a host has work while
/// the next block is requested.
const AHEAD_BYTES_PER_HOST_OR_DISK: u64 = 24 << 20;
/// Maximum read-ahead, enough for about forty hosts. Beyond that, the client's own link is the bottleneck.
const AHEAD_BYTES_MAX: u64 = 1 << 30;
const SPANS_MAX: usize = 8;

/// The parallelism of a cluster: the number of its hosts, or of its hard disks if that is larger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Width(usize);

impl Width {
    pub fn new(hosts: usize, hard_disks: usize) -> Width {
        Width(hosts.max(hard_disks))
    }

    /// Returns how many bytes a reader that keeps waiting for data may fetch ahead.
    pub fn ahead_bytes(self) -> u64 {
        AHEAD_BYTES_MAX.min(AHEAD_BYTES_PER_HOST_OR_DISK * self.0 as u64)
    }

    /// Returns how many spans of `blocks` blocks a writer sends concurrently. This is one more than is needed
    /// to cover the cluster, which hides the pause between two spans.
    pub fn spans(self, blocks: usize) -> usize {
        if self.0 <= 1 { 1 } else { SPANS_MAX.min(self.0.div_ceil(blocks.max(1)) + 1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrency_grows_with_cluster_width_up_to_a_limit() {
        for (hosts, hard_disks, spans, mib) in
            [(1, 0, 1, 24), (3, 0, 2, 72), (1, 12, 3, 288), (12, 0, 3, 288), (500, 6000, 8, 1024)]
        {
            let width = Width::new(hosts, hard_disks);
            assert_eq!((width.spans(6), width.ahead_bytes() >> 20), (spans, mib), "{width:?}");
        }
    }
}
