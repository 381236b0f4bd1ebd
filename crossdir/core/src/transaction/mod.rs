//! Types shared by all transactions: step requests, step outcomes, and next actions.
//!
//! Each kind of transaction has its own file, with its steps and their undo described at the top. Each is a
//! small state machine that makes no decision of its own: its result depends only on the shards' replies, and
//! a shard replies to a retried step as it did the first time (XD-1). The driver handles retries, and a
//! transaction sees only the outcomes.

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
use crate::moves::MoveClaim;

/// One request to one shard.
#[expect(clippy::large_enum_variant, reason = "there is one for each transaction that is under way")]
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum StepRequest {
    Write(ShardId, Op),
    Stat(InodeId),
}

impl StepRequest {
    /// Adds the caller's login to a step that can delete or replace an entry, and the list of access areas to
    /// a step that depends on that list.
    pub fn sign(&mut self, login: &str, of_directories: &[u64]) {
        if let StepRequest::Write(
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
        if let StepRequest::Write(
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

/// The outcome of a transaction step. The outcome is final: repeating the step would not change it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum StepOutcome {
    Done { time: Time },
    Linked { link: pb::LinkReply, time: Time },
    Attributes(Box<pb::Attributes>),
    Refused(ShardError, String),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum NextAction {
    Step(StepRequest),
    /// Answer the caller, then run a step that cleans up. The caller cannot see what that step changes.
    AnswerThen(pb::CrossdirReply, StepRequest),
    Finish(pb::CrossdirReply),
    /// A directory move has read the ancestors of its new parent (XD-8). It requests permission to continue
    /// or, if a reply is given, to end with that reply.
    Clear(MoveClaim, Option<pb::CrossdirReply>),
}

/// The progress of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MoveProgress {
    /// The step that decides the move's outcome has not been sent.
    NotYet,
    /// The move was refused, or this is not a move.
    Never,
    /// The step that decides whether the move happens was sent, and its outcome is unknown.
    Perhaps,
    /// The move took effect at this time, for both the old and the new name.
    At(Time),
    /// An exchange has taken effect: the name that it locked has pointed to the given inode since the given
    /// time.
    Exchanged(Time, InodeId),
}

/// A running transaction.
pub(crate) trait TransactionSteps: Debug {
    fn kind(&self) -> &'static str;
    fn locks(&self) -> LockSet;
    /// Returns every shard that may have to remember the transaction.
    fn shards(&self) -> BTreeSet<ShardId>;
    /// Returns the first request, once the transaction has its locks. This is also used to restart the
    /// transaction if the data it has read may have changed.
    fn first(&mut self) -> StepRequest;
    /// Returns the first request of a directory move once the log has allowed it to proceed, or `None` for
    /// all other transactions.
    fn clear(&mut self) -> Option<StepRequest> {
        None
    }
    /// Returns the directories that get a new parent (owner). If there are any, the transaction needs the
    /// log's permission to proceed (clearance).
    fn owned(&self) -> Vec<InodeId> {
        Vec::new()
    }
    /// Processes the outcome of the last request and returns the next action.
    fn next(&mut self, outcome: StepOutcome) -> NextAction;
    /// Returns the progress of a move, which determines the name that is currently visible.
    fn moved(&self) -> MoveProgress {
        MoveProgress::Never
    }
    /// The current step, described for operators.
    fn step(&self) -> &'static str;
}

/// Creates the state machine for a transaction, or returns `None` if this build does not know the operation.
pub(crate) fn steps_of(
    transaction: TransactionId,
    begin: &pb::BeginTransaction,
) -> Option<Box<dyn TransactionSteps + Send>> {
    use pb::begin_transaction::Op as Intent;
    let shard = ShardId(begin.shard as u8);
    Some(match begin.op.clone()? {
        Intent::Mkdir(op) => Box::new(mkdir::Mkdir::new(transaction, mkdir::NewDirectories::One(op), shard)),
        Intent::MkdirPath(op) => {
            Box::new(mkdir::Mkdir::new(transaction, mkdir::NewDirectories::Path(op), shard))
        }
        Intent::Rmdir(op) => Box::new(rmdir::Rmdir::new(transaction, op)),
        Intent::Move(op) => Box::new(move_inode::MoveTransaction::new(transaction, op)),
        Intent::Exchange(op) => Box::new(exchange::ExchangeTransaction::new(transaction, op)),
        Intent::UndeleteInode(op) => Box::new(undelete::Undelete::new(transaction, op)),
        Intent::PurgeInode(op) => Box::new(purge::Purge::new(transaction, op)),
    })
}

/// Encodes one name of a moved inode, to be stored with the inode's other name.
fn other_name(directory: u64, name: &Bytes) -> Option<pb::OtherName> {
    Some(pb::OtherName { directory, name: name.clone(), died_at: 0 })
}

/// Builds the step that links an unused name to `target`.
fn link_edge(
    transaction: TransactionId,
    (directory, name): (InodeId, &Bytes),
    target: InodeId,
    came_from: Option<pb::OtherName>,
) -> StepRequest {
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
    StepRequest::Write(directory.shard(), Op::LinkEdge(step))
}

/// Builds the step that keeps a name pointing to `target` until the transaction changes or unlocks it.
fn lock_edge(transaction: TransactionId, directory: InodeId, name: &Bytes, target: u64) -> StepRequest {
    let step = pb::LockEdge {
        transaction: transaction.0,
        directory: directory.0,
        name: name.clone(),
        target,
        areas: Vec::new(),
    };
    StepRequest::Write(directory.shard(), Op::LockEdge(step))
}

fn unlock_edge(transaction: TransactionId, directory: InodeId, name: &Bytes) -> StepRequest {
    let step = pb::UnlockEdge { transaction: transaction.0, directory: directory.0, name: name.clone() };
    StepRequest::Write(directory.shard(), Op::UnlockEdge(step))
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

/// Returns the reply for a step that failed although it should never fail. This indicates a bug or a damaged
/// shard, so it is always reported.
fn impossible(transaction: TransactionId, step: &str, outcome: &StepOutcome) -> pb::CrossdirReply {
    let what = match outcome {
        StepOutcome::Refused(_, message) => message.as_str(),
        _ => "a reply of another kind",
    };
    refusal(CrossdirError::Internal, format!("transaction {}, {step}: {what}", transaction.0))
}

/// Maps a shard's refusal to the error that the caller gets.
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
        // The shard's lock belongs to a transaction that this coordinator does not know. Report `Busy`,
        // because a later call may find the lock gone.
        ShardError::Locked => CrossdirError::Busy,
        // The driver retries a step after these errors, so they are never a step's outcome (see `waits`).
        ShardError::NotLeader
        | ShardError::Busy
        | ShardError::ClockAhead
        | ShardError::StaleSession
        | ShardError::UnsupportedVersion
        | ShardError::WrongCluster
        | ShardError::Unauthorized
        | ShardError::NoBlockServices
        // These errors come from operations other than transaction steps.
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

/// Returns whether the refusal only means that the step did not run *this time*. The driver then retries the
/// step until it has an outcome.
///
/// Some errors are retried even though the protocol does not mark them retryable: a clock too far ahead, a
/// different version, a wrong secret. They concern the sender, not the step. `StaleSession` is returned to a
/// driver that was replaced without knowing it, and whose transactions are finished and forgotten. Such a
/// driver must not draw any conclusion from it. `Locked`, on the other hand, is an outcome: the shard
/// remembers it like any other refusal (XD-1), so every retry would get it again.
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
