//! The cluster's users, both people and programs, and the access tokens (passes) issued for their logins
//! (RG-25).
//!
//! The registry stores the hash of a login's secret. A plain hash is enough, because the secret is not a
//! password but 32 random bytes.

use bytes::Bytes;
use eggs_machine::{ByRef, Table, TableError, Tx};
use eggs_proto::access::Role;
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_PLACEHOLDERS, USERS_MAX};
use eggs_proto::mac::Key;
use eggs_proto::names;
use eggs_proto::pass::{EPOCHS_GOOD, Pass};
use eggs_proto::{Date, Message, RegistryError, ServiceError, Time, pb};
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::level::reached;
use crate::machine::{RequestAbort, conflict, founding};
use crate::{access, access_keys, accounts, grants, schema, user_groups, validate, ways};

/// Maximum length of the list of removed users. When the list is full, all access tokens are invalidated and
/// the list is cleared.
const REMOVED_MAX: usize = 1024;

pub(crate) fn add(tx: &mut Tx<'_>, time: Time, op: &pb::AddUser) -> Result<Reply, RequestAbort> {
    validate::add_user(op)?;
    let name = &op.name;
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    if let Some(user) = schema::user(tx, name)? {
        if (user.role, &user.secret_hash) != (op.role, &op.secret_hash) {
            return Err(conflict(format!("there is a user {name} already")).into());
        }
        // The request was repeated.
        return Ok(authority());
    }
    if meta.removed.iter().any(|user| user.secret_hash == op.secret_hash) {
        return Err(conflict(format!("user {name} was removed, and needs a new login")).into());
    }
    if schema::users(tx)?.len() >= USERS_MAX {
        let message = format!("there are {USERS_MAX} users, and no more are possible: remove some");
        return Err(pb::Error { message, ..RegistryError::Malformed.bare() }.into());
    }
    meta.users_added += 1;
    let mut user = pb::UserRow {
        role: op.role,
        secret_hash: op.secret_hash.clone(),
        added_at: time.0,
        number: meta.users_added,
        ..Default::default()
    };
    if meta.level >= LEVEL_0_4_0 {
        user.owner = op.owner;
        accounts::set_expiry(&mut meta, &mut user, Date::uncorrected(time), op.expires_at);
    }
    tx.put(schema::META, meta.encode_to_vec())?;
    tx.put(schema::user_key(name), user.encode_to_vec())?;
    Ok(authority())
}

/// Returns an empty reply for the service to fill in, since only the service knows the key that signs the
/// cluster's certificates.
pub(crate) fn authority() -> Reply {
    Reply::Authority(pb::Authority::default())
}

pub(crate) fn remove(tx: &mut Tx<'_>, op: &pb::RemoveUser) -> Result<Reply, RequestAbort> {
    validate::user_name(&op.name)?;
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    let user = find(tx, &op.name)?;
    end_passes(&mut meta, user.number, user.secret_hash);
    grants::release(tx, &mut meta, &user.grants)?;
    access_keys::remove_if(tx, |key| key.user == op.name)?;
    tx.delete(schema::user_key(&op.name))?;
    access::put(tx, &meta)
}

/// Checks a request to change a role. Replicas that run 0.2.0 cannot apply it.
pub(crate) fn request_role(view: &dyn Table, op: &pb::SetRole) -> Result<Step, RequestAbort> {
    reached(view, LEVEL_PLACEHOLDERS, "changing a role is")?;
    validate::user(&op.name, op.role())?;
    Ok(log(pb::registry_command::Command::SetRole(op.clone())))
}

/// Changes the user's role, and gives the user a new number. Daemons refuse access tokens with the old
/// number, so running programs request a new token (RG-25).
pub(crate) fn set_role(tx: &mut Tx<'_>, op: &pb::SetRole) -> Result<Reply, RequestAbort> {
    validate::user(&op.name, op.role())?;
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    let mut user = with_rights(tx, &op.name)?;
    if op.role() == pb::UserRole::Gateway {
        return Err(conflict("a user cannot become a gateway: add a new one".to_owned()).into());
    }
    if user.role != op.role {
        user.role = op.role;
        renumber(&mut meta, &mut user);
        tx.put(schema::user_key(&op.name), user.encode_to_vec())?;
    }
    access::put(tx, &meta)
}

