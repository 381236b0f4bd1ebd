//! Access tokens (passes), which identify the sender of a request, and which every daemon of the cluster can
//! verify without contacting another one.
//!
//! The format is `NAME:ROLE:NUMBER:EPOCH:MAC`. The MAC is a keyed BLAKE3 hash of the text before it, with a
//! key derived from the cluster secret. If the user has grants, they come before the MAC, as in `:0r,7w,9a`:
//! each is an access area and the first letter of a role. Daemons running 0.2.0 refuse such a pass, as well
//! as one with the role `none`.
//!
//! From feature level 4 on, `~ID~WAYS~OWNER~LOWERED` follows the name:
//! `ann~3~8000000000000000,8000000000000101~1000.100~0`. Block services of 0.3.0 may still be running then.
//! They treat all of that as the name, and accept the pass.
//!
//! A pass expires by the counter [`Access::epoch`], not by a clock (WI-10).

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

use crate::access::{Caller, Role};
use crate::mac::{self, Key, Mac};
use crate::pb::{Access, Grant, Owner, UserRole};

/// The key-derivation context for the key that signs access tokens (passes).
const PURPOSE: &str = "EggsFS 2026-12-22 passes of users";
/// Number of epochs for which an access token (pass) is valid, including the current one.
pub const EPOCHS_GOOD: u64 = 4;
const ROLES: [Role; 5] = [Role::Stranger, Role::Reader, Role::Writer, Role::Admin, Role::Daemon];
const LETTERS: [(UserRole, char); 3] =
    [(UserRole::Reader, 'r'), (UserRole::Writer, 'w'), (UserRole::Admin, 'a')];

