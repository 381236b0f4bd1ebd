//! Write delegations, called holds in the code. While a hold lasts, only its holder may read or change the
//! current names in a directory, or change the attributes of its files (HO-1, ADR 0047).
//!
//! A hold is a lease id stored in the directory's row, and becomes void when that lease ends. Requests from
//! other clients are refused as busy. The leader then logs a recall, the holder learns of it through
//! `AwaitChange`, and the other client retries. A holder that does not release the hold loses its lease
//! (HO-6).
//!
//! The holder serves programs from memory, so its queued operations carry the inode ids and times that those
//! programs have already seen.

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::lease::{HOLD_PAUSE, RECALL_GRACE, RESERVED_MAX};
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, Time, pb};

use crate::context::{Answer, ApplyContext, OpError, done, local_directory, next_inode, permissions};
use crate::leases::{Effect, living};
use crate::publish::expect;
use crate::{list, read, schema, trees};

/// Number of directory entries returned when a write delegation (hold) is granted. The reply is stored with
/// its session.
const FIRST_ENTRIES: u32 = 256;
/// Maximum number of unanswered recalls of write delegations per holder. Further recalls are made when the
/// blocked requests are retried.
const RECALLED_MAX: usize = 256;
/// Maximum number of reserved inode ranges per lease. A new range replaces the oldest.
const RANGES_MAX: usize = 16;

/// Refuses a request that presents `token` if another client has a write delegation (hold) on the directory.
pub(crate) fn check(
    view: &dyn Table,
    (directory, row): (InodeId, &pb::DirectoryRow),
    token: u64,
) -> Result<(), OpError> {
    if holder(view, row)?.is_none_or(|lease| lease.token == token) {
        return Ok(());
    }
    let error = ShardError::Busy.with(format_args!("directory {directory} is held by a mount"));
    Err(pb::Error { held: directory.0, ..error }.into())
}

/// Refuses a change to a file's attributes if another client has a write delegation on the file's directory.
/// Like `check`, but attributes are set by inode.
pub(crate) fn check_file(context: &ApplyContext<'_, '_>, file: &pb::FileRow) -> Result<(), OpError> {
    let directory = InodeId(file.counted_in);
    if !directory.is_directory() || directory.shard() != context.shard {
        return Ok(());
    }
    let row: Option<pb::DirectoryRow> = schema::get(&*context.tx, &schema::directory_key(directory))?;
    row.map_or(Ok(()), |row| check(&*context.tx, (directory, &row), context.token))
}

fn holder(view: &dyn Table, row: &pb::DirectoryRow) -> Result<Option<pb::LeaseRow>, TableError> {
    if row.held_by == 0 { Ok(None) } else { schema::get(view, &schema::lease_key(row.held_by)) }
}

/// Returns the directories whose write delegations blocked a request.
pub fn wanted(reply: &Reply) -> Vec<InodeId> {
    let of_result = |result: &pb::WriteResult| match &result.result {
        Some(Written::Error(error)) if error.held != 0 => Some(InodeId(error.held)),
        _ => None,
    };
    let mut wanted: Vec<InodeId> = match reply {
        Reply::Error(error) if error.held != 0 => vec![InodeId(error.held)],
        Reply::Write(reply) => reply.results.iter().filter_map(of_result).collect(),
        _ => Vec::new(),
    };
    wanted.sort_unstable();
    wanted.dedup();
    wanted
}

/// Builds the command that asks the holder of a directory's write delegation to release it. Returns `None` if
/// the holder was already asked, or if there is no holder.
pub fn recall_of<T: Table + ?Sized>(view: &T, directory: InodeId) -> Option<pb::ShardCommand> {
    let view: &dyn Table = &ByRef(view);
    // If the state cannot be read, the next request reports that.
    to_recall(view, directory).ok()??;
    let op = Some(pb::WriteOp { op: Some(Op::RecallHold(pb::RecallHold { directory: directory.0 })) });
    Some(pb::ShardCommand {
        ops: vec![pb::ChosenOp { op, ..Default::default() }],
        by: String::new(),
        reach: None,
        date: 0,
    })
}

fn to_recall(
    view: &dyn Table,
    directory: InodeId,
) -> Result<Option<(pb::DirectoryRow, pb::LeaseRow)>, TableError> {
    let Some(row) = schema::get(view, &schema::directory_key(directory))? else { return Ok(None) };
    let is_new =
        |lease: &pb::LeaseRow| lease.recalled.len() < RECALLED_MAX && !lease.recalled.contains(&directory.0);
    Ok(holder(view, &row)?.filter(is_new).map(|lease| (row, lease)))
}

