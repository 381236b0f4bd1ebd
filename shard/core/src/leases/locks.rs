//! SetLock and TestLock, and the notifications that a lease gets about its files. [`super::queue`] makes the
//! decisions, and this module keeps the rows consistent.
//!
//! A lock refers to a file's identity, which all its versions share, and not to an inode, so the shard does
//! not check that the file exists.

use std::collections::BTreeSet;

use eggs_machine::{Table, TableError};
use eggs_proto::lease::{CLAIMS_MAX, FILE_CLAIMS_MAX, LEASE_FILES_MAX, shard_of};
use eggs_proto::limits::PAGE_ENTRIES_MAX;
use eggs_proto::pb::{LockAction, LockClaim, LocksRow};
use eggs_proto::{ServiceError, ShardError, ShardId, pb};

use super::queue::{self, LockDecision, conflict};
use super::{Effect, bounded, living, named};
use crate::context::{Answer, ApplyContext, OpError};
use crate::schema::{self, Key, LockedFile, ShardTable};

pub(crate) fn set(context: &mut ApplyContext<'_, '_>, op: &pb::SetLock) -> Answer {
    let (file, range) = checked(context.shard, op.lock)?;
    let action =
        LockAction::try_from(op.action).map_err(|_| ShardError::Malformed.with("action on a lock"))?;
    let lease = living(&*context.tx, op.lease)?;
    if lease.directory != 0 {
        return Err(ShardError::Malformed.with("a lock under the lease of a key").into());
    }
    if op.sequence <= lease.sequence {
        return Err(ShardError::StaleSession.into());
    }
    let before: LocksRow = schema::get(&*context.tx, &schema::locks_key(file))?.unwrap_or_default();
    let claim =
        LockClaim { lease: op.lease, range: Some(range), lingers: lease.lingers, ..Default::default() };
    let mut row = before.clone();
    let mut turn = None;
    queue::drop_lapsed(&mut row, context.time);
    match action {
        LockAction::Try | LockAction::Wait => {
            turn = Some(queue::ask(&mut row, claim, action == LockAction::Try, context.time));
        }
        LockAction::Cancel => row.queue.retain(|asked| (asked.lease, asked.range) != (op.lease, claim.range)),
        LockAction::Unlock => queue::unlock(&mut row, op.lease, range),
        LockAction::Keep => {
            row.queue.iter_mut().for_each(|asked| asked.denied |= asked.tries && conflict(asked, &claim));
        }
    }
    bounded(claims(&row), FILE_CLAIMS_MAX, "locks on one file")?;
    bounded(context.meta().claims + claims(&row) - claims(&before), CLAIMS_MAX, "locks on one shard")?;
    let is_new = leases(&row).contains(&op.lease) && !leases(&before).contains(&op.lease);
    bounded(lease.files + u32::from(is_new), LEASE_FILES_MAX, "locked files under one lease")?;

    let mut reply = pb::LockReply::default();
    let mut notified = BTreeSet::new();
    match turn {
        Some(LockDecision::Granted(granted)) => {
            (reply.number, reply.first) = (context.time.0, granted.first);
            let is_wanted = lease.lingers && row.queue.iter().any(|asked| conflict(asked, &claim));
            if is_wanted {
                notified.insert(op.lease);
            }
        }
        Some(LockDecision::Waits(blocker)) => {
            (reply.queued, reply.blocker) = (true, Some(holder(&*context.tx, blocker)?));
            notified.extend(
                row.held.iter().filter(|held| held.lingers && conflict(held, &claim)).map(|held| held.lease),
            );
        }
        Some(LockDecision::Refused(blocker)) => reply.blocker = Some(holder(&*context.tx, blocker)?),
        None => {}
    }
    context.put(schema::lease_key(op.lease), &pb::LeaseRow { sequence: op.sequence, ..lease })?;
    if matches!(action, LockAction::Try | LockAction::Wait) {
        context.bind_lease(op.lease, file.identity)?;
    }
    context.store_locks(file, &before, row, notified)?;
    Ok(pb::write_result::Result::Lock(reply))
}

pub(crate) fn test(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::TestLock,
) -> Result<pb::TestLockReply, OpError> {
    let (file, range) = checked(shard, op.lock)?;
    let row: LocksRow = schema::get(view, &schema::locks_key(file))?.unwrap_or_default();
    let asked = LockClaim { lease: op.lease, range: Some(range), ..Default::default() };
    // Prefer to report a holder that is certainly using the range over one that may only be keeping the lock
    // after use (lingering).
    let found =
        queue::fit(&asked, row.held.iter().filter(|held| !held.lingers)).and(queue::fit(&asked, &row.held));
    Ok(pb::TestLockReply { blocker: found.err().map(|blocker| holder(view, blocker)).transpose()? })
}

