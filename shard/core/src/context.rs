//! The state available to an operation while it is applied.

use std::collections::BTreeMap;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{LEVEL_PAST, LEVEL_PLACEHOLDERS};
use eggs_proto::{
    BlockId, Date, InodeId, InodeType, Message, ServiceError, ShardError, ShardId, Time, TransactionId,
    names, pb,
};

use crate::leases::Effect;
use crate::{holds, level, schema};

/// The reason why an operation did not complete.
#[derive(Debug)]
pub(crate) enum OpError {
    /// An error reply. An operation may be refused only before its first write (SH-11).
    Refused(pb::Error),
    /// A storage error, which stops the replica.
    Failed(TableError),
}

impl From<ShardError> for OpError {
    fn from(error: ShardError) -> Self {
        OpError::Refused(error.bare())
    }
}

impl From<pb::Error> for OpError {
    fn from(error: pb::Error) -> Self {
        OpError::Refused(error)
    }
}

impl From<TableError> for OpError {
    fn from(error: TableError) -> Self {
        OpError::Failed(error)
    }
}

pub(crate) type Answer = Result<pb::write_result::Result, OpError>;

pub(crate) fn done() -> Answer {
    Ok(pb::write_result::Result::Done(pb::Done {}))
}

pub(crate) fn linked(inode: u64, replaced: u64, created_at: u64) -> Answer {
    Ok(pb::write_result::Result::Link(pb::LinkReply { inode, replaced, created_at }))
}

/// One operation being applied at its own instant.
pub(crate) struct ApplyContext<'c, 't> {
    pub shard: ShardId,
    pub time: Time,
    /// The date against which deadlines expire, if the instant is ahead of it. See [`pb::ShardCommand`].
    pub date: Option<Date>,
    /// The instant of the command's first operation.
    began: Time,
    pub tx: &'c mut Tx<'t>,
    /// The shard's metadata row (M), read once per command and written back once.
    meta: pb::ShardMetaRow,
    meta_has_changed: bool,
    /// Set when an entry has been deleted and its directory has not been written back yet.
    pub has_buried: bool,
    /// The files that this operation has purged.
    pub purged: pb::CollectReply,
    /// Number of references to shared data (loans) that this command has released implicitly.
    pub loans_ended: usize,
    pub effects: Vec<Effect>,
    /// The token that exempts the sender of this operation from its own write delegations.
    pub token: u64,
    /// Set if the operation comes from the queue of a write delegation's holder.
    pub queued: Option<pb::Queued>,
    /// The login that requested this operation.
    pub by: String,
    /// The number of the requesting user, if access is through a grant.
    pub user: u64,
    /// The limits that the requesting user's grants put on its access.
    pub reach: Option<pb::Reach>,
    /// Current values of the directory totals (tallies) that this command has read ([`crate::tally`]).
    pub tallies: BTreeMap<InodeId, pb::Tally>,
}

impl<'c, 't> ApplyContext<'c, 't> {
    /// Begins applying a command.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or has a feature level that this program does not support.
    pub fn new(shard: ShardId, time: Time, tx: &'c mut Tx<'t>) -> Result<Self, TableError> {
        let meta = read_meta(&*tx)?;
        level::known(meta.level)?;
        Ok(ApplyContext {
            shard,
            time,
            date: None,
            began: time,
            tx,
            meta,
            meta_has_changed: false,
            has_buried: false,
            purged: pb::CollectReply::default(),
            loans_ended: 0,
            effects: Vec::new(),
            token: 0,
            queued: None,
            by: String::new(),
            user: 0,
            reach: None,
            tallies: BTreeMap::new(),
        })
    }

    pub fn meta(&self) -> &pb::ShardMetaRow {
        &self.meta
    }

    pub fn change_meta(&mut self) -> &mut pb::ShardMetaRow {
        self.meta_has_changed = true;
        &mut self.meta
    }

    /// Finishes a command: writes back the changed totals and shard metadata, and returns the command's
    /// effects.
    pub fn finish(mut self) -> Result<Vec<Effect>, TableError> {
        self.store_tallies()?;
        if self.meta_has_changed {
            self.tx.put(schema::META_KEY, self.meta.encode_to_vec())?;
        }
        Ok(self.effects)
    }

