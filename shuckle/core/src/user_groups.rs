//! Groups of users (RG-40).
//!
//! Only the registry knows groups. A group's row has its grants, a user's row names the user's groups, and an
//! access token has the grants of the user and of all those groups.

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{LEVEL_0_4_0, PASS_GRANTS_MAX};
use eggs_proto::{Message, RegistryError, ServiceError, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::machine::{RequestAbort, conflict};
use crate::{access, grants, level, schema, users, validate};

/// Maximum number of groups. `MEMBERSHIPS_MAX` limits the members of all groups together. All of them must
/// fit in one reply.
const GROUPS_MAX: usize = 1024;
const MEMBERSHIPS_MAX: usize = 40_000;
/// Maximum number of groups per user. Issuing an access token reads the rows of all the user's groups.
const GROUPS_OF_USER_MAX: usize = 32;
/// Maximum number of users that one request adds or removes.
const CHANGED_MAX: usize = 1024;

/// Checks a request to change a group.
pub(crate) fn request(view: &dyn Table, op: &pb::ChangeUserGroup) -> Result<Step, RequestAbort> {
    level::reached(view, LEVEL_0_4_0, "groups are")?;
    check(op)?;
    Ok(log(Command::ChangeUserGroup(op.clone())))
}

fn check(op: &pb::ChangeUserGroup) -> Result<(), pb::Error> {
    let changes = [!op.add.is_empty(), !op.remove.is_empty(), op.deletes];
    if changes.into_iter().filter(|is_asked| *is_asked).count() > 1 {
        return Err(
            RegistryError::Malformed.with("a request adds members, removes some, or deletes the group")
        );
    }
    if op.add.len() + op.remove.len() > CHANGED_MAX {
        return Err(RegistryError::Malformed.with(format_args!("more than {CHANGED_MAX} users")));
    }
    [&op.name].into_iter().chain(&op.add).chain(&op.remove).try_for_each(|name| validate::user_name(name))
}

pub(crate) fn change(tx: &mut Tx<'_>, op: &pb::ChangeUserGroup) -> Result<Reply, RequestAbort> {
    let mut meta = level::meta_at_level_0_4_0(tx)?;
    check(op)?;
    if op.remove.is_empty() && !op.deletes {
        join(tx, &op.name, &op.add)?;
        return access::put(tx, &meta);
    }
    let group = find(tx, &op.name)?;
    let mut leaving = members(tx, &op.name)?;
    if let Some(name) = op.remove.iter().find(|name| !leaving.contains_key(*name)) {
        let message = format!("{name} is not in the group {}", op.name);
        return Err(pb::Error { message, ..RegistryError::NotFound.bare() }.into());
    }
    leaving.retain(|name, _| op.deletes || op.remove.contains(name));
    for (name, mut user) in leaving {
        user.groups.retain(|its| *its != op.name);
        renumber_if_lost(tx, &mut meta, &mut user, &group.grants)?;
        tx.put(schema::user_key(&name), user.encode_to_vec())?;
    }
    if op.deletes {
        grants::release(tx, &mut meta, &group.grants)?;
        tx.delete(schema::user_group_key(&op.name))?;
    }
    access::put(tx, &meta)
}

/// Adds either all of these users or none (RG-2). Creates the group if it does not exist.
fn join(tx: &mut Tx<'_>, name: &str, names: &[String]) -> Result<(), RequestAbort> {
    let stored = schema::user_group(tx, name)?;
    if stored.is_none() && schema::user_groups(tx)?.len() >= GROUPS_MAX {
        return Err(full(&format!("there are {GROUPS_MAX} groups")));
    }
    let group = stored.unwrap_or_else(|| pb::UserGroup { name: name.to_owned(), ..Default::default() });
    let mut joined = Vec::new();
    for member in BTreeSet::from_iter(names) {
        let mut user = users::with_rights(tx, member)?;
        // The anonymous user must not join a group, or a directory's admin could make the directory public
        // with a grant to that group.
        if user.secret_hash.is_empty() {
            return Err(conflict(format!("{member} stands for unsigned requests, and joins no group")).into());
        }
        let Err(place) = user.groups.binary_search(&group.name) else { continue };
        if user.groups.len() >= GROUPS_OF_USER_MAX {
            return Err(full(&format!("{member} is in {GROUPS_OF_USER_MAX} groups")));
        }
        if highest(grants_of(tx, &user)?.iter().chain(&group.grants)).len() > PASS_GRANTS_MAX {
            return Err(too_many_areas(member));
        }
        user.groups.insert(place, group.name.clone());
        joined.push((member, user));
    }
    let memberships: usize = schema::users(tx)?.iter().map(|(_, user)| user.groups.len()).sum();
    if memberships + joined.len() > MEMBERSHIPS_MAX {
        return Err(full(&format!("all groups together have {memberships} members")));
    }
    for (member, user) in joined {
        tx.put(schema::user_key(member), user.encode_to_vec())?;
    }
    Ok(tx.put(schema::user_group_key(name), group.encode_to_vec())?)
}

/// Sets or revokes a group's grant.
pub(crate) fn set_grant(
    tx: &mut Tx<'_>,
    meta: &mut pb::RegistryMetaRow,
    name: &str,
    op: &pb::SetGrant,
) -> Result<(), RequestAbort> {
    let mut group = find(tx, name)?;
    let members = members(tx, name)?;
    let area = grants::area_of(tx, op.directory)?.map(|area| area.number);
    for (member, user) in &members {
        check_pass_room(tx, member, user, area, op.role())?;
    }
    let old = grants::change(tx, meta, &mut group.grants, op)?;
    tx.put(schema::user_group_key(name), group.encode_to_vec())?;
    for (member, mut user) in members {
        if renumber_if_lost(tx, meta, &mut user, old.as_slice())? {
            tx.put(schema::user_key(&member), user.encode_to_vec())?;
        }
    }
    Ok(())
}

/// Refuses a grant that would not fit into a user's access token. `area` is `None` if the grant creates a new
/// access area.
pub(crate) fn check_pass_room(
    view: &dyn Table,
    name: &str,
    user: &pb::UserRow,
    area: Option<u64>,
    role: pb::UserRole,
) -> Result<(), RequestAbort> {
    let grants = grants_of(view, user)?;
    let is_further = role != pb::UserRole::None && !grants.iter().any(|grant| Some(grant.area) == area);
    if is_further && grants.len() >= PASS_GRANTS_MAX { Err(too_many_areas(name)) } else { Ok(()) }
}

/// Invalidates the access tokens of a user who has lost any right that the `former` grants gave (RG-25).
/// Returns whether the tokens were invalidated.
pub(crate) fn renumber_if_lost(
    view: &dyn Table,
    meta: &mut pb::RegistryMetaRow,
    user: &mut pb::UserRow,
    former: &[pb::Grant],
) -> Result<bool, TableError> {
    let grants = grants_of(view, user)?;
    let is_kept =
        |old: &pb::Grant| grants.iter().any(|grant| grant.area == old.area && grant.role >= old.role);
    let has_lost = !former.iter().all(is_kept);
    if has_lost {
        users::renumber(meta, user);
    }
    Ok(has_lost)
}

/// Returns the grants of a user and its groups, sorted by area.
pub(crate) fn grants_of(view: &dyn Table, user: &pb::UserRow) -> Result<Vec<pb::Grant>, TableError> {
    let groups = groups_of(view, user)?;
    Ok(highest(groups.iter().flat_map(|group| &group.grants).chain(&user.grants)))
}

pub(crate) fn groups_of(view: &dyn Table, user: &pb::UserRow) -> Result<Vec<pb::UserGroup>, TableError> {
    user.groups.iter().filter_map(|name| schema::user_group(view, name).transpose()).collect()
}

/// Returns the grant with the highest role in each access area.
fn highest<'a>(grants: impl Iterator<Item = &'a pb::Grant>) -> Vec<pb::Grant> {
    let mut roles = BTreeMap::new();
    for grant in grants {
        let role = roles.entry(grant.area).or_insert(grant.role);
        *role = grant.role.max(*role);
    }
    roles.into_iter().map(|(area, role)| pb::Grant { area, role }).collect()
}

