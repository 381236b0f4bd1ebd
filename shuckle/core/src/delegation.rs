//! Self-service operations that need no cluster admin: users manage their own access keys, and the grants in
//! directories that they administer (RG-42).
//!
//! Self-service can fill only half of each table. The other half is reserved for cluster admins.

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::Table;
use eggs_proto::access::{Caller, Role};
use eggs_proto::limits::GRANTS_MAX;
use eggs_proto::names::{ACCESS_KEY_BYTES, ACCESS_KEY_PREFIX, ANONYMOUS, ANONYMOUS_HISTORY, GROUP_PREFIX};
use eggs_proto::{RegistryError, ServiceError, pb};
use pb::registry_request::Op;

use crate::access_keys::{self, KEYS_MAX};
use crate::grants::{self, ALL_GRANTS_MAX, AREAS_MAX};
use crate::machine::{RequestAbort, founding};
use crate::{schema, user_groups, users};

/// A user that has this many keys cannot create more.
const OWN_KEYS_MAX: usize = 16;
const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

/// Fills in the fields that a caller who is not a cluster admin may not choose.
pub(crate) fn bind(op: &mut Op, caller: &Caller) {
    match op {
        Op::ListAccessKeys(op) if op.user.is_empty() => op.user = caller.name().to_string(),
        Op::AddAccessKey(pb::AddAccessKey { key: Some(key) }) => key.id = own_id(&caller.name(), &key.id),
        _ => {}
    }
}

/// Derives a key id from the user and the requested id. A key's secret is derived from its id, so a user who
/// could choose the id would learn the secret of another user's removed key.
fn own_id(user: &str, asked: &str) -> String {
    let hash =
        blake3::derive_key("EggsFS 2026-12-31 ids of own access keys", format!("{user}:{asked}").as_bytes());
    let digits = hash.into_iter().map(|byte| char::from(BASE32[usize::from(byte) % BASE32.len()]));
    ACCESS_KEY_PREFIX.chars().chain(digits).take(ACCESS_KEY_BYTES).collect()
}

/// Refuses the access key and grant operations that this caller, who is not a cluster admin, may not perform.
pub(crate) fn check(view: &dyn Table, op: &Op, caller: &Caller) -> Result<(), RequestAbort> {
    match op {
        Op::AddAccessKey(op) => check_new_key(view, &op.key.clone().unwrap_or_default(), caller),
        Op::ListAccessKeys(op) => check_own(view, &op.user, caller).map(drop),
        Op::RemoveAccessKey(op) => match access_keys::find(view, &op.id)? {
            key if caller.user() == Some(key.user.as_str()) => check_own(view, &key.user, caller).map(drop),
            _ => Err(access_keys::missing().into()),
        },
        Op::SetGrant(op) => check_grant(view, op, caller),
        _ => Ok(()),
    }
}

/// Returns the caller's row, if the caller is named `name`. The id is compared too, because the caller's
/// access token may have been issued a few seconds before a new user with the same name was added.
fn check_own(view: &dyn Table, name: &str, caller: &Caller) -> Result<pb::UserRow, RequestAbort> {
    let row = if caller.user() == Some(name) { schema::user(view, name)? } else { None };
    let why =
        || format!("managing these access keys needs the role admin, and {} is not an admin", caller.name());
    row.filter(|row| users::id_of(row) == caller.id() && row.role() != pb::UserRole::Gateway)
        .ok_or_else(|| denied(&why()))
}

fn check_new_key(view: &dyn Table, key: &pb::AccessKey, caller: &Caller) -> Result<(), RequestAbort> {
    let user = check_own(view, &key.user, caller)?;
    let asked = pb::Owner { uid: key.uid, gid: key.gid };
    if let Some(own) = user.owner.filter(|own| asked != *own && asked != pb::Owner::default()) {
        return Err(denied(&format!(
            "the keys of {} have the uid {} and the gid {}",
            key.user, own.uid, own.gid
        )));
    }
    let keys = schema::access_keys(view)?;
    let own = keys.iter().filter(|other| other.user == key.user).count();
    if own >= OWN_KEYS_MAX || keys.len() >= KEYS_MAX / 2 {
        return Err(no_room(&format!(
            "{} has {own} access keys and the cluster has {}",
            key.user,
            keys.len()
        )));
    }
    Ok(())
}

fn check_grant(view: &dyn Table, op: &pb::SetGrant, caller: &Caller) -> Result<(), RequestAbort> {
    let area = grants::area_of(view, op.directory)?.map(|area| area.number);
    if caller.role_in(area.as_slice()) < Role::Admin {
        let error = RegistryError::Unauthorized.bare();
        return Err(Caller::refusal_in_area(&caller.name(), error, Role::Admin).into());
    }
    if op.role() == pb::UserRole::None {
        return Ok(());
    }
    if [ANONYMOUS, ANONYMOUS_HISTORY].contains(&op.user.as_str()) {
        // An access key has no role in the cluster, so look up the role of its user.
        let user = caller.user().map(|name| schema::user(view, name)).transpose()?.flatten();
        let is_admin =
            user.is_some_and(|row| users::id_of(&row) == caller.id() && row.role() == pb::UserRole::Admin);
        if is_admin {
            return Ok(());
        }
        return Err(denied("only an admin of the cluster can make a directory public"));
    }
    let held = match op.user.strip_prefix(GROUP_PREFIX) {
        Some(group) => user_groups::find(view, group)?.grants,
        None => users::find(view, &op.user)?.grants,
    };
    if held.iter().any(|grant| Some(grant.area) == area) {
        return Ok(());
    }
    let all = schema::meta(view)?.ok_or_else(founding)?.grants;
    let has_no_area_left = area.is_none() && schema::areas(view)?.len() >= AREAS_MAX / 2;
    if held.len() >= GRANTS_MAX / 2 || all >= ALL_GRANTS_MAX / 2 || has_no_area_left {
        return Err(no_room(&format!("{} has {} grants and the cluster has {all}", op.user, held.len())));
    }
    Ok(())
}

