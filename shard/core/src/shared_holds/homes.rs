//! Which directory's shared hold covers the attributes of an inode.
//!
//! A file's row names the directory in which it is counted, and every operation that moves the file within its shard updates that. Files
//! with hard links have no home, because they change through names in any directory.

use eggs_machine::{Table, TableError};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::{InodeId, pb};

use crate::schema;

/// The home of an inode of the view's shard.
///
/// # Errors
/// The state cannot be read.
pub fn home<T: Table + ?Sized>(view: &T, inode: InodeId) -> Result<Option<InodeId>, TableError> {
    if inode.is_directory() {
        return Ok(Some(inode).filter(|directory| !directory.is_anchor()));
    }
    let row: Option<pb::FileRow> = schema::get(view, &schema::file_key(inode))?;
    Ok(row.and_then(|row| of_file(inode, &row)))
}

pub(super) fn of_file(file: InodeId, row: &pb::FileRow) -> Option<InodeId> {
    let home = InodeId(row.counted_in);
    let is_near = home.is_directory() && home.shard() == file.shard();
    (is_near && row.anchor == 0 && !home.is_anchor()).then_some(home)
}

/// All attributes that an answer shows.
pub(super) fn attributes_in(reply: &mut Reply) -> Vec<&mut pb::Attributes> {
    match reply {
        Reply::Stat(stat) => stat.attributes.iter_mut().collect(),
        Reply::Walk(walk) => {
            let second = walk.second.as_mut().and_then(|second| second.attributes.as_mut());
            walk.attributes.iter_mut().chain(second).collect()
        }
        Reply::List(list) => {
            let ahead = list.ahead.iter_mut().flat_map(|listed| &mut listed.entries);
            list.entries.iter_mut().chain(ahead).filter_map(|entry| entry.attributes.as_mut()).collect()
        }
        Reply::OpenMany(many) => {
            many.inodes.iter_mut().filter_map(|opened| opened.attributes.as_mut()).collect()
        }
        _ => Vec::new(),
    }
}
