//! Ties logins and invitations to the cluster secret under which they were created (RG-27).
//!
//! Operators replace the secret when it may have leaked. With the old secret, an attacker could have created
//! a login or an invitation, and either would reveal the new secret. The registry therefore identifies a
//! login's secret, and an invitation's number, by a hash that also depends on the cluster's certificate
//! authority. The authority is derived from the cluster secret.

use bytes::Bytes;
use eggs_proto::pb::GetAccessKey;
use eggs_proto::pb::registry_request::Op;

use crate::validate::{HASH_BYTES, SHOWN_SECRET_BYTES_MAX};

/// Binds a request that creates or presents a login or an invitation to the cluster's `authority`. Call this
/// once per request, before the registry processes it.
pub fn bind_to_secret(op: &mut Op, authority: &[u8; 32]) {
    match op {
        Op::AddUser(op) => bind_hash(&mut op.secret_hash, authority),
        Op::RenewUser(op) => bind_hash(&mut op.secret_hash, authority),
        Op::Invite(op) => bind_hash(&mut op.number_hash, authority),
        Op::GetPass(op) | Op::GetAccessKey(GetAccessKey { login: Some(op), .. }) => {
            bind_shown(&mut op.secret, authority);
        }
        Op::Join(op) => bind_shown(&mut op.number, authority),
        _ => {}
    }
}

/// Returns the value that the registry uses in place of the secret or number with this hash.
fn bound(hash: &[u8], authority: &[u8; 32]) -> blake3::Hash {
    blake3::keyed_hash(authority, hash)
}

/// Binds a presented login secret or invitation number to the cluster's certificate authority. A value that
/// is too long is left unchanged, so that the registry refuses it.
fn bind_shown(shown: &mut Bytes, authority: &[u8; 32]) {
    if shown.len() <= SHOWN_SECRET_BYTES_MAX {
        let bound = bound(blake3::hash(shown).as_bytes(), authority);
        *shown = Bytes::copy_from_slice(bound.as_bytes());
    }
}

/// Replaces the hash of a value that will be presented later with the hash of what [`bind_shown`] will turn
/// that value into. A malformed hash is left unchanged, so that the registry refuses it.
fn bind_hash(hash: &mut Bytes, authority: &[u8; 32]) {
    if hash.len() == HASH_BYTES {
        let bound = bound(hash, authority);
        *hash = Bytes::copy_from_slice(blake3::hash(bound.as_bytes()).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use eggs_machine::MemoryTable;
    use eggs_proto::{RegistryError, ServiceError, Time, pb};
    use pb::registry_command::Command;

    use super::*;
    use crate::access::tests::upgraded_cluster;
    use crate::health::{Health, Step};
    use crate::invitations::let_in;
    use crate::machine::tests::{apply, code};
    use crate::users::{authority, get_pass};

    const OLD: [u8; 32] = [1; 32];
    const NEW: [u8; 32] = [2; 32];
    const SHOWN: &[u8] = b"the secret of a login, or the number of an invitation";

    /// Sends a request to a registry whose cluster has this authority. Returns the error code, or 0.
    fn ask(table: &mut MemoryTable, authority: &[u8; 32], mut op: Op) -> u32 {
        bind_to_secret(&mut op, authority);
        let step = match &op {
            Op::GetPass(op) => return get_pass(table, op).unwrap().err().map_or(0, |error| error.code),
            Op::Join(op) => let_in(table, op, Time(4)),
            op => Health::new(Time(0), Duration::ZERO).request(table, op, Time(4)),
        };
        match step.unwrap() {
            Step::Answer(reply) => code(&reply),
            Step::Log(command) => code(&apply(table, 4, command.command.unwrap())),
        }
    }

    fn hash(shown: &[u8]) -> Bytes {
        Bytes::copy_from_slice(blake3::hash(shown).as_bytes())
    }

    fn eve(secret_hash: Bytes) -> pb::AddUser {
        pb::AddUser {
            name: "eve".to_owned(),
            role: pb::UserRole::Admin.into(),
            secret_hash,
            ..Default::default()
        }
    }

    /// Builds requests that present `shown` as a login and as an invitation.
    fn show(shown: &[u8]) -> [Op; 2] {
        let shown = Bytes::copy_from_slice(shown);
        let login = pb::GetPass { name: "eve".to_owned(), secret: shown.clone() };
        [Op::GetPass(login), Op::Join(pb::Join { number: shown })]
    }

    /// RG-27.
    #[test]
    fn replacing_the_cluster_secret_invalidates_logins_and_invitations() {
        let mut table = upgraded_cluster();
        assert_eq!(ask(&mut table, &OLD, Op::AddUser(eve(hash(SHOWN)))), 0);
        assert_eq!(ask(&mut table, &OLD, Op::Invite(pb::Invite { number_hash: hash(SHOWN) })), 0);
        for op in show(SHOWN) {
            assert_eq!(ask(&mut table, &NEW, op.clone()), RegistryError::Unauthorized.code(), "{op:?}");
            assert_eq!(ask(&mut table, &OLD, op.clone()), 0, "{op:?}");
        }
    }

    #[test]
    fn logins_and_invitations_not_tied_to_the_cluster_secret_are_refused() {
        let mut table = upgraded_cluster();
        assert_eq!(apply(&mut table, 3, Command::AddUser(eve(hash(SHOWN)))), authority());
        let invite = pb::Invite { number_hash: hash(SHOWN) };
        assert_eq!(apply(&mut table, 3, Command::Invite(invite)), authority());
        for op in show(SHOWN) {
            assert_eq!(ask(&mut table, &NEW, op.clone()), RegistryError::Unauthorized.code(), "{op:?}");
        }
    }

    /// RG-6.
    #[test]
    fn logins_and_invitations_of_invalid_length_are_refused() {
        let mut table = upgraded_cluster();
        for length in [0, 31, 33] {
            let hash = Bytes::from(vec![1_u8; length]);
            for op in [Op::AddUser(eve(hash.clone())), Op::Invite(pb::Invite { number_hash: hash })] {
                assert_eq!(ask(&mut table, &NEW, op.clone()), RegistryError::Malformed.code(), "{op:?}");
            }
        }
        let long = [1_u8; SHOWN_SECRET_BYTES_MAX + 1];
        assert_eq!(ask(&mut table, &NEW, Op::AddUser(eve(hash(&long)))), 0);
        assert_eq!(ask(&mut table, &NEW, Op::Invite(pb::Invite { number_hash: hash(&long) })), 0);
        for op in show(&long) {
            assert_eq!(ask(&mut table, &NEW, op.clone()), RegistryError::Unauthorized.code(), "{op:?}");
        }
    }
}