/// Returns a lease's notifications for the files about which it was notified after `seen`.
pub(super) fn news(view: &dyn Table, lease: u64, seen: u64) -> Result<pb::AwaitChangeReply, OpError> {
    let pb::LeaseRow { noticed_at: version, recalled, .. } = living(view, lease)?;
    let mut reply = pb::AwaitChangeReply { version, recalled, ..Default::default() };
    if reply.version == seen {
        return Ok(reply);
    }
    for (file, _) in files(view, lease)?.into_iter().filter(|&(_, notified_at)| notified_at > seen) {
        let mut row: LocksRow = named(view, &schema::locks_key(file))?;
        row.held.retain(|held| held.lease == lease);
        for asked in &row.queue {
            let is_held = || row.held.iter().any(|held| conflict(held, asked));
            let list = match (asked.called, asked.tries) {
                (true, _) if asked.lease == lease => &mut reply.called,
                (false, true) if is_held() => &mut reply.tried,
                (false, false) if is_held() => &mut reply.wanted,
                _ => continue,
            };
            let lock = pb::FileLock { identity: file.identity, kind: file.kind.into(), range: asked.range };
            // A lock that does not fit in the reply is reported when its request is retried.
            if list.len() < PAGE_ENTRIES_MAX as usize && list.last() != Some(&lock) {
                list.push(lock);
            }
        }
    }
    Ok(reply)
}

fn checked(shard: ShardId, lock: Option<pb::FileLock>) -> Result<(LockedFile, pb::LockRange), pb::Error> {
    let pb::FileLock { identity, kind, range } = lock.unwrap_or_default();
    match (pb::LockKind::try_from(kind), range) {
        (Ok(kind), Some(range))
            if identity != 0 && shard_of(identity) == shard && range.first <= range.last =>
        {
            Ok((LockedFile { identity, kind }, range))
        }
        _ => Err(ShardError::Malformed.with("file, kind or range of a lock")),
    }
}

fn holder(view: &dyn Table, claim: LockClaim) -> Result<pb::LockHolder, TableError> {
    let lease: pb::LeaseRow = named(view, &schema::lease_key(claim.lease))?;
    Ok(pb::LockHolder { range: claim.range, holder: lease.holder, lingers: lease.lingers })
}

pub(crate) fn claims(row: &LocksRow) -> u32 {
    (row.held.len() + row.queue.len()) as u32
}

pub(crate) fn leases(row: &LocksRow) -> BTreeSet<u64> {
    row.held.iter().chain(&row.queue).map(|claim| claim.lease).collect()
}

/// Returns the files on which a lease holds or awaits locks, and when it was last notified about each.
fn files(view: &dyn Table, lease: u64) -> Result<Vec<(LockedFile, u64)>, TableError> {
    let mut files = Vec::new();
    for (key, value) in view.first_rows(schema::CLAIMED, lease, LEASE_FILES_MAX as usize)? {
        if let Some(Key::Claimed(_, file)) = Key::parse(&key) {
            files.push((file, schema::decode::<pb::ChangedRow>(value)?.changed_at));
        }
    }
    Ok(files)
}

impl ApplyContext<'_, '_> {
    /// Removes all locks that a lease holds or waits for.
    pub(super) fn free_locks(&mut self, lease: u64) -> Result<(), TableError> {
        for (file, _) in files(&*self.tx, lease)? {
            let before: LocksRow = named(&*self.tx, &schema::locks_key(file))?;
            let mut row = before.clone();
            row.held.retain(|held| held.lease != lease);
            row.queue.retain(|asked| asked.lease != lease);
            queue::drop_lapsed(&mut row, self.time);
            self.store_locks(file, &before, row, BTreeSet::new())?;
        }
        Ok(())
    }

    /// Writes back the locks of a file. Notifies the leases in `notified`, and the leases whose turn has come.
    fn store_locks(
        &mut self,
        file: LockedFile,
        before: &LocksRow,
        mut row: LocksRow,
        mut notified: BTreeSet<u64>,
    ) -> Result<(), TableError> {
        for (turn, asked) in queue::turns(&row, self.time).into_iter().zip(&mut row.queue) {
            let called = !matches!(turn, LockDecision::Waits(_));
            if called && !asked.called {
                notified.insert(asked.lease);
            }
            asked.called = called;
        }
        let had = leases(before);
        let have = leases(&row);
        for &id in (&had ^ &have).union(&notified) {
            let mut lease: pb::LeaseRow = named(&*self.tx, &schema::lease_key(id))?;
            lease.files = lease.files + u32::from(have.contains(&id)) - u32::from(had.contains(&id));
            let mut claimed = pb::ChangedRow::default();
            if notified.contains(&id) {
                (lease.noticed_at, claimed.changed_at) = (self.time.0, self.time.0);
                self.effects.push(Effect::Changed(schema::lease_key(id)));
            }
            self.put(schema::lease_key(id), &lease)?;
            self.put_or_delete(schema::claimed_key(id, file), have.contains(&id).then_some(&claimed))?;
        }
        let meta = self.change_meta();
        meta.claims = meta.claims + claims(&row) - claims(before);
        self.put_or_delete(schema::locks_key(file), (!have.is_empty()).then_some(&row))
    }
}