    /// Returns whether the group keeps the history of names, attributes and directories.
    pub fn has_past(&self) -> bool {
        self.meta.level >= LEVEL_PAST
    }

    /// Returns whether a directory entry that is deleted now can be left out of history. This is the case if
    /// the current command published its file, so no reader has seen it.
    pub fn is_unseen(&self, edge: &pb::EdgeRow) -> bool {
        self.meta.level >= LEVEL_PLACEHOLDERS && edge.created_at >= self.began.0 && edge.came_from.is_none()
    }

    /// Returns the value for a row's last-change timestamp.
    pub fn changed_at(&self) -> u64 {
        if self.has_past() { self.shown_at() } else { 0 }
    }

    pub fn put(&mut self, key: Vec<u8>, row: &impl Message) -> Result<(), TableError> {
        self.tx.put(key, row.encode_to_vec())
    }

    pub fn put_or_delete(&mut self, key: Vec<u8>, row: Option<&impl Message>) -> Result<(), TableError> {
        match row {
            Some(row) => self.put(key, row),
            None => self.tx.delete(key),
        }
    }

    /// Inserts a row for a newly allocated inode. The row cannot exist yet, because ids are never reused.
    pub fn put_new(&mut self, key: Vec<u8>, row: &impl Message) {
        self.tx.put_new(key, row.encode_to_vec());
    }

    /// Allocates the next inode id of a kind. This consumes the id, so call it only once the operation can no
    /// longer be refused.
    pub fn new_inode(&mut self, kind: InodeType) -> Result<InodeId, OpError> {
        if let Some(reserved) = self.reserved_inode(kind)? {
            return Ok(reserved);
        }
        let shard = self.shard;
        let counter = next_inode(self.change_meta(), kind);
        if *counter > InodeId::COUNTER_MAX {
            return Err(ShardError::Internal.with("no inode numbers are left").into());
        }
        let id = InodeId::new(kind, shard, *counter);
        *counter += 1;
        Ok(id)
    }

    pub fn new_block(&mut self) -> Result<BlockId, OpError> {
        let shard = self.shard;
        let meta = self.change_meta();
        if meta.next_block >= 1 << 56 {
            return Err(ShardError::Internal.with("no block numbers are left").into());
        }
        let id = BlockId::new(shard, meta.next_block);
        meta.next_block += 1;
        Ok(id)
    }

    /// Checks that `id` is an inode of this shard.
    pub fn local(&self, id: u64) -> Result<InodeId, OpError> {
        Ok(local(self.shard, id)?)
    }

    /// Loads a directory of this shard. Fails if it is removed, being removed, or delegated to another
    /// client.
    pub fn directory(&self, id: u64) -> Result<(InodeId, pb::DirectoryRow), OpError> {
        self.directory_for(id, TransactionId(0))
    }

    /// Loads a directory like [`ApplyContext::directory`], but allows `transaction` to hold the directory's
    /// lock.
    pub fn directory_for(
        &self,
        id: u64,
        transaction: TransactionId,
    ) -> Result<(InodeId, pb::DirectoryRow), OpError> {
        let id = local_directory(self.shard, id)?;
        let row: Option<pb::DirectoryRow> = schema::get(&*self.tx, &schema::directory_key(id))?;
        match row {
            Some(row) if row.transaction != 0 && row.transaction != transaction.0 => {
                Err(ShardError::Locked.with(format_args!("directory {id} is being removed")).into())
            }
            Some(row) if row.owner != 0 && !id.is_anchor() => {
                holds::check(&*self.tx, (id, &row), self.token)?;
                Ok((id, row))
            }
            _ => Err(ShardError::NotFound.with(format_args!("directory {id}")).into()),
        }
    }

    /// Permanently deletes a directory that has neither current nor deleted entries.
    pub fn delete_directory(&mut self, id: InodeId) -> Result<(), TableError> {
        self.forget_attributes(id)?;
        self.forget_collection(id)?;
        self.forget_keys(id)?;
        self.forget_totals(id)?;
        self.count_gone(id);
        self.tx.delete(schema::directory_key(id))
    }

