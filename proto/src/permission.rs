//! The permissions needed for the operations of the coordinator and the registry, and for the calls of the
//! block services.
//!
//! Every operation is listed explicitly, without wildcards, so a new operation does not compile until it is
//! added here (WI-8). The operations of shards are in [`operations`](crate::operations).

use crate::access::{Caller, Needs, Role, purpose};
use crate::locked::{BREAKING_LOCKS, breaks_locks};
use crate::names::ANONYMOUS;
use crate::pb::{JanitorTaskKind, UserRole, crossdir_request, registry_request};

impl crossdir_request::Op {
    pub fn needs(&self) -> Needs {
        match self {
            // Readers that encounter a name in the middle of a move must be able to ask for the move's
            // outcome.
            Self::ListTransactions(_) | Self::ResolveMove(_) => Needs::READER,
            Self::Mkdir(_)
            | Self::MkdirPath(_)
            | Self::Rmdir(_)
            | Self::Move(_)
            | Self::Exchange(_)
            | Self::UndeleteInode(_) => Needs::WRITER,
            Self::PurgeInode(op) if breaks_locks(op.removal.as_ref()) => Needs::DAEMON,
            Self::PurgeInode(_) => Needs::ADMIN,
            Self::ReadLog(_) => Needs::DAEMON,
        }
    }

    /// Returns the operation's purpose, as worded in refusals.
    pub fn purpose(&self) -> &'static str {
        match self {
            Self::ListTransactions(_) => purpose::READ,
            Self::PurgeInode(op) if breaks_locks(op.removal.as_ref()) => BREAKING_LOCKS,
            Self::PurgeInode(_) => purpose::PURGE,
            Self::ReadLog(_) => purpose::MAINTAIN,
            _ => purpose::CHANGE_DIRECTORIES,
        }
    }
}

