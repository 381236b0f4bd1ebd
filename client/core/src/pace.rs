//! Tells a slow host and a hung disk from a full link (CL-22).
//!
//! The time that a block takes cannot do that, since on a full link all blocks take long. So a block is compared with the others of
//! its span, and with what its connection has carried meanwhile.

use std::time::Duration;

/// A block is far behind if its rest takes this many times as long as all of it would on a usual host.
const BEHIND_FACTOR: f64 = 3.0;
/// Rates of a shorter time mostly show how the connections have started.
pub const COMPARED_AFTER: Duration = Duration::from_millis(800);
/// A host sends its answers in turns. So a fetch was passed over once the host has sent this many times what all of them have asked for.
const TURNS: u64 = 2;

/// A block, or a range of one, that is on its way or has arrived.
#[derive(Debug, Clone, Copy)]
pub struct Transfer {
    pub length: u64,
    pub done: u64,
    pub took: Duration,
    /// What the connection to its host has carried in that time, for any block.
    pub host_bytes: u64,
}

impl Transfer {
    fn rate(&self) -> f64 {
        self.host_bytes.max(self.done) as f64 / self.took.as_secs_f64().max(1e-6)
    }

    /// Whether it is quicker to begin again on a host like those of the `others`.
    pub fn is_far_behind(&self, others: &[Transfer]) -> bool {
        if self.took < COMPARED_AFTER || others.is_empty() {
            return false;
        }
        let mut rates = others.iter().map(Transfer::rate).collect::<Vec<_>>();
        rates.sort_unstable_by(f64::total_cmp);
        let usual = rates[(rates.len() - 1) / 2];
        self.length.saturating_sub(self.done) as f64 * usual
            > BEHIND_FACTOR * self.length as f64 * self.rate()
    }
}

/// The time since a fetch was sent, or has last got a message.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    pub lasts: Duration,
    /// What its host has sent meanwhile, and for how long it has sent nothing.
    pub host_bytes: u64,
    pub host_quiet_for: Duration,
    /// What all running fetches have asked of that host.
    pub asked_bytes: u64,
}

impl Wait {
    /// The part that a full link does not explain.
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
    fn only_a_block_that_is_worth_a_new_beginning_is_far_behind() {
        let after = |took, done, host_bytes| Transfer { length: 1000, done, took, host_bytes };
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
    fn a_full_link_explains_a_wait_until_the_fetch_is_passed_over() {
        let full =
            Wait { lasts: 9 * SECOND, host_bytes: 50, host_quiet_for: Duration::ZERO, asked_bytes: 100 };
        assert_eq!(full.stalled_for(), Duration::ZERO);
        assert_eq!(Wait { host_quiet_for: SECOND, ..full }.stalled_for(), SECOND);
        assert_eq!(Wait { host_bytes: 201, ..full }.stalled_for(), full.lasts);
    }
}
