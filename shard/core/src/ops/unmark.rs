//! Unmark: removes files from the janitor's work list (the marks), because the janitor will not restripe them
//! or has checked them for an access area ([`crate::unchecked`]).

use eggs_machine::TableError;
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Unmark) -> Answer {
    if op.files.len() > BATCH_OPS_MAX {
        return Err(ShardError::Malformed.with(format_args!("{} files at once", op.files.len())).into());
    }
    for file in op.files.iter().copied().map(InodeId) {
        match op.checked_area {
            0 => context.tx.delete(schema::mark_key(file))?,
            area => open(context, file, area)?,
        }
    }
    done()
}

/// Makes the contents of a file readable through the grants of an access area.
pub(crate) fn open(context: &mut ApplyContext<'_, '_>, file: InodeId, area: u64) -> Result<(), TableError> {
    let key = schema::file_key(file);
    let row: Option<pb::FileRow> = schema::get(&*context.tx, &key)?;
    let Some(mut row) = row.filter(|row| row.unchecked_areas.contains(&area)) else { return Ok(()) };
    row.unchecked_areas.retain(|&unchecked| unchecked != area);
    if row.unchecked_areas.is_empty() && !row.composition.is_some_and(|sums| sums.restripe) {
        context.tx.delete(schema::mark_key(file))?;
    }
    context.put(key, &row)
}