impl registry_request::Op {
    pub fn needs(&self) -> Needs {
        match self {
            Self::Hello(_) | Self::GetPass(_) | Self::Join(_) => Needs::STRANGER,
            // The registry checks the login itself, as it does when it issues an access token (pass).
            Self::GetAccessKey(get) if get.login.is_some() => Needs::STRANGER,
            Self::ListGrants(list) if list.own => Needs::READER,
            // Any client may mount. A reported block is checked before it is repaired.
            Self::RegisterMount(_) | Self::ListMounts(_) | Self::ListPins(_) | Self::ReportBlocks(_) => {
                Needs::READER
            }
            Self::CheckPurge(check) if check.only_locks => Needs::DAEMON,
            Self::Whoami(_) | Self::ReportActivity(_) | Self::CheckPurge(_) => Needs::READER,
            // The activity list contains the names of users, so only admins may read it.
            Self::ListActivity(_) => Needs::ADMIN,
            Self::ReadSamples(_) | Self::ListEvents(_) | Self::ListProblems(_) => Needs::READER,
            Self::NoteChange(note) if !note.user.is_empty() => Needs::DAEMON,
            Self::ListAudit(_) | Self::NoteChange(_) => Needs::ADMIN,
            Self::Map(map) if map.with_keys => Needs::DAEMON,
            Self::ListCaches(list) if list.all => Needs::DAEMON,
            Self::Map(_) | Self::ListCaches(_) | Self::ListExports(_) => Needs::READER,
            Self::PutPin(put) if put.pin.as_ref().is_some_and(crate::pb::Pin::is_of_export) => Needs::DAEMON,
            // A locked snapshot also restricts the cluster's admins, so breaking its lock needs the cluster
            // secret.
            Self::PutPin(put) if put.locks() => Needs::ADMIN,
            Self::DeletePin(delete) if delete.breaks_lock => Needs::DAEMON,
            // Creating a snapshot keeps more history, while deleting one keeps less.
            Self::PutPin(_) => Needs::WRITER,
            Self::DeletePin(_) => Needs::ADMIN,
            Self::FindSettings(_) => Needs::READER,
            // A share link shows only what its creator may read.
            Self::AddShareLink(_) | Self::RemoveShareLink(_) | Self::ListShareLinks(_) => Needs::READER,
            // The janitor checks the sender's rights on the directories when it carries out the handover.
            Self::ChangeHandover(change) if change.is_of_sender() => Needs::WRITER,
            Self::ListHandovers(list) if list.id != 0 => Needs::WRITER,
            Self::ChangeHandover(_) | Self::ListHandovers(_) => Needs::DAEMON,
            // A collection job only makes the janitor do sooner what it would do anyway.
            Self::PutJob(job) if job.id == 0 && job.kind() == JanitorTaskKind::JanitorTaskCollect => {
                Needs::WRITER
            }
            Self::PutJob(_)
            | Self::ChangeExport(_)
            | Self::SetFlags(_)
            | Self::SetReplicas(_)
            | Self::DrainHost(_)
            | Self::PauseCollection(_)
            | Self::ForgetBlockServices(_)
            | Self::AddUser(_)
            | Self::RemoveUser(_)
            | Self::SetRole(_)
            | Self::ChangeBackups(_)
            | Self::RenewUser(_)
            | Self::SetUser(_)
            | Self::ChangeUserGroup(_)
            | Self::ListUserGroups(_)
            | Self::RaiseReplicas(_)
            | Self::SetLosses(_)
            | Self::ScrubDisks(_)
            | Self::ListUsers(_)
            | Self::SetGrant(_)
            | Self::ListGrants(_)
            | Self::AddAccessKey(_)
            | Self::RemoveAccessKey(_)
            | Self::ListAccessKeys(_)
            | Self::Invite(_)
            | Self::Close(_) => Needs::OPERATOR,
            Self::RegisterStore(_)
            | Self::RegisterBlockServices(_)
            | Self::RegisterJanitor(_)
            | Self::ReadRegistry(_)
            | Self::ListAreas(_)
            | Self::FinishArea(_)
            | Self::TakeCredit(_)
            | Self::AllowLock(_)
            | Self::AllowMove(_)
            | Self::PassOf(_)
            | Self::OpenShareLink(_)
            | Self::GetAccessKey(_)
            | Self::ListBadBlocks(_) => Needs::DAEMON,
        }
    }

    /// Returns whether a user may request this operation without the cluster role that it
    /// [`needs`](Self::needs). The registry then replies only with what concerns that user (RG-37).
    pub fn is_open_to(&self, caller: &Caller) -> bool {
        let needs = self.needs();
        self.is_delegated_to(caller)
            || self.is_bucket_policy_of(caller)
            || !needs.secret
                && match self {
                    Self::Map(_) | Self::Whoami(_) | Self::ListGrants(_) | Self::ReportActivity(_) => {
                        !caller.is_stranger()
                    }
                    Self::PutPin(put) if put.locks() => false,
                    Self::RegisterMount(_)
                    | Self::ReportBlocks(_)
                    | Self::ListCaches(_)
                    | Self::ListExports(_)
                    | Self::ListPins(_)
                    | Self::CheckPurge(_)
                    | Self::FindSettings(_)
                    | Self::ChangeHandover(_)
                    | Self::ListHandovers(_)
                    | Self::AddShareLink(_)
                    | Self::RemoveShareLink(_)
                    | Self::ListShareLinks(_)
                    | Self::PutPin(_)
                    | Self::DeletePin(_) => caller.has_grant(needs.role),
                    _ => false,
                }
    }

    /// Returns whether a user may request this operation for their own keys, snapshots or directories
    /// (RG-42).
    fn is_delegated_to(&self, caller: &Caller) -> bool {
        caller.is_whole_user()
            && match self {
                Self::AddAccessKey(_) | Self::RemoveAccessKey(_) | Self::ListAccessKeys(_) => true,
                Self::SetGrant(_) | Self::ListGrants(_) => caller.has_grant(Role::Admin),
                Self::DeletePin(delete) if !delete.breaks_lock => {
                    caller.role_in(&[]) >= Role::Writer || caller.has_grant(Role::Writer)
                }
                _ => false,
            }
    }

