//! Access control: what a caller may request, whether the cluster is closed, and which access tokens (passes)
//! are valid.
//!
//! The registry counts epochs, and every listening port accepts tokens from the last four
//! ([`eggs_proto::pass`]). A removed user's number therefore only has to stay on the list of removed users
//! until the user's last token has expired (RG-25).

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{EPOCH, LEVEL_0_4_0, LEVEL_AREAS};
use eggs_proto::pass::EPOCHS_GOOD;
use eggs_proto::{Message, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;
use pb::registry_request::Op;

use crate::health::{Health, Step, log};
use crate::level::{reached, upgraded};
use crate::machine::{RequestAbort, founding};
use crate::{accounts, schema, validate};

/// Returns the name of `op` for metrics and the audit log.
pub fn operation_name(op: &Op) -> &'static str {
    match op {
        Op::Hello(_) => "hello",
        Op::Map(_) => "map",
        Op::ReportBlocks(_) => "report_blocks",
        Op::SetFlags(_) => "set_flags",
        Op::RegisterStore(_) => "register_store",
        Op::RegisterBlockServices(_) => "register_block_services",
        Op::SetReplicas(_) => "set_replicas",
        Op::DrainHost(_) => "drain_host",
        Op::RegisterJanitor(_) => "register_janitor",
        Op::ListBadBlocks(_) => "list_bad_blocks",
        Op::PutJob(_) => "put_job",
        Op::ForgetBlockServices(_) => "forget_block_services",
        Op::PutPin(_) => "put_pin",
        Op::DeletePin(_) => "delete_pin",
        Op::CheckPurge(_) => "check_purge",
        Op::AllowLock(_) => "allow_lock",
        Op::AllowMove(_) => "allow_move",
        Op::ListPins(_) => "list_pins",
        Op::PauseCollection(_) => "pause_collection",
        Op::RegisterMount(_) => "register_mount",
        Op::ListMounts(_) => "list_mounts",
        Op::GetPass(_) => "get_pass",
        Op::AddUser(_) => "add_user",
        Op::RemoveUser(_) => "remove_user",
        Op::SetRole(_) => "set_role",
        Op::SetGrant(op) if op.role() == pb::UserRole::None => "revoke",
        Op::SetGrant(_) => "grant",
        Op::ListGrants(_) => "list_grants",
        Op::ListAreas(_) => "list_areas",
        Op::FinishArea(_) => "finish_area",
        Op::FindSettings(_) => "find_settings",
        Op::ChangeHandover(_) => "change_handover",
        Op::ListHandovers(_) => "list_handovers",
        Op::AddAccessKey(_) => "add_access_key",
        Op::RemoveAccessKey(_) => "remove_access_key",
        Op::ListAccessKeys(_) => "list_access_keys",
        Op::GetAccessKey(_) => "get_access_key",
        Op::Whoami(_) => "whoami",
        Op::ReportActivity(_) => "report_activity",
        Op::ListActivity(_) => "list_activity",
        Op::ReadSamples(_) => "read_samples",
        Op::ListEvents(_) => "list_events",
        Op::ListProblems(_) => "list_problems",
        Op::ListAudit(_) => "list_audit",
        Op::NoteChange(_) => "note_change",
        Op::ListUsers(_) => "list_users",
        Op::Invite(_) => "invite",
        Op::Join(_) => "join",
        Op::ReadRegistry(_) => "read_registry",
        Op::ChangeBackups(_) => "change_backups",
        Op::RenewUser(_) => "renew_user",
        Op::RaiseReplicas(_) => "raise_replicas",
        Op::SetLosses(_) => "set_losses",
        Op::ScrubDisks(_) => "scrub_disks",
        Op::Close(_) => "close",
        Op::ListCaches(_) => "list_caches",
        Op::ChangeExport(_) => "change_export",
        Op::ListExports(_) => "list_exports",
        Op::TakeCredit(_) => "take_credit",
        Op::SetUser(_) => "set_user",
        Op::PassOf(_) => "pass_of",
        Op::ChangeUserGroup(_) => "change_user_group",
        Op::ListUserGroups(_) => "list_user_groups",
        Op::AddShareLink(_) => "add_share_link",
        Op::RemoveShareLink(_) => "remove_share_link",
        Op::ListShareLinks(_) => "list_share_links",
        Op::OpenShareLink(_) => "open_share_link",
    }
}

/// Returns the access state that every listening port needs to check access tokens.
pub(crate) fn access_of(meta: &pb::RegistryMetaRow) -> pb::Access {
    let removed = meta.removed.iter().map(|user| user.number).collect();
    pb::Access { closed: meta.closed, epoch: meta.epoch, removed }
}

