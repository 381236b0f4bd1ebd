//! Access keys, which let programs act as a user through S3 (RG-36).
//!
//! Verifying an S3 signature requires the secret itself, so storing a hash would not work. Instead, the
//! secret is derived from the key's id and the cluster secret, and never appears in a row, log or snapshot.
//! A chosen secret is stored, but encrypted with the cluster secret (`chosen_secrets`).

use eggs_machine::{ByRef, Table, TableError, Tx};
use eggs_proto::access::Role;
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_0_6_0, LEVEL_AREAS};
use eggs_proto::names::{ANONYMOUS, ANONYMOUS_HISTORY};
use eggs_proto::pass::{self, Pass};
use eggs_proto::{InodeId, Message, RegistryError, ServiceError, Time, pb};
use pb::UserRole;
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::machine::{RequestAbort, conflict, founding};
use crate::{chosen_secrets, grants, level, schema, users, validate};

/// Maximum number of access keys. All of them must fit in one reply.
pub(crate) const KEYS_MAX: usize = 4096;
/// Length of a secret. In hexadecimal, it is as long as an AWS secret.
const SECRET_BYTES: usize = 20;
/// The owner of files created by unsigned requests.
const NOBODY: u32 = 65534;

/// Checks a request to add or remove a key.
pub(crate) fn request(view: &dyn Table, command: Command) -> Result<Step, RequestAbort> {
    level::reached(view, LEVEL_AREAS, "access keys are")?;
    match &command {
        Command::AddAccessKey(op) if !validate::access_key(op)?.chosen_secret.is_empty() => {
            level::reached(view, LEVEL_0_6_0, "access keys with a chosen secret are")?;
        }
        Command::AddAccessKey(op) if validate::access_key(op)?.umask.is_some() => {
            level::reached(view, LEVEL_0_4_0, "access keys with a umask are")?;
        }
        Command::RemoveAccessKey(op) => drop(find(view, &op.id)?),
        _ => {}
    }
    Ok(log(command))
}

/// Adds a key. The reply omits the secret, because the log stores the reply.
pub(crate) fn add(tx: &mut Tx<'_>, time: Time, op: &pb::AddAccessKey) -> Result<Reply, RequestAbort> {
    let key = pb::AccessKey { added_at: time.0, ..validate::access_key(op)?.clone() };
    let user = users::with_rights(tx, &key.user)?;
    if schema::access_key(tx, &key.id)?.is_some() {
        return Err(conflict(format!("there is an access key {} already", key.id)).into());
    }
    if schema::count_access_keys(tx)? >= KEYS_MAX {
        let message = format!("there are {KEYS_MAX} access keys, and no more are possible: remove some");
        return Err(pb::Error { message, ..RegistryError::Malformed.bare() }.into());
    }
    tx.put(schema::access_key_key(&key.id), key.encode_to_vec())?;
    Ok(Reply::AccessKey(pb::OpenAccessKey { key: Some(for_reply(key, user.owner)), ..Default::default() }))
}

/// Removes the chosen secret, and fills in the user's current uid and gid if the key has none of its own.
fn for_reply(mut key: pb::AccessKey, of_user: Option<pb::Owner>) -> pb::AccessKey {
    key.chosen_secret.clear();
    match of_user {
        Some(pb::Owner { uid, gid }) if key.uid == 0 && key.gid == 0 => pb::AccessKey { uid, gid, ..key },
        _ => key,
    }
}

pub(crate) fn remove(tx: &mut Tx<'_>, op: &pb::RemoveAccessKey) -> Result<Reply, RequestAbort> {
    find(tx, &op.id)?;
    tx.delete(schema::access_key_key(&op.id))?;
    Ok(Reply::Registered(pb::Registered::default()))
}

pub(crate) fn remove_if(
    tx: &mut Tx<'_>,
    has_ended: impl Fn(&pb::AccessKey) -> bool,
) -> Result<(), TableError> {
    for key in schema::access_keys(tx)?.into_iter().filter(has_ended) {
        tx.delete(schema::access_key_key(&key.id))?;
    }
    Ok(())
}

pub(crate) fn list(view: &dyn Table, op: &pb::ListAccessKeys) -> Result<Reply, RequestAbort> {
    let mut keys = schema::access_keys(view)?;
    if !op.user.is_empty() {
        users::find(view, &op.user)?;
        keys.retain(|key| key.user == op.user);
    }
    let shown = |key: pb::AccessKey| {
        schema::user(view, &key.user).map(|user| for_reply(key, user.and_then(|user| user.owner)))
    };
    let keys = keys.into_iter().map(shown).collect::<Result<_, TableError>>()?;
    Ok(Reply::AccessKeys(pb::AccessKeys { keys }))
}

