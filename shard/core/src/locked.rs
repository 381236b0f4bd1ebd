//! Prevents any logged-in user from purging the contents of a locked snapshot (BK-7, ADR 0061).
//!
//! A shard knows neither paths nor snapshots. For a request without the cluster secret, the leader therefore
//! sends the request's [`question`] to the registry, and logs the outcome with [`guard`]. Users with grants
//! are subject to a stricter check ([`crate::limited_purge`]).

use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::locked::needs_secret;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{ServiceError, ShardError, pb};

use crate::limited_purge::{self, unless_spared};

/// Returns the deleted entries that the registry must check against locked snapshots, or `None` if no
/// snapshot lock can affect the request.
pub fn question(write: &pb::Write) -> Option<Vec<pb::DeadEntry>> {
    let is_concerned = |op: &Op| matches!(op, Op::Purge(_)) || op.ends_loans();
    let mut ops = write.ops.iter().filter_map(|op| op.op.as_ref());
    // Skip oversized batches, which `prepare` refuses anyway.
    (write.ops.len() <= BATCH_OPS_MAX && ops.any(is_concerned)).then(|| limited_purge::entries(write))
}

/// Marks the operations of a prepared command as refused if the registry's check of locked snapshots forbids
/// them.
pub fn guard(command: &mut pb::ShardCommand, checked: &pb::PurgeCheck) {
    for chosen in &mut command.ops {
        if let Some(op) = chosen.op.as_mut().and_then(|op| op.op.as_mut())
            && let Err(refusal) = check(op, checked)
        {
            chosen.refused = Some(refusal);
        }
    }
}

fn check(op: &mut Op, checked: &pb::PurgeCheck) -> Result<(), pb::Error> {
    let has_lock = !checked.lock.is_empty();
    match op {
        Op::Purge(op) => {
            unless_spared(op, checked)?;
            // Pass on the snapshot instants. Otherwise, purging any entry would make the earlier history of
            // its directory unreadable.
            if has_lock {
                op.removal = Some(pb::Removal { pinned: checked.pinned.clone(), ..Default::default() });
            }
            Ok(())
        }
        op if has_lock && op.ends_loans() => {
            let message = needs_secret("ending loans", &checked.lock);
            Err(pb::Error { message, ..ShardError::Unauthorized.bare() })
        }
        _ => Ok(()),
    }
}
