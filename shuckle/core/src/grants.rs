//! Grants, and the access areas (directory trees) that they apply to (RG-35).
//!
//! Grants are stored in the row of their user or group. The first grant on a directory creates an area. When
//! the last grant is revoked, the janitor clears the area's marks from the tree. Shards know only the numbers
//! of areas.

use std::collections::BTreeSet;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{GRANTS_MAX, LEVEL_0_4_0, LEVEL_0_6_0, LEVEL_AREAS, UNCHECKED_TEXT_BYTES_MAX};
use eggs_proto::names::{ANONYMOUS, ANONYMOUS_HISTORY, GROUP_PREFIX};
use eggs_proto::{InodeId, Message, RegistryError, ServiceError, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;
use pb::{AreaState, UserRole};

use crate::health::{Step, log};
use crate::machine::{RequestAbort, conflict, founding};
use crate::{access, level, schema, user_groups, users, validate};

/// Maximum number of access areas. `ALL_GRANTS_MAX` limits the grants of all users together. All areas and
/// grants must fit in one reply.
pub(crate) const AREAS_MAX: usize = 4096;
pub(crate) const ALL_GRANTS_MAX: u64 = 40_000;

/// Returns the access area for grants on `/`. It has no row, and no inodes are marked as belonging to it.
fn whole() -> pb::Area {
    let path = b"/"[..].into();
    let state = AreaState::Marked.into();
    pb::Area { number: 0, directory: InodeId::ROOT.0, path, state, grants: 0, ..Default::default() }
}

fn area(view: &dyn Table, number: u64) -> Result<Option<pb::Area>, TableError> {
    if number == 0 { Ok(Some(whole())) } else { schema::area(view, number) }
}

/// Returns the access area whose top is `directory`. An area that is being cleared is ignored, because some
/// of its inodes are no longer marked as belonging to it.
pub(crate) fn area_of(view: &dyn Table, directory: u64) -> Result<Option<pb::Area>, TableError> {
    let mut all = [whole()].into_iter().chain(schema::areas(view)?);
    Ok(all.find(|area| area.directory == directory && area.state() != AreaState::Clearing))
}

/// Checks a request to grant or revoke.
pub(crate) fn request(view: &dyn Table, op: &pb::SetGrant) -> Result<Step, RequestAbort> {
    level::reached(view, LEVEL_AREAS, "grants are")?;
    if op.user == ANONYMOUS_HISTORY {
        level::reached(view, LEVEL_0_4_0, "public snapshots are")?;
    }
    if op.user.starts_with(GROUP_PREFIX) {
        level::reached(view, LEVEL_0_4_0, "groups are")?;
    }
    if op.is_unlisted {
        level::reached(view, LEVEL_0_6_0, "public objects without public listings are")?;
    }
    validate::set_grant(op)?;
    if !schema::meta(view)?.ok_or_else(founding)?.closed {
        let why = "this cluster is open, so everybody may use every directory: run `eggsctl close` first";
        return Err(conflict(why.to_owned()).into());
    }
    Ok(log(Command::SetGrant(op.clone())))
}

/// Validates the janitor's report that it has finished marking, checking or clearing an access area.
pub(crate) fn request_finish(view: &dyn Table, op: pb::FinishArea) -> Result<Step, RequestAbort> {
    level::reached(view, LEVEL_AREAS, "grants are")?;
    if op.checked != 0 {
        level::reached(view, LEVEL_0_4_0, "checks of areas are")?;
    }
    let unchecked =
        op.unchecked.filter(|files| op.checked != 0 && files.first.len() <= UNCHECKED_TEXT_BYTES_MAX);
    Ok(log(Command::FinishArea(pb::FinishArea { unchecked, ..op })))
}

pub(crate) fn set(tx: &mut Tx<'_>, time: Time, op: &pb::SetGrant) -> Result<Reply, RequestAbort> {
    validate::set_grant(op)?;
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    if let Some(group) = op.user.strip_prefix(GROUP_PREFIX) {
        user_groups::set_grant(tx, &mut meta, group, op)?;
        return access::put(tx, &meta);
    }
    let is_public = op.user == ANONYMOUS || (op.user == ANONYMOUS_HISTORY && meta.level >= LEVEL_0_4_0);
    let mut user = match users::with_rights(tx, &op.user) {
        // The first grant for unsigned requests creates their user, which has no login.
        Err(RequestAbort::Refused(_)) if is_public && schema::user(tx, &op.user)?.is_none() => {
            meta.users_added += 1;
            let role = UserRole::None.into();
            let number = meta.users_added;
            pb::UserRow { role, number, added_at: time.0, ..Default::default() }
        }
        user => user?,
    };
    let area = area_of(tx, op.directory)?.map(|area| area.number);
    user_groups::check_pass_room(tx, &op.user, &user, area, op.role())?;
    let old = change(tx, &mut meta, &mut user.grants, op)?;
    user_groups::renumber_if_lost(tx, &mut meta, &mut user, old.as_slice())?;
    tx.put(schema::user_key(&op.user), user.encode_to_vec())?;
    access::put(tx, &meta)
}

/// Changes the grants of a user or group, and updates the access area. Returns the previous grant.
pub(crate) fn change(
    tx: &mut Tx<'_>,
    meta: &mut pb::RegistryMetaRow,
    grants: &mut Vec<pb::Grant>,
    op: &pb::SetGrant,
) -> Result<Option<pb::Grant>, RequestAbort> {
    let area = area_of(tx, op.directory)?;
    let old = area.as_ref().and_then(|area| grants.iter().position(|grant| grant.area == area.number));
    let old = old.map(|index| grants.remove(index));
    match (old, op.role()) {
        (None, UserRole::None) => {
            let message = format!("{} has no grant on this directory", op.user);
            return Err(pb::Error { message, ..RegistryError::NotFound.bare() }.into());
        }
        (Some(old), UserRole::None) => release(tx, meta, &[old])?,
        (old, role) => {
            if old.is_none() {
                check_room(tx, meta, grants, area.is_none())?;
            }
            let area = keep(tx, meta, area, op, old)?;
            grants.push(pb::Grant { area, role: role.into() });
            grants.sort_by_key(|grant| grant.area);
        }
    }
    Ok(old)
}

fn check_room(
    view: &dyn Table,
    meta: &pb::RegistryMetaRow,
    grants: &[pb::Grant],
    is_new_area: bool,
) -> Result<(), RequestAbort> {
    let full = if grants.len() >= GRANTS_MAX {
        format!("the user has {GRANTS_MAX} grants")
    } else if meta.grants >= ALL_GRANTS_MAX {
        format!("there are {ALL_GRANTS_MAX} grants")
    } else if is_new_area && schema::areas(view)?.len() >= AREAS_MAX {
        format!("{AREAS_MAX} directories have grants")
    } else {
        return Ok(());
    };
    let message = format!("{full}, and no more are possible: revoke some");
    Err(pb::Error { message, ..RegistryError::Malformed.bare() }.into())
}

/// Stores the access area of a grant, creating it if needed, and returns its number. Repeating an existing
/// grant causes the tree's inodes to be marked with the area again.
fn keep(
    tx: &mut Tx<'_>,
    meta: &mut pb::RegistryMetaRow,
    area: Option<pb::Area>,
    op: &pb::SetGrant,
    old: Option<pb::Grant>,
) -> Result<u64, TableError> {
    let mut area = area.unwrap_or_else(|| {
        meta.areas_added += 1;
        let state = AreaState::Marking.into();
        pb::Area { number: meta.areas_added, directory: op.directory, state, ..Default::default() }
    });
    meta.grants += u64::from(old.is_none());
    area.grants += u32::from(old.is_none());
    if old.is_some_and(|old| old.role == op.role) {
        area.set_state(AreaState::Marking);
    }
    area.path = op.path.clone();
    if op.user == ANONYMOUS && meta.level >= LEVEL_0_6_0 {
        area.is_unlisted = op.is_unlisted;
    }
    if area.number != 0 {
        tx.put(schema::area_key(area.number), area.encode_to_vec())?;
    }
    Ok(area.number)
}

/// Subtracts revoked grants from the grant counts. The janitor then clears each access area that has lost its
/// last grant.
pub(crate) fn release(
    tx: &mut Tx<'_>,
    meta: &mut pb::RegistryMetaRow,
    grants: &[pb::Grant],
) -> Result<(), TableError> {
    for grant in grants {
        meta.grants = meta.grants.saturating_sub(1);
        let Some(mut area) = schema::area(tx, grant.area)? else { continue };
        area.grants = area.grants.saturating_sub(1);
        if area.grants == 0 {
            area.set_state(AreaState::Clearing);
        }
        tx.put(schema::area_key(area.number), area.encode_to_vec())?;
    }
    Ok(())
}

pub(crate) fn finish(tx: &mut Tx<'_>, op: pb::FinishArea) -> Result<Reply, RequestAbort> {
    let key = schema::area_key(op.number);
    let has_checks = schema::meta(tx)?.is_some_and(|meta| meta.level >= LEVEL_0_4_0);
    match schema::area(tx, op.number)?.filter(|area| area.state == op.done) {
        Some(area) if area.state() == AreaState::Clearing => tx.delete(key)?,
        Some(mut area) => {
            if has_checks && area.state() == AreaState::Marking {
                area.markings = area.markings.max(area.checked).saturating_add(1);
            } else if has_checks && op.checked == area.markings.max(1) {
                // Only a check made after the tree was last marked counts, because an earlier check may have
                // missed files. `markings` is 0 for an area created by 0.3.0.
                area.checked = op.checked;
                area.unchecked = op.unchecked;
            }
            area.set_state(AreaState::Marked);
            tx.put(key, area.encode_to_vec())?;
        }
        None => {}
    }
    Ok(Reply::Registered(pb::Registered::default()))
}

pub(crate) fn list(view: &dyn Table, op: &pb::ListGrants) -> Result<Reply, RequestAbort> {
    let mut role = UserRole::Unspecified;
    let (users, groups) = match (&op.user[..], op.user.strip_prefix(GROUP_PREFIX)) {
        // A caller without a user name has the cluster secret or runs the cluster, so it has no grants of its
        // own.
        ("", _) if op.own => (Vec::new(), Vec::new()),
        ("", _) => (schema::users(view)?, schema::user_groups(view)?),
        (_, Some(group)) => (Vec::new(), vec![user_groups::find(view, group)?]),
        (name, None) => {
            let user = users::find(view, name)?;
            let groups = user_groups::groups_of(view, &user)?;
            role = user.role();
            (vec![(name.to_owned(), user)], groups)
        }
    };
    let of_groups = groups.into_iter().map(|group| (format!("{GROUP_PREFIX}{}", group.name), group.grants));
    let all = users.into_iter().map(|(name, user)| (name, user.grants)).chain(of_groups).collect::<Vec<_>>();
    let all = described(view, all.iter().map(|(name, grants)| (&name[..], &grants[..])))?;
    Ok(Reply::Grants(pb::Grants { role: role.into(), ..all }))
}

/// Returns the grants of the given users, with their areas.
pub(crate) fn described<'a>(
    view: &dyn Table,
    users: impl IntoIterator<Item = (&'a str, &'a [pb::Grant])>,
) -> Result<pb::Grants, TableError> {
    let mut all = pb::Grants::default();
    let mut numbers = BTreeSet::new();
    for (user, grants) in users {
        numbers.extend(grants.iter().map(|grant| grant.area));
        all.grants
            .extend(grants.iter().map(|&grant| pb::UserGrant { user: user.to_owned(), grant: Some(grant) }));
    }
    for number in numbers {
        all.areas.extend(area(view, number)?.map(|area| pb::Area { way: Vec::new(), ..area }));
    }
    Ok(all)
}

