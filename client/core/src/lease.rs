//! The holder's side of a lease: when to renew it, and how long to rely on it (LE-5).
//!
//! Times come from a monotonic clock that keeps running while the host is suspended. They are measured from
//! when a request was first *sent*, because the leader's timer started after that and the reply may have been
//! delayed for any length of time.

use std::time::Duration;

use eggs_proto::Time;

/// The holder's view of its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tenure {
    lifetime: Duration,
    sent: Duration,
    ends_at: Time,
}

impl Tenure {
    /// Creates the state for a lease that was taken by a request sent at `sent`, whose reply reported
    /// `ends_at`.
    pub fn new(lifetime: Duration, sent: Duration, ends_at: Time) -> Tenure {
        Tenure { lifetime, sent, ends_at }
    }

    /// Records a renewal that was sent at `sent` and whose reply reported `ends_at`. The lease can be relied
    /// on again even if it had locally timed out, because the server never renews a lease that has really
    /// expired.
    pub fn renewed(&mut self, sent: Duration, ends_at: Time) {
        (self.sent, self.ends_at) = (self.sent.max(sent), self.ends_at.max(ends_at));
    }

    pub fn renew_at(&self) -> Duration {
        self.sent + self.lifetime / 3
    }

    /// Returns when work under the lease should start to wind down, unless the lease is renewed first.
    pub fn at_risk_from(&self) -> Duration {
        self.sent + self.lifetime * 3 / 5
    }

    /// Returns until when the lease can be relied on. The last fifth of its lifetime is a margin for clock
    /// drift and for requests in flight.
    pub fn trusted_until(&self) -> Duration {
        self.sent + self.lifetime * 4 / 5
    }

    pub fn is_trusted(&self, now: Duration) -> bool {
        now < self.trusted_until()
    }

    /// Returns the lease's expiry in cluster time, which is used as `not_after` when publishing files.
    pub fn ends_at(&self) -> Time {
        self.ends_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_validity_is_measured_from_last_acknowledged_request() {
        let second = Duration::from_secs;
        let mut tenure = Tenure::new(second(30), second(100), Time(5));
        assert_eq!((tenure.renew_at(), tenure.at_risk_from()), (second(110), second(118)));
        assert!(tenure.is_trusted(second(123)) && !tenure.is_trusted(second(124)));
        tenure.renewed(second(200), Time(9));
        tenure.renewed(second(110), Time(7));
        assert_eq!((tenure.trusted_until(), tenure.ends_at()), (second(224), Time(9)));
    }
}
