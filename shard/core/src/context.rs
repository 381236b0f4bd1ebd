//! What an operation has in hand while it is applied.

use std::collections::BTreeMap;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{LEVEL_PAST, LEVEL_PLACEHOLDERS};
use eggs_proto::{
    BlockId, Date, InodeId, InodeType, Message, ServiceError, ShardError, ShardId, Time, TransactionId,
    names, pb,
};

use crate::leases::Effect;
use crate::{holds, level, schema};

/// Why an operation does not come to its end.
#[derive(Debug)]
pub(crate) enum Stop {
    /// An answer. It must come before the operation's first write (SH-11).
    Refused(pb::Error),
    /// The replica stops.
    Failed(TableError),
}

impl From<ShardError> for Stop {
    fn from(error: ShardError) -> Self {
        Stop::Refused(error.bare())
    }
}

impl From<pb::Error> for Stop {
    fn from(error: pb::Error) -> Self {
        Stop::Refused(error)
    }
}

impl From<TableError> for Stop {
    fn from(error: TableError) -> Self {
        Stop::Failed(error)
    }
}

pub(crate) type Answer = Result<pb::write_result::Result, Stop>;

pub(crate) fn done() -> Answer {
    Ok(pb::write_result::Result::Done(pb::Done {}))
}

pub(crate) fn linked(inode: u64, replaced: u64, created_at: u64) -> Answer {
    Ok(pb::write_result::Result::Link(pb::LinkReply { inode, replaced, created_at }))
}

/// One operation being applied at its own instant.
pub(crate) struct Context<'c, 't> {
    pub shard: ShardId,
    pub time: Time,
    /// As in [`pb::ShardCommand`].
    pub date: Option<Date>,
    /// The instant of the command's first operation.
    began: Time,
    pub tx: &'c mut Tx<'t>,
    /// The M row, read once per command and written back once.
    meta: pb::ShardMetaRow,
    meta_has_changed: bool,
    /// An entry has died, and its directory is not written back yet.
    pub has_buried: bool,
    /// The files that this operation has purged.
    pub purged: pb::CollectReply,
    /// How many loans this command has ended without being asked to.
    pub loans_ended: usize,
    pub effects: Vec<Effect>,
    /// By which the sender of this operation passes its holds.
    pub token: u64,
    /// Set if the operation comes from the queue of a holder.
    pub queued: Option<pb::Queued>,
    /// The login that has asked for this operation.
    pub by: String,
    /// The number of a user who asks by a grant.
    pub user: u64,
    /// What limits that user.
    pub reach: Option<pb::Reach>,
    /// The tallies that this command has read, as they are now ([`crate::tally`]).
    pub tallies: BTreeMap<InodeId, pb::Tally>,
}