/// Counts users and usable invitations. The count is approximate, because invitations expire by a different
/// clock than `now`. `plain_connections` is left at 0, because only the service knows which connections are
/// plaintext.
pub(crate) fn access_counts(view: &dyn Table, now: Time) -> Result<pb::AccessCounts, TableError> {
    let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let users = schema::count_users(view)?;
    let invitations = schema::invitations(view)?;
    let invitations = invitations.iter().filter(|(_, row)| !row.used && now.0 < row.until).count();
    Ok(pb::AccessCounts { users: number(users), invitations: number(invitations), plain_connections: 0 })
}

/// Validates a request that concerns users or invitations, or that closes the cluster.
pub(crate) fn request(view: &dyn Table, command: Command) -> Result<Step, RequestAbort> {
    upgraded(view, "users, invitations and a closed cluster are")?;
    match &command {
        Command::AddUser(op) => {
            validate::add_user(op)?;
            if op.owner.is_some() || op.expires_at != 0 {
                accounts::check_level(view)?;
            }
            if matches!(op.role(), pb::UserRole::None | pb::UserRole::Gateway) {
                reached(view, LEVEL_AREAS, "gateways and users without a role are")?;
            }
        }
        Command::RemoveUser(op) => validate::user_name(&op.name)?,
        Command::Invite(op) => validate::invite(op)?,
        _ => {}
    }
    Ok(log(command))
}

/// Closes the cluster to callers without credentials (RG-24).
pub(crate) fn close(tx: &mut Tx<'_>) -> Result<Reply, RequestAbort> {
    let meta = schema::meta(tx)?.ok_or_else(founding)?;
    put(tx, &pb::RegistryMetaRow { closed: true, ..meta })
}

/// Expires the access tokens of the oldest epoch, and forgets removed users that have no valid token left.
///
/// After a restore from an old backup, the epoch jumps by more than one. Tokens from any epoch up to the new
/// one may then be in use, so all removed users stay on the list until those tokens have expired.
pub(crate) fn raise_epoch(tx: &mut Tx<'_>, op: pb::RaiseEpoch) -> Result<Reply, RequestAbort> {
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    if op.epoch > meta.epoch {
        if op.epoch - meta.epoch > 1 {
            meta.removed.iter_mut().for_each(|user| user.epoch = op.epoch);
        }
        meta.epoch = op.epoch;
        meta.removed.retain(|user| user.epoch.saturating_add(EPOCHS_GOOD) > op.epoch);
    }
    if meta.level >= LEVEL_0_4_0 {
        accounts::store_uses(tx, op.used)?;
    }
    put(tx, &meta)
}

/// Stores the registry's meta row, and replies with the new state that daemons need to check access tokens.
pub(crate) fn put(tx: &mut Tx<'_>, meta: &pb::RegistryMetaRow) -> Result<Reply, RequestAbort> {
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered { access: Some(access_of(meta)), refresh_map: false, clock: None }))
}

impl Health {
    /// Records the epoch of the newest access token that this process has seen. The next epoch will be at
    /// least that high.
    pub fn saw_epoch(&mut self, epoch: u64) {
        self.epoch_seen = self.epoch_seen.max(epoch);
    }

