//! The directories that lead to a caller's access areas (its ways): the roots of the areas, and their current
//! and former ancestors (AR-3).
//!
//! Such a directory may have millions of names, and the position at which a page ends would leak one of them.
//! A listing therefore looks up only the names that lead towards the areas, which it finds in the directory's
//! child (C) rows.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_machine::{Table, TableError};
use eggs_proto::limits::LISTED_NAMES_MAX;
use eggs_proto::{InodeId, ShardId, pb};

use super::ReadAccessFilter;
use crate::context::{OpError, local_directory};
use crate::list::list;
use crate::read::page_limit;
use crate::schema::{self, Key, ShardTable};

/// Maximum number of deleted entries that a historical listing searches for former names, which takes a few
/// milliseconds. A path walk has no such limit.
const DEAD_ROWS_MAX: usize = 1 << 13;

/// Returns whether a listing of deleted entries looks for the directories that `publish` has replaced under
/// one name.
pub(super) fn asks_for_predecessors(op: &pb::List) -> bool {
    op.newest_first && op.changes.is_none() && op.only.as_ref().is_some_and(|only| only.names.len() == 1)
}

impl<'a, T: Table + ?Sized + 'a> ReadAccessFilter<'a, '_, T> {
    pub(super) fn has_ways(&self) -> bool {
        !self.rights.reach.ways.is_empty()
    }

    pub(super) fn is_on_way(&self, inode: u64) -> bool {
        self.rights.reach.ways.binary_search(&inode).is_ok()
    }

    /// Returns true if the inode is known here and is neither in the caller's access areas nor one of their
    /// ancestors.
    pub(super) fn is_hidden(&self, inode: u64) -> Result<bool, TableError> {
        Ok(self.has_ways() && !self.is_on_way(inode) && self.is_foreign(inode)?)
    }

    /// Returns whether the caller may see an entry of a directory outside its access areas. An area's name
    /// may once have pointed to a directory that `publish` has since replaced, and the access token may not
    /// list that directory. If that directory is on another host, that host decides.
    pub(super) fn leads_on(&self, directory: u64, name: &[u8], target: u64) -> Result<bool, TableError> {
        if self.is_on_way(target) {
            return Ok(true);
        }
        if !InodeId(target).is_directory() || self.is_foreign(target)? {
            return Ok(false);
        }
        Ok(self.children(InodeId(directory))?.iter().any(|child| !child.dead && child.name == name))
    }

    /// Returns the living and deleted children of a directory that lead to the caller's access areas.
    fn children(&self, directory: InodeId) -> Result<Vec<pb::ChildRow>, TableError> {
        let Some(view) = (self.views)(directory.shard()) else { return Ok(Vec::new()) };
        let row = |&child: &u64| schema::get(view, &schema::child_key(directory, InodeId(child))).transpose();
        self.rights.reach.ways.iter().filter_map(row).collect()
    }

    /// Returns the names that lead towards the caller's areas. If `is_past` is set, also includes names that
    /// did so at any earlier time.
    fn names(&self, directory: InodeId, is_past: bool) -> Result<BTreeSet<Bytes>, TableError> {
        let mut names: BTreeSet<Bytes> =
            self.children(directory)?.into_iter().map(|child| child.name).collect();
        if !is_past {
            return Ok(names);
        }
        for (key, value) in self.view.first_rows(schema::DEAD, directory.0, DEAD_ROWS_MAX)? {
            let edge: pb::DeadEdgeRow = schema::decode(value)?;
            if let Some(Key::Dead(_, name, _)) = Key::parse(&key).filter(|_| self.is_on_way(edge.target)) {
                names.insert(Bytes::copy_from_slice(name));
            }
        }
        Ok(names)
    }

    /// Returns the single requested name, if it once pointed to a directory that leads to the caller's access
    /// areas. An access token issued before a `publish` does not list the directory that has the name now.
    fn former_name(&self, shard: ShardId, op: &pb::List) -> Result<Option<Bytes>, OpError> {
        let Some([name]) = op.only.as_ref().map(|only| &only.names[..]) else { return Ok(None) };
        let deaths = pb::List {
            directory: op.directory,
            only: op.only.clone(),
            dead: true,
            newest_first: true,
            ..Default::default()
        };
        let has_had_it = |entry: &pb::Entry| entry.at_key().has_left && self.is_on_way(entry.target);
        Ok(list(shard, self.view, &deaths)?.entries.iter().any(has_had_it).then(|| name.clone()))
    }

    /// For a directory outside the caller's access areas, lists the entries that lead towards those areas,
    /// now or at a past instant.
    pub(super) fn list_way(&self, shard: ShardId, op: &pb::List) -> Result<pb::ListReply, OpError> {
        let directory = local_directory(shard, op.directory)?;
        let is_wanted = |name: &Bytes| {
            *name > op.after_name
                && name.starts_with(&op.prefix)
                && op.only.as_ref().is_none_or(|only| only.names.contains(name))
        };
        let former = self.former_name(shard, op)?;
        let mut names = self.names(directory, op.at != 0)?;
        names.extend(former.clone());
        let names = names.into_iter().filter(is_wanted);
        let only = Some(pb::NamesWanted { names: names.take(LISTED_NAMES_MAX).collect() });
        let mut page = list(shard, self.view, &pb::List { only, limit: 0, ahead: None, ..op.clone() })?;
        super::keep(&mut page.entries, |entry| {
            let is_published =
                former.is_some() && InodeId(entry.target).is_directory() && !self.is_foreign(entry.target)?;
            Ok(is_published || self.leads_on(op.directory, &entry.name, entry.target)?)
        })?;
        for entry in &mut page.entries {
            entry.came_from = None;
            entry.went_to = None;
            entry.ended_by.clear();
            self.attributes(&mut entry.attributes)?;
        }
        // Apply the limit only after filtering, so that a page never ends without an entry to resume from.
        let limit = page_limit(op.limit);
        if let Some(next) = page.entries.get(limit).map(|entry| entry.name.clone()) {
            page.entries.truncate(limit);
            page.unknown.retain(|name| *name < next);
            page = pb::ListReply {
                entries: page.entries,
                unknown: page.unknown,
                more: true,
                ..Default::default()
            };
        }
        Ok(page)
    }
}