/// Checks a request for a new login.
pub(crate) fn request_renewal(view: &dyn Table, op: &pb::RenewUser) -> Result<Step, RequestAbort> {
    reached(view, LEVEL_0_4_0, "renewing a login is")?;
    validate::renew_user(op)?;
    Ok(log(pb::registry_command::Command::RenewUser(op.clone())))
}

/// Replaces a user's login, and invalidates the user's access tokens (RG-25). The user keeps its role, its
/// grants, and the access keys that others created for it.
pub(crate) fn renew(tx: &mut Tx<'_>, date: Date, op: &pb::RenewUser) -> Result<Reply, RequestAbort> {
    validate::renew_user(op)?;
    let name = &op.name;
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    let mut user = find(tx, name)?;
    if user.secret_hash.is_empty() {
        return Err(conflict(format!("{name} stands for unsigned requests, and has no login")).into());
    }
    if user.secret_hash != op.secret_hash {
        if let Some(expires_at) = op.expires_at {
            accounts::set_expiry(&mut meta, &mut user, date, expires_at);
        }
        if user.is_expired {
            return Err(conflict(format!("{name} has expired, so a new login needs a new expiry")).into());
        }
        user.secret_hash = op.secret_hash.clone();
        renumber(&mut meta, &mut user);
        // Reset the id, so that nothing begun under the old login continues under the new one.
        user.id = 0;
        access_keys::remove_if(tx, |key| key.is_self_made && key.user == *name)?;
        tx.put(schema::META, meta.encode_to_vec())?;
        tx.put(schema::user_key(name), user.encode_to_vec())?;
    }
    Ok(authority())
}

/// Invalidates a user's access tokens by giving the user a new number. The login stays valid, so its hash is
/// not added to the list of removed users.
pub(crate) fn renumber(meta: &mut pb::RegistryMetaRow, user: &mut pb::UserRow) {
    if meta.level >= LEVEL_0_4_0 {
        user.id = id_of(user);
    }
    end_passes(meta, user.number, Bytes::new());
    meta.users_added += 1;
    user.number = meta.users_added;
}

/// Returns the id that identifies a user until it gets a new login.
pub(crate) fn id_of(user: &pb::UserRow) -> u64 {
    if user.id == 0 { user.number } else { user.id }
}

fn end_passes(meta: &mut pb::RegistryMetaRow, number: u64, secret_hash: Bytes) {
    if meta.removed.len() >= REMOVED_MAX {
        meta.epoch = meta.epoch.saturating_add(EPOCHS_GOOD);
        meta.removed.clear();
    }
    meta.removed.push(pb::RemovedUser { number, epoch: meta.epoch, secret_hash });
}

pub(crate) fn find(view: &dyn Table, name: &str) -> Result<pb::UserRow, RequestAbort> {
    validate::user_name(name)?;
    let missing =
        || pb::Error { message: format!("there is no user {name}"), ..RegistryError::NotFound.bare() };
    Ok(schema::user(view, name)?.ok_or_else(missing)?)
}

/// Finds a user that can have a role, grants and access keys, which excludes gateways.
pub(crate) fn with_rights(view: &dyn Table, name: &str) -> Result<pb::UserRow, RequestAbort> {
    let user = find(view, name)?;
    if user.role() == pb::UserRole::Gateway {
        return Err(conflict(format!("{name} is a gateway, which has no rights of its own")).into());
    }
    Ok(user)
}

/// Lists all users, sorted by name.
pub(crate) fn list(view: &dyn Table) -> Result<pb::ListUsersReply, TableError> {
    let users = schema::users(view)?.into_iter().map(|(name, user)| pb::User {
        name,
        role: user.role,
        added_at: user.added_at,
        number: user.number,
        owner: user.owner,
        expires_at: user.expires_at,
        used_at: user.used_at,
    });
    Ok(pb::ListUsersReply { users: users.collect() })
}