pub(crate) fn find(view: &dyn Table, id: &str) -> Result<pb::AccessKey, RequestAbort> {
    Ok(schema::access_key(view, id)?.ok_or_else(missing)?)
}

pub(crate) fn missing() -> pb::Error {
    pb::Error { message: "there is no such access key".to_owned(), ..RegistryError::NotFound.bare() }
}

/// Derives the secret of the key with this id.
pub fn access_key_secret(cluster_secret: &[u8; 32], id: &str) -> String {
    let key = blake3::derive_key("EggsFS 2026-12-29 secrets of access keys", cluster_secret);
    blake3::keyed_hash(&key, id.as_bytes()).to_hex()[..2 * SECRET_BYTES].to_owned()
}

/// Answers a gateway's request for a key. As with [`get_pass`](users::get_pass), this must only be called on
/// a leader that the other replicas have confirmed. The epoch of the returned access token is at least
/// `epoch`.
///
/// # Errors
/// If the table cannot be read.
pub fn get_access_key<T: Table + ?Sized>(
    view: &T,
    op: &pb::GetAccessKey,
    cluster_secret: &[u8; 32],
    epoch: u64,
) -> Result<Reply, TableError> {
    let view: &dyn Table = &ByRef(view);
    open(view, op, cluster_secret, epoch).map(Reply::AccessKey).or_else(RequestAbort::reply)
}

fn open(
    view: &dyn Table,
    op: &pb::GetAccessKey,
    cluster_secret: &[u8; 32],
    epoch: u64,
) -> Result<pb::OpenAccessKey, RequestAbort> {
    if let Some(login) = &op.login {
        users::get_pass(view, login)??;
        if users::find(view, &login.name)?.role() != UserRole::Gateway {
            let message = format!(
                "permission denied: {} is not a gateway: use a login from `eggsctl user add NAME --gateway`",
                login.name
            );
            return Err(pb::Error { message, ..RegistryError::Unauthorized.bare() }.into());
        }
    }
    let is_signed = !op.id.is_empty() && op.id != ANONYMOUS_HISTORY;
    let key = match op.id.as_str() {
        "" => unsigned(),
        ANONYMOUS_HISTORY => {
            pb::AccessKey { id: op.id.clone(), user: op.id.clone(), read_only: true, ..unsigned() }
        }
        id => find(view, id)?,
    };
    let user = users::with_rights(view, &key.user)?;
    if user.is_expired {
        return Err(missing().into());
    }
    let mut pass = users::pass_of(view, &schema::meta(view)?.ok_or_else(founding)?, &key.user, &user)?;
    pass.epoch = pass.epoch.max(epoch);
    // Only a grant makes files public, so unsigned requests ignore the user's cluster-wide role. A user with
    // the anonymous name may predate S3 support and have such a role.
    if is_signed {
        grant_role(&mut pass, user.role());
    } else {
        // Users rely on public names that are hard to guess, so the directories leading to them must not be
        // listable.
        pass.ways.clear();
    }
    let pass = Pass { role: Role::Stranger, is_lowered: true, ..pass };
    let pass = if key.read_only { pass.at_most(Role::Reader) } else { pass };
    let secret = if !is_signed {
        String::new()
    } else if key.chosen_secret.is_empty() {
        access_key_secret(cluster_secret, &key.id)
    } else {
        chosen_secrets::unseal(cluster_secret, &key).ok_or_else(missing)?
    };
    Ok(pb::OpenAccessKey {
        secret,
        grants: Some(grants::described(view, [(&key.user[..], &pass.grants[..])])?),
        pass: Some(users::signed(&pass, &pass::key(cluster_secret))),
        key: Some(for_reply(key, user.owner)),
    })
}

fn unsigned() -> pb::AccessKey {
    let user = ANONYMOUS.to_owned();
    let root = InodeId::ROOT.0;
    let root_path = b"/"[..].into();
    pb::AccessKey { user, root, root_path, uid: NOBODY, gid: NOBODY, ..Default::default() }
}

