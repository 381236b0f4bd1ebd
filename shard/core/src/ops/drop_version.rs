//! DropVersion: a directory entry stops being a version of its S3 key, and the newest remaining version may
//! become current again in the same step (SH-30).
//!
//! The dropped entry stays among the deleted entries, so history does not change. The writer finds the newest
//! version, because that search can take any number of rows. The shard reads only a few rows to verify that
//! the writer's result is still correct.

use eggs_machine::table::after;
use eggs_machine::{Table, TableError};
use eggs_proto::names::BESIDE;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{Answer, ApplyContext, OpError, done};
use crate::dead_edges::DeadEdgeRef;
use crate::edges::{not_locked, quoted};
use crate::ops::undelete;
use crate::versions::{self, VersionEdgeRow, is_same_key};
use crate::{departed, key_states, schema};

/// Number of a name's deleted entries that are read to find one that the writer has not seen. Only entries
/// that may be hidden from the writer are skipped.
const DEATHS_READ: usize = 64;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::DropVersion) -> Answer {
    let key = check_request(op)?;
    if op.part.is_some_and(|part| !part.lasts() && part.until > context.time.0) {
        return Err(ShardError::Malformed.with("a version of the future").into());
    }
    let revives = !op.revive_as.is_empty();
    let (directory, mut row) = if revives {
        context.directory(op.directory)?
    } else {
        context.directory_of_versions(op.directory)?
    };
    let mut dropped = op.dropped.as_ref().map(|entry| context.version(directory, entry)).transpose()?;
    let is_implied_marker = op.part.is_some_and(pb::Interval::is_empty);
    context.check_unlocked(dropped.as_ref().map(VersionEdgeRow::state).filter(|_| !is_implied_marker))?;
    if let Some((version, part)) = dropped.as_mut().zip(op.part) {
        *version.dropped() = key_states::with_dropped(version.dropped(), part)?;
    }
    let freed = op.unlinked().map(|entry| &entry.name[..]);
    let mut newest = None;
    if !keeps_object(context, directory, key, freed)? {
        check_seen(context, (directory, &row), key, op)?;
        newest = op.newest.as_ref().map(|entry| context.version(directory, entry)).transpose()?;
    }
    let revived = if revives { Some(revivable(context, op, newest, freed)?) } else { None };

    if let Some(dropped) = dropped {
        mark_dropped(context, op, dropped)?;
    }
    if let Some((death, dead)) = revived {
        let state = versions::as_same_version(dead.version, dead.created_at);
        undelete::revive(context, death, &dead, &op.revive_as, state)?;
        context.continue_version(death, &op.revive_as)?;
    }
    // Bring the garbage collector's next visit forward to now, because it may have planned to keep these
    // entries for much longer.
    context.has_buried = false;
    if row.visit == 0 || row.visit > context.time.0 {
        context.plan_visit(directory, &mut row, context.time)?;
    }
    if revives || freed.is_some() {
        context.touch(directory, row)?;
    } else {
        context.put(schema::directory_key(directory), &row)?;
    }
    done()
}

/// Validates the request, and returns one of the entry names under which its S3 key is stored.
fn check_request(op: &pb::DropVersion) -> Result<&[u8], pb::Error> {
    let malformed = |what: &str| Err(ShardError::Malformed.with(what));
    let revives = !op.revive_as.is_empty();
    if op.part.is_some_and(|part| part.since > part.until || part.since == u64::MAX) {
        return malformed("an interval that ends before it begins");
    }
    let key = match (&op.dropped, &op.newest) {
        (_, None) if revives => return malformed("no version to bring back"),
        (Some(dropped), _) => &dropped.name,
        (None, Some(newest)) if revives => &newest.name,
        (None, _) => return malformed("no version to drop"),
    };
    let Some(newest) = &op.newest else { return Ok(&key[..]) };
    if newest.died_at == 0 || op.dropped.as_ref() == Some(newest) {
        return malformed("the newest version that is left must be another one, and dead");
    }
    if !is_same_key(key, &newest.name) || (revives && !is_same_key(key, &op.revive_as)) {
        return malformed("names of different keys");
    }
    Ok(&key[..])
}

/// Returns whether an object exists under one of the S3 key's entry names, ignoring the name in `freed`.
fn keeps_object(
    context: &ApplyContext<'_, '_>,
    directory: InodeId,
    key: &[u8],
    freed: Option<&[u8]>,
) -> Result<bool, OpError> {
    for name in versions::names_of_key(key) {
        if freed != Some(&name[..]) && context.has_object(directory, &name)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails if the key has a deleted entry that the writer has not seen. Entries that left the directory before
/// a grant are hidden from some writers (AR-6) and do not count.
fn check_seen(
    context: &ApplyContext<'_, '_>,
    (directory, row): (InodeId, &pb::DirectoryRow),
    key: &[u8],
    op: &pb::DropVersion,
) -> Result<(), OpError> {
    for name in versions::names_of_key(key) {
        let seen_until = Time(if name.ends_with(BESIDE) { op.second_seen_until } else { op.seen_until });
        let hidden_until = Some(Time(row.marked_at)).filter(|&marked_at| marked_at > seen_until);
        for died_at in std::iter::once(seen_until).chain(hidden_until) {
            if has_later_death(&*context.tx, DeadEdgeRef { directory, name: &name, died_at }, row)? {
                return Err(ShardError::Changed.with(quoted(&name)).into());
            }
        }
    }
    Ok(())
}

fn has_later_death(
    view: &dyn Table,
    death: DeadEdgeRef<'_>,
    directory: &pb::DirectoryRow,
) -> Result<bool, TableError> {
    let end = schema::dead_name_end(death.directory, death.name);
    for (key, value) in view.page(&after(&death.key()), &end, DEATHS_READ)? {
        let Some(schema::Key::Dead(_, _, died_at)) = schema::Key::parse(&key) else { continue };
        if !departed::is_doubtful(&schema::decode(value)?, died_at, directory) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the entry to revive. `newest` is `None` if the key has gained an object in the meantime.
fn revivable<'a>(
    context: &ApplyContext<'_, '_>,
    op: &pb::DropVersion,
    newest: Option<VersionEdgeRow<'a>>,
    freed: Option<&[u8]>,
) -> Result<(DeadEdgeRef<'a>, pb::DeadEdgeRow), OpError> {
    let changed = || OpError::from(ShardError::Changed.with(quoted(&op.revive_as)));
    let Some(VersionEdgeRow::Dead(death, row)) = newest else { return Err(changed()) };
    if !row.owned {
        return Err(changed());
    }
    if versions::is_marker(&row) {
        return Err(ShardError::Malformed.with("a delete marker cannot be brought back").into());
    }
    if freed != Some(&op.revive_as[..])
        && let Some(taken) = context.edge(death.directory, &op.revive_as)?
    {
        not_locked(&taken, &op.revive_as, TransactionId(0))?;
        return Err(changed());
    }
    Ok((death, row))
}

fn mark_dropped(
    context: &mut ApplyContext<'_, '_>,
    op: &pb::DropVersion,
    version: VersionEdgeRow<'_>,
) -> Result<(), TableError> {
    let directory = InodeId(op.directory);
    let state = pb::VersionState { is_dropped: op.part.is_none(), ..version.state() };
    match version {
        VersionEdgeRow::Living(name, row) if op.unlinked().is_some() => {
            let row = pb::EdgeRow { version: state.if_set(), ..row };
            context.unlink(directory, name, &row, true, context.time, None)
        }
        version => context.set_version_state(directory, version, state),
    }
}