/// Returns the access token for a login, or a refusal that does not reveal whether the user exists. This must
/// only be called on a leader that the other replicas have confirmed, because a deposed leader does not know
/// who was removed since.
///
/// # Errors
/// If the table cannot be read.
pub fn get_pass<T: Table + ?Sized>(
    view: &T,
    op: &pb::GetPass,
) -> Result<Result<Pass, pb::Error>, TableError> {
    let view: &dyn Table = &ByRef(view);
    let refusal = || {
        let message =
            "permission denied: this login is not valid, or its user was removed: ask whoever runs \
                       the cluster for a new one"
                .to_owned();
        pb::Error { message, ..RegistryError::Unauthorized.bare() }
    };
    if !names::user_name(&op.name) || op.secret.len() > validate::SHOWN_SECRET_BYTES_MAX {
        return Ok(Err(refusal()));
    }
    let shown = blake3::hash(&op.secret);
    let (Some(meta), Some(user)) = (schema::meta(view)?, schema::user(view, &op.name)?) else {
        return Ok(Err(refusal()));
    };
    // `blake3::Hash` compares in constant time.
    let is_right = blake3::Hash::from_slice(&user.secret_hash).is_ok_and(|hash| hash == shown);
    if !is_right {
        return Ok(Err(refusal()));
    }
    if user.is_expired {
        let message =
            format!("permission denied: the login of {} has expired: ask an admin to extend it", op.name);
        return Ok(Err(pb::Error { message, ..RegistryError::Unauthorized.bare() }));
    }
    pass_of(view, &meta, &op.name, &user).map(Ok)
}

/// Returns the access token that a user's login would get now, or `None` if the user was removed, has
/// expired, is a gateway, or has a different `id`. As with [`get_pass`], this must only be called on a
/// confirmed leader.
///
/// # Errors
/// If the table cannot be read.
pub fn present_pass(view: &dyn Table, name: &str, id: Option<u64>) -> Result<Option<Pass>, TableError> {
    let Some(meta) = schema::meta(view)?.filter(|_| names::user_name(name)) else { return Ok(None) };
    let is_meant = |user: &pb::UserRow| {
        !user.is_expired && user.role() != pb::UserRole::Gateway && id.is_none_or(|id| id == id_of(user))
    };
    schema::user(view, name)?.filter(is_meant).map(|user| pass_of(view, &meta, name, &user)).transpose()
}

pub(crate) fn pass_of(
    view: &dyn Table,
    meta: &pb::RegistryMetaRow,
    name: &str,
    user: &pb::UserRow,
) -> Result<Pass, TableError> {
    let mut pass = Pass {
        name: name.to_owned(),
        role: Role::of_user(user.role()).unwrap_or(Role::Stranger),
        number: user.number,
        epoch: meta.epoch,
        grants: user_groups::grants_of(view, user)?,
        ..Pass::default()
    };
    if meta.level >= LEVEL_0_4_0 {
        pass.id = id_of(user);
        pass.owner = user.owner;
        if pass.caller().role_in(&[]) < Role::Reader {
            pass.ways = ways::of_grants(view, &pass.grants)?;
        }
    }
    Ok(pass)
}

