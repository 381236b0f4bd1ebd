//! AddMarker: adds a delete marker to an S3 key that has no object. A delete marker is a deleted entry that
//! owns an empty file.
//!
//! The marker's lifetime is an empty interval, so it is not visible at any instant (SH-29). Neither the
//! living names nor the directory's times change.

use eggs_proto::names::other_of_key;
use eggs_proto::{InodeType, ServiceError, ShardError, TransactionId, pb};

use crate::context::{Answer, ApplyContext, linked};
use crate::edges::{not_locked, quoted};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::AddMarker) -> Answer {
    let (directory, mut row) = context.directory(op.directory)?;
    if let Some(taken) = context.edge(directory, &op.name)? {
        not_locked(&taken, &op.name, TransactionId(0))?;
        return Err(ShardError::Exists.with(quoted(&op.name)).into());
    }
    if let Some(other) = other_of_key(&op.name)
        && context.has_object(directory, &other)?
    {
        return Err(ShardError::Exists.with(quoted(&other)).into());
    }
    let file = context.new_inode(InodeType::File)?;
    let now = context.time.0;
    let place = (file, directory, &row.areas[..]);
    let attributes = op.attributes.unwrap_or_default();
    let file_row = context.published(place, now, (0, 0), attributes, pb::MoreAttributes::default(), None)?;
    context.put_new(schema::file_key(file), &file_row);
    context.add_marker(directory, &op.name, file)?;
    if context.call_collector(directory, &mut row)? {
        context.put(schema::directory_key(directory), &row)?;
    }
    linked(file.0, 0, now)
}
