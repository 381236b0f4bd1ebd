//! Finds the files with spans that have no copy in a bucket, which a backup in a bucket still lacks (BK-6).
//!
//! There is no index of these files, because every cluster would pay for it. The listing reads the rows of
//! all files, but the spans only of files that have changed.

use eggs_machine::{Table, TableError};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, pb};

use crate::context::{ApplyContext, OpError, read_meta};
use crate::read::file_row;
use crate::schema::{self, ShardTable};

/// Maximum number of file and span rows that one page reads, so that it takes a few milliseconds.
pub(crate) const ROWS_MAX: usize = 4096;

/// Returns `since`, or 0 if the rows may not show all changes from then on. Changes are recorded only from
/// feature level 4, which a shard reaches later than its cluster.
pub(crate) fn recorded_since(view: &dyn Table, since: u64) -> Result<u64, OpError> {
    let meta = read_meta(view)?;
    let is_recorded = meta.level >= LEVEL_0_4_0 && since > meta.expiries_since;
    Ok(if is_recorded { since } else { 0 })
}

/// Returns whether a file was published or got different spans at or after `since`, and has a span that is
/// only on disks. Adds the number of spans read to `rows`.
pub(crate) fn is_listed(
    view: &dyn Table,
    (file, row): (InodeId, &pb::FileRow),
    since: u64,
    rows: &mut usize,
) -> Result<bool, TableError> {
    if row.changed_at.max(row.spans_changed_at) < since {
        return Ok(false);
    }
    let mut is_uncopied = false;
    view.scan_spans(file, |_, value| {
        *rows += 1;
        is_uncopied = schema::decode::<pb::Span>(value.clone())?.is_only_on_disks();
        Ok(!is_uncopied)
    })?;
    Ok(is_uncopied)
}

impl ApplyContext<'_, '_> {
    /// Records the actual publication time of a file for which the holder of a write delegation showed
    /// programs an earlier time.
    pub fn note_queued(&self, row: &mut pb::FileRow) {
        if self.meta().level >= LEVEL_0_4_0 && row.changed_at < self.time.0 {
            row.spans_changed_at = self.time.0;
        }
    }

    /// Records that a published file may again have a span that has no copy in a bucket.
    pub fn note_uncopied(&mut self, file: InodeId) -> Result<(), OpError> {
        if self.meta().level >= LEVEL_0_4_0 {
            let row = pb::FileRow { spans_changed_at: self.time.0, ..file_row(&*self.tx, file)? };
            self.put(schema::file_key(file), &row)?;
        }
        Ok(())
    }
}
