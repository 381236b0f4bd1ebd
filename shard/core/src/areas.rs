//! The lists of access areas that are stored in inode rows (AR-1, ADR 0055).
//!
//! A new inode inherits the list of its directory, and can get further names only in directories with the
//! same list. An inode therefore never leaves an area.

use eggs_machine::{Table, TableError};
use eggs_proto::{InodeId, ShardError, pb};

use crate::context::OpError;
use crate::schema;

/// Returns the access areas of an inode, or `None` if this shard has no row for it.
pub(crate) fn of(view: &dyn Table, inode: InodeId) -> Result<Option<Vec<u64>>, TableError> {
    Ok(if inode.is_directory() {
        schema::get(view, &schema::directory_key(inode))?.map(|row: pb::DirectoryRow| row.areas)
    } else {
        schema::get(view, &schema::file_key(inode))?.map(|row: pb::FileRow| row.areas)
    })
}

/// Fails if the two lists of access areas differ. Transaction steps use this to compare their directory's
/// list with the one that the coordinator read.
pub(crate) fn check_same(from: &[u64], to: &[u64]) -> Result<(), OpError> {
    if from == to { Ok(()) } else { Err(ShardError::OtherArea.into()) }
}
