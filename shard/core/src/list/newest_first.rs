//! Lists deleted entries, with the entries of each name ordered newest first.
//!
//! Tables can only be scanned forwards. For most names, the entries are read in order and reversed. For a
//! name with very many deleted entries, the time range is bisected, so a page costs about the same with a
//! thousand versions as with a million.

use std::ops::Range;

use bytes::Bytes;
use eggs_machine::{Row, Table, TableError};
use eggs_proto::{InodeId, Time};

use super::{BATCH_ROWS_MAX, ListPageBuilder, RowCursor, SEEK_ROWS, dead_parts};
use crate::schema;

/// A time range in which a name has more deleted entries than this is split in half.
const STRETCH_ROWS_MAX: usize = 32;

impl ListPageBuilder<'_> {
    pub(super) fn dead_newest_first(&mut self, directory: InodeId) -> Result<(), TableError> {
        let mut rows = self.dead_rows(directory, BATCH_ROWS_MAX.min(self.limit + 1));
        while let Some((key, _)) = rows.peek()? {
            let name = key.slice_ref(dead_parts(key)?.0);
            let mut deaths = NewestFirstDeaths::new(&mut rows, directory, &name, self.wanted_times(&name))?;
            while let Some((key, value)) = deaths.next()? {
                let (_, died_at) = dead_parts(&key)?;
                if !self.add_dead(directory, name.clone(), died_at, value)? {
                    return Ok(());
                }
                if self.has_looked_enough(rows.looked_at + deaths.looked_at) {
                    self.stop_after(name.clone(), died_at);
                    return Ok(());
                }
            }
            rows.looked_at += deaths.looked_at;
            if self.has_looked_enough(rows.looked_at) {
                self.stop_after(name.clone(), Time::ZERO);
                break;
            }
        }
        Ok(())
    }

    /// Returns the range of deletion times in which the entries of `name` belong to this page or a later one.
    fn wanted_times(&self, name: &Bytes) -> Range<u64> {
        let until = if self.op.until == 0 { u64::MAX } else { self.op.until };
        let cursor = if *name == self.op.after_name { self.op.after_died_at } else { u64::MAX };
        self.op.since..until.min(cursor)
    }
}

/// Reads the deleted entries of one name, newest first.
struct NewestFirstDeaths<'a> {
    view: &'a dyn Table,
    directory: InodeId,
    name: Bytes,
    /// Buffered rows that have not been returned yet, sorted oldest first. They are newer than all unread
    /// rows.
    read: Vec<Row>,
    /// The time ranges before the rows in `read`, oldest first. Each is about half as long as the previous
    /// one, so there are at most 64.
    unread: Vec<Range<u64>>,
    /// Read cost, counted as in [`RowCursor`] but excluding the rows that the cursor has read.
    looked_at: usize,
}

impl<'a> NewestFirstDeaths<'a> {
    /// Starts reading the deleted entries of a name. `rows` must be positioned at the name, and is advanced
    /// past it.
    fn new(
        rows: &mut RowCursor<'a>,
        directory: InodeId,
        name: &Bytes,
        times: Range<u64>,
    ) -> Result<Self, TableError> {
        rows.skip_to(schema::dead_key(directory, name, Time(times.start)));
        let end = schema::dead_key(directory, name, Time(times.end));
        let mut oldest = Vec::new();
        while oldest.len() <= BATCH_ROWS_MAX
            && let Some(row) = rows.next_before(&end)?
        {
            oldest.push(row);
        }
        rows.skip_to(schema::dead_name_end(directory, name));
        let mut deaths = NewestFirstDeaths {
            view: rows.view,
            directory,
            name: name.clone(),
            read: Vec::new(),
            unread: Vec::new(),
            looked_at: 0,
        };
        deaths.keep_or_halve(oldest, times.end, BATCH_ROWS_MAX)?;
        Ok(deaths)
    }

    fn next(&mut self) -> Result<Option<Row>, TableError> {
        while self.read.is_empty()
            && let Some(times) = self.unread.pop()
        {
            let key = |time| schema::dead_key(self.directory, &self.name, Time(time));
            let oldest = self.view.page(&key(times.start), &key(times.end), STRETCH_ROWS_MAX + 1)?;
            self.looked_at += SEEK_ROWS + oldest.len();
            self.keep_or_halve(oldest, times.end, STRETCH_ROWS_MAX)?;
        }
        Ok(self.read.pop())
    }

    /// Buffers the rows of a time range that ends at `end`, or splits the range if it has more than
    /// `rows_max` rows. `oldest` contains the range's oldest rows, and is complete unless it is longer than
    /// `rows_max`.
    fn keep_or_halve(&mut self, oldest: Vec<Row>, end: u64, rows_max: usize) -> Result<(), TableError> {
        if oldest.len() <= rows_max {
            self.read = oldest;
            return Ok(());
        }
        let (_, Time(first)) = dead_parts(&oldest[0].0)?;
        let middle = first.midpoint(end);
        self.unread.extend([first..middle, middle..end]);
        Ok(())
    }
}
