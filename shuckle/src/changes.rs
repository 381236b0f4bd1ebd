//! What people change about the cluster, in words for the audit log.

use eggs_daemon::audit;
use eggs_proto::access::Role;
use eggs_proto::pb::UserRole;
use eggs_proto::pb::change_export::Change;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockServiceId, GroupId, InodeId};
use eggs_shuckle_core::repairs::task_kind;

/// What a request changes. `None`: nothing that belongs in the audit log.
pub(crate) fn object(op: &Op) -> Option<String> {
    match op {
        Op::AddUser(op) => Some(with_role(&op.name, op.role())),
        Op::SetRole(op) => Some(with_role(&op.name, op.role())),
        Op::RemoveUser(op) => Some(op.name.clone()),
        Op::Invite(_) | Op::Join(_) => Some("a new host".to_owned()),
        Op::Close(_) => Some("the cluster".to_owned()),
        Op::DrainHost(op) if op.undo => Some(format!("host {}, not any more", op.host)),
        Op::DrainHost(op) => Some(format!("host {}", op.host)),
        Op::SetFlags(op) => {
            Some(format!("{}: set {:#x}, cleared {:#x}", disks(&op.block_services), op.set, op.clear))
        }
        Op::ForgetBlockServices(op) => Some(disks(&op.block_services)),
        Op::SetReplicas(op) => {
            let group = u16::try_from(op.group).map_or(GroupId::SHUCKLE, GroupId);
            Some(format!("{group}: wanted {:x?}, preferred {:x}", op.wanted, op.preferred))
        }
        Op::PauseCollection(op) => Some(if op.paused { "paused" } else { "continued" }.to_owned()),
        Op::PutJob(op) if op.cancel => Some(format!("job {}, cancelled", op.id)),
        Op::PutJob(op) => Some(format!("{} of {}", task_kind(op.kind()), op.path)),
        Op::DeletePin(op) => Some(format!("snapshot {} of {}", op.name, InodeId(op.directory))),
        Op::ChangeExport(op) => match op.change.as_ref()? {
            Change::Add(export) => Some(format!("export of {} to {}", export.path, export.bucket)),
            Change::Remove(id) => Some(format!("export {id}, removed")),
            Change::Report(_) => None,
        },
        Op::Hello(_)
        | Op::ListCaches(_)
        | Op::ListExports(_)
        | Op::Whoami(_)
        | Op::ReportActivity(_)
        | Op::ListActivity(_)
        | Op::Map(_)
        | Op::ReportBlocks(_)
        | Op::RegisterStore(_)
        | Op::RegisterBlockServices(_)
        | Op::RegisterJanitor(_)
        | Op::ListBadBlocks(_)
        | Op::PutPin(_)
        | Op::ListPins(_)
        | Op::RegisterMount(_)
        | Op::ListMounts(_)
        | Op::GetPass(_)
        | Op::ListUsers(_) => None,
    }
}

fn with_role(name: &str, role: UserRole) -> String {
    format!("{name} with the role {}", Role::of_user(role).map_or("none", Role::name))
}

fn disks(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(|&id| BlockServiceId(id).to_string()).collect();
    format!("disks {}", audit::all(&ids))
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb;

    use super::*;

    #[test]
    fn jobs_are_changes() {
        let kind = pb::JanitorTaskKind::JanitorTaskRestripe.into();
        let job = pb::PutJob { kind, path: "/d".to_owned(), ..Default::default() };
        assert_eq!(object(&Op::PutJob(job.clone())).unwrap(), "restripe of /d");
        let cancelled = pb::PutJob { id: 3, cancel: true, ..job };
        assert_eq!(object(&Op::PutJob(cancelled)).unwrap(), "job 3, cancelled");
    }
}
