//! Whom to ask for what a shard can do alone, and the coordinator too (CL-16).
//!
//! Neither knows the calls of the other. So the coordinator is asked only when it is certain that the shard has not done it and will
//! not: when the shard's log has refused it.

use std::time::Duration;

use eggs_proto::pb::write_result;
use eggs_proto::{ServiceError, ShardError, pb};

/// How long a call waits for the coordinator's locks. Then the coordinator is asked, whose queue is fair.
const LOCKED_TIMEOUT: Duration = Duration::from_millis(100);

/// What follows an attempt to have a shard run an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// The caller gets the shard's answer, or the error of the call.
    Return,
    /// After a pause the shard is asked once more.
    Repeat,
    /// The coordinator is asked.
    Coordinator,
}

/// Decides what follows an attempt. `asked` is the shard's answer, or the error of the call. `waited` is the time since the first attempt.
pub fn next<E>(asked: &Result<pb::WriteResult, E>, waited: Duration) -> Next {
    match asked.as_ref().ok().and_then(refusal) {
        Some(ShardError::Locked) if waited < LOCKED_TIMEOUT => Next::Repeat,
        // A group refuses with `UnsupportedVersion` until it has heard that all hosts are upgraded.
        Some(ShardError::Locked | ShardError::UnsupportedVersion) => Next::Coordinator,
        _ => Next::Return,
    }
}

/// Why the shard's log has refused the operation. `None`: it has happened, or it may still happen. A refusal of the whole request has
/// no time, and says nothing of an earlier try.
pub fn refusal(result: &pb::WriteResult) -> Option<ShardError> {
    match &result.result {
        Some(write_result::Result::Error(error)) if result.time != 0 => ShardError::from_code(error.code),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOO_LONG: Duration = Duration::from_secs(9);

    fn refused(error: ShardError, time: u64) -> Result<pb::WriteResult, ()> {
        Ok(pb::WriteResult { result: Some(write_result::Result::Error(error.bare())), time })
    }

    #[test]
    fn the_coordinator_is_asked_only_after_a_refusal_in_the_log() {
        for error in [ShardError::Locked, ShardError::UnsupportedVersion] {
            assert_eq!(next(&refused(error, 5), TOO_LONG), Next::Coordinator);
        }
        assert_eq!(next(&refused(ShardError::Locked, 5), Duration::ZERO), Next::Repeat);
        assert_eq!(next(&refused(ShardError::Exists, 5), TOO_LONG), Next::Return);
        assert_eq!(
            next(&Ok::<_, ()>(pb::WriteResult { time: 5, ..Default::default() }), TOO_LONG),
            Next::Return
        );
    }

    /// What was asked before may still happen.
    #[test]
    fn the_coordinator_is_not_asked_after_silence() {
        for waited in [Duration::ZERO, TOO_LONG] {
            assert_eq!(next(&Err(()), waited), Next::Return);
            // The repeated request was refused whole.
            for error in [ShardError::NoSpace, ShardError::Locked, ShardError::UnsupportedVersion] {
                assert_eq!(next(&refused(error, 0), waited), Next::Return);
            }
        }
    }
}
