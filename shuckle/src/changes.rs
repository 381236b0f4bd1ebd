//! Describes changes to the cluster for the audit log.

use std::net::IpAddr;
use std::time::Duration;

use eggs_daemon::audit;
use eggs_proto::access::{Caller, Needs, Role};
use eggs_proto::pass::role_name;
use eggs_proto::pb::UserRole;
use eggs_proto::pb::change_backups::Change as BackupChange;
use eggs_proto::pb::change_export::Change;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::settings::is_follower_snapshot;
use eggs_proto::text::duration;
use eggs_proto::{BlockServiceId, GroupId, InodeId, pb};
use eggs_shuckle_core::operation_name;
use eggs_shuckle_core::repairs::task_kind;

/// Describes what a request changes. Returns `None` if the request does not belong in the audit log.
pub(crate) fn object(op: &Op) -> Option<String> {
    match op {
        Op::AddUser(op) => {
            let expires_at = Some(op.expires_at).filter(|at| *at != 0);
            Some(with_settings(&with_role(&op.name, op.role()), op.owner, expires_at))
        }
        Op::SetRole(op) => Some(with_role(&op.name, op.role())),
        Op::RemoveUser(op) => Some(op.name.clone()),
        Op::SetGrant(op) => {
            let user =
                if op.role() == UserRole::None { op.user.clone() } else { with_role(&op.user, op.role()) };
            Some(format!("{user} in {}", String::from_utf8_lossy(&op.path)))
        }
        Op::AddAccessKey(op) => op.key.as_ref().map(|key| format!("{} of {}", key.id, key.user)),
        Op::RemoveAccessKey(op) => Some(op.id.clone()),
        Op::Invite(_) | Op::Join(_) => Some("a new host".to_owned()),
        Op::Close(_) => Some("the cluster".to_owned()),
        Op::DrainHost(op) if op.undo => Some(format!("host {}, not any more", op.host)),
        Op::DrainHost(op) => Some(format!("host {}", op.host)),
        Op::SetFlags(op) if op.is_write_off => Some(format!("{}: written off", disks(&op.block_services))),
        Op::SetFlags(op) => {
            Some(format!("{}: set {:#x}, cleared {:#x}", disks(&op.block_services), op.set, op.clear))
        }
        Op::ForgetBlockServices(op) => Some(disks(&op.block_services)),
        Op::SetReplicas(op) => {
            let group = u16::try_from(op.group).map_or(GroupId::SHUCKLE, GroupId);
            let wanted =
                if op.wanted.is_empty() { "unchanged".to_owned() } else { format!("{:x?}", op.wanted) };
            Some(format!("{group}: wanted {wanted}, preferred {:x}", op.preferred))
        }
        Op::PauseCollection(op) if op.trusts_clock => Some("the clocks are right".to_owned()),
        Op::PauseCollection(op) => Some(if op.paused { "paused" } else { "continued" }.to_owned()),
        Op::PutJob(op) if op.cancel => Some(format!("job {}, cancelled", op.id)),
        Op::PutJob(op) => Some(format!("{} of {}", task_kind(op.kind()), op.path)),
        Op::DeletePin(op) if op.breaks_lock => {
            Some(format!("snapshot {} of {}, by force", op.name, InodeId(op.directory)))
        }
        Op::DeletePin(op) => Some(format!("snapshot {} of {}", op.name, InodeId(op.directory))),
        Op::ChangeExport(op) => match op.change.as_ref()? {
            Change::Add(export) => Some(format!("export of {} to {}", export.path, export.bucket)),
            Change::Remove(id) => Some(format!("export {id}, removed")),
            Change::Report(_) => None,
        },
        Op::ChangeHandover(op) => match op.change.as_ref()? {
            pb::change_handover::Change::Add(handover) => {
                Some(format!("the settings of {}", String::from_utf8_lossy(&handover.path)))
            }
            _ => None,
        },
        Op::RenewUser(op) => Some(with_settings(&op.name, None, op.expires_at)),
        Op::SetLosses(op) => Some(op.losses.map_or_else(|| "auto".to_owned(), |losses| losses.to_string())),
        Op::ScrubDisks(op) => op.progress.is_none().then(|| disks(&op.block_services)),
        Op::RaiseReplicas(op) => Some(format!("{} replicas", op.replicas)),
        Op::ChangeBackups(op) => op.change.as_ref().map(backups),
        // A shard has already logged the changes that it reports on behalf of a user.
        Op::NoteChange(op) => op.user.is_empty().then(|| format!("{}: {}", op.operation, op.object)),
        Op::SetUser(op) if op.clears_owner => {
            Some(with_settings(&format!("{}, no uid and gid", op.name), op.owner, op.expires_at))
        }
        Op::SetUser(op) => Some(with_settings(&op.name, op.owner, op.expires_at)),
        Op::ChangeUserGroup(op) => Some(group(op)),
        Op::AddShareLink(op) => Some(format!("link {:016x} to {}", op.id, String::from_utf8_lossy(&op.path))),
        Op::RemoveShareLink(op) => Some(format!("link {:016x}", op.id)),
        Op::Hello(_)
        | Op::TakeCredit(_)
        | Op::PassOf(_)
        | Op::ListUserGroups(_)
        | Op::ListShareLinks(_)
        | Op::OpenShareLink(_)
        | Op::ListCaches(_)
        | Op::ListExports(_)
        | Op::Whoami(_)
        | Op::ListGrants(_)
        | Op::ListAreas(_)
        | Op::FindSettings(_)
        | Op::ListHandovers(_)
        | Op::FinishArea(_)
        | Op::ListAccessKeys(_)
        | Op::GetAccessKey(_)
        | Op::ReportActivity(_)
        | Op::ListActivity(_)
        | Op::ReadSamples(_)
        | Op::ListEvents(_)
        | Op::ListProblems(_)
        | Op::ListAudit(_)
        | Op::ReadRegistry(_)
        | Op::Map(_)
        | Op::ReportBlocks(_)
        | Op::RegisterStore(_)
        | Op::RegisterBlockServices(_)
        | Op::RegisterJanitor(_)
        | Op::ListBadBlocks(_)
        | Op::PutPin(_)
        | Op::ListPins(_)
        | Op::CheckPurge(_)
        | Op::AllowLock(_)
        | Op::AllowMove(_)
        | Op::RegisterMount(_)
        | Op::ListMounts(_)
        | Op::GetPass(_)
        | Op::ListUsers(_) => None,
    }
}

