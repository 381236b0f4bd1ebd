//! Purge: permanently removes a deleted directory entry and the file that it owns.
//!
//! PurgeDeadEdge, a transaction step, removes a deleted entry that owns its target. The transaction then
//! purges the target.
//!
//! The entry's directory may be a removed one. Living inodes are never affected, because a deleted entry
//! never owns a living inode (SH-16).

use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{Answer, ApplyContext, OpError, done, local_directory};
use crate::dead_edges::DeadEdgeRef;
use crate::edges::quoted;
use crate::ops::{hold_files, purge_file};
use crate::{removal, schema};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Purge) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let death = DeadEdgeRef { directory, name: &op.name, died_at: Time(op.died_at) };
    // Unlike the collector, a purge requested by a user has no waiting period.
    let removal = pb::Removal { pins_read_at: 0, ..removal::order(op.removal.as_ref())? };
    // If the deleted entry owned its target when the caller saw it, the caller intends to purge that target.
    // Refuse the request if the target has been undeleted since.
    let row = if op.owned {
        context.owning_edge(death, op.target, TransactionId(0))?
    } else {
        context.dead_edge(death, op.target, TransactionId(0))?
    };
    context.check_unlocked(row.version.filter(|_| !removal.breaks_locks))?;
    if row.owned {
        let target = InodeId(row.target);
        if target.is_directory() {
            return Err(ShardError::IsDirectory.with(quoted(&op.name)).into());
        }
        if target.shard() != context.shard {
            let what = format_args!("{} leads to a file of shard {}", quoted(&op.name), target.shard());
            return Err(ShardError::Malformed.with(what).into());
        }
        check_unused(context, target)?;
        purge_file::purge(context, target)?;
    }
    context.purge_edge(death, &row, &removal)?;
    done()
}

/// Refuses to purge a file that is open (GC-12). The client has already checked this, but a program may have
/// opened the file since, and clients up to 0.3.0 do not check.
fn check_unused(context: &ApplyContext<'_, '_>, file: InodeId) -> Result<(), OpError> {
    let row: Option<pb::FileRow> = schema::get(&*context.tx, &schema::file_key(file))?;
    if row.is_some_and(|row| hold_files::in_use_until(&row.uses) > context.time.0) {
        Err(removal::still_needed("a program has it open").into())
    } else {
        Ok(())
    }
}

pub(crate) fn step(context: &mut ApplyContext<'_, '_>, op: &pb::PurgeDeadEdge) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let death = DeadEdgeRef { directory, name: &op.name, died_at: Time(op.died_at) };
    let row = context.owning_edge(death, op.target, TransactionId(op.transaction))?;
    let removal = removal::order(op.removal.as_ref())?;
    if !context.may_collect(&row, death.died_at, &removal)? {
        return Err(ShardError::Changed.with(format_args!("{} is still kept", quoted(&op.name))).into());
    }
    context.check_unlocked(row.version.filter(|_| !removal.breaks_locks))?;
    context.purge_edge(death, &row, &removal)?;
    done()
}
