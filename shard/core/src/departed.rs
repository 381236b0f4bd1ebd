//! Hides from a user with grants the former names of entries that were moved out of a directory before it
//! became part of the user's access area (AR-6, ADR 0077).
//!
//! An affected read runs against a table that omits those rows. Filtering the reply would not be enough,
//! because a page also names the row at which it stopped.

use std::cell::{Cell, OnceCell};

use bytes::Bytes;
use eggs_machine::table::after;
use eggs_machine::{ByRef, Row, Table, TableError};
use eggs_proto::access::Role;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, Time, pb};

use crate::cluster::Cluster;
use crate::context::{OpError, read_meta};
use crate::read_mode::instant;
use crate::rights::Rights;
use crate::schema::{self, Key};
use crate::{areas, list, walk};

/// Maximum number of hidden rows that one read skips, because a read blocks all shards of a host.
const PASSED_MAX: usize = 1 << 16;

/// Returns whether a read looks at deleted entries.
pub(crate) fn reads_dead_entries(op: &Op) -> bool {
    match op {
        Op::Walk(op) => op.at != 0,
        Op::List(op) => op.at != 0 || op.dead,
        _ => false,
    }
}

/// Answers a read for which [`reads_dead_entries`] returns true. `view` is the view of `shard`.
pub(crate) fn read<'a, T: Table + ?Sized + 'a>(
    views: &dyn Fn(ShardId) -> Option<&'a T>,
    (shard, view): (ShardId, &'a T),
    op: &Op,
    reach: &pb::Reach,
    cluster: &Cluster,
) -> Result<Reply, TableError> {
    let reader = FilteredReadState {
        rights: Rights { reach, role: Role::Reader },
        at: if matches!(op, Op::List(op) if op.dead) { Time::ZERO } else { instant(op) },
        passed: Cell::new(0),
        has_seen: Cell::new(false),
    };
    let reply = match op {
        Op::Walk(op) => {
            let tables: [OnceCell<Option<Filtered<'_, T>>>; 256] = std::array::from_fn(|_| OnceCell::new());
            let filter = |shard| views(shard).map(|view| Filtered { view: ByRef(view), reader: &reader });
            let filtered =
                |shard: ShardId| tables[usize::from(shard.0)].get_or_init(|| filter(shard)).as_ref();
            walk::walk(filtered, op, cluster)?.map_or_else(Reply::Error, Reply::Walk)
        }
        Op::List(op) => match list::list(shard, &Filtered { view: ByRef(view), reader: &reader }, op) {
            Ok(listed) => Reply::List(listed),
            Err(OpError::Refused(error)) => Reply::Error(error),
            Err(OpError::Failed(error)) => return Err(error),
        },
        _ => Reply::Error(ShardError::Malformed.with("not a read of names")),
    };
    if reader.has_seen.get() {
        let what =
            format_args!("the past of a directory that over {PASSED_MAX} entries left before the grant");
        return Ok(Reply::Error(ShardError::TooLarge.with(what)));
    }
    Ok(reply)
}

/// Returns whether a deleted entry may point outside the access areas that its directory has joined since the
/// entry was deleted.
pub(crate) fn is_doubtful(edge: &pb::DeadEdgeRow, died_at: Time, directory: &pb::DirectoryRow) -> bool {
    !edge.owned && died_at.0 <= directory.marked_at
}

struct FilteredReadState<'r> {
    rights: Rights<'r>,
    /// The reply contains no entry that was already deleted at this instant.
    at: Time,
    /// Number of hidden rows that the read has skipped.
    passed: Cell<usize>,
    /// Set when the read has received a hidden row that could end up in its reply.
    has_seen: Cell<bool>,
}

struct Filtered<'a, T: ?Sized> {
    view: ByRef<'a, T>,
    reader: &'a FilteredReadState<'a>,
}

impl<T: Table + ?Sized> Filtered<'_, T> {
    /// Returns the deletion time of the row's entry, if the entry must be hidden from the reader.
    fn hidden(&self, (key, value): &Row) -> Result<Option<Time>, TableError> {
        let (directory, died_at, edge): (_, _, Option<pb::DeadEdgeRow>) = match Key::parse(key) {
            Some(Key::Dead(directory, _, died_at)) => {
                (directory, died_at, Some(schema::decode(value.clone())?))
            }
            Some(Key::Death(directory, died_at, name)) => {
                (directory, died_at, schema::get(&self.view, &schema::dead_key(directory, name, died_at))?)
            }
            _ => return Ok(None),
        };
        let Some(edge) = edge.filter(|edge| !edge.owned) else { return Ok(None) };
        let rights = self.reader.rights;
        let row: Option<pb::DirectoryRow> = schema::get(&self.view, &schema::directory_key(directory))?;
        // For a directory outside the reader's access areas, `read_access` decides what is shown.
        if !row.is_some_and(|row| is_doubtful(&edge, died_at, &row) && rights.covers(&row.areas)) {
            return Ok(None);
        }
        let areas = areas::of(&self.view, InodeId(edge.target))?.unwrap_or(edge.target_areas);
        // Hide entries only from feature level 4 on. Below it, nothing records which access areas the target
        // inodes on other shards are in.
        let is_hidden = !rights.covers(&areas) && read_meta(&self.view)?.level >= LEVEL_0_4_0;
        Ok(is_hidden.then_some(died_at))
    }

    fn should_skip(&self, row: &Row) -> Result<bool, TableError> {
        let Some(died_at) = self.hidden(row)? else { return Ok(false) };
        let FilteredReadState { at, passed, has_seen, .. } = self.reader;
        if passed.get() < PASSED_MAX {
            passed.set(passed.get() + 1);
            return Ok(true);
        }
        has_seen.set(has_seen.get() || died_at > *at);
        Ok(false)
    }
}

impl<T: Table + ?Sized> Table for Filtered<'_, T> {
    /// Reads a row without filtering, because reads find deleted entries only through `page`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        self.view.get(key)
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        let mut shown = Vec::new();
        let mut from = from.to_vec();
        loop {
            let rows = self.view.page(&from, to, limit)?;
            let next = rows.last().filter(|_| rows.len() == limit).map(|(key, _)| after(key));
            for row in rows {
                if shown.len() < limit && !self.should_skip(&row)? {
                    shown.push(row);
                }
            }
            match next {
                Some(next) if shown.len() < limit && (to.is_empty() || next.as_slice() < to) => from = next,
                _ => return Ok(shown),
            }
        }
    }
}