/// Adds the user's role in the cluster as a grant on `/`.
fn grant_role(pass: &mut Pass, role: UserRole) {
    if pass.caller().role_in(&[]) == pass.role && pass.role != Role::Stranger {
        pass.grants.retain(|grant| grant.area != 0);
        pass.grants.insert(0, pb::Grant { area: 0, role: role.into() });
    }
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;

    use super::*;
    use crate::grants::tests::{grant, login, teams};
    use crate::machine::tests::{apply, code};

    const SECRET: [u8; 32] = [1; 32];
    const IDS: [&str; 2] = ["EGAAAAAAAAAAAAAAAAAA", "EGBBBBBBBBBBBBBBBBBB"];

    fn add(table: &mut MemoryTable, id: &str, user: &str, read_only: bool) -> u32 {
        let key = pb::AccessKey { id: id.to_owned(), user: user.to_owned(), read_only, ..unsigned() };
        code(&apply(table, 6, Command::AddAccessKey(pb::AddAccessKey { key: Some(key) })))
    }

    fn get(table: &MemoryTable, id: &str, login: pb::GetPass) -> Reply {
        get_access_key(table, &pb::GetAccessKey { id: id.to_owned(), login: Some(login) }, &SECRET, 0)
            .unwrap()
    }

    fn rights(table: &MemoryTable, id: &str) -> Vec<(u64, UserRole)> {
        let Reply::AccessKey(key) = get(table, id, login("gate")) else { panic!("{id} is refused") };
        let pass = Pass::open(&key.pass.unwrap().text, &pass::key(&SECRET)).unwrap();
        assert_eq!(pass.role, Role::Stranger, "RG-36");
        pass.grants.iter().map(|grant| (grant.area, grant.role())).collect()
    }

    fn set_role(table: &mut MemoryTable, name: &str, role: UserRole) {
        apply(table, 7, Command::SetRole(pb::SetRole { name: name.to_owned(), role: role.into() }));
    }

    /// RG-36.
    #[test]
    fn token_for_an_access_key_has_grants_but_no_role() {
        use UserRole::{Admin, Reader, Writer};
        let mut table = teams();
        assert_eq!((add(&mut table, IDS[0], "ann", false), add(&mut table, IDS[1], "ann", true)), (0, 0));
        assert_eq!(rights(&table, IDS[0]), []);
        grant(&mut table, "ann", 0, Writer);
        grant(&mut table, "ann", 1, Admin);
        set_role(&mut table, "ann", Reader);
        assert_eq!(rights(&table, IDS[0]), [(0, Writer), (1, Admin)]);
        set_role(&mut table, "ann", Admin);
        assert_eq!(rights(&table, IDS[0]), [(0, Admin), (1, Admin)]);
        assert_eq!(rights(&table, IDS[1]), [(0, Reader), (1, Reader)]);

        assert_eq!(code(&get(&table, "", login("gate"))), RegistryError::NotFound.code());
        grant(&mut table, ANONYMOUS, 1, Reader);
        set_role(&mut table, ANONYMOUS, Writer);
        assert_eq!(rights(&table, ""), [(1, Reader)]);
    }

    #[test]
    fn only_gateways_get_keys_and_keys_are_removed_with_their_user() {
        let mut table = teams();
        assert_eq!(add(&mut table, IDS[0], "gate", false), RegistryError::Conflict.code());
        assert_eq!(add(&mut table, IDS[0], "eve", false), RegistryError::NotFound.code());
        assert_eq!(add(&mut table, "", "ann", false), RegistryError::Malformed.code());
        assert_eq!((add(&mut table, IDS[0], "ann", false), add(&mut table, IDS[1], "bob", false)), (0, 0));
        assert_eq!(add(&mut table, IDS[0], "bob", false), RegistryError::Conflict.code());
        for wrong in [login("ann"), login("eve"), pb::GetPass { secret: "ann".into(), ..login("gate") }] {
            assert_eq!(code(&get(&table, IDS[0], wrong)), RegistryError::Unauthorized.code());
        }
        apply(&mut table, 8, Command::RemoveUser(pb::RemoveUser { name: "ann".to_owned() }));
        assert_eq!(
            schema::access_keys(&table).unwrap().iter().map(|key| &key.id).collect::<Vec<_>>(),
            [IDS[1]]
        );
    }

    /// Users keep secrets for years, so the derivation must never change.
    #[test]
    fn access_key_secret_derivation_is_stable() {
        assert_eq!(access_key_secret(&SECRET, IDS[0]), "a143bf8c0fba271011e99b698890ed06afcaa311");
        assert_ne!(access_key_secret(&[2; 32], IDS[0]), access_key_secret(&SECRET, IDS[0]), "RG-27");
    }
}