/// Refuses to renew a lease whose holder is late in releasing a recalled write delegation (HO-6). The holder
/// may release it and retry until the lease ends. The leader makes this decision and logs the refusal, so the
/// rule applies at every feature level.
pub(crate) fn check_renewal(view: &dyn Table, lease: u64, now: Time) -> Result<(), OpError> {
    let row: Option<pb::LeaseRow> = schema::get(view, &schema::lease_key(lease))?;
    for directory in row.unwrap_or_default().recalled {
        let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(InodeId(directory)))?;
        if row.is_some_and(|row| row.held_by == lease && now.since(Time(row.recalled_at)) > RECALL_GRACE) {
            return Err(ShardError::Busy.with("a recalled directory was not released").into());
        }
    }
    Ok(())
}

pub(crate) fn take(context: &mut ApplyContext<'_, '_>, op: &pb::TakeHold) -> Answer {
    context.own_lease(op.lease)?;
    let (directory, mut row) = context.directory(op.directory)?;
    let is_shared = row.recalled_at != 0 && context.time.since(Time(row.recalled_at)) < HOLD_PAUSE;
    if is_shared || trees::spreads(directory, &row) {
        return Err(ShardError::Changed.with(format_args!("others use directory {directory}")).into());
    }
    let first =
        pb::List { directory: directory.0, limit: FIRST_ENTRIES, token: context.token, ..Default::default() };
    let pb::ListReply { entries, more, .. } = list::list(context.shard, &*context.tx, &first)?;
    context.bind_lease(op.lease, directory.0)?;
    row.held_by = op.lease;
    context.put(schema::directory_key(directory), &row)?;
    let attributes = Some(read::of_directory(directory, row, Time::ZERO));
    Ok(Written::Hold(pb::HoldReply { attributes, entries, more }))
}

pub(crate) fn release(context: &mut ApplyContext<'_, '_>, op: &pb::ReleaseHolds) -> Answer {
    let mut lease = context.own_lease(op.lease)?;
    if op.directories.len() > BATCH_OPS_MAX {
        return Err(ShardError::Malformed.with("too many holds to release at once").into());
    }
    for &directory in &op.directories {
        local_directory(context.shard, directory)?;
    }
    for &directory in &op.directories {
        let key = schema::directory_key(InodeId(directory));
        let row: Option<pb::DirectoryRow> = schema::get(&*context.tx, &key)?;
        if let Some(row) = row.filter(|row| row.held_by == op.lease) {
            context.put(key, &pb::DirectoryRow { held_by: 0, ..row })?;
        }
    }
    lease.recalled.retain(|directory| !op.directories.contains(directory));
    context.put(schema::lease_key(op.lease), &lease)?;
    done()
}

pub(crate) fn recall(context: &mut ApplyContext<'_, '_>, op: &pb::RecallHold) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let Some((mut row, mut lease)) = to_recall(&*context.tx, directory)? else { return done() };
    row.recalled_at = context.time.0;
    lease.noticed_at = context.time.0;
    lease.recalled.push(directory.0);
    context.put(schema::lease_key(row.held_by), &lease)?;
    context.effects.push(Effect::Changed(schema::lease_key(row.held_by)));
    context.put(schema::directory_key(directory), &row)?;
    done()
}

/// Reserves a range of inode ids. Reserved ids count as purged inodes until they are used, so they do not add
/// to the shard's weight.
pub(crate) fn reserve(context: &mut ApplyContext<'_, '_>, op: &pb::ReserveInodes) -> Answer {
    let mut lease = context.own_lease(op.lease)?;
    let Some(kind) = InodeId(op.like).kind().filter(|_| (1..=RESERVED_MAX).contains(&op.count)) else {
        return Err(ShardError::Malformed.with("inodes to reserve").into());
    };
    let count = u64::from(op.count);
    let mut meta = *context.meta();
    let counter = next_inode(&mut meta, kind);
    if *counter > InodeId::COUNTER_MAX - count {
        return Err(ShardError::Internal.with("no inode numbers are left").into());
    }
    let first = InodeId::new(kind, context.shard, *counter).0;
    *counter += count;
    *gone(&mut meta, kind) += count;
    *context.change_meta() = meta;
    lease.inodes.drain(..lease.inodes.len().saturating_sub(RANGES_MAX - 1));
    lease.inodes.push(pb::InodeRange { next: first, end: first + count });
    context.put(schema::lease_key(op.lease), &lease)?;
    Ok(Written::Numbers(pb::NumbersReply { first }))
}

fn gone(meta: &mut pb::ShardMetaRow, kind: InodeType) -> &mut u64 {
    if kind == InodeType::Directory { &mut meta.gone_directories } else { &mut meta.gone_files }
}

