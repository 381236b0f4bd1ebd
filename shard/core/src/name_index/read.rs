//! Reads which names in a large directory have changed.
//!
//! Pages go through the child (C) rows, then the index of creations, then the index of deletions. An entry
//! that changes between two pages moves to a later table in this order, so it is not missed.

use bytes::Bytes;
use eggs_machine::table::{after, prefix_end};
use eggs_machine::{Row, Table, TableError};
use eggs_proto::{InodeId, InodeType, ShardId, Time, pb};

use super::AMENDED_WITHIN_NS;
use crate::list::may_have_locked_names;
use crate::schema::{self, Key};

/// The first key and the exclusive end key.
type Range = (Vec<u8>, Vec<u8>);

/// Returns a page of at most `limit` changed names, or `None` if the index cannot answer the request.
pub(crate) fn changed(
    view: &dyn Table,
    directory: InodeId,
    index: pb::NameIndex,
    wanted: &pb::ChangesWanted,
    limit: usize,
) -> Result<Option<pb::ChangedNames>, TableError> {
    let since = wanted.since;
    if wanted.died_until == 0 {
        // The index may be incomplete. A locked name, for example, may have been moved away before its
        // deletion was indexed.
        if since < index.since || since < index.missed_at || may_have_locked_names(view)? {
            return Ok(None);
        }
        return page(view, &all_changes(directory, index, since), &wanted.cursor, limit).map(Some);
    }
    if since < index.since && !index.has_all_deaths {
        return Ok(None);
    }
    let (later, end) = later_than(schema::DEATH, directory, wanted.died_until);
    let (from, _) = later_than(schema::DEATH, directory, since);
    let mut changed = page(view, &[(from, later.clone())], &wanted.cursor, limit)?;
    if changed.cursor.is_empty()
        && let Some((key, _)) = view.page(&later, &end, 1)?.first()
        && let Some(Key::Death(_, died_at, _)) = Key::parse(key)
    {
        changed.next_death = died_at.0;
    }
    Ok(Some(changed))
}

/// Returns the key ranges of all changes after `since`. Hard links and files on other shards can change
/// without their entry changing, so all of them count as changed.
fn all_changes(directory: InodeId, index: pb::NameIndex, since: u64) -> [Range; 3] {
    // Directories have the lowest ids.
    let first_file = schema::child_key(directory, InodeId::new(InodeType::File, ShardId(0), 0));
    let born_since = if index.amended_at > since { since.saturating_sub(AMENDED_WITHIN_NS) } else { since };
    [
        (first_file, prefix_end(&schema::id_key(schema::CHILD, directory.0))),
        later_than(schema::BIRTH, directory, born_since),
        later_than(schema::DEATH, directory, since),
    ]
}

fn later_than(tag: u8, directory: InodeId, time: u64) -> Range {
    let from = schema::timed_key(tag, directory, Time(time.saturating_add(1)), &[]);
    (from, prefix_end(&schema::id_key(tag, directory.0)))
}

/// Reads one page from `ranges`, which must be in key order.
fn page(
    view: &dyn Table,
    ranges: &[Range],
    cursor: &[u8],
    limit: usize,
) -> Result<pb::ChangedNames, TableError> {
    let mut changed = pb::ChangedNames::default();
    let mut remaining = limit;
    for (from, to) in ranges {
        let from = after(cursor).max(from.clone());
        if from >= *to {
            continue;
        }
        for row in view.page(&from, to, remaining)? {
            changed.names.extend(name(&row)?);
            remaining -= 1;
            if remaining == 0 {
                changed.cursor = row.0;
                return Ok(changed);
            }
        }
    }
    Ok(changed)
}

/// Returns the name in an index row. Returns `None` for the child row of a deleted entry, because a relevant
/// deletion has an index row of its own.
fn name((key, value): &Row) -> Result<Option<Bytes>, TableError> {
    match Key::parse(key) {
        Some(Key::Birth(_, _, name) | Key::Death(_, _, name)) => Ok(Some(key.slice_ref(name))),
        Some(Key::Child(..)) => {
            let child: pb::ChildRow = schema::decode(value.clone())?;
            Ok((!child.dead).then_some(child.name))
        }
        _ => Err(TableError("a key of the index of names is invalid".to_owned())),
    }
}
