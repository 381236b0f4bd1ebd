//! Distinguishes a slow host or a hung disk from a saturated network link (CL-22).
//!
//! The duration of a transfer alone is not enough, because all blocks are slow on a saturated link. Instead,
//! a block is compared with the other blocks of its span, and with the traffic that its connection has
//! carried in the meantime.

use std::time::Duration;

/// A block transfer counts as far behind if its remaining bytes would take `BEHIND_FACTOR` times as long as
/// the whole block would take on a typical host.
const BEHIND_FACTOR: f64 = 3.0;
/// Minimum duration of a transfer before its rate is compared. Earlier rates mostly reflect connection
/// startup.
const COMPARED_AFTER: Duration = Duration::from_millis(800);
/// A host alternates between the replies to its running fetches, so a fetch counts as skipped once the host
/// has sent `TURNS` times the bytes that all running fetches have requested.
const TURNS: u64 = 2;

/// Progress of a running or completed transfer of a block, or of a range of a block.
#[derive(Debug, Clone, Copy)]
pub struct TransferProgress {
    pub length: u64,
    pub done: u64,
    pub took: Duration,
    /// Bytes that the connection to the block's host has carried during `took`, for any block.
    pub host_bytes: u64,
}

impl TransferProgress {
    fn rate(&self) -> f64 {
        self.host_bytes.max(self.done) as f64 / self.took.as_secs_f64().max(1e-6)
    }

    /// Returns whether this transfer's host is more than `factor` times slower than most hosts of `others`.
    pub(super) fn is_slower_than(&self, others: &[TransferProgress], factor: f64) -> bool {
        let faster = others.iter().filter(|other| other.rate() > factor * self.rate()).count();
        2 * faster > others.len()
    }

    /// Returns whether it would be faster to start over on a host as fast as the hosts of `others`.
    pub fn is_far_behind(&self, others: &[TransferProgress]) -> bool {
        let remaining = self.length.saturating_sub(self.done);
        if self.took < COMPARED_AFTER || remaining == 0 {
            return false;
        }
        self.is_slower_than(others, BEHIND_FACTOR * self.length as f64 / remaining as f64)
    }
}

/// The period since a fetch was sent or last received a message.
#[derive(Debug, Clone, Copy)]
pub struct FetchWait {
    pub lasts: Duration,
    /// Bytes that the fetch's host has sent during the wait. `host_quiet_for` is how long the host has sent
    /// nothing.
    pub host_bytes: u64,
    pub host_quiet_for: Duration,
    /// Total bytes that all running fetches have requested from the host.
    pub asked_bytes: u64,
}

impl FetchWait {
    /// Returns the part of the wait that a saturated link does not explain.
    pub fn stalled_for(&self) -> Duration {
        let is_passed_over = self.host_bytes > TURNS * self.asked_bytes;
        if is_passed_over { self.lasts } else { self.lasts.min(self.host_quiet_for) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn block_is_far_behind_only_if_restarting_is_faster() {
        let after = |took, done, host_bytes| TransferProgress { length: 1000, done, took, host_bytes };
        let others = [90, 100, 1000].map(|bytes| after(SECOND, bytes, bytes));
        for (what, transfer, expected) in [
            ("as slow as the others", after(SECOND, 80, 80), false),
            ("a tenth of their rate", after(SECOND, 10, 10), true),
            ("nothing at all", after(SECOND, 0, 0), true),
            ("too early to say", after(SECOND / 10, 0, 0), false),
            ("behind other blocks of ours", after(SECOND, 0, 100), false),
            ("slow, but nearly there", after(90 * SECOND, 900, 900), false),
        ] {
            assert_eq!(transfer.is_far_behind(&others), expected, "{what}");
        }
        let nothing = after(SECOND, 0, 0);
        assert!(!nothing.is_far_behind(&[nothing; 3]), "the client's own link is down");
    }

    #[test]
    fn fetch_on_saturated_link_counts_as_stalled_only_if_host_is_quiet_or_skips_it() {
        let full =
            FetchWait { lasts: 9 * SECOND, host_bytes: 50, host_quiet_for: Duration::ZERO, asked_bytes: 100 };
        assert_eq!(full.stalled_for(), Duration::ZERO);
        assert_eq!(FetchWait { host_quiet_for: SECOND, ..full }.stalled_for(), SECOND);
        assert_eq!(FetchWait { host_bytes: 201, ..full }.stalled_for(), full.lasts);
    }
}
