//! Describes the objects of requests for the audit log. The log records changes to history that only admins
//! may make, and all refused requests.

use eggs_daemon::audit::{self, Object};
use eggs_proto::access::Role;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::pb::{write_op, write_result};

/// One operation of a request.
#[derive(Debug, Clone)]
pub(crate) struct AuditedOp {
    /// The index of the operation in the request.
    at: usize,
    /// The role that a caller needs for the operation.
    needs: Role,
    object: Object,
}

/// Returns the operations of a write request.
pub(crate) fn asked(op: &Op) -> Vec<AuditedOp> {
    let Op::Write(write) = op else { return Vec::new() };
    let ops = write.ops.iter().enumerate().filter_map(|(at, op)| Some((at, op.op.as_ref()?)));
    ops.map(|(at, op)| AuditedOp { at, needs: op.needs().role, object: object(op) }).collect()
}

fn object(op: &write_op::Op) -> Object {
    use write_op::Op;
    match op {
        Op::StartEden(op) => Object::Inode("directory", op.directory),
        Op::SetPolicy(op) => Object::Inode("directory", op.directory),
        Op::SetRetention(op) => Object::Inode("directory", op.directory),
        Op::SetSharing(op) => Object::Inode("directory", op.directory),
        Op::SetQuota(op) => Object::Inode("directory", op.quota.unwrap_or_default().directory),
        Op::ExtendEden(op) => Object::Inode("file", op.file),
        Op::CertifyEarly(op) => Object::Inode("file", op.file),
        Op::ReplaceBlocks(op) => Object::Inode("file", op.file),
        Op::AbandonEden(op) => Object::Inode("file", op.file),
        Op::SetAttributes(op) => Object::Inode("inode", op.inode),
        Op::LinkEden(op) => audit::entry(op.directory, &op.name),
        Op::PutSmall(op) => audit::entry(op.directory, &op.name),
        Op::Rename(op) => audit::entry(op.directory, &op.old_name),
        Op::Exchange(op) => audit::entry(op.directory, &op.name),
        Op::Unlink(op) => audit::entry(op.directory, &op.name),
        Op::HardLink(op) => audit::entry(op.new_directory, &op.new_name),
        Op::Undelete(op) => audit::entry(op.directory, &op.name),
        Op::AddMarker(op) => audit::entry(op.directory, &op.name),
        Op::DropVersion(op) => version(op.directory, op.dropped.as_ref().or(op.newest.as_ref())),
        Op::LockVersion(op) => version(op.directory, op.entry.as_ref()),
        Op::Purge(op) => audit::entry(op.directory, &op.name),
        Op::LocalMkdir(op) => audit::path(op.parent, &op.names),
        Op::LocalRmdir(op) => audit::entry(op.parent, &op.name),
        Op::LocalMove(op) => audit::entry(op.old_directory, &op.old_name),
        Op::LocalExchange(op) => audit::entry(op.directory, &op.name),
        Op::PutKey(op) => audit::entry(op.directory, &op.name),
        Op::RemoveKey(op) => audit::entry(op.directory, &op.name),
        Op::TakeLease(_)
        | Op::RenewLease(_)
        | Op::EndLease(_)
        | Op::TakeReaderLease(_)
        | Op::EndReaderLease(_) => Object::Other("a lease"),
        Op::SetLock(op) => Object::Inode("file", op.lock.unwrap_or_default().identity),
        Op::TakeNumbers(_) => Object::Other("numbers for new files"),
        // Users have no reason to request the other operations, so log only the operation's name.
        op => Object::Other(op.name()),
    }
}

fn version(directory: u64, entry: Option<&eggs_proto::pb::VersionEntry>) -> Object {
    entry.map_or(Object::Inode("directory", directory), |entry| audit::entry(directory, &entry.name))
}

/// Returns the objects to log for this reply: the admin-only changes that were made, or the objects that were
/// refused. One operation of a `Write` may fail while others succeed. A caller without the required role is
/// refused for the whole request, and a caller with grants for individual operations.
pub(crate) fn made(asked: Vec<AuditedOp>, answer: &Answer) -> Vec<Object> {
    match answer {
        Answer::Write(write) => {
            let is_made = |at: usize| {
                let result = write.results.get(at).and_then(|result| result.result.as_ref());
                result.is_some_and(|result| !matches!(result, write_result::Result::Error(_)))
            };
            objects(asked, |asked| asked.needs == Role::Admin && is_made(asked.at))
        }
        // The audit log names the operation that needs the highest role, so return that operation's objects.
        Answer::Error(error) if audit::is_refusal(error) => {
            let highest_role = asked.iter().map(|asked| asked.needs).max();
            objects(asked, |asked| Some(asked.needs) == highest_role)
        }
        _ => Vec::new(),
    }
}

/// Returns the object of the first operation of a `Write` that the caller's grants do not allow.
pub(crate) fn beyond_grants(asked: &[AuditedOp], answer: &Answer) -> Option<String> {
    let Answer::Write(write) = answer else { return None };
    let is_refused = |asked: &&AuditedOp| {
        let result = write.results.get(asked.at).and_then(|result| result.result.as_ref());
        matches!(result, Some(write_result::Result::Error(error)) if audit::is_refusal(error))
    };
    asked.iter().find(is_refused).map(|asked| asked.object.to_string())
}

fn objects(asked: Vec<AuditedOp>, is_named: impl Fn(&AuditedOp) -> bool) -> Vec<Object> {
    asked.into_iter().filter(is_named).map(|asked| asked.object).collect()
}

#[cfg(test)]
mod tests {
    use eggs_proto::{ServiceError, ShardError, pb};

    use super::*;

    #[test]
    fn refused_operations_are_not_logged_as_changes() {
        let purge = |name: &'static str| {
            write_op::Op::Purge(pb::Purge { directory: 1, name: name.into(), ..Default::default() })
        };
        let ops = [purge("a"), write_op::Op::Unlink(pb::Unlink::default()), purge("b")];
        let ops = ops.into_iter().map(|op| pb::WriteOp { op: Some(op) }).collect();
        let asked = asked(&Op::Write(pb::Write { ops, ..Default::default() }));
        let done = write_result::Result::Done(pb::Done {});
        let refused = write_result::Result::Error(ShardError::NotOwned.bare());
        let result = |result| pb::WriteResult { result: Some(result), ..Default::default() };
        let results = [refused, done.clone(), done].map(result).into();
        let answer = Answer::Write(pb::WriteReply { results });
        assert_eq!(made(asked.clone(), &answer), [audit::entry(1, b"b")]);
        assert!(made(asked, &Answer::Error(ShardError::Busy.bare())).is_empty());
    }

    #[test]
    fn refused_operation_is_logged_with_its_directory_and_name() {
        let refused = |ops: Vec<write_op::Op>| {
            let ops = ops.into_iter().map(|op| pb::WriteOp { op: Some(op) }).collect();
            let answer = Answer::Error(ShardError::Unauthorized.bare());
            audit::all(&made(asked(&Op::Write(pb::Write { ops, ..Default::default() })), &answer))
        };
        let names = vec!["a".into(), "b".into()];
        let mkdir = write_op::Op::LocalMkdir(pb::LocalMkdir { parent: 1, names, ..Default::default() });
        assert_eq!(refused(vec![mkdir.clone()]), "a/b in directory 0x0000000000000001");
        let retention = write_op::Op::SetRetention(pb::SetRetention { directory: 2, ..Default::default() });
        assert_eq!(refused(vec![mkdir, retention]), "directory 0x0000000000000002");
    }
}
