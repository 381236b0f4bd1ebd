//! The lists of areas in the rows of inodes (AR-1, ADR 0055).
//!
//! A new inode gets the list of its directory, and gets other names only in directories with the same list.
//! So it never leaves an area.

use eggs_machine::{Table, TableError};
use eggs_proto::{InodeId, ShardError, pb};

use crate::context::Stop;
use crate::schema;

/// The list of an inode. `None`: this shard has no row of it.
pub(crate) fn of(view: &dyn Table, inode: InodeId) -> Result<Option<Vec<u64>>, TableError> {
    Ok(if inode.is_directory() {
        schema::get(view, &schema::directory_key(inode))?.map(|row: pb::DirectoryRow| row.areas)
    } else {
        schema::get(view, &schema::file_key(inode))?.map(|row: pb::FileRow| row.areas)
    })
}

/// Refuses to go from one list of areas to another one. A step compares its directory with what the
/// coordinator has read.
pub(crate) fn check_same(from: &[u64], to: &[u64]) -> Result<(), Stop> {
    if from == to { Ok(()) } else { Err(ShardError::OtherArea.into()) }
}