/// Derives the key that signs access tokens (passes) from the cluster secret.
pub fn key(secret: &[u8; 32]) -> Key {
    blake3::derive_key(PURPOSE, secret)
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pass {
    /// The user's name, valid according to [`user_name`](crate::names::user_name).
    pub name: String,
    /// The user's role in the cluster, or [`Role::Stranger`] if the user has none.
    pub role: Role,
    /// The user's number.
    pub number: u64,
    pub epoch: u64,
    pub grants: Vec<Grant>,
    /// The user's id, as in [`UserRow`](crate::pb::UserRow), or 0 below feature level 4. If it is 0, this
    /// field and the following ones are not signed, since daemons running 0.3.0 would treat them as part of
    /// the name.
    pub id: u64,
    /// The current and former ancestor directories of the user's access areas, in ascending order. Empty if
    /// the user may read everything.
    pub ways: Vec<u64>,
    pub owner: Option<Owner>,
    /// Whether the access token has fewer rights than its user's login would get. Such a token cannot create
    /// keys, links or grants.
    pub is_lowered: bool,
}

impl Pass {
    /// Returns the access token (pass) for a daemon, or anyone else who has the cluster secret. Like the
    /// secret, it never expires.
    pub fn of_daemon() -> Pass {
        Pass { name: "daemon".to_owned(), role: Role::Daemon, epoch: u64::MAX, ..Pass::default() }
    }

    pub fn sign(&self, key: &Key) -> String {
        let Pass { name, role, number, epoch, grants, .. } = self;
        let grants = grants.iter().filter_map(write_grant).collect::<Vec<_>>().join(",");
        let colon = if grants.is_empty() { "" } else { ":" };
        let signed = format!("{name}{}:{}:{number}:{epoch}{colon}{grants}", self.tail(), role_name(*role));
        let mac = HEXLOWER.encode(&seal(key, &signed));
        format!("{signed}:{mac}")
    }

    /// Returns the `~ID~WAYS~OWNER~LOWERED` text that follows the user's name in an access token.
    fn tail(&self) -> String {
        if self.id == 0 {
            return String::new();
        }
        let ways = self.ways.iter().map(|directory| format!("{directory:x}")).collect::<Vec<_>>().join(",");
        let owner = self.owner.map(|Owner { uid, gid }| format!("{uid}.{gid}")).unwrap_or_default();
        format!("~{}~{ways}~{owner}~{}", self.id, u8::from(self.is_lowered))
    }

    /// Parses the fields that [`tail`](Self::tail) writes, and adds them to this access token.
    fn with_tail(self, parts: &[&str]) -> Option<Pass> {
        let &[id, ways, owner, lowered] = parts else { return parts.is_empty().then_some(self) };
        let ways = ways.split_terminator(',').map(|directory| u64::from_str_radix(directory, 16).ok());
        let owner = match owner.split_once('.') {
            Some((uid, gid)) => Some(Owner { uid: uid.parse().ok()?, gid: gid.parse().ok()? }),
            None => None,
        };
        let ways = ways.collect::<Option<_>>()?;
        Some(Pass { id: id.parse().ok()?, ways, owner, is_lowered: lowered != "0", ..self })
    }

    /// Parses and verifies an access token (pass). Returns `None` unless a daemon of the cluster has signed
    /// it.
    pub fn open(text: &str, key: &Key) -> Option<Pass> {
        let (signed, shown) = text.rsplit_once(':')?;
        let shown = HEXLOWER_PERMISSIVE.decode(shown.as_bytes()).ok()?;
        if !mac::matches(&seal(key, signed), &shown) {
            return None;
        }
        let mut parts = signed.split(':');
        let mut head = parts.next()?.split('~');
        let name = head.next()?.to_owned();
        let role = parts.next()?;
        let role = ROLES.into_iter().find(|known| role_name(*known) == role)?;
        let number = parts.next()?.parse().ok()?;
        let epoch = parts.next()?.parse().ok()?;
        let grants = parts.next().into_iter().flat_map(|grants| grants.split(','));
        let grants = grants.map(read_grant).collect::<Option<_>>()?;
        let pass = Pass { name, role, number, epoch, grants, ..Pass::default() };
        pass.with_tail(&head.collect::<Vec<_>>()).filter(|_| parts.next().is_none())
    }

    /// Returns the caller of the requests that present this access token.
    pub fn caller(&self) -> Caller {
        Caller::Known {
            name: self.name.as_str().into(),
            role: self.role,
            number: self.number,
            grants: self.grants.as_slice().into(),
            id: self.id,
            ways: self.ways.as_slice().into(),
            is_lowered: self.is_lowered,
        }
    }

    /// Returns the highest role that this access token has in any directory.
    pub fn highest_role(&self) -> Role {
        self.grants.iter().filter_map(|grant| Role::of_user(grant.role())).fold(self.role, Role::max)
    }

    /// Returns this access token with its roles capped at `role`, in the cluster and in every access area.
    #[must_use]
    pub fn at_most(mut self, role: Role) -> Pass {
        self.is_lowered |= self.highest_role() > role;
        self.role = self.role.min(role);
        self.grants.retain_mut(|grant| {
            let limit = Role::of_user(grant.role()).min(Some(role));
            let kept = LETTERS.iter().find(|(known, _)| Role::of_user(*known) == limit);
            kept.map(|(kept, _)| grant.set_role(*kept)).is_some()
        });
        self
    }

    /// Returns whether this access token is still valid.
    pub fn is_good(&self, access: &Access) -> bool {
        self.role == Role::Daemon
            || self.epoch.saturating_add(EPOCHS_GOOD) > access.epoch && !access.removed.contains(&self.number)
    }
}

/// Returns the name of a user's role, as used in access tokens (passes) and in messages.
pub fn role_name(role: Role) -> &'static str {
    if role == Role::Stranger { "none" } else { role.name() }
}

fn write_grant(grant: &Grant) -> Option<String> {
    LETTERS
        .iter()
        .find(|(role, _)| *role == grant.role())
        .map(|(_, letter)| format!("{}{letter}", grant.area))
}

fn read_grant(text: &str) -> Option<Grant> {
    let grant = |(role, letter): (UserRole, char)| {
        Some(Grant { area: text.strip_suffix(letter)?.parse().ok()?, role: role.into() })
    };
    LETTERS.into_iter().find_map(grant)
}