/// Returns the audit entry that the registry stores with the change. The log is bounded, so routine work and
/// operations by writers get no entry.
pub(crate) fn entry(
    op: &Op,
    caller: &Caller,
    has_secret: bool,
    address: Option<IpAddr>,
) -> Option<pb::AuditEntry> {
    let is_daemon = caller.may(Needs::DAEMON, has_secret);
    let is_routine = |name: &str| is_follower_snapshot(name) || is_daemon && is_of_backup(name);
    let is_admin = caller.may(Needs::ADMIN, has_secret);
    let is_any_admin = is_admin || caller.has_grant(Role::Admin);
    let (operation, object) = match op {
        Op::NoteChange(op) if !op.user.is_empty() => return Some(entry_of_shard(op)),
        Op::NoteChange(op) => (&op.operation[..], op.object.clone()),
        Op::PutPin(pb::PutPin { pin: Some(pin), .. }) if is_routine(&pin.name) && !pin.is_locked() => {
            return None;
        }
        Op::DeletePin(op) if is_routine(&op.name) && !op.breaks_lock => return None,
        // Believe only a daemon's claim that a policy created the snapshot, because an admin could make that
        // claim too.
        Op::PutPin(pb::PutPin { pin: Some(pin), .. })
            if pin.is_locked() && !(pin.is_automatic() && is_daemon) =>
        {
            let object = format!("snapshot {} of {}, locked until {}", pin.name, pin.path, pin.lock_ends());
            (operation_name(op), object)
        }
        Op::PutPin(pb::PutPin { pin: Some(pin), .. }) if is_by_admin(pin, caller) => {
            (operation_name(op), format!("snapshot {} of {}", pin.name, pin.path))
        }
        Op::PutJob(_) | Op::ChangeHandover(_) if op.needs().role < Role::Admin => return None,
        Op::DeletePin(op) if is_of_export(&op.name) || !is_any_admin => return None,
        // Omit access key changes by non-admins, because any user could fill the audit log with them.
        Op::AddAccessKey(_) | Op::RemoveAccessKey(_) if !caller.may(Needs::ADMIN, has_secret) => return None,
        // Omit routine backup requests. A new audit entry would also cause the registry's rows to be
        // rewritten at every backup location.
        Op::ChangeBackups(op) if !is_audited(op) => return None,
        op => (operation_name(op), object(op)?),
    };
    Some(pb::AuditEntry {
        user: audit::sender(caller, has_secret).0.to_owned(),
        address: address.map(|address| address.to_string()).unwrap_or_default(),
        operation: operation.to_owned(),
        object,
        reported: matches!(op, Op::NoteChange(_)),
        // An unauthenticated caller can change the cluster only with an admin's invitation.
        is_by_grant: !is_admin && !caller.is_stranger(),
        ..Default::default()
    })
}

/// Builds the entry for an operation that a shard or the coordinator performed for an admin. The admin's
/// address is not known here.
fn entry_of_shard(note: &pb::NoteChange) -> pb::AuditEntry {
    let pb::NoteChange { user, operation, object, is_by_grant, purged, .. } = note.clone();
    pb::AuditEntry { user, operation, object, is_by_grant, purged, ..Default::default() }
}

fn backups(change: &BackupChange) -> String {
    match change {
        BackupChange::AddBucket(bucket) => {
            let keep = duration(Duration::from_nanos(bucket.keep_ns).as_secs());
            format!("backups in bucket {}, kept for {keep}", BlockServiceId(bucket.block_service))
        }
        BackupChange::RemoveBucket(_) => "the bucket of the backups, removed".to_owned(),
        BackupChange::Ask(_) => "a backup now".to_owned(),
        BackupChange::NoteNewer(_) => "a newer backup".to_owned(),
        BackupChange::NoteSwept(_) => "the erasure of another line's blocks".to_owned(),
        BackupChange::HoldNs(_) => "the hold of a drill".to_owned(),
        BackupChange::DiscardNewer(_) => "giving up a newer backup".to_owned(),
        BackupChange::EndDrill(_) => "the result of a drill".to_owned(),
    }
}

