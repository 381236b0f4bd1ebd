//! The rows of readers' leases (ADR 0063).
//!
//! A row only tells a new leader whom to wait for. Renewals and holds are in the leader's memory
//! ([`crate::shared_holds`]). To the operations of other leases a reader's lease has ended, so nothing ends
//! it but its token and the leader.

use eggs_machine::Table;
use eggs_proto::lease::{HOLDER_BYTES_MAX, READER_LEASES_MAX};
use eggs_proto::{ServiceError, ShardError, pb};

use super::{Effect, bounded};
use crate::context::{Answer, Context, Stop, done};
use crate::schema;

pub(crate) fn take(context: &mut Context<'_, '_>, op: pb::TakeReaderLease) -> Answer {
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

pub(crate) fn end(context: &mut Context<'_, '_>, op: &pb::EndReaderLease) -> Answer {
    let pb::Reader { lease, token } = op.reader.unwrap_or_default();
    if token_of(&*context.tx, lease)? != token {
        return Err(ShardError::LeaseEnded.into());
    }
    expire(context, &pb::ExpireReaderLease { lease })
}

pub(crate) fn expire(context: &mut Context<'_, '_>, op: &pb::ExpireReaderLease) -> Answer {
    token_of(&*context.tx, op.lease)?;
    context.change_meta().reader_leases -= 1;
    context.effects.push(Effect::ReaderEnded { lease: op.lease });
    context.tx.delete(schema::lease_key(op.lease))?;
    done()
}

/// Refuses a lease that has ended, or is not a reader's.
fn token_of(view: &dyn Table, lease: u64) -> Result<u64, Stop> {
    let row: Option<pb::LeaseRow> = schema::get(view, &schema::lease_key(lease))?;
    let token = row.map(|row| row.reader_token).filter(|&token| token != 0);
    token.ok_or_else(|| ShardError::LeaseEnded.into())
}