/// Signs an access token for a reply. `key` comes from [`eggs_proto::pass::key`].
pub fn signed(pass: &Pass, key: &Key) -> pb::Pass {
    let role = match pass.role {
        Role::Reader => pb::UserRole::Reader,
        Role::Writer => pb::UserRole::Writer,
        Role::Admin => pb::UserRole::Admin,
        Role::Stranger => pb::UserRole::None,
        // No user has this role.
        Role::Daemon => pb::UserRole::Unspecified,
    };
    pb::Pass {
        text: pass.sign(key),
        role: role.into(),
        grants: pass.grants.clone(),
        owner: pass.owner,
        ways: pass.ways.clone(),
    }
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;
    use pb::registry_command::Command;

    use super::*;
    use crate::access::tests::{access, upgraded_cluster};
    use crate::machine::tests::{apply, code};

    fn add(name: &str, secret: &[u8]) -> Command {
        let secret_hash = Bytes::copy_from_slice(blake3::hash(secret).as_bytes());
        let role = pb::UserRole::Writer.into();
        Command::AddUser(pb::AddUser { name: name.to_owned(), role, secret_hash, ..Default::default() })
    }

    fn remove(name: &str) -> Command {
        Command::RemoveUser(pb::RemoveUser { name: name.to_owned() })
    }

    fn pass(table: &MemoryTable, name: &str, secret: &'static str) -> Option<Pass> {
        let op = pb::GetPass { name: name.to_owned(), secret: Bytes::from_static(secret.as_bytes()) };
        get_pass(table, &op).unwrap().ok()
    }

    fn raise(table: &mut MemoryTable) {
        let epoch = access(table).epoch + 1;
        apply(table, 9, Command::RaiseEpoch(pb::RaiseEpoch { epoch, ..Default::default() }));
    }

    #[test]
    fn login_yields_an_access_token_only_with_its_secret() {
        let mut table = upgraded_cluster();
        assert_eq!(apply(&mut table, 3, add("ann", b"one")), authority());
        assert_eq!(apply(&mut table, 4, add("ann", b"one")), authority(), "its answer was lost");
        assert_eq!(code(&apply(&mut table, 5, add("ann", b"two"))), RegistryError::Conflict.code());
        apply(&mut table, 6, add("bob", b"two"));
        let good =
            Pass { name: "ann".to_owned(), role: Role::Writer, number: 1, epoch: 0, ..Pass::default() };
        assert_eq!(pass(&table, "ann", "one"), Some(good));
        for (name, secret) in [("ann", "two"), ("ann", ""), ("bob", "one"), ("eve", "one"), ("", "")] {
            assert_eq!(pass(&table, name, secret), None, "{name}");
        }
        let users = list(&table).unwrap().users;
        let users: Vec<_> =
            users.iter().map(|user| (user.name.as_str(), user.number, user.added_at)).collect();
        assert_eq!(users, [("ann", 1, 3), ("bob", 2, 6)]);
    }

    /// RG-25.
    #[test]
    fn removing_a_user_invalidates_its_access_tokens() {
        let mut table = upgraded_cluster();
        apply(&mut table, 3, add("ann", b"one"));
        let old = pass(&table, "ann", "one").unwrap();
        assert!(old.is_good(&access(&table)));
        assert_eq!(code(&apply(&mut table, 4, remove("ann"))), 0);
        assert_eq!(code(&apply(&mut table, 4, remove("ann"))), RegistryError::NotFound.code());
        assert_eq!(pass(&table, "ann", "one"), None);
        assert_eq!(code(&apply(&mut table, 5, add("ann", b"one"))), RegistryError::Conflict.code(), "late");
        apply(&mut table, 6, add("ann", b"two"));
        let new = pass(&table, "ann", "two").unwrap();
        assert_eq!(new.number, 2);
        for _ in 0..2 * EPOCHS_GOOD {
            assert!(!old.is_good(&access(&table)));
            raise(&mut table);
        }
        assert!(access(&table).removed.is_empty() && !new.is_good(&access(&table)));
        assert!(pass(&table, "ann", "two").unwrap().is_good(&access(&table)));
    }

    /// RG-25.
    #[test]
    fn role_change_invalidates_access_tokens_but_keeps_the_login() {
        let mut table = upgraded_cluster();
        apply(&mut table, 3, add("ann", b"one"));
        let old = pass(&table, "ann", "one").unwrap();
        let op = |name: &str, role: pb::UserRole| pb::SetRole { name: name.to_owned(), role: role.into() };
        let demote = op("ann", pb::UserRole::Reader);
        let Err(RequestAbort::Refused(refusal)) = request_role(&table, &demote) else {
            panic!("not refused")
        };
        assert_eq!(refusal.message, "changing a role is not possible until all hosts are upgraded");
        apply(&mut table, 4, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_PLACEHOLDERS }));
        assert!(request_role(&table, &demote).is_ok());

        let mut set = |op| code(&apply(&mut table, 5, Command::SetRole(op)));
        assert_eq!(set(op("bob", pb::UserRole::Reader)), RegistryError::NotFound.code());
        assert_eq!(set(op("ann", pb::UserRole::Unspecified)), RegistryError::Malformed.code());
        assert_eq!((set(demote.clone()), set(demote)), (0, 0));
        let new = pass(&table, "ann", "one").unwrap();
        assert_eq!((new.role, new.number), (Role::Reader, 2), "the same role again changes nothing");
        assert!(new.is_good(&access(&table)) && !old.is_good(&access(&table)));
    }

    /// RG-25.
    #[test]
    fn renewed_login_invalidates_the_old_one_and_keeps_grants() {
        let mut table = upgraded_cluster();
        apply(&mut table, 3, add("ann", b"one"));
        for user in ["ann", names::ANONYMOUS] {
            let directory = eggs_proto::InodeId::ROOT.0;
            let role = pb::UserRole::Reader.into();
            let grant = pb::SetGrant { user: user.to_owned(), directory, role, ..Default::default() };
            assert_eq!(code(&apply(&mut table, 3, Command::SetGrant(grant))), 0);
        }
        let old = pass(&table, "ann", "one").unwrap();
        let secret_hash = Bytes::copy_from_slice(blake3::hash(b"two").as_bytes());
        let op = |name: &str| pb::RenewUser {
            name: name.to_owned(),
            secret_hash: secret_hash.clone(),
            ..Default::default()
        };
        let Err(RequestAbort::Refused(refusal)) = request_renewal(&table, &op("ann")) else {
            panic!("not refused")
        };
        assert_eq!(refusal.message, "renewing a login is not possible until all hosts are upgraded");

        let mut renew = |op| code(&apply(&mut table, 5, Command::RenewUser(op)));
        assert_eq!(renew(op("bob")), RegistryError::NotFound.code());
        assert_eq!(renew(op(names::ANONYMOUS)), RegistryError::Conflict.code());
        assert_eq!(
            renew(pb::RenewUser { secret_hash: Bytes::new(), ..op("ann") }),
            RegistryError::Malformed.code()
        );
        assert_eq!(renew(op("ann")), 0);
        let new = pass(&table, "ann", "two").unwrap();
        assert_eq!((new.role, &new.grants, pass(&table, "ann", "one")), (old.role, &old.grants, None));
        assert!(new.is_good(&access(&table)) && !old.is_good(&access(&table)));
    }

    #[test]
    fn all_access_tokens_are_invalidated_when_too_many_users_were_removed() {
        let mut table = upgraded_cluster();
        apply(&mut table, 3, add("ann", b"ann"));
        apply(&mut table, 3, add("bob", b"bob"));
        let removed = pass(&table, "bob", "bob").unwrap();
        apply(&mut table, 4, remove("bob"));
        for n in 0..REMOVED_MAX {
            apply(&mut table, 5, add("x", &n.to_le_bytes()));
            apply(&mut table, 5, remove("x"));
        }
        let access = access(&table);
        assert_eq!((access.epoch, access.removed.len()), (EPOCHS_GOOD, 1), "RG-6");
        assert!(!removed.is_good(&access) && pass(&table, "ann", "ann").unwrap().is_good(&access));
    }

    #[test]
    fn malformed_users_are_refused() {
        let mut table = upgraded_cluster();
        let before = table.clone();
        let Command::AddUser(good) = add("ann", b"one") else { return };
        for bad in [
            pb::AddUser { name: "a b".to_owned(), ..good.clone() },
            pb::AddUser { role: 0, ..good.clone() },
            pb::AddUser { role: 9, ..good.clone() },
            pb::AddUser { secret_hash: Bytes::from_static(b"short"), ..good.clone() },
        ] {
            let reply = apply(&mut table, 3, Command::AddUser(bad.clone()));
            assert_eq!(code(&reply), RegistryError::Malformed.code(), "RG-6: {bad:?}");
            assert_eq!(table, before, "RG-2: {bad:?}");
        }
    }
}
