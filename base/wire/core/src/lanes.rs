//! The session and sequence numbers that a write carries, so that it takes effect only once however often it
//! is sent (CL-10, ADR 0008).

use eggs_proto::SessionId;

/// A session id and the sequence number of the session's latest write. Only one write uses a session at a
/// time. Each replicated group tracks sessions independently, so the next write may go to any group.
#[derive(Debug, PartialEq, Eq)]
pub struct Lane {
    pub session: SessionId,
    pub sequence: u64,
}

/// A client's pool of idle sessions, in which every write has been answered.
#[derive(Debug, Default)]
pub struct Lanes(Vec<Lane>);

impl Lanes {
    /// Returns the session and sequence for a new write. `entropy` must return a random number.
    pub fn take(&mut self, entropy: impl FnOnce() -> u64) -> Lane {
        // Session id 0 means "no session".
        let begin = || Lane { session: SessionId(entropy().max(1)), sequence: 0 };
        let mut lane = self.0.pop().unwrap_or_else(begin);
        lane.sequence += 1;
        lane
    }

    /// Returns a session to the pool after its write was answered. Do not return the session of an unanswered
    /// write, which may still be in flight.
    pub fn answered(&mut self, lane: Lane) {
        self.0.push(lane);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_advances_only_after_previous_write_is_answered() {
        let mut lanes = Lanes::default();
        let first = lanes.take(|| 7);
        assert_eq!(first, Lane { session: SessionId(7), sequence: 1 });
        // While the first write is in flight, another write gets its own session.
        let other = lanes.take(|| 0);
        assert_eq!(other, Lane { session: SessionId(1), sequence: 1 });
        lanes.answered(first);
        assert_eq!(lanes.take(|| 9), Lane { session: SessionId(7), sequence: 2 });
    }
}
