//! Recognises texts of 0.1.0 and 0.2.0 for which their daemons send no field. Nothing else in a report
//! depends on English words, and daemons must keep these.

use eggs_proto::pb;

/// Whether the janitor has yet to finish a round of spreading, below level 3.
///
/// With older daemons only the task's text says so. A registry of 0.2.0 drops `round_owed`. A janitor of
/// 0.2.0 never sets it, and its bytes do not help: after one failed move they stay short of their total until
/// the next round, an hour later.
pub(crate) fn is_round_owed(task: &pb::JanitorTask) -> bool {
    let says = |words| task.kind() == pb::JanitorTaskKind::JanitorTaskSpread && task.state.contains(words);
    task.round_owed || says("must read all files") || says("can be spread now")
}
