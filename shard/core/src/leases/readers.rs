//! The rows of reader leases (ADR 0063).
//!
//! A row only tells a new leader which readers to wait for. Renewals and read delegations are kept in the
//! leader's memory ([`crate::shared_holds`]). The operations for other leases treat a reader lease as ended,
//! so only its token or the leader can end it.

use eggs_machine::Table;
use eggs_proto::lease::{HOLDER_BYTES_MAX, READER_LEASES_MAX};
use eggs_proto::{ServiceError, ShardError, pb};

use super::{Effect, bounded};
use crate::context::{Answer, ApplyContext, OpError, done};
use crate::schema;

pub(crate) fn take(context: &mut ApplyContext<'_, '_>, op: pb::TakeReaderLease) -> Answer {
    let pb::TakeReaderLease { token, holder } = op;
    if holder.len() > HOLDER_BYTES_MAX {
        return Err(ShardError::NameTooLong.with("holder of a lease").into());
    }
    if token == 0 {
        return Err(ShardError::Malformed.with("a reader's lease without a token").into());
    }
    bounded(context.meta().reader_leases + 1, READER_LEASES_MAX, "readers on one shard")?;
    context.change_meta().reader_leases += 1;
    let lease = context.time.0;
    let user = context.user;
    let row = pb::LeaseRow { holder, user, reader_token: token, ..Default::default() };
    context.put(schema::lease_key(lease), &row)?;
    context.effects.push(Effect::ReaderBegan { lease, token, user });
    Ok(pb::write_result::Result::Lease(pb::LeaseReply { lease, ends_at: 0 }))
}

pub(crate) fn end(context: &mut ApplyContext<'_, '_>, op: &pb::EndReaderLease) -> Answer {
    let pb::Reader { lease, token } = op.reader.unwrap_or_default();
    if token_of(&*context.tx, lease)? != token {
        return Err(ShardError::LeaseEnded.into());
    }
    expire(context, &pb::ExpireReaderLease { lease })
}

pub(crate) fn expire(context: &mut ApplyContext<'_, '_>, op: &pb::ExpireReaderLease) -> Answer {
    token_of(&*context.tx, op.lease)?;
    context.change_meta().reader_leases -= 1;
    context.effects.push(Effect::ReaderEnded { lease: op.lease });
    context.tx.delete(schema::lease_key(op.lease))?;
    done()
}

/// Returns the token of a reader lease. Fails if the lease has ended or is not a reader lease.
fn token_of(view: &dyn Table, lease: u64) -> Result<u64, OpError> {
    let row: Option<pb::LeaseRow> = schema::get(view, &schema::lease_key(lease))?;
    let token = row.map(|row| row.reader_token).filter(|&token| token != 0);
    token.ok_or_else(|| ShardError::LeaseEnded.into())
}
