//! User data other than permissions: uid and gid, expiry time (RG-41), and time of last use.
//!
//! Daemons never check an access token against a clock (WI-10). Instead, the leader logs that a user has
//! expired, which invalidates the user's tokens in the same way as a revocation.

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{LEVEL_0_4_0, USERS_MAX};
use eggs_proto::{Date, Message, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Health, Step, log};
use crate::machine::RequestAbort;
use crate::{access, level, schema, users, validate};

/// Refuses to set a user's uid, gid or expiry while older replicas that would not store them may still be
/// running.
pub(crate) fn check_level(view: &dyn Table) -> Result<(), RequestAbort> {
    level::reached(view, LEVEL_0_4_0, "users with a uid or an expiry are")
}

/// Checks a request to change a user.
pub(crate) fn request(view: &dyn Table, op: &pb::SetUser) -> Result<Step, RequestAbort> {
    check_level(view)?;
    validate::user_name(&op.name)?;
    Ok(log(Command::SetUser(op.clone())))
}

pub(crate) fn set(tx: &mut Tx<'_>, date: Date, op: &pb::SetUser) -> Result<Reply, RequestAbort> {
    let mut meta = level::meta_at_level_0_4_0(tx)?;
    let mut user = users::find(tx, &op.name)?;
    if op.owner.is_some() || op.clears_owner {
        user.owner = op.owner;
    }
    if let Some(expires_at) = op.expires_at {
        set_expiry(&mut meta, &mut user, date, expires_at);
    }
    tx.put(schema::user_key(&op.name), user.encode_to_vec())?;
    access::put(tx, &meta)
}

pub(crate) fn set_expiry(
    meta: &mut pb::RegistryMetaRow,
    user: &mut pb::UserRow,
    date: Date,
    expires_at: u64,
) {
    user.expires_at = expires_at;
    user.is_expired &= is_over(expires_at, date);
    await_expiry(meta, user);
}

fn await_expiry(meta: &mut pb::RegistryMetaRow, user: &pb::UserRow) {
    let is_sooner = meta.next_expiry == 0 || user.expires_at < meta.next_expiry;
    if user.expires_at != 0 && !user.is_expired && is_sooner {
        meta.next_expiry = user.expires_at;
    }
}

fn is_over(expires_at: u64, date: Date) -> bool {
    expires_at != 0 && expires_at <= date.0
}

/// Returns the command that locks out expired users, if any may have expired. `time` is the log's time.
///
/// # Errors
/// If the table cannot be read.
pub fn due_expiry(view: &dyn Table, date: Date) -> Result<Option<pb::RegistryCommand>, TableError> {
    let is_due = schema::meta(view)?.is_some_and(|meta| is_over(meta.next_expiry, date));
    Ok(is_due
        .then_some(pb::RegistryCommand { command: Some(Command::ExpireUsers(true)), ..Default::default() }))
}

pub(crate) fn expire(tx: &mut Tx<'_>, date: Date) -> Result<Reply, RequestAbort> {
    let mut meta = level::meta_at_level_0_4_0(tx)?;
    meta.next_expiry = 0;
    for (name, mut user) in schema::users(tx)? {
        if !user.is_expired && is_over(user.expires_at, date) {
            user.is_expired = true;
            users::renumber(&mut meta, &mut user);
            tx.put(schema::user_key(&name), user.encode_to_vec())?;
        }
        await_expiry(&mut meta, &user);
    }
    access::put(tx, &meta)
}

/// Stores last-use times. They are piggybacked on the command for a new epoch, so that they need no log entry
/// of their own.
pub(crate) fn store_uses(tx: &mut Tx<'_>, used: Vec<pb::User>) -> Result<(), TableError> {
    for pb::User { name, used_at, .. } in used {
        if let Some(user) =
            schema::user(tx, &name)?.filter(|user| is_later_use(used_at, user.added_at, user.used_at))
        {
            tx.put(schema::user_key(&name), pb::UserRow { used_at, ..user }.encode_to_vec())?;
        }
    }
    Ok(())
}

/// Returns whether `used_at` is newer than the known last use. A use from before the user was added belongs
/// to an earlier user with the same name.
fn is_later_use(used_at: u64, added_at: u64, known: u64) -> bool {
    used_at >= added_at && used_at > known
}

impl Health {
    /// Records that a user was issued an access token. `time` is the log's time.
    pub fn note_use(&mut self, user: &str, time: Time) {
        if self.uses.len() < USERS_MAX || self.uses.contains_key(user) {
            self.uses.insert(user.to_owned(), time);
        }
    }

