//! CreateDirectory, a transaction step: creates a directory that no entry points to yet.
//!
//! DiscardDirectory undoes the step and deletes the directory without a trace.

use eggs_machine::TableError;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done, linked, local_directory, permissions};
use crate::schema::{self, ShardTable, Step};
use crate::xattrs;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::CreateDirectory) -> Answer {
    if !InodeId(op.owner).is_directory() {
        return Err(ShardError::Malformed.with(format_args!("owner {}", InodeId(op.owner))).into());
    }
    let more = xattrs::of_new(op.more.clone().unwrap_or_default())?;
    let directory = context.new_inode(InodeType::Directory)?;
    make(context, directory, (op.owner, &op.areas), op.attributes, more)?;
    linked(directory.0, 0, context.time.0)
}

/// Writes the row of a new directory.
pub(crate) fn make(
    context: &mut ApplyContext<'_, '_>,
    directory: InodeId,
    (owner, areas): (u64, &[u64]),
    attributes: Option<pb::NewAttributes>,
    more: pb::MoreAttributes,
) -> Result<(), TableError> {
    let attributes = attributes.unwrap_or_default();
    let now = context.shown_at();
    let row = pb::DirectoryRow {
        owner,
        created_at: now,
        mtime: attributes.mtime.unwrap_or(now),
        atime: more.atime.unwrap_or(now),
        mode: permissions(attributes.mode),
        uid: attributes.uid,
        gid: attributes.gid,
        xattrs: more.xattrs,
        changed_at: context.changed_at(),
        held_by: context.queued.map_or(0, |queued| queued.lease),
        tally: context.new_tally(),
        areas: areas.to_vec(),
        policies: more.scratch.then(keeping_nothing),
        ..Default::default()
    };
    if more.scratch {
        context.note_policies(directory, &row)?;
    }
    context.put(schema::directory_key(directory), &row)
}

fn keeping_nothing() -> pb::Policies {
    let kept = Some(eggs_proto::retention::of_scratch());
    pb::Policies { retention: Some(pb::Retention { kept, ..Default::default() }), ..Default::default() }
}

pub(crate) fn undo(context: &mut ApplyContext<'_, '_>, op: &pb::DiscardDirectory) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let made = context.made_by(op.transaction, Step::CreateDirectory)?;
    if made != directory.0 {
        return Err(ShardError::Changed.with("this transaction did not make the directory").into());
    }
    for tag in [schema::LIVING, schema::DEAD] {
        if context.tx.has_rows(tag, directory.0)? {
            return Err(ShardError::NotEmpty.with(format_args!("directory {directory}")).into());
        }
    }
    context.delete_directory(directory)?;
    done()
}