    /// Returns whether an admin's access key may request this operation to apply an S3 bucket policy (RG-36).
    fn is_bucket_policy_of(&self, caller: &Caller) -> bool {
        let Self::SetGrant(op) = self else { return false };
        let is_allowed = match op.role() {
            UserRole::None => caller.has_grant(Role::Admin),
            UserRole::Reader => caller.role_in(&[]) >= Role::Admin,
            _ => false,
        };
        is_allowed && op.user == ANONYMOUS && caller.user().is_some()
    }

    /// Returns the operation's purpose, as worded in refusals.
    pub fn purpose(&self) -> &'static str {
        match (self, self.needs().role) {
            (Self::PutPin(_), Role::Admin) => "locking snapshots",
            (Self::DeletePin(_), Role::Daemon) => "removing a locked snapshot",
            (Self::PutPin(_), _) => "making snapshots",
            (Self::DeletePin(_), _) => "removing snapshots",
            (Self::ChangeHandover(_) | Self::ListHandovers(_), Role::Writer) => purpose::CHANGE_DIRECTORIES,
            (Self::PutJob(_), Role::Writer) => "collecting deleted files",
            (Self::AddShareLink(_) | Self::RemoveShareLink(_) | Self::ListShareLinks(_), _) => {
                "sharing by links"
            }
            (Self::ListActivity(_), _) => "seeing what others do",
            (Self::ListAudit(_) | Self::NoteChange(_), _) => "using the audit log",
            (Self::ChangeUserGroup(_) | Self::ListUserGroups(_), _) => "managing groups",
            (Self::ListUsers(_), _) => "seeing who has a login",
            (Self::ListGrants(_), Role::Admin) => "seeing the grants of others",
            (Self::ChangeBackups(_), _) => "managing backups",
            (Self::SetGrant(_), _) => "granting and revoking",
            (Self::AddAccessKey(_) | Self::RemoveAccessKey(_) | Self::ListAccessKeys(_), _) => {
                "managing access keys"
            }
            (Self::ListMounts(_) | Self::ReadSamples(_) | Self::ListEvents(_) | Self::ListProblems(_), _) => {
                "looking at the cluster"
            }
            (_, Role::Stranger | Role::Reader) => purpose::READ,
            (_, Role::Writer | Role::Admin) => purpose::CHANGE_CLUSTER,
            (_, Role::Daemon) => purpose::MAINTAIN,
        }
    }
}

/// Returns the permission that a block service call needs, and its purpose as worded in refusals. A call that
/// changes a block also carries a proof, which was made with the key of its disk.
///
/// Returns `None` if the call is not listed here. Such a call is refused for everyone, so a new call cannot
/// be forgotten.
pub fn of_block_call(name: &str) -> Option<(Needs, &'static str)> {
    match name {
        "Fetch" | "FetchMany" | "Open" | "Check" | "Stats" | "List" => Some((Needs::READER, purpose::READ)),
        "Write" | "WriteSpan" | "WriteMany" | "OpenWrites" | "Erase" => Some((Needs::WRITER, purpose::WRITE)),
        "Backup" => Some((Needs::DAEMON, purpose::MAINTAIN)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// WI-8.
    #[test]
    fn every_block_service_call_has_a_permission() {
        let service = include_str!("../proto/eggs/v1/block.proto");
        let calls = service.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
        let calls: Vec<&str> = calls.collect();
        assert!(calls.contains(&"Fetch"), "{calls:?}");
        for call in calls {
            assert!(of_block_call(call).is_some(), "{call}");
        }
        assert_eq!(of_block_call("Format"), None);
    }
}
