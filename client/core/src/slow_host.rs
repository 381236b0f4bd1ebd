//! Tracks the slow host that a client's new blocks avoid, and decides whether a span can do without it
//! (CL-22). Only one host is avoided at a time.
//!
//! Times are measured from an arbitrary instant that the driver chooses.

use std::time::Duration;

use eggs_proto::BlockServiceId;

use crate::layout::Layout;

/// Minimum size of a block whose progress shows the speed of its host. Smaller blocks fit into buffers.
const LONG_BLOCK_BYTES: u32 = 512 << 10;
/// How long new spans avoid a host that was far behind. After that, a span tests the host again.
pub const SLOW_FOR: Duration = Duration::from_secs(15);
/// Replaces `SLOW_FOR` for small blocks, with which detecting a slow host again takes much longer.
pub const SLOW_FOR_SHORT_BLOCKS: Duration = Duration::from_secs(90);
/// Minimum delay that justifies a narrower layout. A small cluster can only avoid a host with a narrower
/// layout, which janitors must re-encode later, and a short stall is not worth that.
const NARROWS_AFTER: Duration = Duration::from_secs(2);
/// How long a host stays suspect after it was avoided. A suspect host justifies a narrower layout without
/// waiting for `NARROWS_AFTER`.
const SUSPECT_FOR: Duration = Duration::from_secs(60);
/// Minimum number of hosts for leaving one out. With fewer hosts, the span would not survive the loss of
/// another.
const HOSTS_MIN: usize = 3;

/// Returns whether the blocks of `layout` are large enough for their progress to show how fast their hosts
/// are.
pub fn is_long(layout: Layout) -> bool {
    layout.block_size() >= LONG_BLOCK_BYTES
}

/// Summary of the daemons with disks that accept blocks.
#[derive(Debug, Clone, Copy, Default)]
pub struct WritableHosts {
    pub hosts: usize,
    pub drives: usize,
    /// Whether none of these daemons is nearly full.
    pub has_ample_space: bool,
}

impl WritableHosts {
    /// Returns whether a span can leave out a typical host while keeping its layout, and still survive the
    /// loss of another host.
    pub fn can_spare_host(self, layout: Layout) -> bool {
        let other_hosts = self.hosts.saturating_sub(1);
        let other_drives = self.drives * other_hosts / self.hosts.max(1);
        layout.fitting().is_some() && other_drives.min(other_hosts * layout.parity()) >= layout.blocks()
    }

    /// Returns whether a span may use a narrower layout to avoid a host. A narrower layout takes more space
    /// until a janitor widens it.
    pub fn may_narrow(self, layout: Layout) -> bool {
        layout.fitting().is_some() && self.hosts >= HOSTS_MIN && self.has_ample_space
    }
}

/// The host that was most recently far behind.
#[derive(Debug, Default)]
pub struct AvoidedHost {
    disks: Vec<u64>,
    until: Duration,
}

impl AvoidedHost {
    pub fn new(disks: Vec<u64>, until: Duration) -> AvoidedHost {
        AvoidedHost { disks, until }
    }

    /// Returns the host's disks while it is avoided and for `SUSPECT_FOR` afterwards.
    pub fn suspect_disks(&self, now: Duration) -> &[u64] {
        if now < self.until + SUSPECT_FOR { &self.disks } else { &[] }
    }

    pub fn avoided_disks(&self, now: Duration) -> &[u64] {
        if now < self.until { &self.disks } else { &[] }
    }

    /// Returns whether a block that is far behind after `took` justifies a narrower layout.
    pub fn is_worth_narrowing(&self, disk: BlockServiceId, took: Duration, now: Duration) -> bool {
        self.suspect_disks(now).contains(&disk.0) || took >= NARROWS_AFTER
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::{Fit, Fitting};

    use super::*;

    #[test]
    fn span_skips_a_host_only_if_the_others_keep_it_safe() {
        let exact = Layout::choose(1 << 20, 4, 2, 1 << 18).unwrap();
        let fitted = exact.with_fitting(Some(Fitting { fit: Fit::InClass.into(), ..Fitting::default() }));
        for (what, (hosts, drives, has_ample_space), layout, expected) in [
            ("four hosts", (4, 12, true), fitted, (true, true)),
            ("three hosts", (3, 9, true), fitted, (false, true)),
            ("six hosts with one drive each", (6, 6, true), fitted, (false, true)),
            ("three hosts, one nearly full", (3, 9, false), fitted, (false, false)),
            ("two hosts", (2, 12, true), fitted, (false, false)),
            ("a layout that a policy sets", (12, 36, true), exact, (false, false)),
        ] {
            let writable = WritableHosts { hosts, drives, has_ample_space };
            assert_eq!((writable.can_spare_host(layout), writable.may_narrow(layout)), expected, "{what}");
        }
    }

    #[test]
    fn a_host_is_avoided_for_a_while_and_then_stays_suspect() {
        let seconds = Duration::from_secs;
        let slow = AvoidedHost::new(vec![1, 2], seconds(15));
        assert_eq!(slow.avoided_disks(seconds(14)), [1, 2]);
        assert!(slow.avoided_disks(seconds(15)).is_empty());
        for (disk, took, now, expected) in
            [(1, 1, 20, true), (3, 1, 20, false), (1, 1, 80, false), (3, 2, 80, true)]
        {
            assert_eq!(slow.is_worth_narrowing(BlockServiceId(disk), seconds(took), seconds(now)), expected);
        }
    }
}
