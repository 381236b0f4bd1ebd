//! Estimates how late the heartbeats of working daemons may be, from how slowly the cluster replies.
//!
//! On a host that is short of CPU, heartbeats wait in the same queues as requests. The registry then lists
//! working disks and hosts as offline for seconds at a time, so a client that sees slow replies must wait
//! longer before it believes that (ADR 0033).

use std::collections::VecDeque;
use std::time::Duration;

/// Replies up to this time are normal, even over a slow link.
const QUICK_REPLY_MAX: Duration = Duration::from_millis(250);
/// Heartbeats may be late by this multiple of the delay of one reply. The factor is high because a daemon
/// needs several steps to build and send a heartbeat, and the shards then have to fetch the new cluster map.
const DELAY_FACTOR: u32 = 16;
/// Number of recent replies that the estimate uses.
const REPLIES_KEPT: usize = 8;

/// The durations of the most recent requests of one operation.
#[derive(Debug, Default)]
pub struct ReplyTimes(VecDeque<Duration>);

impl ReplyTimes {
    pub fn note(&mut self, took: Duration) {
        if self.0.len() == REPLIES_KEPT {
            self.0.pop_front();
        }
        self.0.push_back(took);
    }

    /// Returns how much later than usual the heartbeats of working daemons may be. The result is zero while
    /// replies are quick. It is based on the median, because a single slow reply may be due to a failover.
    pub fn heartbeat_delay(&self) -> Duration {
        let mut times = Vec::from(self.0.clone());
        times.sort_unstable();
        let median = times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default();
        median.saturating_sub(QUICK_REPLY_MAX).saturating_mul(DELAY_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_may_be_late_only_while_most_replies_are_slow() {
        let cases: [(&[u64], u64); 6] = [
            (&[], 0),
            (&[250, 250, 250], 0),
            (&[9000, 2], 0),
            (&[1250], 16_000),
            (&[1250, 2, 9000], 16_000),
            (&[9000, 9000, 9000, 9000, 9000, 9000, 2, 2, 2, 2], 0),
        ];
        for (replies_ms, delay_ms) in cases {
            let mut times = ReplyTimes::default();
            replies_ms.iter().for_each(|&ms| times.note(Duration::from_millis(ms)));
            assert_eq!(times.heartbeat_delay(), Duration::from_millis(delay_ms), "{replies_ms:?}");
        }
    }
}