fn seal(key: &Key, signed: &str) -> Mac {
    let mut mac = Mac::default();
    mac.copy_from_slice(&blake3::keyed_hash(key, signed.as_bytes()).as_bytes()[..size_of::<Mac>()]);
    mac
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = [7; 32];

    fn pass() -> Pass {
        Pass { name: "ann".to_owned(), role: Role::Writer, number: 3, epoch: 9, ..Pass::default() }
    }

    fn limited() -> Pass {
        let grants = [(0, UserRole::Reader), (7, UserRole::Writer), (9, UserRole::Admin)];
        let grants = grants.map(|(area, role)| Grant { area, role: role.into() }).to_vec();
        Pass { role: Role::Stranger, grants, ..pass() }
    }

    #[test]
    fn grants_can_be_lowered() {
        let lowered = limited().at_most(Role::Writer);
        assert!(lowered.sign(&KEY).starts_with("ann:none:3:9:0r,7w,9w:"));
        assert_eq!((limited().highest_role(), lowered.highest_role()), (Role::Admin, Role::Writer));
        assert_eq!(limited().at_most(Role::Stranger).grants, []);
        assert_eq!(pass().at_most(Role::Reader).role, Role::Reader);
    }

    #[test]
    fn only_access_tokens_with_an_id_encode_the_level_4_fields() {
        let owner = Some(Owner { uid: 1000, gid: 100 });
        let full = Pass { id: 2, ways: vec![10, 255], owner, ..limited() };
        for (pass, beginning) in [
            (Pass { id: 2, ..pass() }, "ann~2~~~0:writer:3:9:"),
            (full.clone().at_most(Role::Admin), "ann~2~a,ff~1000.100~0:none:3:9:0r,7w,9a:"),
            (full.clone().at_most(Role::Reader), "ann~2~a,ff~1000.100~1:none:3:9:0r,7r,9r:"),
        ] {
            let text = pass.sign(&KEY);
            // Block services of 0.3.0 allow no further part.
            assert_eq!(text.rsplit_once(':').map(|(signed, _)| signed), beginning.strip_suffix(':'));
            assert_eq!(Pass::open(&text, &KEY), Some(pass));
        }
        assert_eq!(Pass { id: 0, ..full }.sign(&KEY), limited().sign(&KEY));
    }

    #[test]
    fn modified_access_token_is_rejected() {
        assert_eq!(Pass::open(&pass().sign(&KEY), &KEY), Some(pass()));
        let text = limited().sign(&KEY);
        assert!(text.starts_with("ann:none:3:9:0r,7w,9a:"), "{text}");
        assert_eq!(Pass::open(&text, &KEY), Some(limited()));
        assert_eq!(Pass::open(&text, &[8; 32]), None);
        for (at, old) in text.char_indices() {
            for new in ['0', '1', ':', 'x', 'é'] {
                let mut other = text.clone();
                other.replace_range(at..at + old.len_utf8(), &new.to_string());
                assert!(old == new || Pass::open(&other, &KEY).is_none(), "{other}");
            }
            assert_eq!(Pass::open(&text[..at], &KEY), None);
        }
    }

    #[test]
    fn access_token_expires_by_epoch_or_when_its_user_is_removed() {
        let good = |epoch, removed: &[u64]| {
            let access = Access { closed: true, epoch, removed: removed.to_vec() };
            (pass().is_good(&access), Pass::of_daemon().is_good(&access))
        };
        assert_eq!(good(9, &[]), (true, true));
        assert_eq!(good(12, &[4]), (true, true));
        assert_eq!(good(13, &[]), (false, true));
        assert_eq!(good(9, &[3]), (false, true));
        // The registry was replaced by one that counts epochs from the beginning, or this daemon has not had
        // a reply from it yet.
        assert_eq!(good(0, &[]), (true, true));
    }

    /// Daemons of different versions check each other's passes.
    #[test]
    fn access_token_encoding_is_stable() {
        assert_eq!(pass().sign(&key(&[1; 32])), GOLDEN);
    }

    const GOLDEN: &str = "ann:writer:3:9:cbe206728cfd80275579e468caac637b";
}