fn is_audited(op: &pb::ChangeBackups) -> bool {
    matches!(
        op.change,
        Some(BackupChange::AddBucket(_) | BackupChange::RemoveBucket(_) | BackupChange::DiscardNewer(_))
    )
}

fn is_by_admin(pin: &pb::Pin, caller: &Caller) -> bool {
    (caller.may(Needs::ADMIN, false) || caller.has_grant(Role::Admin)) && !pin.is_automatic()
}

fn is_of_export(name: &str) -> bool {
    let instant = name.rsplit('-').next().and_then(|instant| instant.parse().ok()).unwrap_or(0);
    pb::Pin { name: name.to_owned(), instant, ..Default::default() }.is_of_export()
}

/// Returns whether `name` is a backup snapshot. Each round of a bucket backup creates one and removes one.
fn is_of_backup(name: &str) -> bool {
    name.strip_prefix("backup-").is_some_and(|instant| instant.parse::<u64>().is_ok())
}

fn with_role(name: &str, role: UserRole) -> String {
    match role {
        UserRole::Gateway => format!("{name}, a gateway"),
        role => format!("{name} with the role {}", Role::of_user(role).map_or("none", role_name)),
    }
}

fn with_settings(user: &str, owner: Option<pb::Owner>, expires_at: Option<u64>) -> String {
    let owner = owner.map(|owner| format!(", uid {} and gid {}", owner.uid, owner.gid));
    let expiry = expires_at.map(|at| match at {
        0 => ", never expires".to_owned(),
        at => format!(", expires {}", eggs_proto::text::utc_minute(eggs_proto::Time(at))),
    });
    format!("{user}{}{}", owner.unwrap_or_default(), expiry.unwrap_or_default())
}

fn group(op: &pb::ChangeUserGroup) -> String {
    match (&op.add[..], &op.remove[..]) {
        _ if op.deletes => format!("group {}, removed", op.name),
        ([], []) => format!("group {}", op.name),
        (added, []) => format!("group {} with {}", op.name, added.join(" ")),
        (_, removed) => format!("group {} without {}", op.name, removed.join(" ")),
    }
}

fn disks(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(|&id| BlockServiceId(id).to_string()).collect();
    format!("disks {}", audit::all(&ids))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_described_for_the_audit_log() {
        let kind = pb::JanitorTaskKind::JanitorTaskRestripe.into();
        let job = pb::PutJob { kind, path: "/d".to_owned(), ..Default::default() };
        assert_eq!(object(&Op::PutJob(job.clone())).unwrap(), "restripe of /d");
        let cancelled = pb::PutJob { id: 3, cancel: true, ..job };
        assert_eq!(object(&Op::PutJob(cancelled)).unwrap(), "job 3, cancelled");
    }

    #[test]
    fn routine_work_and_changes_by_writers_are_not_stored_in_the_audit_log() {
        let has_entry = |op, role| {
            entry(
                &op,
                &eggs_proto::pass::Pass { name: "ann".into(), role, number: 1, ..Default::default() }
                    .caller(),
                false,
                None,
            )
            .is_some()
        };
        let put = |name: &str, made_by: &str| {
            let pin =
                pb::Pin { name: name.into(), made_by: made_by.into(), instant: 5, ..Default::default() };
            Op::PutPin(pb::PutPin { pin: Some(pin), is_of_now: false })
        };
        let delete = |name: &str| {
            Op::DeletePin(pb::DeletePin { name: name.into(), directory: 1, ..Default::default() })
        };
        assert!(has_entry(put("s", "ann"), Role::Admin) && has_entry(delete("export-1"), Role::Admin));
        assert!(!has_entry(put("s", "ann"), Role::Writer));
        assert!(
            !has_entry(put("follow-5", "ann"), Role::Admin) && !has_entry(delete("follow-5"), Role::Admin)
        );
        let kind = pb::JanitorTaskKind::JanitorTaskCollect.into();
        let collect = Op::PutJob(pb::PutJob { kind, ..Default::default() });
        let backups = |change| Op::ChangeBackups(pb::ChangeBackups { change: Some(change) });
        assert!(has_entry(backups(BackupChange::RemoveBucket(true)), Role::Admin));
        for change in
            [BackupChange::Ask(true), BackupChange::HoldNs(1), BackupChange::EndDrill(Default::default())]
        {
            assert!(!has_entry(backups(change), Role::Admin), "RG-38");
        }
        for op in [put("s", "daily=7"), put("export-1-5", "export"), delete("export-1-5"), collect] {
            assert!(!has_entry(op.clone(), Role::Daemon), "{op:?}");
        }
        for op in [put("backup-5", "backup"), delete("backup-5")] {
            assert!(!has_entry(op.clone(), Role::Daemon), "{op:?}");
            assert!(has_entry(op.clone(), Role::Admin), "{op:?}");
        }
    }
}
