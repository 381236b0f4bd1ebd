//! Decides where to send an operation that either a single shard or the coordinator can perform (CL-16).
//!
//! Neither knows about the other's calls. The coordinator is therefore only used once it is certain that the
//! shard has not performed the operation and never will, which is when the shard's log has rejected it.

use std::time::Duration;

use eggs_proto::pb::write_result;
use eggs_proto::{ServiceError, ShardError, pb};

/// How long a call retries on a shard that is blocked by the coordinator's locks. After that, the call goes
/// to the coordinator, whose queue is fair.
const LOCKED_TIMEOUT: Duration = Duration::from_millis(100);

/// The next step after an attempt to run an operation on a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Return the shard's reply, or the error of the call, to the caller.
    Return,
    /// Retry on the shard after a pause.
    Repeat,
    /// Send the operation to the coordinator.
    Coordinator,
}

/// Decides the next step after an attempt. `asked` is the shard's reply, or the error of the call. `waited`
/// is the time since the first attempt.
pub fn next<E>(asked: &Result<pb::WriteResult, E>, waited: Duration) -> Next {
    match asked.as_ref().ok().and_then(refusal) {
        Some(ShardError::Locked) if waited < LOCKED_TIMEOUT => Next::Repeat,
        // A replication group rejects the operation with `UnsupportedVersion` until it has learned that all
        // hosts are upgraded.
        Some(ShardError::Locked | ShardError::UnsupportedVersion) => Next::Coordinator,
        _ => Next::Return,
    }
}

/// Returns why the shard's log rejected the operation, or `None` if it was applied or may still be. A
/// rejection of the whole request has no timestamp, and does not show whether an earlier attempt was applied.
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
    fn operation_falls_back_to_coordinator_only_after_the_shard_definitely_rejected_it() {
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

    /// An unanswered request may still be applied.
    #[test]
    fn coordinator_is_not_used_after_an_unanswered_request() {
        for waited in [Duration::ZERO, TOO_LONG] {
            assert_eq!(next(&Err(()), waited), Next::Return);
            // The retried request was rejected as a whole.
            for error in [ShardError::NoSpace, ShardError::Locked, ShardError::UnsupportedVersion] {
                assert_eq!(next(&refused(error, 0), waited), Next::Return);
            }
        }
    }
}
