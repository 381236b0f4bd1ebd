//! Bugs in what a shard does alone with its directories.
//!
//! Rows that should stop an operation are hidden while it is applied, and put back afterwards.

use bytes::Bytes;
use eggs_machine::table::prefix_end;
use eggs_machine::{Table, TableError, Tx};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};
use eggs_shard_core::schema::{DEAD, LIVING, dead_key, directory_key, id_key, living_key};
use prost::Message;

use super::{Bug, ROWS_MAX};

/// A change that is to be taken back.
pub(super) enum Hidden {
    /// The transaction that had locked a directory or a name.
    Lock(Vec<u8>, u64),
    /// The owner of a directory. It is put back if it still has the one that it was given.
    Owner(Vec<u8>, u64, u64),
    Row(Vec<u8>, Bytes),
}

fn ops(command: &[u8]) -> Vec<Option<Op>> {
    let command = pb::ShardCommand::decode(command).unwrap_or_default();
    command.ops.into_iter().map(|op| op.op.and_then(|op| op.op)).collect()
}

fn row<R: Message + Default, T: Table + ?Sized>(tx: &Tx<'_, T>, key: &[u8]) -> Result<Option<R>, TableError> {
    Ok(tx.get(key)?.and_then(|row| R::decode(row).ok()))
}

fn entries<T: Table + ?Sized>(tx: &Tx<'_, T>, directory: u64) -> Result<Vec<(Bytes, Bytes)>, TableError> {
    let prefix = id_key(LIVING, directory);
    tx.page(&prefix, &prefix_end(&prefix), ROWS_MAX)
}

pub(super) fn hide<T: Table + ?Sized>(
    bug: Bug,
    tx: &mut Tx<'_, T>,
    command: &[u8],
) -> Result<Vec<Hidden>, TableError> {
    let mut hidden = Vec::new();
    if !matches!(
        bug,
        Bug::RemoveLockedName
            | Bug::IgnoreDirectoryLock
            | Bug::RemoveNotOwned
            | Bug::RemoveFilled
            | Bug::CollectFilled
    ) {
        return Ok(hidden);
    }
    for op in ops(command).into_iter().flatten() {
        match (bug, &op) {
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
                for (key, value) in entries(tx, op.target)? {
                    tx.delete(key.to_vec())?;
                    hidden.push(Hidden::Row(key.to_vec(), value));
                }
            }
            (Bug::CollectFilled, Op::Collect(op)) => {
                for prefix in op.deaths.iter().map(|death| id_key(DEAD, death.target)) {
                    for (key, value) in tx.page(&prefix, &prefix_end(&prefix), ROWS_MAX)? {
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
            _ => {}
        }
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

/// Puts back what was hidden, if it is still there.
pub(super) fn show<T: Table + ?Sized>(tx: &mut Tx<'_, T>, hidden: Vec<Hidden>) -> Result<(), TableError> {
    for hidden in hidden {
        match hidden {
            Hidden::Lock(key, transaction) if key.first() == Some(&LIVING) => {
                if let Some(edge) = row::<pb::EdgeRow, _>(tx, &key)? {
                    tx.put(key, pb::EdgeRow { transaction, ..edge }.encode_to_vec())?;
                }
            }
            Hidden::Lock(key, transaction) => {
                if let Some(directory) = row::<pb::DirectoryRow, _>(tx, &key)? {
                    tx.put(key, pb::DirectoryRow { transaction, ..directory }.encode_to_vec())?;
                }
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

/// Changes the deaths that a command has brought about.
pub(super) fn spoil<T: Table + ?Sized>(
    bug: Bug,
    tx: &mut Tx<'_, T>,
    time: Time,
    command: &[u8],
) -> Result<(), TableError> {
    if !matches!(bug, Bug::RemovedUnowned | Bug::MoveApart) {
        return Ok(());
    }
    for (at, op) in (time.0..).zip(ops(command)) {
        match (bug, op) {
            (Bug::RemovedUnowned, Some(Op::LocalRmdir(op))) => {
                let key = dead_key(InodeId(op.parent), &op.name, Time(at));
                if let Some(dead) = row::<pb::DeadEdgeRow, _>(tx, &key)? {
                    tx.put(key, pb::DeadEdgeRow { owned: false, ..dead }.encode_to_vec())?;
                }
            }
            (Bug::MoveApart, Some(Op::LocalMove(op))) => {
                let key = |at| dead_key(InodeId(op.old_directory), &op.old_name, Time(at));
                if let Some(dead) = tx.get(&key(at))? {
                    tx.delete(key(at))?;
                    tx.put(key(at + 1), dead)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// [`Bug::LockedIsNotEmpty`]
pub(super) fn retell<T: Table + ?Sized>(
    bug: Bug,
    tx: &Tx<'_, T>,
    command: &[u8],
    reply: Bytes,
) -> Result<Bytes, TableError> {
    if bug != Bug::LockedIsNotEmpty {
        return Ok(reply);
    }
    let Ok(mut told) = pb::WriteReply::decode(reply.clone()) else { return Ok(reply) };
    for (op, result) in ops(command).into_iter().zip(&mut told.results) {
        let Some(Op::LocalRmdir(op)) = op else { continue };
        if let Some(pb::write_result::Result::Error(error)) = &mut result.result
            && error.code == ShardError::Locked.code()
            && !entries(tx, op.target)?.is_empty()
        {
            *error = ShardError::NotEmpty.bare();
        }
    }
    Ok(told.encode_to_vec().into())
}
