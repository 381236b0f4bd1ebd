//! Bugs in shard-local directory operations.
//!
//! Rows that should block an operation are hidden while it is applied, and restored afterwards. Dead entries
//! that an undelete or a purge should have changed are restored in the same way.

use bytes::Bytes;
use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};
use eggs_shard_core::schema::{DEAD, LIVING, dead_key, directory_key, id_key, living_key};
use prost::Message;

use super::{Bug, edit, ops_of, row, rows};

/// A temporary change that is reverted after the operation.
pub(super) enum Hidden {
    /// The transaction that had locked a directory or a name.
    Lock(Vec<u8>, u64),
    /// The owner of a directory. The original owner is restored if the directory still has the substitute
    /// owner.
    Owner(Vec<u8>, u64, u64),
    Row(Vec<u8>, Bytes),
}

pub(super) fn hide<T: Table + ?Sized>(
    bug: Bug,
    tx: &mut Tx<'_, T>,
    op: &Op,
) -> Result<Vec<Hidden>, TableError> {
    let mut hidden = Vec::new();
    match (bug, op) {
        (Bug::RemoveLockedName, Op::LocalRmdir(op)) => {
            let key = living_key(InodeId(op.parent), &op.name);
            if let Some(edge) = row::<pb::EdgeRow, _>(tx, &key)?.filter(|edge| edge.transaction != 0) {
                tx.put(key.clone(), pb::EdgeRow { transaction: 0, ..edge.clone() }.encode_to_vec())?;
                hidden.push(Hidden::Lock(key, edge.transaction));
            }
        }
        (Bug::RemoveNotOwned, Op::LocalRmdir(op)) => {
            let key = directory_key(InodeId(op.target));
            let directory = row::<pb::DirectoryRow, _>(tx, &key)?;
            if let Some(of) = directory.filter(|of| of.owner != 0 && of.owner != op.parent) {
                tx.put(key.clone(), pb::DirectoryRow { owner: op.parent, ..of.clone() }.encode_to_vec())?;
                hidden.push(Hidden::Owner(key, op.parent, of.owner));
            }
        }
        (Bug::RemoveFilled, Op::LocalRmdir(op)) => {
            for (key, value) in rows(tx, &id_key(LIVING, op.target))? {
                tx.delete(key.to_vec())?;
                hidden.push(Hidden::Row(key.to_vec(), value));
            }
        }
        (Bug::CollectFilled, Op::Collect(op)) => {
            for prefix in op.deaths.iter().map(|death| id_key(DEAD, death.target)) {
                for (key, value) in rows(tx, &prefix)? {
                    tx.delete(key.to_vec())?;
                    hidden.push(Hidden::Row(key.to_vec(), value));
                }
            }
        }
        (Bug::IgnoreDirectoryLock, op) => {
            for directory in directories(op) {
                let key = directory_key(InodeId(directory));
                let locked = row::<pb::DirectoryRow, _>(tx, &key)?.filter(|of| of.transaction != 0);
                let Some(of) = locked else { continue };
                tx.put(key.clone(), pb::DirectoryRow { transaction: 0, ..of.clone() }.encode_to_vec())?;
                hidden.push(Hidden::Lock(key, of.transaction));
            }
        }
        (Bug::UndeleteKeepsDeath, Op::Undelete(pb::Undelete { directory, name, died_at, .. }))
        | (Bug::PurgeKeepsName, Op::Purge(pb::Purge { directory, name, died_at, .. })) => {
            let key = dead_key(InodeId(*directory), name, Time(*died_at));
            hidden.extend(tx.get(&key)?.map(|value| Hidden::Row(key, value)));
        }
        _ => {}
    }
    Ok(hidden)
}

fn directories(op: &Op) -> Vec<u64> {
    match op {
        Op::LocalMkdir(op) => vec![op.parent],
        Op::LocalRmdir(op) => vec![op.parent, op.target],
        Op::LocalMove(op) => vec![op.old_directory, op.new_directory],
        Op::LocalExchange(op) => vec![op.directory, op.other_directory],
        _ => Vec::new(),
    }
}

/// Restores the hidden rows, and the hidden fields of rows that still exist.
pub(super) fn show<T: Table + ?Sized>(tx: &mut Tx<'_, T>, hidden: Vec<Hidden>) -> Result<(), TableError> {
    for hidden in hidden {
        match hidden {
            Hidden::Lock(key, transaction) if key.first() == Some(&LIVING) => {
                edit(tx, &key, |edge: &mut pb::EdgeRow| edge.transaction = transaction)?;
            }
            Hidden::Lock(key, transaction) => {
                edit(tx, &key, |directory: &mut pb::DirectoryRow| directory.transaction = transaction)?;
            }
            Hidden::Owner(key, given, owner) => {
                if let Some(of) = row::<pb::DirectoryRow, _>(tx, &key)?.filter(|of| of.owner == given) {
                    tx.put(key, pb::DirectoryRow { owner, ..of }.encode_to_vec())?;
                }
            }
            Hidden::Row(key, value) => tx.put(key, value)?,
        }
    }
    Ok(())
}

/// Changes the dead entries that an operation created at its instant.
pub(super) fn spoil<T: Table + ?Sized>(
    bug: Bug,
    tx: &mut Tx<'_, T>,
    at: Time,
    op: &Op,
) -> Result<(), TableError> {
    match (bug, op) {
        (Bug::RemovedUnowned, Op::LocalRmdir(op)) => {
            let key = dead_key(InodeId(op.parent), &op.name, at);
            edit(tx, &key, |dead: &mut pb::DeadEdgeRow| dead.owned = false)
        }
        (Bug::MoveApart, Op::LocalMove(op)) => {
            let key = |at| dead_key(InodeId(op.old_directory), &op.old_name, at);
            let Some(dead) = tx.get(&key(at))? else { return Ok(()) };
            tx.delete(key(at))?;
            tx.put(key(Time(at.0 + 1)), dead)
        }
        _ => Ok(()),
    }
}

/// Rewrites a reply to implement [`Bug::LockedIsNotEmpty`].
pub(super) fn rewrite_reply<T: Table + ?Sized>(
    tx: &Tx<'_, T>,
    command: &[u8],
    reply: Bytes,
) -> Result<Bytes, TableError> {
    let Ok(mut told) = pb::WriteReply::decode(reply.clone()) else { return Ok(reply) };
    for (op, result) in ops_of(command).zip(&mut told.results) {
        let Some(Op::LocalRmdir(op)) = op else { continue };
        if let Some(pb::write_result::Result::Error(error)) = &mut result.result
            && error.code == ShardError::Locked.code()
            && !rows(tx, &id_key(LIVING, op.target))?.is_empty()
        {
            *error = ShardError::NotEmpty.bare();
        }
    }
    Ok(told.encode_to_vec().into())
}
