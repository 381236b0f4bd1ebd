//! What all transactions share: the requests and outcomes of steps, and what can come next.
//!
//! Each kind of transaction has its own file, with its steps and their undo at the top. Each is a small state
//! machine that makes no decision of its own: its result depends only on the shards' answers, and a shard
//! answers a repeated step as it did the first time (XD-1). The driver repeats steps; a transaction sees only
//! their outcomes.

mod exchange;
mod mkdir;
mod move_inode;
mod purge;
mod rmdir;
mod undelete;

use std::collections::BTreeSet;
use std::fmt::Debug;

use bytes::Bytes;
use eggs_proto::{CrossdirError, InodeId, ServiceError, ShardError, ShardId, Time, TransactionId, pb};
use pb::write_op::Op;

use crate::locks::LockSet;
use crate::moves::Claim;

/// One request to one shard.
#[expect(clippy::large_enum_variant, reason = "there is one for each transaction that is under way")]
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Request {
    Write(ShardId, Op),
    Stat(InodeId),
}

impl Request {
    /// Names the caller in a step that can end an entry, and the areas in one that depends on them.
    pub fn sign(&mut self, login: &str, of_directories: &[u64]) {
        if let Request::Write(
            _,
            Op::CreateDirectory(pb::CreateDirectory { areas, .. })
            | Op::CreateDirectories(pb::CreateDirectories { areas, .. })
            | Op::LinkEdge(pb::LinkEdge { areas, .. })
            | Op::LockEdge(pb::LockEdge { areas, .. })
            | Op::LockDeadEdge(pb::LockDeadEdge { areas, .. })
            | Op::ExchangeEdge(pb::ExchangeEdge { areas, .. }),
        ) = self
        {
            of_directories.clone_into(areas);
        }
        if let Request::Write(
            _,
            Op::LinkEdge(pb::LinkEdge { by, .. })
            | Op::UnlinkEdge(pb::UnlinkEdge { by, .. })
            | Op::ExchangeEdge(pb::ExchangeEdge { by, .. })
            | Op::SettleEdge(pb::SettleEdge { by, .. }),
        ) = self
        {
            login.clone_into(by);
        }
    }
}

/// The outcome of a step. It is certain, and a repetition would not change it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Outcome {
    Done { time: Time },
    Linked { link: pb::LinkReply, time: Time },
    Attributes(Box<pb::Attributes>),
    Refused(ShardError, String),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Next {
    Step(Request),
    /// Answer the caller, then run a step that cleans up. The caller cannot see what that step changes.
    AnswerThen(pb::CrossdirReply, Request),
    Finish(pb::CrossdirReply),
    /// A move of a directory has read the ancestors of its new parent (XD-8). It asks whether it may
    /// continue, or, with a reply, whether it may end with that reply.
    Clear(Claim, Option<pb::CrossdirReply>),
}

/// What became of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moved {
    /// The deciding step has not been sent.
    NotYet,
    /// The move was refused, or this is not a move.
    Never,
    /// The deciding step was sent, and its outcome is unknown.
    Perhaps,
    /// Both names changed at this time.
    At(Time),
    /// Since this time the locked name leads to this inode.
    Exchanged(Time, InodeId),
}

/// A running transaction.
pub(crate) trait Steps: Debug {
    fn kind(&self) -> &'static str;
    fn locks(&self) -> LockSet;
    /// Every shard that could have to remember the transaction.
    fn shards(&self) -> BTreeSet<ShardId>;
    /// The first request, once the transaction has its locks. Also used to begin again, if what it has read
    /// may have changed.
    fn first(&mut self) -> Request;
    /// The first request of a move of a directory after it is cleared. `None` for all other transactions.
    fn clear(&mut self) -> Option<Request> {
        None
    }
    /// The directories that get another owner. If there are any, the transaction must be cleared.
    fn owned(&self) -> Vec<InodeId> {
        Vec::new()
    }
    /// Takes the outcome of the last request, and says what comes next.
    fn next(&mut self, outcome: Outcome) -> Next;
    /// For a move: which of its names is visible now.
    fn moved(&self) -> Moved {
        Moved::Never
    }
    /// The current step, described for operators.
    fn step(&self) -> &'static str;
}

/// The steps of a transaction, or `None` if this build does not know the operation.
pub(crate) fn steps_of(
    transaction: TransactionId,
    begin: &pb::BeginTransaction,
) -> Option<Box<dyn Steps + Send>> {
    use pb::begin_transaction::Op as Intent;
    let shard = ShardId(begin.shard as u8);
    Some(match begin.op.clone()? {
        Intent::Mkdir(op) => Box::new(mkdir::Mkdir::new(transaction, mkdir::New::One(op), shard)),
        Intent::MkdirPath(op) => Box::new(mkdir::Mkdir::new(transaction, mkdir::New::Path(op), shard)),
        Intent::Rmdir(op) => Box::new(rmdir::Rmdir::new(transaction, op)),
        Intent::Move(op) => Box::new(move_inode::Move::new(transaction, op)),
        Intent::Exchange(op) => Box::new(exchange::Exchange::new(transaction, op)),
        Intent::UndeleteInode(op) => Box::new(undelete::Undelete::new(transaction, op)),
        Intent::PurgeInode(op) => Box::new(purge::Purge::new(transaction, op)),
    })
}