fn members(view: &dyn Table, group: &str) -> Result<BTreeMap<String, pb::UserRow>, TableError> {
    let users = schema::users(view)?.into_iter();
    Ok(users.filter(|(_, user)| user.groups.iter().any(|its| its == group)).collect())
}

pub(crate) fn find(view: &dyn Table, name: &str) -> Result<pb::UserGroup, RequestAbort> {
    validate::user_name(name)?;
    let missing =
        || pb::Error { message: format!("there is no group {name}"), ..RegistryError::NotFound.bare() };
    Ok(schema::user_group(view, name)?.ok_or_else(missing)?)
}

/// Lists the groups by name, with their members.
pub(crate) fn list(view: &dyn Table) -> Result<pb::UserGroups, TableError> {
    let mut groups = schema::user_groups(view)?;
    for (name, user) in schema::users(view)? {
        for its in &user.groups {
            if let Ok(index) = groups.binary_search_by(|group| group.name.cmp(its)) {
                groups[index].members.push(name.clone());
            }
        }
    }
    Ok(pb::UserGroups { groups })
}

fn too_many_areas(user: &str) -> RequestAbort {
    full(&format!("{user} would have roles in more than {PASS_GRANTS_MAX} directories"))
}

fn full(why: &str) -> RequestAbort {
    pb::Error { message: format!("{why}, which is the limit"), ..RegistryError::Malformed.bare() }.into()
}

