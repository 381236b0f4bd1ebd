//! Recognizes message texts from 0.1.0 and 0.2.0 for which those daemons send no structured field. No other
//! part of a report depends on English text, and daemons must keep these texts unchanged.

use eggs_proto::pb;

/// Returns whether the janitor has yet to finish a round of spreading blocks across failure domains. Used
/// below feature level 3.
///
/// Older daemons reveal this only in the task's text. A 0.2.0 registry drops `round_owed`. A 0.2.0 janitor
/// never sets it, and its byte counts do not help: after one failed move they stay below their total until
/// the next round, an hour later.
pub(crate) fn is_round_owed(task: &pb::JanitorTask) -> bool {
    let says = |words| task.kind() == pb::JanitorTaskKind::JanitorTaskSpread && task.state.contains(words);
    task.round_owed || says("must read all files") || says("can be spread now")
}