/// One name of a moved inode, as it is stored with the other.
fn other_name(directory: u64, name: &Bytes) -> Option<pb::OtherName> {
    Some(pb::OtherName { directory, name: name.clone(), died_at: 0 })
}

/// The step that makes a free name lead to `target`.
fn link_edge(
    transaction: TransactionId,
    (directory, name): (InodeId, &Bytes),
    target: InodeId,
    came_from: Option<pb::OtherName>,
) -> Request {
    let step = pb::LinkEdge {
        transaction: transaction.0,
        directory: directory.0,
        name: name.clone(),
        target: target.0,
        replace: pb::Replace::Refuse.into(),
        came_from,
        replaced_directory: 0,
        by: String::new(),
        areas: Vec::new(),
    };
    Request::Write(directory.shard(), Op::LinkEdge(step))
}

/// The step that keeps a name leading to `target`, until the transaction changes or unlocks it.
fn lock_edge(transaction: TransactionId, directory: InodeId, name: &Bytes, target: u64) -> Request {
    let step = pb::LockEdge {
        transaction: transaction.0,
        directory: directory.0,
        name: name.clone(),
        target,
        areas: Vec::new(),
    };
    Request::Write(directory.shard(), Op::LockEdge(step))
}

fn unlock_edge(transaction: TransactionId, directory: InodeId, name: &Bytes) -> Request {
    let step = pb::UnlockEdge { transaction: transaction.0, directory: directory.0, name: name.clone() };
    Request::Write(directory.shard(), Op::UnlockEdge(step))
}

fn reply(result: pb::crossdir_reply::Result) -> pb::CrossdirReply {
    pb::CrossdirReply { header: None, result: Some(result) }
}

fn refused(error: ShardError, message: String) -> pb::CrossdirReply {
    reply(pb::crossdir_reply::Result::Error(pb::Error { message, ..crossdir_error(error).bare() }))
}

fn refusal(error: CrossdirError, what: impl std::fmt::Display) -> pb::CrossdirReply {
    reply(pb::crossdir_reply::Result::Error(error.with(what)))
}

/// The answer if a step was refused that cannot be refused. This is a bug or a damaged shard, so it is
/// reported, never ignored.
fn impossible(transaction: TransactionId, step: &str, outcome: &Outcome) -> pb::CrossdirReply {
    let what = match outcome {
        Outcome::Refused(_, message) => message.as_str(),
        _ => "a reply of another kind",
    };
    refusal(CrossdirError::Internal, format!("transaction {}, {step}: {what}", transaction.0))
}

/// The error that the caller gets for a shard's refusal.
fn crossdir_error(error: ShardError) -> CrossdirError {
    match error {
        ShardError::Malformed => CrossdirError::Malformed,
        ShardError::ObjectLocked => CrossdirError::ObjectLocked,
        ShardError::NotFound => CrossdirError::NotFound,
        ShardError::Exists => CrossdirError::Exists,
        ShardError::NotDirectory => CrossdirError::NotDirectory,
        ShardError::IsDirectory => CrossdirError::IsDirectory,
        ShardError::NotEmpty => CrossdirError::NotEmpty,
        ShardError::InvalidName => CrossdirError::InvalidName,
        ShardError::NameTooLong => CrossdirError::NameTooLong,
        ShardError::Changed => CrossdirError::Changed,
        ShardError::IsRoot => CrossdirError::IsRoot,
        ShardError::NoSpace => CrossdirError::NoSpace,
        ShardError::NotOwned => CrossdirError::NotOwned,
        ShardError::OtherArea => CrossdirError::OtherArea,
        // The lock belongs to a transaction that this coordinator does not know. A later call may find it
        // gone.
        ShardError::Locked => CrossdirError::Busy,
        // These are retried, so they are never an outcome (see `waits`).
        ShardError::NotLeader
        | ShardError::Busy
        | ShardError::ClockAhead
        | ShardError::StaleSession
        | ShardError::UnsupportedVersion
        | ShardError::WrongCluster
        | ShardError::Unauthorized
        | ShardError::NoBlockServices
        // These belong to other operations.
        | ShardError::Internal
        | ShardError::TooLarge
        | ShardError::NoAttribute
        | ShardError::NotWriter
        | ShardError::Expired
        | ShardError::NoLender
        | ShardError::BadSpan
        | ShardError::BadProof
        | ShardError::LeaseEnded
        | ShardError::Fenced
        | ShardError::TooMany
        | ShardError::Collected => CrossdirError::Internal,
    }
}

/// Whether the refusal only means that the step did not run *now*. The driver then repeats the step until it
/// has an outcome.
///
/// Some errors are repeated although the protocol does not call them retryable: a clock too far ahead,
/// another version, a wrong secret. They concern the sender, not the step. StaleSession is the answer to a
/// driver that was replaced without knowing it, and whose transactions are finished and forgotten. It must
/// not draw any conclusion from that. Locked, on the other hand, is an outcome: the shard remembers it like
/// any other refusal (XD-1), so every repetition would get it again.
pub(crate) fn waits(error: ShardError) -> bool {
    error != ShardError::Locked && error.retry() != eggs_proto::Retry::Never
        || matches!(
            error,
            ShardError::ClockAhead
                | ShardError::StaleSession
                | ShardError::UnsupportedVersion
                | ShardError::WrongCluster
                | ShardError::Unauthorized
        )
}