impl<'c, 't> Context<'c, 't> {
    /// Begins a command.
    ///
    /// # Errors
    /// The state cannot be read, or is of a level that this program does not know.
    pub fn new(shard: ShardId, time: Time, tx: &'c mut Tx<'t>) -> Result<Self, TableError> {
        let meta = read_meta(&*tx)?;
        level::known(meta.level)?;
        Ok(Context {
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

    /// Ends a command.
    pub fn finish(mut self) -> Result<Vec<Effect>, TableError> {
        self.store_tallies()?;
        if self.meta_has_changed {
            self.tx.put(schema::META_KEY, self.meta.encode_to_vec())?;
        }
        Ok(self.effects)
    }

    /// Whether the group remembers what names, attributes and directories were.
    pub fn has_past(&self) -> bool {
        self.meta.level >= LEVEL_PAST
    }

    /// Whether the past can do without an edge that dies now: this very command has published its file, so no
    /// reader has seen it.
    pub fn is_unseen(&self, edge: &pb::EdgeRow) -> bool {
        self.meta.level >= LEVEL_PLACEHOLDERS && edge.created_at >= self.began.0 && edge.came_from.is_none()
    }

    /// For rows that say when they changed last.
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

    /// For a row of an inode whose id was taken just now. Ids are never used twice.
    pub fn put_new(&mut self, key: Vec<u8>, row: &impl Message) {
        self.tx.put_new(key, row.encode_to_vec());
    }

    /// The next inode id of a kind. Takes it: call it when nothing can be refused any more.
    pub fn new_inode(&mut self, kind: InodeType) -> Result<InodeId, Stop> {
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

    pub fn new_block(&mut self) -> Result<BlockId, Stop> {
        let shard = self.shard;
        let meta = self.change_meta();
        if meta.next_block >= 1 << 56 {
            return Err(ShardError::Internal.with("no block numbers are left").into());
        }
        let id = BlockId::new(shard, meta.next_block);
        meta.next_block += 1;
        Ok(id)
    }

    /// The id as one of this shard's inodes.
    pub fn local(&self, id: u64) -> Result<InodeId, Stop> {
        Ok(local(self.shard, id)?)
    }

    /// A directory of this shard that is not removed, nor about to be, nor held by another client.
    pub fn directory(&self, id: u64) -> Result<(InodeId, pb::DirectoryRow), Stop> {
        self.directory_for(id, TransactionId(0))
    }

    /// As [`Context::directory`]; `transaction` may hold its lock.
    pub fn directory_for(
        &self,
        id: u64,
        transaction: TransactionId,
    ) -> Result<(InodeId, pb::DirectoryRow), Stop> {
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

    /// The directory goes for good; nothing is in it, and nothing was.
    pub fn delete_directory(&mut self, id: InodeId) -> Result<(), TableError> {
        self.forget_attributes(id)?;
        self.forget_collection(id)?;
        self.forget_keys(id)?;
        self.forget_totals(id)?;
        self.count_gone(id);
        self.tx.delete(schema::directory_key(id))
    }

    /// Nothing is left of an inode, so it is no weight any more.
    pub fn count_gone(&mut self, id: InodeId) {
        if self.has_past() {
            let meta = self.change_meta();
            let gone = if id.is_directory() { &mut meta.gone_directories } else { &mut meta.gone_files };
            *gone += 1;
        }
    }

    /// Writes back a directory whose entries have changed now.
    pub fn touch(&mut self, id: InodeId, mut row: pb::DirectoryRow) -> Result<(), TableError> {
        (row.mtime, row.mtime_set_at) = (self.shown_at(), 0);
        row.changed_at = self.changed_at();
        self.call_collector(id, &mut row)?;
        self.put(schema::directory_key(id), &row)
    }

    /// As [`Context::touch`], after `file` got a name that `replaced` had. If that was the version before,
    /// people see a file that was saved where it is, which does not change the times of its directory.
    pub fn touch_for(
        &mut self,
        (id, mut row): (InodeId, pb::DirectoryRow),
        file: &pb::FileRow,
        replaced: Option<&pb::EdgeRow>,
    ) -> Result<(), TableError> {
        // Only a file that continues another one has an identity of its own.
        if replaced.is_none() || file.identity == 0 {
            return self.touch(id, row);
        }
        if self.call_collector(id, &mut row)? {
            self.put(schema::directory_key(id), &row)?;
        }
        Ok(())
    }

    /// The first entry that dies in a directory calls the collector. Returns whether that has changed the
    /// row.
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

/// The counter of the next inode of a kind.
pub(crate) fn next_inode(meta: &mut pb::ShardMetaRow, kind: InodeType) -> &mut u64 {
    match kind {
        InodeType::Directory => &mut meta.next_directory,
        InodeType::File => &mut meta.next_file,
        InodeType::Symlink => &mut meta.next_symlink,
    }
}

/// Counter 0 is the null id's or the root's.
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

/// The error for a name that cannot be one.
pub(crate) fn check_name(name: &[u8]) -> Result<(), pb::Error> {
    names::validate(name).map_err(|error| match error {
        names::NameError::TooLong => ShardError::NameTooLong.bare(),
        error => ShardError::InvalidName.with(error),
    })
}

/// Permission bits; the type is in the inode id.
pub(crate) fn permissions(mode: u32) -> u32 {
    mode & 0o7777
}
