//! ExpireEden: expires unfinished files that are past their deadline. This housekeeping does not need the
//! cluster secret, because it only acts on deadlines that have already passed.

use eggs_machine::table::after;
use eggs_machine::{Row, Table, TableError};
use eggs_proto::{InodeId, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::eden::overdue;
use crate::horizon::first_deferred_key;
use crate::schema::{self, Key};

/// Maximum number of rows that one command examines. Successive commands cycle through the table.
pub(crate) const ROWS_MAX: usize = 1024;

/// Returns the rows to examine when the previous command ended at file `last`. `last` is 0 for the first
/// command, and after a command that reached the end of the table.
pub(crate) fn next_rows(view: &dyn Table, last: u64) -> Result<Vec<Row>, TableError> {
    let from = if last == 0 { vec![schema::EDEN] } else { after(&schema::eden_key(InodeId(last))) };
    view.page(&from, &first_deferred_key(), ROWS_MAX)
}

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::ExpireEden) -> Answer {
    let last = context.meta().expire_after;
    let rows = next_rows(&*context.tx, last)?;
    let mut looked_at = (rows.len() == ROWS_MAX).then(|| rows[rows.len() - 1].0.clone());
    let mut left = op.limit.max(1);
    for (key, value) in rows {
        let row: pb::EdenRow = schema::decode(value)?;
        if !overdue(&row, context.time) {
            continue;
        }
        if let Some(Key::Eden(file)) = Key::parse(&key) {
            context.expire(file, row)?;
        }
        left -= 1;
        if left == 0 {
            looked_at = Some(key);
            break;
        }
    }
    let next = match looked_at.as_deref().and_then(Key::parse) {
        Some(Key::Eden(file)) => file.0,
        _ => 0,
    };
    if next != last {
        context.change_meta().expire_after = next;
    }
    done()
}