    /// Returns the next access token epoch if the current one is over, or if a token from a later epoch was
    /// seen. The epoch of an open cluster never changes.
    pub(crate) fn next_epoch(
        &mut self,
        view: &dyn Table,
        now: Time,
    ) -> Result<Option<pb::RaiseEpoch>, TableError> {
        let meta = schema::meta(view)?.filter(|meta| meta.closed);
        let is_behind = meta.as_ref().is_some_and(|meta| meta.epoch < self.epoch_seen);
        if !is_behind && now.since(self.epoch_at) < EPOCH {
            return Ok(None);
        }
        self.epoch_at = now;
        let Some(meta) = meta else { return Ok(None) };
        let epoch = if is_behind { self.epoch_seen } else { meta.epoch.saturating_add(1) };
        let used = if meta.level >= LEVEL_0_4_0 { self.take_uses() } else { Vec::new() };
        Ok(Some(pb::RaiseEpoch { epoch, used }))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use eggs_machine::MemoryTable;
    use eggs_proto::limits::LEVEL_PAST;

    use super::*;
    use crate::machine::tests::{apply, founded};

    /// A cluster whose hosts are all upgraded.
    pub(crate) fn upgraded_cluster() -> MemoryTable {
        let mut table = MemoryTable::default();
        apply(&mut table, 1, founded(1, 1));
        apply(&mut table, 2, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_PAST }));
        table
    }

    pub(crate) fn access(table: &MemoryTable) -> pb::Access {
        access_of(&schema::meta(table).unwrap().unwrap())
    }

    #[test]
    fn closing_a_cluster_is_permanent_and_requires_all_hosts_upgraded() {
        let close = || Command::Close(pb::Close {});
        let mut old = MemoryTable::default();
        apply(&mut old, 1, founded(1, 1));
        let Err(RequestAbort::Refused(refusal)) = request(&old, close()) else { panic!("not refused") };
        assert!(refusal.message.contains("until all hosts are upgraded"), "{}", refusal.message);
        let mut table = upgraded_cluster();
        assert!(!access(&table).closed);
        assert_eq!(request(&table, close()).unwrap(), log(close()));
        let closed = Some(pb::Access { closed: true, ..pb::Access::default() });
        assert_eq!(
            apply(&mut table, 3, close()),
            Reply::Registered(pb::Registered { access: closed, refresh_map: false, clock: None })
        );
        apply(&mut table, 4, founded(2, 1));
        assert!(access(&table).closed, "RG-24");
    }

    #[test]
    fn users_and_usable_invitations_are_counted() {
        let mut table = upgraded_cluster();
        let counts = |table: &MemoryTable, now| {
            let counts = access_counts(table, Time(now)).unwrap();
            (counts.users, counts.invitations)
        };
        assert_eq!(counts(&table, 9), (0, 0));
        let role = pb::UserRole::Reader.into();
        let secret_hash = vec![1; 32].into();
        apply(
            &mut table,
            3,
            Command::AddUser(pb::AddUser { name: "ann".to_owned(), role, secret_hash, ..Default::default() }),
        );
        for number in [b"1", b"2"] {
            let number_hash = blake3::hash(number).as_bytes().to_vec().into();
            apply(&mut table, 4, Command::Invite(pb::Invite { number_hash }));
        }
        assert_eq!(counts(&table, 9), (1, 2));
        apply(&mut table, 5, Command::Join(pb::Join { number: vec![b'1'].into() }));
        assert_eq!(counts(&table, 9), (1, 1));
        assert_eq!(counts(&table, u64::MAX), (1, 0));
    }

    #[test]
    fn epochs_advance_one_at_a_time_and_only_in_a_closed_cluster() {
        let mut table = upgraded_cluster();
        let mut health = Health::new(Time(0), Duration::ZERO);
        let mut now = Time(0);
        let mut next = |table: &MemoryTable, pause| {
            now = now.saturating_add(pause);
            health.next_epoch(table, now).unwrap().map(|raise| raise.epoch)
        };
        assert_eq!(next(&table, 2 * EPOCH), None);
        apply(&mut table, 3, Command::Close(pb::Close {}));
        assert_eq!(next(&table, EPOCH / 2), None);
        assert_eq!(next(&table, EPOCH / 2), Some(1));
        // An epoch proposed by two leaders counts only once.
        for epoch in [1, 1, 2, 0] {
            apply(&mut table, 4, Command::RaiseEpoch(pb::RaiseEpoch { epoch, ..Default::default() }));
        }
        assert_eq!(access(&table).epoch, 2, "RG-24");
    }

    #[test]
    fn restored_registry_resumes_at_the_epoch_of_the_newest_access_token() {
        let mut table = upgraded_cluster();
        let mut health = Health::new(Time(0), Duration::ZERO);
        health.saw_epoch(90);
        assert_eq!(health.next_epoch(&table, Time(1)).unwrap(), None, "the cluster is open");
        apply(&mut table, 3, Command::Close(pb::Close {}));
        let secret_hash = vec![1; 32].into();
        let ann = pb::AddUser {
            name: "ann".to_owned(),
            role: pb::UserRole::Reader.into(),
            secret_hash,
            ..Default::default()
        };
        apply(&mut table, 4, Command::AddUser(ann));
        apply(&mut table, 5, Command::RemoveUser(pb::RemoveUser { name: "ann".to_owned() }));
        let raise = health.next_epoch(&table, Time(2)).unwrap().unwrap();
        assert_eq!(raise.epoch, 90);
        apply(&mut table, 6, Command::RaiseEpoch(raise));
        // Ann's last access token may be from epoch 90.
        for epoch in 91..90 + EPOCHS_GOOD {
            assert_eq!(access(&table), pb::Access { closed: true, epoch: epoch - 1, removed: vec![1] });
            apply(&mut table, 7, Command::RaiseEpoch(pb::RaiseEpoch { epoch, ..Default::default() }));
        }
        apply(
            &mut table,
            8,
            Command::RaiseEpoch(pb::RaiseEpoch { epoch: 90 + EPOCHS_GOOD, ..Default::default() }),
        );
        assert!(access(&table).removed.is_empty());
        assert_eq!(health.next_epoch(&table, Time(3)).unwrap(), None);
    }
}
