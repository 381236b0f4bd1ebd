//! A list of rows that keeps only the newest ones.
//!
//! Tables can only be scanned forwards, so each key holds the complement of its id, which makes the first row
//! the newest.

use eggs_machine::table::prefix_end;
use eggs_machine::{Table, TableError, Tx};
use eggs_proto::Message;
use eggs_proto::limits::HISTORY_PAGE_MAX;

use crate::schema;

pub(super) struct Ring {
    pub(super) tag: &'static [u8],
    pub(super) rows_max: u64,
}

impl Ring {
    fn key(&self, id: u64) -> Vec<u8> {
        [self.tag, &(!id).to_be_bytes()].concat()
    }

    fn id(key: &[u8]) -> Result<u64, TableError> {
        let id =
            key.last_chunk().ok_or_else(|| TableError("a key of the history is too short".to_owned()))?;
        Ok(!u64::from_be_bytes(*id))
    }

    /// Returns the id of the newest row, or 0.
    pub(super) fn newest(&self, view: &dyn Table) -> Result<u64, TableError> {
        let newest = view.page(self.tag, &prefix_end(self.tag), 1)?;
        newest.first().map_or(Ok(0), |(key, _)| Ring::id(key))
    }

    pub(super) fn replace(&self, tx: &mut Tx<'_>, id: u64, row: &impl Message) -> Result<(), TableError> {
        tx.put(self.key(id), row.encode_to_vec())
    }

    /// Adds the row that `row` builds from the next id, and drops the oldest row if the list is full.
    pub(super) fn push<R: Message>(
        &self,
        tx: &mut Tx<'_>,
        row: impl FnOnce(u64) -> R,
    ) -> Result<(), TableError> {
        let id = self.newest(&*tx)? + 1;
        tx.put(self.key(id), row(id).encode_to_vec())?;
        if id > self.rows_max {
            tx.delete(self.key(id - self.rows_max))?;
        }
        Ok(())
    }

    /// Returns the newest rows with ids below `before`, where 0 means no limit. Also returns `before` for the
    /// next page, or 0 on the last page.
    pub(super) fn page<R: Message>(
        &self,
        view: &dyn Table,
        before: u64,
        limit: u32,
    ) -> Result<(Vec<R>, u64), TableError> {
        let limit = limit.clamp(1, HISTORY_PAGE_MAX) as usize;
        let rows = view.page(&self.key(before.wrapping_sub(1)), &prefix_end(self.tag), limit + 1)?;
        let next = if rows.len() > limit { Ring::id(&rows[limit - 1].0)? } else { 0 };
        let rows = rows.iter().take(limit).map(|(_, value)| schema::decode(value, "row of the history"));
        Ok((rows.collect::<Result<_, _>>()?, next))
    }
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;
    use eggs_machine::hash::StateHash;
    use eggs_proto::pb;

    use super::*;

    #[test]
    fn the_newest_rows_are_kept_and_paged() {
        let ring = Ring { tag: b"X", rows_max: 4 };
        let table = MemoryTable::default();
        let mut tx: Tx<'_> = Tx::new(&table, StateHash::default());
        for _ in 0..7 {
            ring.push(&mut tx, |id| pb::AuditEntry { id, ..Default::default() }).unwrap();
        }
        let page = |before, limit| {
            let (rows, next) = ring.page::<pb::AuditEntry>(&tx, before, limit).unwrap();
            (rows.iter().map(|row| row.id).collect::<Vec<_>>(), next)
        };
        assert_eq!(page(0, u32::MAX), (vec![7, 6, 5, 4], 0));
        assert_eq!(page(0, 2), (vec![7, 6], 6));
        assert_eq!(page(6, 2), (vec![5, 4], 0));
        assert_eq!(page(u64::MAX, 0), (vec![7], 7));
        assert_eq!(page(1, 2), (vec![], 0));
    }
}
