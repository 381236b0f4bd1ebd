//! The holder's side of a lease: when to renew it, and for how long to rely on it (LE-5).
//!
//! Times are those of a steady clock that goes on while the host sleeps. They count from when a request was first *sent*: the leader's timer
//! began after that, and the reply may have been on its way for any time.

use std::time::Duration;

use eggs_proto::Time;

/// What the holder knows of its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tenure {
    lifetime: Duration,
    sent: Duration,
    ends_at: Time,
}

impl Tenure {
    /// The request that was `sent` has taken the lease, and its reply has named `ends_at`.
    pub fn new(lifetime: Duration, sent: Duration, ends_at: Time) -> Tenure {
        Tenure { lifetime, sent, ends_at }
    }

    /// The same for a renewal. It restores trust that has run out, because a lease that has ended is never renewed.
    pub fn renewed(&mut self, sent: Duration, ends_at: Time) {
        (self.sent, self.ends_at) = (self.sent.max(sent), self.ends_at.max(ends_at));
    }

    pub fn renew_at(&self) -> Duration {
        self.sent + self.lifetime / 3
    }

    /// When work under the lease should begin to stop, unless it is renewed.
    pub fn at_risk_from(&self) -> Duration {
        self.sent + self.lifetime * 3 / 5
    }

    /// The last fifth is left for clocks that run at different speeds, and for what is in flight.
    pub fn trusted_until(&self) -> Duration {
        self.sent + self.lifetime * 4 / 5
    }

    pub fn is_trusted(&self, now: Duration) -> bool {
        now < self.trusted_until()
    }

    /// The `not_after` of publications, in the cluster's time.
    pub fn ends_at(&self) -> Time {
        self.ends_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trust_counts_from_the_last_request_that_was_answered() {
        let second = Duration::from_secs;
        let mut tenure = Tenure::new(second(30), second(100), Time(5));
        assert_eq!((tenure.renew_at(), tenure.at_risk_from()), (second(110), second(118)));
        assert!(tenure.is_trusted(second(123)) && !tenure.is_trusted(second(124)));
        tenure.renewed(second(200), Time(9));
        tenure.renewed(second(110), Time(7));
        assert_eq!((tenure.trusted_until(), tenure.ends_at()), (second(224), Time(9)));
    }
}
