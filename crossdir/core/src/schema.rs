//! The coordinator's rows.
//!
//! | key | value |
//! |---|---|
//! | `M` | [`pb::CrossdirMetaRow`] |
//! | `T` transaction (u64, big endian) | [`pb::CrossdirTransactionRow`]: begun, not yet retired |
//! | `S` session (u64, big endian) | [`pb::CrossdirSessionRow`]: the last transaction of the session |
//! | `W` | the `S` key at which the sweep of old sessions last stopped |
//!
//! Transactions sort by id, which is the order in which they were begun. A new driver resumes them in that
//! order (XD-5).

use bytes::Bytes;
use eggs_machine::table::scan;
use eggs_machine::{Table, TableError};
use eggs_proto::{Message, SessionId, TransactionId, pb};

pub(crate) const META: &[u8] = b"M";
pub(crate) const TRANSACTIONS: &[u8] = b"T";
pub(crate) const TRANSACTIONS_END: &[u8] = b"U";
pub(crate) const SESSIONS: &[u8] = b"S";
pub(crate) const SESSIONS_END: &[u8] = b"T";
pub(crate) const SWEEP: &[u8] = b"W";

pub(crate) fn transaction_key(transaction: TransactionId) -> Vec<u8> {
    [TRANSACTIONS, &transaction.0.to_be_bytes()].concat()
}

pub(crate) fn session_key(session: SessionId) -> Vec<u8> {
    [SESSIONS, &session.0.to_be_bytes()].concat()
}

/// Parses the transaction ID from a `T` key.
fn transaction_of(key: &[u8]) -> Result<TransactionId, TableError> {
    key.get(1..)
        .and_then(|id| id.try_into().ok())
        .map(|id| TransactionId(u64::from_be_bytes(id)))
        .ok_or_else(|| TableError("the key of a transaction row is not 9 bytes".to_owned()))
}

/// Reads the meta row. The returned `next_transaction` is at least 1.
pub(crate) fn meta(table: &dyn Table) -> Result<pb::CrossdirMetaRow, TableError> {
    let row = table.get(META)?.map(|bytes| decode(&bytes, "meta row")).transpose()?;
    let row: pb::CrossdirMetaRow = row.unwrap_or_default();
    Ok(pb::CrossdirMetaRow { next_transaction: row.next_transaction.max(1), ..row })
}

pub(crate) fn transaction(
    table: &dyn Table,
    id: TransactionId,
) -> Result<Option<pb::CrossdirTransactionRow>, TableError> {
    table.get(&transaction_key(id))?.map(|bytes| decode(&bytes, "transaction row")).transpose()
}

pub(crate) fn session(
    table: &dyn Table,
    session: SessionId,
) -> Result<Option<pb::CrossdirSessionRow>, TableError> {
    table.get(&session_key(session))?.map(|bytes| decode(&bytes, "session row")).transpose()
}

/// Reads the transactions whose rows have not been deleted (retired), in the order they were begun.
pub(crate) fn transactions(
    table: &dyn Table,
) -> Result<Vec<(TransactionId, pb::CrossdirTransactionRow)>, TableError> {
    let mut all = Vec::new();
    scan(table, TRANSACTIONS, TRANSACTIONS_END, |key, value| {
        all.push((transaction_of(key)?, decode(value, "transaction row")?));
        Ok(true)
    })?;
    Ok(all)
}

pub(crate) fn decode<R: Message>(bytes: &Bytes, what: &str) -> Result<R, TableError> {
    R::decode(bytes.clone()).map_err(|error| TableError(format!("{what}: {error}")))
}
