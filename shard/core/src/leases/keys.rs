//! Keys: small values stored in a directory alongside its names. Keys have no history.
//!
//! Keys do not prevent a directory from being removed. They are inaccessible while the directory is removed,
//! come back if it is undeleted, and are deleted when it is purged.

use bytes::Bytes;
use eggs_machine::table::{after, prefix_end};
use eggs_machine::{Table, TableError};
use eggs_proto::lease::{KEYS_MAX, VALUE_BYTES_MAX};
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};

use super::{Effect, bounded};
use crate::context::{Answer, ApplyContext, OpError, check_name, done, local_directory};
use crate::schema::{self, Key, ShardTable};

/// Maximum number of keys in one reply, which is about 2 MiB with the longest values.
const PAGE_KEYS: usize = 512;

pub(crate) fn put(context: &mut ApplyContext<'_, '_>, op: pb::PutKey) -> Answer {
    let pb::PutKey { directory, name, value, expected, lifetime_ms } = op;
    if value.len() > VALUE_BYTES_MAX {
        return Err(ShardError::TooLarge.with(format_args!("a value of {} bytes", value.len())).into());
    }
    let old = context.expected_key(directory, &name, expected)?;
    bounded(context.meta().keys + u32::from(old.is_none()), KEYS_MAX, "keys on one shard")?;
    let reply = match lifetime_ms {
        0 => done()?,
        _ => context.begin_lease(pb::LeaseRow {
            lifetime_ms,
            directory,
            name: name.clone(),
            ..Default::default()
        })?,
    };
    if lifetime_ms != 0 {
        context.bind_lease(context.time.0, directory)?;
    }
    let new = pb::KeyRow { value, number: context.time.0, lifetime_ms };
    context.replace_key(InodeId(directory), &name, old, Some(&new))?;
    Ok(reply)
}

pub(crate) fn remove(context: &mut ApplyContext<'_, '_>, op: &pb::RemoveKey) -> Answer {
    let old = context.expected_key(op.directory, &op.name, op.expected)?.ok_or(ShardError::NotFound)?;
    context.replace_key(InodeId(op.directory), &op.name, Some(old), None)?;
    done()
}

pub(crate) fn list(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::ListKeys,
) -> Result<pb::ListKeysReply, OpError> {
    let version = version(shard, view, op.directory, &op.name)?;
    let key = |name: &[u8]| schema::named_key(InodeId(op.directory), name);
    let (from, to) = if op.name.is_empty() {
        (after(&key(&op.after_name)), prefix_end(&key(&[])))
    } else {
        (key(&op.name), after(&key(&op.name)))
    };
    let rows = view.page(&from, &to, PAGE_KEYS + 1)?;
    let mut reply = pb::ListKeysReply { keys: Vec::new(), more: rows.len() > PAGE_KEYS, version };
    for (key, value) in rows.into_iter().take(PAGE_KEYS) {
        if let Some(Key::Named(_, name)) = Key::parse(&key) {
            let pb::KeyRow { value, number, lifetime_ms } = schema::decode(value)?;
            reply.keys.push(pb::NamedKey { name: Bytes::copy_from_slice(name), value, number, lifetime_ms });
        }
    }
    Ok(reply)
}

/// Returns when a key last changed, or when any key of the directory did if `name` is empty. Returns 0 if
/// there is no such key.
pub(super) fn version(shard: ShardId, view: &dyn Table, directory: u64, name: &[u8]) -> Result<u64, OpError> {
    let directory = local_directory(shard, directory)?;
    let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(directory))?;
    if row.is_none_or(|row| row.owner == 0) {
        return Err(ShardError::NotFound.with(format_args!("directory {directory}")).into());
    }
    if name.is_empty() {
        let row: Option<pb::ChangedRow> = schema::get(view, &schema::keys_version_key(directory))?;
        return Ok(row.map_or(0, |row| row.changed_at));
    }
    check_name(name)?;
    let row: Option<pb::KeyRow> = schema::get(view, &schema::named_key(directory, name))?;
    Ok(row.map_or(0, |row| row.number))
}

impl ApplyContext<'_, '_> {
    /// Removes the keys of a directory that is being permanently deleted.
    pub fn forget_keys(&mut self, directory: InodeId) -> Result<(), TableError> {
        if self.meta().keys == 0 {
            return Ok(());
        }
        // Delete in reverse order, so that the search for a remaining key never has to skip deleted rows.
        for (key, value) in
            self.tx.first_rows(schema::NAMED, directory.0, KEYS_MAX as usize)?.into_iter().rev()
        {
            if let Some(Key::Named(_, name)) = Key::parse(&key) {
                self.replace_key(directory, name, Some(schema::decode(value)?), None)?;
            }
        }
        Ok(())
    }

    /// Loads the key that is about to change, and fails unless it matches `expected`.
    fn expected_key(
        &self,
        directory: u64,
        name: &[u8],
        expected: Option<u64>,
    ) -> Result<Option<pb::KeyRow>, OpError> {
        let (directory, _) = self.directory(directory)?;
        check_name(name)?;
        let old: Option<pb::KeyRow> = schema::get(&*self.tx, &schema::named_key(directory, name))?;
        match expected.filter(|&expected| expected != old.as_ref().map_or(0, |old| old.number)) {
            None => Ok(old),
            Some(0) => Err(ShardError::Exists.into()),
            Some(_) => Err(ShardError::Changed.into()),
        }
    }

    /// Stores a key, and ends the lease of the old one.
    fn replace_key(
        &mut self,
        directory: InodeId,
        name: &[u8],
        old: Option<pb::KeyRow>,
        new: Option<&pb::KeyRow>,
    ) -> Result<(), TableError> {
        if let Some(old) = old.filter(|old| old.lifetime_ms != 0) {
            self.delete_lease(old.number)?;
        }
        self.store_key(directory, name, new)
    }

    pub(super) fn store_key(
        &mut self,
        directory: InodeId,
        name: &[u8],
        new: Option<&pb::KeyRow>,
    ) -> Result<(), TableError> {
        let key = schema::named_key(directory, name);
        let version_key = schema::keys_version_key(directory);
        let existed = self.tx.get(&key)?.is_some();
        let meta = self.change_meta();
        meta.keys = meta.keys + u32::from(new.is_some()) - u32::from(existed);
        self.effects.extend([key.clone(), version_key.clone()].map(Effect::Changed));
        self.put_or_delete(key, new)?;
        let has_keys = new.is_some() || self.tx.has_rows(schema::NAMED, directory.0)?;
        self.put_or_delete(version_key, has_keys.then_some(&pb::ChangedRow { changed_at: self.time.0 }))
    }
}
