//! Leases, and the things that end with them: locks (`locks`, `queue`) and keys (`keys`).
//!
//! A lease is a row that its holder renews. Rows have no monotonic clock, so the leader keeps [`Timers`]
//! alongside them and logs the end of any lease that was not renewed. Commands use [`Effect`]s to tell the
//! leader which timers to start and which waiting reads to rerun.

pub(crate) mod keys;
pub(crate) mod locks;
mod queue;
pub(crate) mod readers;
mod timers;

use std::time::Duration;

use eggs_machine::{Table, TableError};
use eggs_proto::lease::{HOLDER_BYTES_MAX, LEASE_MAX, LEASE_MIN, LEASES_MAX};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};
pub use timers::Timers;

use crate::context::{Answer, ApplyContext, OpError, done};
use crate::{rights, schema};

/// Maximum number of lock operations in one command, because each may rewrite the locks of a heavily
/// contended file.
pub(crate) const LOCK_OPS_MAX: usize = 16;

/// A notification from a command to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// A lease was taken or renewed.
    Renewed {
        lease: u64,
        renewals: u64,
        lifetime: Duration,
    },
    Ended {
        lease: u64,
    },
    /// The row that this [`subject`] identifies has a new version, which waiting reads must see.
    Changed(Vec<u8>),
    /// A reader has taken a lease. `user` has the same meaning as in the lease's row.
    ReaderBegan {
        lease: u64,
        token: u64,
        user: u64,
    },
    ReaderEnded {
        lease: u64,
    },
}

/// Returns the subject that an `AwaitChange` read waits on, which is the key of the row that stores the
/// watched version.
pub fn subject(op: &pb::AwaitChange) -> Vec<u8> {
    match op.lease {
        0 if op.name.is_empty() => schema::keys_version_key(InodeId(op.directory)),
        0 => schema::named_key(InodeId(op.directory), &op.name),
        lease => schema::lease_key(lease),
    }
}

/// Returns how long the leader should park a read that produced `reply`. When that time is up or the subject
/// changes, the leader reads again and replies.
pub fn keeps(op: &pb::AwaitChange, reply: &Reply) -> Option<Duration> {
    let is_same = matches!(reply, Reply::AwaitChange(reply) if reply.version == op.seen);
    (is_same && op.wait_ms > 0).then(|| op.kept_for())
}

pub(crate) fn changes(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::AwaitChange,
) -> Result<pb::AwaitChangeReply, OpError> {
    if op.lease != 0 {
        return locks::news(view, op.lease, op.seen);
    }
    let version = keys::version(shard, view, op.directory, &op.name)?;
    Ok(pb::AwaitChangeReply { version, ..Default::default() })
}

pub(crate) fn take(context: &mut ApplyContext<'_, '_>, op: pb::TakeLease) -> Answer {
    let pb::TakeLease { lifetime_ms, holder, lingers, token } = op;
    if holder.len() > HOLDER_BYTES_MAX {
        return Err(ShardError::NameTooLong.with("holder of a lease").into());
    }
    context.begin_lease(pb::LeaseRow { lifetime_ms, holder, lingers, token, ..Default::default() })
}

pub(crate) fn renew(context: &mut ApplyContext<'_, '_>, op: &pb::RenewLease) -> Answer {
    let row = living(&*context.tx, op.lease)?;
    context.extend_lease(op.lease, pb::LeaseRow { renewals: row.renewals + 1, ..row })
}

pub(crate) fn end(context: &mut ApplyContext<'_, '_>, op: &pb::EndLease) -> Answer {
    let row = living(&*context.tx, op.lease)?;
    if row.directory != 0 {
        context.store_key(InodeId(row.directory), &row.name, None)?;
    }
    context.free_locks(op.lease)?;
    context.delete_lease(op.lease)?;
    done()
}

