//! Determines an inode's home: the directory whose read delegation (shared hold) covers its attributes.
//!
//! A file's row names the directory in which it is counted, and every operation that moves the file within
//! its shard updates that field.
//!
//! A file with hard links can change through names in any directory. A link therefore has a home only while
//! it is the file's only name, as is the case after git links a new object and removes its first name.
//! Versions in a hard-linked file's hidden directory (anchor) have no home.

use std::collections::BTreeSet;

use eggs_machine::{Table, TableError};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::{InodeId, ShardId, pb};

use crate::schema::{self, Key, ShardTable};

/// Maximum number of a hard-linked file's links that are searched for its only living name. Deleted names
/// also have links until they are purged.
const LINKS_MAX: usize = 8;

/// Adds to a reply the directory whose read delegation covers each inode (its home). The reply describes a
/// shard's state at one instant.
#[derive(Debug)]
pub struct Homes {
    pub(super) shard: ShardId,
    /// The file versions and hidden directories of hard-linked files (anchors) that writes in flight at the
    /// instant of the read may change.
    pub(super) changing: BTreeSet<InodeId>,
}

impl Homes {
    /// For each of this shard's inodes in `reply`, sets the directory whose read delegation covers it (its
    /// home).
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn add(&self, view: &dyn Table, reply: &mut Reply) -> Result<(), TableError> {
        let own = |attributes: &&mut pb::Attributes| InodeId(attributes.inode).shard() == self.shard;
        let mut all = attributes_in(reply).into_iter().filter(own);
        all.try_for_each(|attributes| set(view, attributes, |file| self.changing.contains(&file)))
    }
}

/// Sets `attributes.home`, except for a hard-linked file for which `may_change` returns true.
pub(super) fn set(
    view: &dyn Table,
    attributes: &mut pb::Attributes,
    may_change: impl Fn(InodeId) -> bool,
) -> Result<(), TableError> {
    let mut parts = attributes.linked.iter().flat_map(|linked| [linked.anchor, linked.version]);
    if !parts.any(|id| may_change(InodeId(id))) {
        attributes.home = home(view, InodeId(attributes.inode))?.map_or(0, |home| home.0);
    }
    Ok(())
}

/// Returns the directory whose read delegation covers an inode on the view's shard (the inode's home).
///
/// # Errors
/// Fails if the state cannot be read.
pub fn home(view: &dyn Table, inode: InodeId) -> Result<Option<InodeId>, TableError> {
    if inode.is_directory() {
        return Ok(Some(inode).filter(|directory| !directory.is_anchor()));
    }
    let Some(row) = file_row(view, inode)? else { return Ok(None) };
    if row.anchor == 0 {
        return Ok(counted_in(inode, &row));
    }
    let only = only_name(view, InodeId(row.anchor))?;
    Ok(only.filter(|only| only.link == inode).map(|only| only.home))
}

pub(super) fn file_row(view: &dyn Table, file: InodeId) -> Result<Option<pb::FileRow>, TableError> {
    schema::get(view, &schema::file_key(file))
}

/// Returns the directory whose totals include a file, if that directory is on the file's own shard.
pub(super) fn counted_in(file: InodeId, row: &pb::FileRow) -> Option<InodeId> {
    let home = InodeId(row.counted_in);
    (home.is_directory() && home.shard() == file.shard() && !home.is_anchor()).then_some(home)
}

/// The link of a file that has one name, and the directory of that name.
pub(super) struct OnlyName {
    pub link: InodeId,
    pub home: InodeId,
}

/// Returns the only name of a hard-linked file. Also returns `None` if the name is on another shard, or was
/// moved and the janitor has not updated the link yet.
pub(super) fn only_name(view: &dyn Table, anchor: InodeId) -> Result<Option<OnlyName>, TableError> {
    let of_anchor: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(anchor))?;
    if of_anchor.is_none_or(|row| row.named_links != 1) {
        return Ok(None);
    }
    for (key, _) in view.first_rows(schema::CHILD, anchor.0, LINKS_MAX)? {
        let Some(Key::Child(_, link)) = Key::parse(&key) else { continue };
        let Some(row) = file_row(view, link)?.filter(|row| row.named) else { continue };
        let Some(home) = counted_in(link, &row) else { break };
        let entry: Option<pb::ChildRow> = schema::get(view, &schema::child_key(home, link))?;
        return Ok(entry.is_some_and(|entry| !entry.dead).then_some(OnlyName { link, home }));
    }
    Ok(None)
}

/// Returns all attributes in a reply.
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