    /// Returns and clears the users' last-use times that were recorded since the last call.
    pub(crate) fn take_uses(&mut self) -> Vec<pb::User> {
        let uses = std::mem::take(&mut self.uses).into_iter();
        uses.map(|(name, time)| pb::User { name, used_at: time.0, ..Default::default() }).collect()
    }

    /// Lists all users by name, including last-use times that are not stored yet.
    pub(crate) fn list_users(&self, view: &dyn Table) -> Result<pb::ListUsersReply, TableError> {
        let mut list = users::list(view)?;
        for user in &mut list.users {
            let noted = self.uses.get(&user.name).map_or(0, |time| time.0);
            if is_later_use(noted, user.added_at, user.used_at) {
                user.used_at = noted;
            }
        }
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use eggs_machine::MemoryTable;
    use eggs_proto::limits::EPOCH;
    use eggs_proto::{RegistryError, ServiceError};

    use super::*;
    use crate::access::tests::access;
    use crate::backups::read_rows;
    use crate::grants::tests::{login, pass};
    use crate::machine::tests::{apply, code};
    use crate::user_groups::tests::lab;
    use crate::users::{get_pass, present_pass};

    fn expire_at(table: &mut MemoryTable, time: u64, name: &str, expires_at: u64) {
        let op = pb::SetUser { name: name.to_owned(), expires_at: Some(expires_at), ..Default::default() };
        assert_eq!(code(&apply(table, time, Command::SetUser(op))), 0);
    }

    /// Returns whether something was logged.
    fn tick(table: &mut MemoryTable, time: u64) -> bool {
        let due = due_expiry(table, Date(time)).unwrap().and_then(|due| due.command);
        due.map(|command| apply(table, time, command)).is_some()
    }

    /// RG-41.
    #[test]
    fn expired_user_gets_no_access_token_until_the_expiry_is_extended() {
        let mut table = lab();
        expire_at(&mut table, 5, "bob", 30);
        expire_at(&mut table, 5, "ann", 20);
        let [ann, bob] = ["ann", "bob"].map(|name| pass(&table, name));
        assert_eq!([19, 20, 29].map(|time| tick(&mut table, time)), [false, true, false]);
        assert!(!ann.is_good(&access(&table)) && bob.is_good(&access(&table)));
        assert!(get_pass(&table, &login("ann")).unwrap().unwrap_err().message.contains("expired"));
        assert_eq!(present_pass(&table, "ann", None).unwrap(), None);
        expire_at(&mut table, 29, "ann", 25);
        assert_eq!(present_pass(&table, "ann", None).unwrap(), None);
        expire_at(&mut table, 29, "ann", 0);
        assert_eq!(present_pass(&table, "ann", Some(ann.id)).unwrap(), Some(pass(&table, "ann")));
        assert_eq!([30, u64::MAX].map(|time| tick(&mut table, time)), [true, false]);

        let mut renew = |expires_at| {
            let op = pb::RenewUser { name: "bob".to_owned(), secret_hash: vec![1; 32].into(), expires_at };
            code(&apply(&mut table, 31, Command::RenewUser(op)))
        };
        assert_eq!(renew(None), RegistryError::Conflict.code());
        assert_eq!(renew(Some(40)), 0);
        assert!(present_pass(&table, "bob", None).unwrap().is_some());
        assert_eq!(present_pass(&table, "bob", Some(bob.id)).unwrap(), None, "a new login has a new id");
        assert!(tick(&mut table, 40));
    }

    /// RG-38.
    #[test]
    fn last_use_is_stored_with_the_next_epoch_and_causes_no_backup() {
        let mut table = lab();
        let mut health = Health::new(Time(0), Duration::ZERO);
        let digest = |table: &MemoryTable| read_rows(table, &pb::ReadRegistry::default()).unwrap().digest;
        let uses = |health: &Health, table: &MemoryTable| {
            health.list_users(table).unwrap().users.iter().map(|user| user.used_at).collect::<Vec<_>>()
        };
        let before = digest(&table);
        health.note_use("ann", Time(7));
        health.note_use("bob", Time(1));
        assert_eq!(uses(&health, &table), [7, 0, 0]);
        let raise = health.next_epoch(&table, Time(0).saturating_add(EPOCH)).unwrap().unwrap();
        apply(&mut table, 9, Command::RaiseEpoch(raise));
        assert_eq!(uses(&Health::new(Time(0), Duration::ZERO), &table), [7, 0, 0]);
        assert_eq!(digest(&table), before);
    }
}
