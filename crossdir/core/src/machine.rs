//! The replicated record of transactions: each request, its session and its reply.
//!
//! The state machine is unaware of locks and steps. A [`Driver`](crate::Driver) runs the transactions, and
//! can be rebuilt from these rows at any time.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_machine::{ByRef, Machine, Outcome, Table, TableError, Tx};
use eggs_proto::limits::SESSION_TTL;
use eggs_proto::{CrossdirError, Message, ServiceError, SessionId, Time, TransactionId, pb};

use crate::schema;

/// The coordinator's replicated state machine. It replies to `BeginTransaction` and `TakeOver` with an
/// encoded [`pb::TransactionAccepted`], and to other commands with an empty reply.
#[derive(Debug, Clone, Copy, Default)]
pub struct CrossdirMachine;

/// A notification for the driver. Effects must be delivered in the order the entries were applied.
#[expect(clippy::large_enum_variant, reason = "nearly every effect is `Begun`, and it is taken at once")]
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Run this transaction.
    Begun { transaction: TransactionId, begin: pb::BeginTransaction, started_at: Time },
    /// The answers of these transactions are durable: the shards may forget them.
    Finished(Vec<TransactionId>),
    /// The rows of these transactions are deleted.
    Retired(Vec<TransactionId>),
    /// A new driver with the given number has taken over.
    TakenOver(u64),
    /// The log has recorded that these directory moves may proceed.
    Cleared(Vec<TransactionId>),
}

/// The recorded state of a call.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// No such call was accepted, or it was too long ago.
    Unknown,
    /// The session has already begun a later call.
    Stale,
    /// The transaction is accepted and unfinished.
    InProgress(TransactionId),
    Done(TransactionId, pb::CrossdirReply),
}

/// Number of existing sessions that are checked for expiry each time a new session is created.
const SWEEP_ROWS: usize = 4;

impl Machine for CrossdirMachine {
    type Effect = Effect;

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        time: Time,
        command: &[u8],
    ) -> Result<Outcome<Effect>, TableError> {
        tx.with_dyn(|tx| apply_command(tx, time, command))
    }
}

fn apply_command(tx: &mut Tx<'_>, time: Time, command: &[u8]) -> Result<Outcome<Effect>, TableError> {
    use pb::crossdir_command::Command;
    let command = pb::CrossdirCommand::decode_slice(command).ok().and_then(|command| command.command);
    match command {
        Some(Command::Begin(begin)) if begin.op.is_some() => begin_transaction(tx, time, begin),
        Some(Command::Finish(finish)) => finish_transactions(tx, finish),
        Some(Command::Retire(retire)) => retire_transactions(tx, retire),
        Some(Command::TakeOver(pb::TakeOver {})) => take_over(tx),
        Some(Command::Clear(clear)) => clear_moves(tx, clear),
        Some(Command::SkipNumbers(skip)) => skip_numbers(tx, skip),
        _ => Ok(refused(CrossdirError::Malformed)),
    }
}

fn begin_transaction(
    tx: &mut Tx<'_>,
    time: Time,
    begin: pb::BeginTransaction,
) -> Result<Outcome<Effect>, TableError> {
    let session = SessionId(begin.session);
    let known = if session.0 == 0 { None } else { schema::session(tx, session)? };
    if let Some(row) = &known {
        if row.sequence == begin.sequence {
            return Ok(accepted(TransactionId(row.transaction), Vec::new()));
        }
        if row.sequence > begin.sequence {
            return Ok(refused(CrossdirError::StaleSession));
        }
    }
    let mut meta = schema::meta(tx)?;
    let transaction = TransactionId(meta.next_transaction);
    meta.next_transaction += 1;
    tx.put(schema::META, meta.encode_to_vec())?;
    let row = pb::CrossdirTransactionRow {
        begin: begin.encode_to_vec().into(),
        started_at: time.0,
        session: begin.session,
        sequence: begin.sequence,
        reply: None,
        cleared: false,
    };
    tx.put(schema::transaction_key(transaction), row.encode_to_vec())?;
    if session.0 != 0 {
        if known.is_none() {
            sweep(tx, time)?;
        }
        let row = pb::CrossdirSessionRow {
            transaction: transaction.0,
            sequence: begin.sequence,
            time: time.0,
            reply: None,
        };
        tx.put(schema::session_key(session), row.encode_to_vec())?;
    }
    Ok(accepted(transaction, vec![Effect::Begun { transaction, begin, started_at: time }]))
}

