//! Determines what a write may change. This decides which queued changes the write must wait for, and what
//! must be invalidated in the cache of delegated directories.

use bytes::Bytes;
use eggs_proto::pb::crossdir_request;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, acl, pb};

use super::Place;

pub(super) enum WriteScope {
    /// The write changes nothing that is cached under a write delegation, and depends on no queued change.
    Nothing,
    /// The write changes nothing that is cached under a write delegation, but the given directory must exist
    /// first.
    Beside(InodeId),
    /// The write may change these names, their directories and their targets. An empty name stands for the
    /// attributes of its inode.
    Names(Vec<Place>),
    /// The write changes a directory's rules for how new files are stored and where new subdirectories are
    /// placed.
    Rules(InodeId),
    /// After the write, other clients rely on everything that this client did before it, for example when it
    /// releases a lock.
    Handover,
    Unknown,
}

impl WriteScope {
    pub fn into_names(self) -> Vec<Place> {
        match self {
            WriteScope::Names(names) => names,
            WriteScope::Rules(directory) => vec![(directory, Bytes::new())],
            _ => Vec::new(),
        }
    }
}

pub(super) fn of(op: &Op) -> WriteScope {
    let names = |names: &[(u64, &Bytes)]| {
        WriteScope::Names(names.iter().map(|&(directory, name)| (InodeId(directory), name.clone())).collect())
    };
    match op {
        Op::ExtendEden(pb::ExtendEden { pieces: None, .. })
        | Op::ReplaceBlocks(_)
        | Op::AbandonEden(_)
        | Op::CertifyEarly(_)
        | Op::TakeNumbers(_)
        | Op::TakeLease(_)
        | Op::RenewLease(_) => WriteScope::Nothing,
        Op::ExtendEden(_) | Op::HoldFiles(_) | Op::Lend(_) | Op::MarkLink(_) | Op::Purge(_) => names(&[]),
        Op::StartEden(op) => WriteScope::Beside(InodeId(op.directory)),
        Op::PutSmall(pb::PutSmall { directory, name, .. })
        | Op::LinkEden(pb::LinkEden { directory, name, .. })
        | Op::Unlink(pb::Unlink { directory, name, .. }) => names(&[(*directory, name)]),
        Op::LocalMkdir(op) => names(&[(op.parent, op.names.first().unwrap_or(&Bytes::new()))]),
        Op::LocalRmdir(op) => names(&[(op.parent, &op.name), (op.target, &Bytes::new())]),
        Op::Rename(op) => names(&[(op.directory, &op.old_name), (op.directory, &op.new_name)]),
        Op::LocalMove(op) => names(&[(op.old_directory, &op.old_name), (op.new_directory, &op.new_name)]),
        Op::Exchange(op) => names(&[(op.directory, &op.name), (op.directory, &op.other_name)]),
        Op::LocalExchange(op) => names(&[(op.directory, &op.name), (op.other_directory, &op.other_name)]),
        Op::LockVersion(pb::LockVersion { directory, entry: Some(entry), .. }) => {
            names(&[(*directory, &entry.name)])
        }
        Op::HardLink(op) => {
            names(&[(op.directory, &op.name), (op.new_directory, &op.new_name), (op.file, &Bytes::new())])
        }
        // An extended attribute controls whether new directories are spread over shards.
        Op::SetAttributes(op)
            if InodeId(op.inode).is_directory() && op.set_xattrs.iter().any(|it| !acl::is_acl(&it.name)) =>
        {
            WriteScope::Rules(InodeId(op.inode))
        }
        Op::SetAttributes(op) => names(&[(op.inode, &Bytes::new())]),
        Op::SetLock(_) | Op::EndLease(_) | Op::PutKey(_) | Op::RemoveKey(_) => WriteScope::Handover,
        _ => WriteScope::Unknown,
    }
}

/// Returns the names that a write may change, or `None` if it may change any name. An empty name stands for
/// the attributes of its inode.
pub fn changed_by(op: &Op) -> Option<Vec<(InodeId, Bytes)>> {
    Some(of(op)).filter(|scope| !matches!(scope, WriteScope::Unknown)).map(WriteScope::into_names)
}

/// Returns whether a write removes a name from a file or directory.
pub(super) fn removes(op: &Op) -> bool {
    matches!(
        op,
        Op::Unlink(_)
            | Op::LocalRmdir(_)
            | Op::Rename(_)
            | Op::LocalMove(_)
            | Op::Exchange(_)
            | Op::LocalExchange(_)
    )
}

/// Returns the directories in which a write delegation (hold) would speed up operations like `op`. Unless
/// changes are acknowledged before they are durable (`defers`), a delegation only saves the lookup of a new
/// name.
pub(super) fn worth_holding(op: &Op, defers: bool) -> impl Iterator<Item = InodeId> {
    let directories = match op {
        Op::PutSmall(op) if op.expected == 0 => [op.directory, 0],
        Op::LocalMkdir(op) => [op.parent, 0],
        Op::Rename(op) => [op.directory, 0],
        Op::LocalMove(op) => [op.old_directory, op.new_directory],
        Op::Unlink(op) if defers => [op.directory, 0],
        Op::LocalRmdir(op) if defers => [op.parent, op.target],
        _ => [0, 0],
    };
    directories.into_iter().filter(|&directory| directory != 0).map(InodeId)
}

/// Returns the directory in which a write delegation (hold) would speed up saving a file. Hosts often share
/// such files (logs, for example), so the caller uses the result only if this client created the directory.
pub(super) fn worth_holding_if_own(op: &Op) -> Option<InodeId> {
    match op {
        Op::PutSmall(op) if op.expected != 0 => Some(InodeId(op.directory)),
        Op::LinkEden(op) if !op.parks => Some(InodeId(op.directory)),
        _ => None,
    }
}

/// Returns the directories that the steps of a transaction change. If a delegated directory is missing from
/// the list, the shard recalls its write delegation, so the omission only costs time.
pub fn of_transaction(op: &crossdir_request::Op) -> Vec<InodeId> {
    let directories = match op {
        crossdir_request::Op::Mkdir(op) => vec![op.parent],
        crossdir_request::Op::MkdirPath(op) => vec![op.parent],
        crossdir_request::Op::Rmdir(op) => vec![op.parent, op.target],
        crossdir_request::Op::Move(op) => {
            vec![op.old_directory, op.new_directory, op.target, op.replaced_directory]
        }
        _ => Vec::new(),
    };
    directories.into_iter().map(InodeId).collect()
}
