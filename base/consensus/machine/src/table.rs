//! The ordered table that holds a state machine's state.

use bytes::Bytes;

/// A failure to read or write the table, caused by a disk error or an undecodable row. This error stops the
/// replica and is never sent as the reply to a request.
#[derive(Debug, Clone, thiserror::Error)]
#[error("state table: {0}")]
pub struct TableError(pub String);

/// A key and its value.
pub type Row = (Bytes, Bytes);

/// An ordered map from bytes to bytes that holds one group's state.
///
/// Keys sort by bytes. Keys that start with [`RESERVED`] belong to [`crate::group`] (sessions and clock), not
/// to the machine.
pub trait Table {
    /// Returns the value stored under `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError>;

    /// Returns at most `limit` rows with `from <= key < to`, in order. An empty `to` means the end of the
    /// table.
    ///
    /// The method returns pages instead of an iterator, so that each call does a bounded amount of work. A
    /// caller that wants more rows continues after the last key (see [`scan`]).
    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError>;
}

/// An adapter that turns a reference to any table into a `&dyn Table`, written as `&ByRef(table)`. Rust
/// cannot coerce a reference to a possibly unsized type directly.
///
/// State machines work on `dyn Table`, so that they are compiled only once. Their functions that were
/// released with a type parameter keep that parameter and use this adapter.
#[derive(Debug)]
pub struct ByRef<'a, T: ?Sized>(pub &'a T);

impl<T: Table + ?Sized> Table for ByRef<'_, T> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        self.0.get(key)
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        self.0.page(from, to, limit)
    }
}

/// First byte of the keys of the session and clock rows. A state machine's own keys begin with an ASCII
/// letter.
pub const RESERVED: u8 = 0x00;

/// Calls `each` for the rows with `from <= key < to` in order until it returns false.
pub fn scan(
    table: &(impl Table + ?Sized),
    from: &[u8],
    to: &[u8],
    mut each: impl FnMut(&Bytes, &Bytes) -> Result<bool, TableError>,
) -> Result<(), TableError> {
    const PAGE: usize = 256;
    let mut from = from.to_vec();
    // Most scans end within a few rows: start small, then read full pages.
    let mut limit = 16;
    loop {
        let rows = table.page(&from, to, limit)?;
        for (key, value) in &rows {
            if !each(key, value)? {
                return Ok(());
            }
        }
        if rows.len() < limit {
            return Ok(());
        }
        from = after(&rows[rows.len() - 1].0);
        limit = PAGE;
    }
}

/// Returns a page of `table` as it would be with `changes` applied. `changes` must yield the changes with
/// `from <= key < to`, in order. A value of `None` deletes the row.
pub fn page_under<'a, T: Table + ?Sized>(
    table: &T,
    changes: impl Iterator<Item = (&'a Bytes, Option<&'a Bytes>)>,
    from: &[u8],
    to: &[u8],
    limit: usize,
) -> Result<Vec<Row>, TableError> {
    /// Minimum number of rows per read from the underlying table, after the changes have deleted some rows of
    /// the first read.
    const BELOW_MIN: usize = 64;
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return table.page(from, to, limit);
    }
    let mut merged = Vec::new();
    let mut from = from.to_vec();
    // Read only `limit` rows at first. Most pages lose no rows to the changes, and many have only one row, so
    // reading extra rows would dominate the cost.
    let mut asked = limit;
    loop {
        let below = table.page(&from, to, asked)?;
        // After a full page, the table may have further rows that were not read yet.
        let more = (below.len() == asked).then(|| below.last().map(|(last, _)| last.clone())).flatten();
        let mut below = below.into_iter().peekable();
        while merged.len() < limit {
            let change = match (below.peek(), changes.peek()) {
                (None, None) => break,
                (Some(_), None) => false,
                (None, Some((key, _))) => {
                    if more.as_ref().is_some_and(|seen| *key > seen) {
                        break;
                    }
                    true
                }
                (Some((row, _)), Some((key, _))) => *key <= row,
            };
            if !change {
                merged.extend(below.next());
                continue;
            }
            if let Some((key, value)) = changes.next() {
                below.next_if(|(row, _)| row == key);
                merged.extend(value.map(|value| (key.clone(), value.clone())));
            }
        }
        match more {
            Some(seen) if merged.len() < limit => from = after(&seen),
            _ => return Ok(merged),
        }
        asked = limit.max(BELOW_MIN);
    }
}

/// Returns the smallest key after `key`.
pub fn after(key: &[u8]) -> Vec<u8> {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}

/// Returns the smallest key after all keys that start with `prefix`, or an empty key if there is no such key.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    end
}

/// Changes to one table, in key order. A value of `None` deletes the row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    pub changes: Vec<(Bytes, Option<Bytes>)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_is_the_first_key_after_all_keys_with_the_prefix() {
        assert_eq!(prefix_end(b"ab"), b"ac");
        assert_eq!(prefix_end(&[1, 255]), [2]);
        assert!(prefix_end(&[255, 255]).is_empty());
    }
}