/// Ends a lease whose timer has run out, unless a renewal has been logged since (LE-1). The lease must also
/// be past its end time, because its locks must next be granted later than the `not_after` of every
/// publication under this lease (LE-2).
pub(crate) fn expire(context: &mut ApplyContext<'_, '_>, op: &pb::ExpireLease) -> Answer {
    let row = living(&*context.tx, op.lease)?;
    if row.renewals != op.renewals || context.time.0 <= row.ends_at {
        return Err(ShardError::Changed.into());
    }
    end(context, &pb::EndLease { lease: op.lease })
}

/// Loads the row of a lease that is not a reader lease.
pub(crate) fn living(view: &dyn Table, lease: u64) -> Result<pb::LeaseRow, OpError> {
    let row: Option<pb::LeaseRow> = schema::get(view, &schema::lease_key(lease))?;
    row.filter(|row| row.reader_token == 0).ok_or_else(|| ShardError::LeaseEnded.into())
}

/// Loads a row that must exist because another row refers to it.
fn named<R: eggs_proto::Message>(view: &dyn Table, key: &[u8]) -> Result<R, TableError> {
    schema::get(view, key)?.ok_or_else(|| TableError(format!("row {} is missing", key.escape_ascii())))
}

fn lifetime(row: &pb::LeaseRow) -> Duration {
    Duration::from_millis(row.lifetime_ms.into())
}

/// Refuses a `count` above `most`.
fn bounded(count: u32, most: u32, what: &str) -> Result<(), pb::Error> {
    if count > most {
        return Err(ShardError::TooMany.with(format_args!("more than {most} {what}")));
    }
    Ok(())
}

impl ApplyContext<'_, '_> {
    /// Refuses a publication whose lease may have ended (LE-2). The lease may be on any shard.
    pub fn check_fence(&self, not_after: u64) -> Result<(), ShardError> {
        if not_after != 0 && self.time.0 > not_after { Err(ShardError::Fenced) } else { Ok(()) }
    }

    /// Creates a lease whose id is the current instant.
    fn begin_lease(&mut self, row: pb::LeaseRow) -> Answer {
        if !(LEASE_MIN..=LEASE_MAX).contains(&lifetime(&row)) {
            return Err(ShardError::Malformed.with("lifetime of a lease").into());
        }
        bounded(self.meta().leases + 1, LEASES_MAX, "leases on one shard")?;
        self.change_meta().leases += 1;
        let user_id = self.reach.as_ref().map_or(0, |reach| reach.id);
        self.extend_lease(self.time.0, pb::LeaseRow { user: self.user, user_id, ..row })
    }

    /// Ties a lease to the grant under which it acquires something in `subject`, a directory or a file
    /// identity, so that the lease ends with that grant (AR-4). If the grant is unknown, the lease ends when
    /// any grant of its user ends.
    pub fn bind_lease(&mut self, lease: u64, subject: u64) -> Result<(), TableError> {
        let mut row: pb::LeaseRow = named(&*self.tx, &schema::lease_key(lease))?;
        if row.user_id == 0 {
            return Ok(());
        }
        let area =
            self.reach.as_ref().map_or(Ok(None), |reach| rights::area_of(&*self.tx, reach, subject))?;
        match area {
            Some(area) if row.areas.contains(&area) => return Ok(()),
            Some(area) => row.areas.push(area),
            None => row = pb::LeaseRow { user: self.user, user_id: 0, areas: Vec::new(), ..row },
        }
        self.put(schema::lease_key(lease), &row)
    }

    fn extend_lease(&mut self, lease: u64, mut row: pb::LeaseRow) -> Answer {
        row.ends_at = self.time.saturating_add(lifetime(&row)).0;
        self.put(schema::lease_key(lease), &row)?;
        self.effects.push(Effect::Renewed { lease, renewals: row.renewals, lifetime: lifetime(&row) });
        Ok(pb::write_result::Result::Lease(pb::LeaseReply { lease, ends_at: row.ends_at }))
    }

    fn delete_lease(&mut self, lease: u64) -> Result<(), TableError> {
        self.change_meta().leases -= 1;
        self.effects.extend([Effect::Ended { lease }, Effect::Changed(schema::lease_key(lease))]);
        self.tx.delete(schema::lease_key(lease))
    }
}
