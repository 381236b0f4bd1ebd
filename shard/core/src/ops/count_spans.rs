//! CountSpans: one step in recounting all spans ([`crate::shapes`]). The first steps delete the old counts,
//! and later steps go through the inodes in id order. In the meantime, other operations keep the counts up to
//! date for the files that have already been reached (SH-24).
//!
//! Directories come first in id order. Directories that got a policy below feature level 3 are added to the
//! policy index (P rows) along the way (SH-24).

use eggs_machine::table::{after, prefix_end};
use eggs_machine::{Table, TableError};
use eggs_proto::{InodeId, InodeType, ShardId, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::schema::{self, Key};
use crate::shapes::{ALL, is_published_or_writing};

/// Maximum number of rows per step. A step blocks all shards of the host. The last file of a step is always
/// counted completely.
const ROWS: usize = 256;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, _: &pb::CountSpans) -> Answer {
    context.change_meta().counted_until = match context.meta().counted_until {
        None => clear(context)?.then_some(0),
        Some(ALL) => return done(),
        Some(until) if until < before_files() => Some(directories_after(context, until)?),
        Some(until) => Some(count_after(context, until)?),
    };
    done()
}

/// Starts counting spans when the shard reaches feature level 3. A new shard needs no further steps.
pub(super) fn begin(context: &mut ApplyContext<'_, '_>) -> Result<(), TableError> {
    let until = directories_after(context, 0)?;
    let is_done = until == before_files() && context.meta().next_block == 1;
    context.change_meta().counted_until = Some(if is_done { ALL } else { until });
    Ok(())
}

/// Returns an id above all directory ids and below all file ids.
fn before_files() -> u64 {
    InodeId::new(InodeType::File, ShardId(0), 0).0
}

/// Indexes the policies of the next batch of directories. Returns the inode id up to which all directories
/// are indexed.
fn directories_after(context: &mut ApplyContext<'_, '_>, until: u64) -> Result<u64, TableError> {
    let from = after(&schema::directory_key(InodeId(until)));
    let rows = context.tx.page(&from, &prefix_end(&[schema::DIRECTORY]), ROWS)?;
    let mut last = until;
    for (key, value) in &rows {
        let Some(Key::Directory(directory)) = Key::parse(key) else {
            return Err(TableError("a key of the directories is invalid".to_owned()));
        };
        context.note_policies(directory, &schema::decode(value.clone())?)?;
        last = directory.0;
    }
    Ok(if rows.len() < ROWS { before_files() } else { last })
}

/// Deletes a batch of old span counts. Returns true once all are deleted.
fn clear(context: &mut ApplyContext<'_, '_>) -> Result<bool, TableError> {
    let mut is_clear = true;
    for tag in [schema::COUNT, schema::LISTED] {
        let rows = context.tx.page(&[tag], &prefix_end(&[tag]), ROWS)?;
        is_clear &= rows.len() < ROWS;
        rows.into_iter().try_for_each(|(key, _)| context.tx.delete(key))?;
    }
    Ok(is_clear)
}

/// Counts the spans of the next batch of files. Returns the inode id up to which all files are counted.
fn count_after(context: &mut ApplyContext<'_, '_>, until: u64) -> Result<u64, TableError> {
    let from = prefix_end(&schema::id_key(schema::SPAN, until));
    let rows = context.tx.page(&from, &prefix_end(&[schema::SPAN]), ROWS)?;
    let mut last = until;
    for (key, _) in &rows {
        let Some(Key::Span(file, _)) = Key::parse(key) else {
            return Err(TableError("a key of the table of spans is invalid".to_owned()));
        };
        if file.0 > last && is_published_or_writing(&*context.tx, file)? {
            context.change_meta().counted_until = Some(file.0);
            context.count_file(file, 1)?;
        }
        last = file.0;
    }
    Ok(if rows.len() < ROWS { ALL } else { last })
}