/// Returns whether `new` would replace a value that was set after `seen`.
fn undoes<V: Copy + PartialEq>(new: Option<V>, seen: V, now: V) -> bool {
    now != seen && new.is_some_and(|new| new != now)
}

impl ApplyContext<'_, '_> {
    /// Loads a live lease, which must belong to the client that sent this operation.
    pub fn own_lease(&self, lease: u64) -> Result<pb::LeaseRow, OpError> {
        let row = living(&*self.tx, lease)?;
        if row.token == 0 || row.token != self.token {
            return Err(ShardError::Malformed.with("the lease is not for the holds of this client").into());
        }
        Ok(row)
    }

    /// Refuses an operation that was queued under a write delegation if its lease has ended, and any
    /// operation whose `unchanged` condition is not met.
    pub fn check_holder(&self, op: &Op, chosen: &pb::ChosenOp) -> Result<(), OpError> {
        if let Some(queued) = chosen.queued {
            self.own_lease(queued.lease)?;
        }
        chosen.unchanged.map_or(Ok(()), |seen| self.check_unchanged(op, &seen))
    }

    /// Refuses a late change that would undo what another client has done since (HO-8).
    fn check_unchanged(&self, op: &Op, seen: &pb::Unchanged) -> Result<(), OpError> {
        match op {
            Op::Rename(op) => {
                self.check_name(op.directory, &op.old_name, seen.moved)?;
                self.check_name(op.directory, &op.new_name, seen.replaced)
            }
            Op::LocalMove(op) => {
                self.check_name(op.old_directory, &op.old_name, seen.moved)?;
                self.check_name(op.new_directory, &op.new_name, seen.replaced)
            }
            Op::SetAttributes(op) => self.check_attributes(op, seen),
            _ => Err(ShardError::Malformed.with("this operation takes no condition").into()),
        }
    }

    fn check_name(&self, directory: u64, name: &[u8], target: u64) -> Result<(), OpError> {
        let (directory, _) = self.directory(directory)?;
        expect(target, self.edge(directory, name)?.as_ref(), name)
    }

    fn check_attributes(&self, op: &pb::SetAttributes, seen: &pb::Unchanged) -> Result<(), OpError> {
        let inode = self.behind_link(self.local(op.inode)?)?;
        let now = if inode.is_directory() {
            // Skip the directory's mtime, because every name change sets it, including changes from the same
            // queue.
            let (_, pb::DirectoryRow { mode, uid, gid, .. }) = self.directory(inode.0)?;
            pb::Unchanged { mode, uid, gid, ..*seen }
        } else {
            let row = schema::get(&*self.tx, &schema::file_key(inode))?;
            let pb::FileRow { mode, uid, gid, mtime, .. } = row.ok_or(ShardError::NotFound)?;
            pb::Unchanged { mode, uid, gid, mtime, ..*seen }
        };
        if undoes(op.mode.map(permissions), seen.mode, now.mode)
            || undoes(op.uid, seen.uid, now.uid)
            || undoes(op.gid, seen.gid, now.gid)
            || undoes(op.mtime, seen.mtime, now.mtime)
        {
            return Err(ShardError::Changed.with(format_args!("the attributes of inode {inode}")).into());
        }
        Ok(())
    }

    /// Returns the time to store in attributes: the time that the holder of the write delegation showed to
    /// programs, or the current time if the operation was not queued.
    pub fn shown_at(&self) -> u64 {
        self.queued.map_or(self.time.0, |queued| queued.shown_at.max(queued.lease).min(self.time.0))
    }

    /// Consumes the reserved id that the holder of a write delegation assigned to this operation's inode.
    /// Reserved ranges only shrink, so no id is used twice.
    pub fn reserved_inode(&mut self, kind: InodeType) -> Result<Option<InodeId>, OpError> {
        let Some(queued) = self.queued.as_mut().filter(|queued| queued.inode != 0) else { return Ok(None) };
        let lease = queued.lease;
        let inode = InodeId(std::mem::take(&mut queued.inode));
        let mut row = self.own_lease(lease)?;
        let range = row.inodes.iter_mut().find(|range| (range.next..range.end).contains(&inode.0));
        let Some(range) = range.filter(|_| inode.kind() == Some(kind)) else {
            return Err(ShardError::Malformed.with(format_args!("inode {inode} is not reserved")).into());
        };
        range.next = inode.0 + 1;
        row.inodes.retain(|range| range.next < range.end);
        self.put(schema::lease_key(lease), &row)?;
        let gone = gone(self.change_meta(), kind);
        *gone = gone.saturating_sub(1);
        Ok(Some(inode))
    }
}
