//! Decides whether a span can do without a slow host (CL-22).

use crate::layout::Layout;

/// Minimum size of a block whose progress shows the speed of its host. Smaller blocks fit into buffers.
const LONG_BLOCK_BYTES: u32 = 512 << 10;
/// Minimum number of hosts in the cluster for a span to leave out a slow one. With fewer hosts, the span
/// would not survive the loss of another.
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
}