#[cfg(test)]
pub(crate) mod tests {
    use eggs_machine::MemoryTable;
    use eggs_proto::pass::Pass;

    use super::*;
    use crate::access::tests::{access, upgraded_cluster};
    use crate::machine::tests::{apply, code};

    /// Creates a closed cluster with the users ann and bob, who have no role, and the gateway gate. Each
    /// user's secret is its name.
    pub(crate) fn teams() -> MemoryTable {
        let mut table = upgraded_cluster();
        apply(&mut table, 3, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_AREAS }));
        apply(&mut table, 3, Command::Close(pb::Close {}));
        for (name, role) in [("ann", UserRole::None), ("bob", UserRole::None), ("gate", UserRole::Gateway)] {
            let secret_hash = blake3::hash(name.as_bytes()).as_bytes().to_vec().into();
            let add =
                pb::AddUser { name: name.to_owned(), role: role.into(), secret_hash, ..Default::default() };
            assert_eq!(code(&apply(&mut table, 4, Command::AddUser(add))), 0);
        }
        table
    }

    pub(crate) fn login(name: &str) -> pb::GetPass {
        pb::GetPass { name: name.to_owned(), secret: name.as_bytes().to_vec().into() }
    }

    pub(crate) fn pass(table: &MemoryTable, name: &str) -> Pass {
        users::get_pass(table, &login(name)).unwrap().unwrap()
    }

    /// Returns the inode id of test directory `n`. Directory 0 is the root.
    pub(crate) fn directory(n: u64) -> u64 {
        InodeId::ROOT.0 + (n << 8)
    }

    fn op(user: &str, n: u64, role: UserRole) -> pb::SetGrant {
        pb::SetGrant {
            user: user.to_owned(),
            directory: directory(n),
            path: "/d".into(),
            role: role.into(),
            is_unlisted: false,
        }
    }

    /// Sets a grant, and returns the error code, or 0 on success. Asserts that a refusal changes nothing
    /// (RG-2).
    pub(crate) fn grant(table: &mut MemoryTable, user: &str, n: u64, role: UserRole) -> u32 {
        let before = table.clone();
        let code = code(&apply(table, 5, Command::SetGrant(op(user, n, role))));
        assert!(code == 0 || *table == before, "RG-2");
        code
    }

    fn states(table: &MemoryTable) -> Vec<(u64, AreaState)> {
        schema::areas(table).unwrap().iter().map(|area| (area.number, area.state())).collect()
    }

    fn finish(table: &mut MemoryTable, number: u64, done: AreaState) {
        apply(
            table,
            6,
            Command::FinishArea(pb::FinishArea { number, done: done.into(), ..Default::default() }),
        );
    }

    /// Tests invariant RG-35.
    #[test]
    fn access_area_lives_as_long_as_its_grants_and_its_number_is_not_reused() {
        use AreaState::{Clearing, Marked, Marking};
        let mut table = teams();
        grant(&mut table, "ann", 0, UserRole::Reader);
        assert_eq!(states(&table), []);
        grant(&mut table, "ann", 1, UserRole::Writer);
        grant(&mut table, "ann", 1, UserRole::Admin);
        grant(&mut table, "bob", 1, UserRole::Reader);
        finish(&mut table, 1, Clearing);
        assert_eq!(states(&table), [(1, Marking)]);
        finish(&mut table, 1, Marking);
        grant(&mut table, "ann", 1, UserRole::None);
        assert_eq!(states(&table), [(1, Marked)]);
        grant(&mut table, "bob", 1, UserRole::Reader);
        assert_eq!(states(&table), [(1, Marking)]);
        apply(&mut table, 7, Command::RemoveUser(pb::RemoveUser { name: "bob".to_owned() }));
        finish(&mut table, 1, Marking);
        grant(&mut table, "ann", 1, UserRole::Reader);
        assert_eq!(states(&table), [(1, Clearing), (2, Marking)]);
        finish(&mut table, 1, Clearing);
        assert_eq!(states(&table), [(2, Marking)]);
        assert_eq!(pass(&table, "ann").grants.iter().map(|grant| grant.area).collect::<Vec<_>>(), [0, 2]);
        assert_eq!(schema::meta(&table).unwrap().unwrap().grants, 2);
    }

    /// Tests invariant AR-5.
    #[test]
    fn each_newly_marked_or_legacy_access_area_needs_its_own_shared_data_check() {
        let mut table = teams();
        let check = |table: &mut MemoryTable, checked| {
            let op = pb::FinishArea { number: 1, done: AreaState::Marked.into(), checked, unchecked: None };
            apply(table, 6, Command::FinishArea(op));
            schema::area(table, 1).unwrap().map(|area| [area.markings, area.checked]).unwrap()
        };
        grant(&mut table, "ann", 1, UserRole::Reader);
        finish(&mut table, 1, AreaState::Marking);
        assert_eq!(check(&mut table, 1), [0, 0]);
        apply(&mut table, 6, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_0_4_0 }));
        assert_eq!(check(&mut table, 1), [0, 1]);
        grant(&mut table, "ann", 1, UserRole::Reader);
        finish(&mut table, 1, AreaState::Marking);
        assert_eq!(check(&mut table, 1), [2, 1]);
        assert_eq!(check(&mut table, 2), [2, 2]);
    }

    /// Tests invariant RG-25.
    #[test]
    fn access_tokens_are_invalidated_when_a_right_is_revoked() {
        let mut table = teams();
        for (role, ends) in [
            (UserRole::Writer, false),
            (UserRole::Writer, false),
            (UserRole::Admin, false),
            (UserRole::Reader, true),
            (UserRole::None, true),
        ] {
            let old = pass(&table, "ann");
            assert_eq!(grant(&mut table, "ann", 1, role), 0);
            assert_eq!(old.is_good(&access(&table)), !ends, "{role:?}");
            assert!(pass(&table, "ann").is_good(&access(&table)));
        }
    }

    #[test]
    fn invalid_grants_are_refused() {
        let mut table = teams();
        assert_eq!(grant(&mut table, "eve", 1, UserRole::Reader), RegistryError::NotFound.code());
        assert_eq!(grant(&mut table, ANONYMOUS, 1, UserRole::None), RegistryError::NotFound.code());
        assert_eq!(grant(&mut table, "gate", 1, UserRole::Reader), RegistryError::Conflict.code());
        assert_eq!(grant(&mut table, "ann", 1, UserRole::Gateway), RegistryError::Malformed.code());
        for n in 1..=GRANTS_MAX as u64 {
            assert_eq!(grant(&mut table, "ann", n, UserRole::Reader), 0);
        }
        assert_eq!(grant(&mut table, "ann", 99, UserRole::Reader), RegistryError::Malformed.code());
        assert_eq!(grant(&mut table, "ann", 1, UserRole::Writer), 0);

        let op = op("ann", 1, UserRole::Reader);
        let mut open = upgraded_cluster();
        let refusal = |table: &MemoryTable| match request(table, &op) {
            Err(RequestAbort::Refused(error)) => error.message,
            other => panic!("{other:?}"),
        };
        assert!(refusal(&open).contains("until all hosts are upgraded"));
        apply(&mut open, 3, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_AREAS }));
        assert!(refusal(&open).contains("eggsctl close"));
        assert!(request(&table, &op).is_ok());
    }
}
