//! The numbers that a write carries, so that it happens once however often it is sent (CL-10, ADR 0008).

use eggs_proto::SessionId;

/// A session and the sequence of its latest write. One write at a time uses it. Each group keeps sessions on its own, so
/// the next write may go to any group.
#[derive(Debug, PartialEq, Eq)]
pub struct Lane {
    pub session: SessionId,
    pub sequence: u64,
}

/// The sessions of a client in which every write was answered.
#[derive(Debug, Default)]
pub struct Lanes(Vec<Lane>);

impl Lanes {
    /// The numbers of a new write. `entropy` returns any random number.
    pub fn take(&mut self, entropy: impl FnOnce() -> u64) -> Lane {
        // 0 is "no session".
        let begin = || Lane { session: SessionId(entropy().max(1)), sequence: 0 };
        let mut lane = self.0.pop().unwrap_or_else(begin);
        lane.sequence += 1;
        lane
    }

    /// The write with these numbers was answered, so its session can be used again. A write that was not answered may still
    /// be on its way: its numbers are not given back.
    pub fn answered(&mut self, lane: Lane) {
        self.0.push(lane);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_follows_the_answer_to_the_one_before() {
        let mut lanes = Lanes::default();
        let first = lanes.take(|| 7);
        assert_eq!(first, Lane { session: SessionId(7), sequence: 1 });
        // While the first write is on its way, another one has a session of its own.
        let other = lanes.take(|| 0);
        assert_eq!(other, Lane { session: SessionId(1), sequence: 1 });
        lanes.answered(first);
        assert_eq!(lanes.take(|| 9), Lane { session: SessionId(7), sequence: 2 });
    }
}