    /// Records that an inode is completely gone, so that it no longer counts towards the shard's weight.
    pub fn count_gone(&mut self, id: InodeId) {
        if self.has_past() {
            let meta = self.change_meta();
            let gone = if id.is_directory() { &mut meta.gone_directories } else { &mut meta.gone_files };
            *gone += 1;
        }
    }

    /// Writes back a directory whose entries have just changed.
    pub fn touch(&mut self, id: InodeId, mut row: pb::DirectoryRow) -> Result<(), TableError> {
        (row.mtime, row.mtime_set_at) = (self.shown_at(), 0);
        row.changed_at = self.changed_at();
        self.call_collector(id, &mut row)?;
        self.put(schema::directory_key(id), &row)
    }

    /// Writes back a directory like [`ApplyContext::touch`], after `file` has taken over the name of
    /// `replaced`. If `replaced` was the file's previous version, users see an in-place save, so the
    /// directory's times do not change.
    pub fn touch_for(
        &mut self,
        (id, mut row): (InodeId, pb::DirectoryRow),
        file: &pb::FileRow,
        replaced: Option<&pb::EdgeRow>,
    ) -> Result<(), TableError> {
        // Only a file that is a new version of another one has a nonzero `identity`.
        if replaced.is_none() || file.identity == 0 {
            return self.touch(id, row);
        }
        if self.call_collector(id, &mut row)? {
            self.put(schema::directory_key(id), &row)?;
        }
        Ok(())
    }

    /// Schedules a collector visit when the first entry in a directory is deleted. Returns whether the row
    /// changed.
    pub fn call_collector(&mut self, id: InodeId, row: &mut pb::DirectoryRow) -> Result<bool, TableError> {
        let calls = std::mem::take(&mut self.has_buried) && row.visit == 0;
        if calls {
            self.plan_visit(id, row, self.time)?;
        }
        Ok(calls)
    }
}

pub(crate) fn read_meta(table: &dyn Table) -> Result<pb::ShardMetaRow, TableError> {
    Ok(schema::get(table, schema::META_KEY)?.unwrap_or(FIRST_META))
}

/// Returns the counter for the next inode of a kind.
pub(crate) fn next_inode(meta: &mut pb::ShardMetaRow, kind: InodeType) -> &mut u64 {
    match kind {
        InodeType::Directory => &mut meta.next_directory,
        InodeType::File => &mut meta.next_file,
        InodeType::Symlink => &mut meta.next_symlink,
    }
}

/// The initial metadata row (M) of a shard. Counters start at 1, because 0 belongs to the null id or the
/// root.
const FIRST_META: pb::ShardMetaRow = pb::ShardMetaRow {
    next_directory: 1,
    next_file: 1,
    next_symlink: 1,
    next_block: 1,
    expire_after: 0,
    transactions_floor: 0,
    level: 0,
    next_number: 0,
    gone_directories: 0,
    gone_files: 0,
    loans_unsure_since: 0,
    leases: 0,
    claims: 0,
    keys: 0,
    counted_until: None,
    domains_hash: 0,
    expiries_since: 0,
    reader_leases: 0,
    waiting_bytes: 0,
};

pub(crate) fn local(shard: ShardId, id: u64) -> Result<InodeId, pb::Error> {
    let id = InodeId(id);
    if id.is_null() || id.kind().is_none() {
        return Err(ShardError::Malformed.with(format_args!("inode {id}")));
    }
    if id.shard() != shard {
        return Err(ShardError::Malformed.with(format_args!("inode {id} is not of shard {shard}")));
    }
    Ok(id)
}

pub(crate) fn local_directory(shard: ShardId, id: u64) -> Result<InodeId, pb::Error> {
    let id = local(shard, id)?;
    if !id.is_directory() {
        return Err(ShardError::NotDirectory.with(format_args!("inode {id}")));
    }
    Ok(id)
}

/// Validates a name, and converts a failure to the matching shard error.
pub(crate) fn check_name(name: &[u8]) -> Result<(), pb::Error> {
    names::validate(name).map_err(|error| match error {
        names::NameError::TooLong => ShardError::NameTooLong.bare(),
        error => ShardError::InvalidName.with(error),
    })
}

/// Returns the permission bits of `mode`. The file type is part of the inode id.
pub(crate) fn permissions(mode: u32) -> u32 {
    mode & 0o7777
}