fn take_over(tx: &mut Tx<'_>) -> Result<Outcome<Effect>, TableError> {
    let mut meta = schema::meta(tx)?;
    meta.driver += 1;
    tx.put(schema::META, meta.encode_to_vec())?;
    let reply = pb::TransactionAccepted { driver: meta.driver, ..pb::TransactionAccepted::default() };
    Ok(Outcome { reply: reply.encode_to_vec().into(), effects: vec![Effect::TakenOver(meta.driver)] })
}

/// Leaves a gap in the transaction and driver numbers. This is used when the coordinator continues from its
/// only surviving copy, because the shards may know transactions and drivers that this copy does not. A
/// restore also leaves a gap (BK-4).
fn skip_numbers(tx: &mut Tx<'_>, skip: pb::SkipNumbers) -> Result<Outcome<Effect>, TableError> {
    let mut meta = schema::meta(tx)?;
    meta.next_transaction = meta.next_transaction.saturating_add(skip.count());
    meta.driver = meta.driver.saturating_add(skip.count());
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(nothing())
}

fn clear_moves(tx: &mut Tx<'_>, clear: pb::ClearMoves) -> Result<Outcome<Effect>, TableError> {
    let mut cleared = Vec::with_capacity(clear.transactions.len());
    if schema::meta(tx)?.driver != clear.driver {
        return Ok(nothing());
    }
    for transaction in clear.transactions.into_iter().map(TransactionId) {
        let Some(mut row) = schema::transaction(tx, transaction)? else { continue };
        if row.reply.is_none() {
            row.cleared = true;
            tx.put(schema::transaction_key(transaction), row.encode_to_vec())?;
            cleared.push(transaction);
        }
    }
    Ok(Outcome { reply: Bytes::new(), effects: vec![Effect::Cleared(cleared)] })
}

/// Returns the outcome of a command that is ignored because its driver has been replaced (XD-8).
fn nothing() -> Outcome<Effect> {
    Outcome { reply: Bytes::new(), effects: Vec::new() }
}

/// Records answers. A recorded answer is never replaced (XD-2): a later, different one would be a bug in the
/// driver.
fn finish_transactions(
    tx: &mut Tx<'_>,
    finish: pb::FinishTransactions,
) -> Result<Outcome<Effect>, TableError> {
    if schema::meta(tx)?.driver != finish.driver {
        return Ok(nothing());
    }
    let mut finished = Vec::with_capacity(finish.transactions.len());
    for pb::FinishedTransaction { transaction, reply } in finish.transactions {
        let transaction = TransactionId(transaction);
        let Some(mut row) = schema::transaction(tx, transaction)? else { continue };
        if row.reply.is_none() {
            row.reply = Some(reply.unwrap_or_default());
            tx.put(schema::transaction_key(transaction), row.encode_to_vec())?;
        }
        finished.push(transaction);
    }
    Ok(Outcome { reply: Bytes::new(), effects: vec![Effect::Finished(finished)] })
}

/// Deletes (retires) the rows of finished transactions. An unfinished transaction stays (XD-4). A transaction
/// whose row is already deleted counts as retired.
fn retire_transactions(
    tx: &mut Tx<'_>,
    retire: pb::RetireTransactions,
) -> Result<Outcome<Effect>, TableError> {
    let mut retired = Vec::with_capacity(retire.transactions.len());
    for transaction in retire.transactions.into_iter().map(TransactionId) {
        if let Some(row) = schema::transaction(tx, transaction)? {
            let Some(reply) = row.reply else { continue };
            tx.delete(schema::transaction_key(transaction))?;
            keep_for_session(tx, SessionId(row.session), transaction, reply)?;
        }
        retired.push(transaction);
    }
    Ok(Outcome { reply: Bytes::new(), effects: vec![Effect::Retired(retired)] })
}

/// Saves the answer of a transaction whose row is deleted (retired) in its session's row, unless the session
/// has begun a newer call (XD-2).
fn keep_for_session(
    tx: &mut Tx<'_>,
    session: SessionId,
    transaction: TransactionId,
    reply: pb::CrossdirReply,
) -> Result<(), TableError> {
    if session.0 == 0 {
        return Ok(());
    }
    match schema::session(tx, session)? {
        Some(mut row) if row.transaction == transaction.0 => {
            row.reply = Some(reply);
            tx.put(schema::session_key(session), row.encode_to_vec())
        }
        _ => Ok(()),
    }
}