/// Keeps only the grants that the caller may change. `areas` maps the top directory of each access area to
/// all the areas that this directory is in.
pub fn managed_grants(mut all: pb::Grants, caller: &Caller, areas: &BTreeMap<u64, Vec<u64>>) -> pb::Grants {
    all.areas.retain(|area| {
        let listed = areas.get(&area.directory).map_or(&[][..], Vec::as_slice);
        caller.role_in(listed).max(caller.role_in(&[area.number])) >= Role::Admin
    });
    let managed = all.areas.iter().map(|area| area.number).collect::<BTreeSet<_>>();
    all.grants.retain(|held| held.grant.is_some_and(|grant| managed.contains(&grant.area)));
    if all.grants.is_empty() {
        all.set_role(pb::UserRole::Unspecified);
    }
    all
}

fn denied(why: &str) -> RequestAbort {
    pb::Error { message: format!("permission denied: {why}"), ..RegistryError::Unauthorized.bare() }.into()
}

fn no_room(why: &str) -> RequestAbort {
    let message = format!("{why}, and only an admin of the cluster can add more");
    pb::Error { message, ..RegistryError::Malformed.bare() }.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use eggs_machine::MemoryTable;
    use eggs_proto::{InodeId, Time};
    use pb::UserRole;

    use super::*;
    use crate::grants::tests::{directory, grant, pass};
    use crate::health::{Health, Step};
    use crate::limited::in_areas;
    use crate::machine::tests::{apply, code};
    use crate::user_groups::tests::lab;

    /// Returns the code of the error, or 0.
    fn ask(table: &mut MemoryTable, caller: &Caller, mut op: Op) -> u32 {
        if !op.is_open_to(caller) {
            return RegistryError::Unauthorized.code();
        }
        bind(&mut op, caller);
        let mut health = Health::new(Time(0), Duration::ZERO);
        match health.limited_request(table, &op, caller, Time(9), Time(9)).unwrap() {
            Step::Answer(reply) => code(&reply),
            Step::Log(command) => code(&apply(table, 9, command.command.unwrap())),
        }
    }

    /// RG-42.
    #[test]
    fn directory_admin_can_grant_only_within_the_directory() {
        let mut table = lab();
        grant(&mut table, "ann", 1, UserRole::Admin);
        grant(&mut table, "ann", 2, UserRole::Writer);
        let ann = pass(&table, "ann");
        let op = |user: &str, n| {
            let role = UserRole::Reader.into();
            Op::SetGrant(pb::SetGrant {
                user: user.to_owned(),
                directory: directory(n),
                role,
                ..Default::default()
            })
        };
        let denied = RegistryError::Unauthorized.code();
        for (caller, op, expected) in [
            (ann.caller(), op("bob", 1), 0),
            (ann.caller(), op("bob", 0), denied),
            (ann.caller(), op("bob", 2), denied),
            (ann.caller(), op("bob", 3), denied),
            (ann.caller(), op(ANONYMOUS, 1), denied),
            (in_areas(&ann.caller(), &[2]), op("bob", 3), denied),
            (in_areas(&ann.caller(), &[1]), op("bob", 3), 0),
            (eggs_proto::pass::Pass { is_lowered: true, ..ann.clone() }.caller(), op("bob", 1), denied),
        ] {
            assert_eq!(ask(&mut table, &caller, op.clone()), expected, "{op:?}");
        }
        let inside = in_areas(&ann.caller(), &[1]);
        let further = (10..99).take_while(|&n| ask(&mut table, &inside, op("bob", n)) == 0).count();
        assert_eq!(further + 2, GRANTS_MAX / 2);
    }

    /// RG-42.
    #[test]
    fn users_manage_only_their_own_keys() {
        let mut table = lab();
        let [ann, bob] = ["ann", "bob"].map(|name| pass(&table, name).caller());
        let add = |user: &str, n: usize| {
            let root = InodeId::ROOT.0;
            let key = pb::AccessKey { id: n.to_string(), user: user.to_owned(), root, ..Default::default() };
            Op::AddAccessKey(pb::AddAccessKey { key: Some(key) })
        };
        let denied = RegistryError::Unauthorized.code();
        assert_eq!(ask(&mut table, &bob, add("ann", 0)), denied);
        assert_eq!((0..99).take_while(|&n| ask(&mut table, &ann, add("ann", n)) == 0).count(), OWN_KEYS_MAX);
        assert_eq!(ask(&mut table, &bob, add("bob", 0)), 0, "the same request gives another id");
        assert_eq!(
            ask(&mut table, &bob, Op::ListAccessKeys(pb::ListAccessKeys { user: "ann".into() })),
            denied
        );
        let remove = || Op::RemoveAccessKey(pb::RemoveAccessKey { id: own_id("ann", "0") });
        assert_eq!(ask(&mut table, &bob, remove()), RegistryError::NotFound.code());
        assert_eq!(ask(&mut table, &ann, remove()), 0);
    }
}