#[cfg(test)]
pub(crate) mod tests {
    use eggs_machine::MemoryTable;
    use eggs_proto::limits::GRANTS_MAX;
    use eggs_proto::names::ANONYMOUS;
    use pb::UserRole;

    use super::*;
    use crate::access::tests::access;
    use crate::grants::tests::{grant, pass, teams};
    use crate::machine::tests::{apply, code};

    /// Creates a test cluster like [`teams`], but at feature level 4.
    pub(crate) fn lab() -> MemoryTable {
        let mut table = teams();
        apply(&mut table, 4, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_0_4_0 }));
        table
    }

    /// Changes a group. `words` contains the group, `+` or `-`, and the users. `-` without users deletes the
    /// group. Returns the error code, or 0.
    fn group(table: &mut MemoryTable, words: &str) -> u32 {
        let words = words.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let mut op = pb::ChangeUserGroup { name: words[0].clone(), ..Default::default() };
        match words[1].as_str() {
            "+" => op.add = words[2..].to_vec(),
            _ if words.len() == 2 => op.deletes = true,
            _ => op.remove = words[2..].to_vec(),
        }
        let before = table.clone();
        let code = code(&apply(table, 5, Command::ChangeUserGroup(op)));
        assert!(code == 0 || *table == before, "RG-2");
        code
    }

    fn rights(table: &MemoryTable, name: &str) -> Vec<(u64, UserRole)> {
        pass(table, name).grants.iter().map(|grant| (grant.area, grant.role())).collect()
    }

    /// Tests invariants RG-40 and RG-25.
    #[test]
    fn members_inherit_group_grants_and_only_lost_rights_invalidate_access_tokens() {
        let mut table = lab();
        assert_eq!(group(&mut table, "lab + ann bob ann"), 0);
        assert_eq!(list(&table).unwrap().groups[0].members, ["ann", "bob"]);
        grant(&mut table, "group:lab", 1, UserRole::Writer);
        grant(&mut table, "ann", 1, UserRole::Admin);
        grant(&mut table, "bob", 1, UserRole::Reader);
        assert_eq!(rights(&table, "ann"), [(1, UserRole::Admin)]);
        assert_eq!(rights(&table, "bob"), [(1, UserRole::Writer)]);

        let ended = |table: &mut MemoryTable, change: &dyn Fn(&mut MemoryTable) -> u32| {
            let old = ["ann", "bob"].map(|name| pass(table, name));
            assert_eq!(change(table), 0);
            assert!(old.iter().all(|old| pass(table, &old.name).id == old.id));
            old.map(|old| !old.is_good(&access(table)))
        };
        assert_eq!(ended(&mut table, &|table| grant(table, "bob", 1, UserRole::None)), [false, false]);
        assert_eq!(ended(&mut table, &|table| grant(table, "group:lab", 1, UserRole::Reader)), [false, true]);
        assert_eq!(ended(&mut table, &|table| group(table, "lab - ann")), [false, false]);
        assert_eq!(ended(&mut table, &|table| group(table, "lab -")), [false, true]);
        assert_eq!(rights(&table, "bob"), []);
        assert_eq!(schema::areas(&table).unwrap()[0].grants, 1);
        assert_eq!(group(&mut table, "lab +"), 0);
        assert!(list(&table).unwrap().groups[0].members.is_empty());
    }

    #[test]
    fn invalid_group_changes_are_refused() {
        assert_eq!(group(&mut teams(), "lab + ann"), RegistryError::Malformed.code());
        let mut table = lab();
        grant(&mut table, ANONYMOUS, 0, UserRole::Reader);
        assert_eq!(grant(&mut table, "group:lab", 1, UserRole::Reader), RegistryError::NotFound.code());
        for (words, error) in [
            ("lab + ann eve", RegistryError::NotFound),
            ("lab + ann gate", RegistryError::Conflict),
            ("lab + anonymous", RegistryError::Conflict),
            ("l:b + ann", RegistryError::Malformed),
            ("lab -", RegistryError::NotFound),
        ] {
            assert_eq!(group(&mut table, words), error.code(), "{words}");
        }
        for words in ["one + ann", "two + ann", "three +"] {
            assert_eq!(group(&mut table, words), 0);
        }
        assert_eq!(group(&mut table, "one - ann bob"), RegistryError::NotFound.code());
        for n in 1..=PASS_GRANTS_MAX {
            let name = if n <= GRANTS_MAX { "group:one" } else { "group:two" };
            assert_eq!(grant(&mut table, name, n as u64, UserRole::Reader), 0);
        }
        assert_eq!(grant(&mut table, "ann", 1, UserRole::Writer), 0);
        assert_eq!(grant(&mut table, "ann", 99, UserRole::Reader), RegistryError::Malformed.code());
        assert_eq!(grant(&mut table, "group:three", 99, UserRole::Reader), 0);
        assert_eq!(group(&mut table, "three + ann"), RegistryError::Malformed.code());
    }
}