/// Deletes a few sessions that were unused for [`SESSION_TTL`]. Each call continues where the last one
/// stopped. A session stays as long as its transaction still has a row.
fn sweep(tx: &mut Tx<'_>, now: Time) -> Result<(), TableError> {
    let from = match tx.get(schema::SWEEP)? {
        Some(last) => eggs_machine::table::after(&last),
        None => schema::SESSIONS.to_vec(),
    };
    let rows = tx.page(&from, schema::SESSIONS_END, SWEEP_ROWS)?;
    for (key, value) in &rows {
        let row: pb::CrossdirSessionRow = schema::decode(value, "session row")?;
        if row.reply.is_some() && now.since(Time(row.time)) > SESSION_TTL {
            tx.delete(key.clone())?;
        }
    }
    match rows.last() {
        Some((last, _)) if rows.len() == SWEEP_ROWS => tx.put(schema::SWEEP, last.clone()),
        _ => tx.delete(schema::SWEEP),
    }
}

fn accepted(transaction: TransactionId, effects: Vec<Effect>) -> Outcome<Effect> {
    let reply = pb::TransactionAccepted { transaction: transaction.0, ..pb::TransactionAccepted::default() };
    Outcome { reply: reply.encode_to_vec().into(), effects }
}

fn refused(error: CrossdirError) -> Outcome<Effect> {
    let reply = pb::TransactionAccepted { error: Some(error.bare()), ..pb::TransactionAccepted::default() };
    Outcome { reply: reply.encode_to_vec().into(), effects: Vec::new() }
}

/// Returns the recorded state of call `sequence` of `session`.
///
/// # Errors
/// Fails if the table fails.
pub fn answer<T: Table + ?Sized>(view: &T, session: SessionId, sequence: u64) -> Result<Answer, TableError> {
    let view: &dyn Table = &ByRef(view);
    let row = if session.0 == 0 { None } else { schema::session(view, session)? };
    let Some(row) = row else { return Ok(Answer::Unknown) };
    let transaction = TransactionId(row.transaction);
    if row.sequence != sequence {
        return Ok(if row.sequence > sequence { Answer::Stale } else { Answer::Unknown });
    }
    let reply = match row.reply {
        Some(reply) => Some(reply),
        None => schema::transaction(view, transaction)?.and_then(|row| row.reply),
    };
    Ok(reply.map_or(Answer::InProgress(transaction), |reply| Answer::Done(transaction, reply)))
}

/// Returns the recorded reply of a transaction, or `None` if the transaction is unfinished or its row has
/// been deleted (retired).
///
/// # Errors
/// Fails if the table fails.
pub fn reply_of<T: Table + ?Sized>(
    view: &T,
    transaction: TransactionId,
) -> Result<Option<pb::CrossdirReply>, TableError> {
    let view: &dyn Table = &ByRef(view);
    Ok(schema::transaction(view, transaction)?.and_then(|row| row.reply))
}

/// A transaction that has begun and whose row has not been deleted (retired) yet.
#[derive(Debug, Clone, PartialEq)]
pub struct Pending {
    pub transaction: TransactionId,
    pub begin: pb::BeginTransaction,
    pub started_at: Time,
    /// Whether the log has recorded that this directory move may proceed.
    pub cleared: bool,
}

/// Returns the transactions that have no reply yet, in the order they were begun.
///
/// # Errors
/// Fails if the table fails or a row cannot be decoded.
pub fn unfinished<T: Table + ?Sized>(view: &T) -> Result<Vec<Pending>, TableError> {
    let view: &dyn Table = &ByRef(view);
    Ok(pending(view)?.into_iter().filter(|(_, reply)| reply.is_none()).map(|(pending, _)| pending).collect())
}

/// Returns the transactions that have a reply but that shards may still remember.
///
/// # Errors
/// Fails if the table fails or a row cannot be decoded.
pub fn finished_not_retired<T: Table + ?Sized>(
    view: &T,
) -> Result<BTreeMap<TransactionId, (Pending, pb::CrossdirReply)>, TableError> {
    let view: &dyn Table = &ByRef(view);
    let all = pending(view)?.into_iter();
    Ok(all.filter_map(|(row, reply)| reply.map(|reply| (row.transaction, (row, reply)))).collect())
}

fn pending(view: &dyn Table) -> Result<Vec<(Pending, Option<pb::CrossdirReply>)>, TableError> {
    let rows = schema::transactions(view)?;
    rows.into_iter()
        .map(|(transaction, row)| {
            let begin = schema::decode(&row.begin, "intent of a transaction")?;
            let started_at = Time(row.started_at);
            let cleared = row.cleared;
            Ok((Pending { transaction, begin, started_at, cleared }, row.reply))
        })
        .collect()
}

#[cfg(test)]
#[path = "machine_tests.rs"]
mod tests;
