//! PurgeDirectory, a transaction step: permanently deletes a removed directory. The transaction has already
//! locked the directory while it was empty, and no directory entry owns it any more.

use eggs_proto::{ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done, local_directory};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::PurgeDirectory) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let row: Option<pb::DirectoryRow> = schema::get(&*context.tx, &schema::directory_key(directory))?;
    if !row.is_some_and(|row| row.owner == 0 && row.transaction == op.transaction) {
        return Err(ShardError::Changed.with(format_args!("directory {directory} is not locked")).into());
    }
    context.delete_directory(directory)?;
    done()
}
