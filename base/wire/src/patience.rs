//! Waits for slow hosts without delaying failover from dead hosts (ADR 0033).
//!
//! A host that is short of CPU looks like a frozen host until its reply arrives. Abandoning the request and
//! sending it again adds to the host's work, and if every reply is late, no request ever succeeds. A short
//! timeout therefore only decides when the request is also sent to the other replicas (hedging). The request
//! to the slow replica stays in flight, and the first reply wins.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use eggs_wire_core::ask::{Link as _, Outcome, Question, Strategy, Unanswered, ask_until_refused};
use eggs_wire_core::leaders::Target;

use crate::asker::Asker;

/// How long a host whose kernel still acknowledges packets may take for a reply, a ping or a TLS handshake.
pub const SLOW_HOST_MAX: Duration = Duration::from_secs(10);
/// A reply that takes longer than this suggests an overloaded host. Round trips over a slow link stay below
/// it.
const QUICK_REPLY_MAX: Duration = Duration::from_millis(250);
/// Between requests, background work pauses for this multiple of the time by which replies exceed the normal
/// latency. The factor is high because dozens of background loops poll, so each must be idle most of the
/// time.
const REST_FACTOR: u32 = 8;

/// The time limits of one request.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// How long the request is retried while all replicas reject it or are unreachable. Zero means that each
    /// replica is tried once.
    pub retry_for: Duration,
    /// How long the request may take while a replica has yet to reply.
    pub timeout: Duration,
}

/// Tracks how quickly replicas reply to one kind of request, and derives from that when to ask another
/// replica.
#[derive(Debug)]
pub struct AdaptiveHedging {
    hedge_after_min: Duration,
    /// The durations of the last two successful attempts. Requests race to update them, which is harmless for
    /// an estimate.
    replies_ms: [AtomicU64; 2],
}

impl AdaptiveHedging {
    /// Creates a tracker whose hedge delay is `hedge_after_min` while replies are quick.
    pub fn new(hedge_after_min: Duration) -> AdaptiveHedging {
        AdaptiveHedging { hedge_after_min, replies_ms: Default::default() }
    }

    /// Records the duration of a successful attempt.
    pub fn note_reply(&self, took: Duration) {
        let [last, previous] = &self.replies_ms;
        let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        previous.store(last.swap(took_ms, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Returns the shorter of the last two reply times, so that a single late reply has no effect.
    fn reply_time(&self) -> Duration {
        let [last, previous] = self.replies_ms.each_ref().map(|ms| ms.load(Ordering::Relaxed));
        Duration::from_millis(last.min(previous))
    }

    /// Returns how long background work should pause between requests, to leave the CPU to users. Zero while
    /// replies are quick.
    pub fn rest(&self) -> Duration {
        (REST_FACTOR * self.reply_time().saturating_sub(QUICK_REPLY_MAX)).min(SLOW_HOST_MAX)
    }

    /// Returns how long to wait for a replica before trying another, in a request that may take `timeout`.
    /// Only late replies raise the delay. Missing replies do not, so a dead host cannot slow down failover.
    pub fn hedge_after(&self, timeout: Duration) -> Duration {
        (2 * self.reply_time()).min(timeout / 2).max(self.hedge_after_min)
    }

    /// Tries the replicas of `target` until a replica replies. `attempt` sends the request once, and needs no
    /// timeout of its own.
    ///
    /// # Errors
    /// Fails if no replica has answered within `limits`.
    pub async fn ask<T, F: Future<Output = Outcome<T>>>(
        &self,
        asker: &Asker,
        target: Target,
        limits: RequestLimits,
        attempt: impl Fn(Arc<str>, bool) -> F,
    ) -> Result<T, Unanswered> {
        let now = asker.now();
        // Even a request with a short timeout must leave time to try the other replicas.
        let hedge_after = self.hedge_after(limits.timeout).min(limits.timeout / 2);
        let question = Question {
            target,
            manner: Strategy::Hedged(hedge_after),
            until: now.saturating_add(limits.timeout),
            renewal: Duration::ZERO,
        };
        let timed = |address, pass_on| {
            let began = asker.now();
            let attempt = attempt(address, pass_on);
            async move {
                let outcome = attempt.await;
                if matches!(outcome, Outcome::Done(_) | Outcome::Passed(..)) {
                    self.note_reply(asker.now().saturating_sub(began));
                }
                outcome
            }
        };
        ask_until_refused(asker, question, now.saturating_add(limits.retry_for), || {}, timed).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hedge_delay_follows_reply_time_up_to_half_the_timeout() {
        let patience = AdaptiveHedging::new(Duration::from_secs(1));
        for (reply_ms, hedge_ms) in [(0, 1000), (400, 1000), (1500, 3000), (9000, 5000), (2, 1000)] {
            patience.note_reply(Duration::from_millis(reply_ms));
            patience.note_reply(Duration::from_millis(reply_ms));
            assert_eq!(patience.hedge_after(Duration::from_secs(10)), Duration::from_millis(hedge_ms));
        }
    }

    #[test]
    fn background_work_pauses_only_while_replies_are_repeatedly_late() {
        let patience = AdaptiveHedging::new(Duration::from_secs(1));
        for (reply_ms, rest_ms) in
            [(200, 0), (200, 0), (9000, 0), (500, 2000), (9000, 2000), (9000, 10_000), (2, 0)]
        {
            patience.note_reply(Duration::from_millis(reply_ms));
            assert_eq!(patience.rest(), Duration::from_millis(rest_ms));
        }
    }
}
