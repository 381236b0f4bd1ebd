//! Refuses writes while a disk that holds the shard's metadata is almost full.

use eggs_proto::{ServiceError, ShardError, ShardId, pb};

use crate::cluster::Cluster;

/// Checks that there is free space for what a write adds. `is_full_here` means that this replica's disk is
/// almost full, which the map may not show yet. `authorized` writes always pass, because they finish
/// transactions and free space.
///
/// The caller must check for a retry first, so that a write that was already applied gets its original reply.
///
/// # Errors
/// Returns [`ShardError::NoSpace`] with the name of the host.
pub fn check_room(
    shard: ShardId,
    write: &pb::Write,
    authorized: bool,
    cluster: &Cluster,
    is_full_here: bool,
) -> Result<(), pb::Error> {
    let needs_room = |op: &pb::WriteOp| op.op.as_ref().is_none_or(pb::write_op::Op::needs_room);
    match cluster.full.of(shard).or(is_full_here.then_some("one of its hosts")) {
        Some(host) if !authorized && write.ops.iter().any(needs_room) => {
            let what = format_args!("shard {shard}: the disk with the metadata of {host} is almost full");
            Err(ShardError::NoSpace.with(what))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use pb::write_op::Op;

    use super::*;

    #[test]
    fn only_client_writes_that_add_data_are_refused() {
        let passes = |ops: &[&Op], authorized, is_full| {
            let ops = ops.iter().map(|&op| pb::WriteOp { op: Some(op.clone()) }).collect();
            check_room(
                ShardId(0),
                &pb::Write { ops, ..Default::default() },
                authorized,
                &Cluster::default(),
                is_full,
            )
            .is_ok()
        };
        let adds = Op::LocalMkdir(pb::LocalMkdir::default());
        let removes = Op::Unlink(pb::Unlink::default());
        assert!(!passes(&[&adds], false, true));
        assert!(!passes(&[&removes, &adds], false, true));
        assert!(passes(&[&removes], false, true));
        assert!(passes(&[&adds], true, true));
        assert!(passes(&[&adds], false, false));
    }
}
