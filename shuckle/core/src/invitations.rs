//! Invitations: secret numbers with which new hosts obtain the cluster secret (RG-26).
//!
//! A row stores only the hash of its number. The row is kept until the invitation expires, even after use, so
//! that a late retry of either the invite or the join request still finds it.

use eggs_machine::{ByRef, Table, TableError, Tx};
use eggs_proto::limits::{INVITATION_TTL, INVITATIONS_MAX};
use eggs_proto::{Message, RegistryError, ServiceError, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::machine::RequestAbort;
use crate::users::authority;
use crate::{schema, validate};

pub(crate) fn invite(tx: &mut Tx<'_>, time: Time, op: &pb::Invite) -> Result<Reply, RequestAbort> {
    validate::invite(op)?;
    let (over, known): (Vec<_>, Vec<_>) =
        schema::invitations(tx)?.into_iter().partition(|(_, row)| row.until <= time.0);
    if known.iter().any(|(number_hash, _)| number_hash[..] == op.number_hash[..]) {
        // The request was repeated.
        return Ok(authority());
    }
    let mut gone: Vec<[u8; 32]> = over.into_iter().map(|(number_hash, _)| number_hash).collect();
    if known.len() >= INVITATIONS_MAX {
        // Evict the oldest used invitation.
        let oldest = known.iter().filter(|(_, row)| row.used).min_by_key(|(_, row)| row.until);
        let (oldest, _) = oldest.ok_or_else(|| {
            let message = format!("{INVITATIONS_MAX} invitations were not used yet: use those, or wait");
            pb::Error { message, ..RegistryError::Malformed.bare() }
        })?;
        gone.push(*oldest);
    }
    for number_hash in gone {
        tx.delete(schema::invitation_key(&number_hash))?;
    }
    let row = pb::InvitationRow { until: time.saturating_add(INVITATION_TTL).0, used: false };
    tx.put(schema::invitation_key(&op.number_hash), row.encode_to_vec())?;
    Ok(authority())
}

/// Decides whether to admit a host that presents an invitation number. Expiry is checked against `time`,
/// which is the log's time, not the heartbeat clock.
///
/// # Errors
/// If the table cannot be read.
pub fn let_in<T: Table + ?Sized>(view: &T, op: &pb::Join, time: Time) -> Result<Step, TableError> {
    let view: &dyn Table = &ByRef(view);
    request(view, op, time).or_else(|stop| stop.reply().map(Step::Answer))
}

/// Refuses an invalid number before anything is logged, so that unauthenticated callers cannot fill the log.
pub(crate) fn request(view: &dyn Table, op: &pb::Join, time: Time) -> Result<Step, RequestAbort> {
    if op.number.len() > validate::SHOWN_SECRET_BYTES_MAX {
        return Err(refusal().into());
    }
    let row = schema::invitation(view, blake3::hash(&op.number).as_bytes())?;
    let is_good = row.is_some_and(|row| !row.used && time.0 < row.until);
    if is_good { Ok(log(Command::Join(op.clone()))) } else { Err(refusal().into()) }
}

/// Marks the invitation as used. The service adds the secret to the reply.
pub(crate) fn join(tx: &mut Tx<'_>, time: Time, op: &pb::Join) -> Result<Reply, RequestAbort> {
    let number_hash = blake3::hash(&op.number);
    let row = schema::invitation(tx, number_hash.as_bytes())?;
    let row = row.filter(|row| !row.used && time.0 < row.until).ok_or_else(refusal)?;
    let used = pb::InvitationRow { used: true, ..row };
    tx.put(schema::invitation_key(number_hash.as_bytes()), used.encode_to_vec())?;
    Ok(Reply::Join(pb::JoinReply::default()))
}

/// Returns an error that does not reveal whether the number ever existed.
fn refusal() -> pb::Error {
    let message = "permission denied: this invitation was used, or is too old: ask for a new one \
                   (`eggsctl host invite`)"
        .to_owned();
    pb::Error { message, ..RegistryError::Unauthorized.bare() }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use eggs_machine::MemoryTable;

    use super::*;
    use crate::access::tests::upgraded_cluster;
    use crate::machine::tests::{apply, code};

    const HOUR: u64 = 3600 * 1_000_000_000;

    fn invite(number: u64) -> Command {
        let number_hash = Bytes::copy_from_slice(blake3::hash(&number.to_le_bytes()).as_bytes());
        Command::Invite(pb::Invite { number_hash })
    }

    fn join(table: &mut MemoryTable, time: u64, number: u64) -> bool {
        let op = pb::Join { number: Bytes::copy_from_slice(&number.to_le_bytes()) };
        match request(table, &op, Time(time)) {
            Ok(_) => matches!(apply(table, time, Command::Join(op)), Reply::Join(_)),
            Err(stop) => {
                assert_eq!(stop.reply().unwrap(), Reply::Error(refusal()));
                assert_eq!(apply(table, time, Command::Join(op)), Reply::Error(refusal()), "the same words");
                false
            }
        }
    }

    /// RG-26.
    #[test]
    fn invitation_admits_one_host_within_an_hour() {
        let mut table = upgraded_cluster();
        assert!(!join(&mut table, 3, 7));
        assert_eq!(apply(&mut table, 10, invite(7)), authority());
        assert!(!join(&mut table, 11, 8));
        assert!(join(&mut table, 11, 7));
        assert!(!join(&mut table, 12, 7), "it was used");
        assert_eq!(apply(&mut table, 13, invite(7)), authority());
        assert!(!join(&mut table, 14, 7), "the repetition of the invitation was late");
        apply(&mut table, 20, invite(8));
        assert!(!join(&mut table, 20 + HOUR, 8), "it is too old");
        let late = pb::Join { number: Bytes::copy_from_slice(&8_u64.to_le_bytes()) };
        assert!(matches!(let_in(&table, &late, Time(19 + HOUR)), Ok(Step::Log(_))));
        let refused = Step::Answer(Reply::Error(refusal()));
        assert_eq!(let_in(&table, &late, Time(20 + HOUR)).unwrap(), refused, "nothing is logged");
        apply(&mut table, 21 + HOUR, invite(9));
        assert_eq!(schema::invitations(&table).unwrap().len(), 1, "those that are over are forgotten");
    }

    #[test]
    fn only_used_invitations_are_evicted() {
        let mut table = upgraded_cluster();
        let most = INVITATIONS_MAX as u64;
        for number in 0..most {
            assert_eq!(code(&apply(&mut table, 10 + number, invite(number))), 0);
        }
        let before = table.clone();
        assert_eq!(code(&apply(&mut table, 500, invite(most))), RegistryError::Malformed.code(), "RG-6");
        assert_eq!(table, before, "RG-2");
        assert!(join(&mut table, 501, 5));
        assert_eq!(apply(&mut table, 502, invite(most)), authority());
        assert_eq!(schema::invitations(&table).unwrap().len(), INVITATIONS_MAX);
        assert!(join(&mut table, 503, most) && !join(&mut table, 504, 5));
    }
}
