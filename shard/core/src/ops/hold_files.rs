//! HoldFiles: a keep-alive for files that a client is using and that may have lost their names.
//!
//! If the request identifies its client (the holder), neither a purge nor the garbage collector removes the
//! files until that client releases them or stops renewing (GC-12). Otherwise nothing can release the files,
//! so they are protected only from the collector, for one hour (GC-4).

use eggs_proto::limits::{BATCH_OPS_MAX, HOLD, IN_USE};
use eggs_proto::{ServiceError, ShardError, Time, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::schema;

/// Maximum number of clients whose keep-alives a file's row tracks individually. Thousands of hosts may read
/// one file.
const HOLDERS_MAX: usize = 32;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::HoldFiles) -> Answer {
    if op.files.len() > BATCH_OPS_MAX {
        return Err(ShardError::Malformed.with(format_args!("{} files at once", op.files.len())).into());
    }
    let files = op.files.iter().map(|&file| context.local(file)).collect::<Result<Vec<_>, _>>()?;
    for file in files {
        let key = schema::file_key(file);
        let Some(mut row) = schema::get::<pb::FileRow, _>(&*context.tx, &key)? else { continue };
        match op.holder {
            0 => row.held_until = context.time.saturating_add(HOLD).0,
            _ => note_use(&mut row.uses, op, context.time),
        }
        context.put(key, &row)?;
    }
    done()
}

fn note_use(uses: &mut Vec<pb::FileUse>, op: &pb::HoldFiles, now: Time) {
    uses.retain(|other| other.holder != op.holder && other.until > now.0);
    if op.release {
        return;
    }
    let known = uses.iter().filter(|other| other.holder != 0).count();
    let holder = if known < HOLDERS_MAX { op.holder } else { 0 };
    uses.retain(|other| other.holder != holder);
    uses.push(pb::FileUse { holder, until: now.saturating_add(IN_USE).0, is_written: op.is_written });
}

pub(crate) fn in_use_until(uses: &[pb::FileUse]) -> u64 {
    uses.iter().map(|used| used.until).max().unwrap_or(0)
}

pub(crate) fn written_until(uses: &[pb::FileUse]) -> u64 {
    uses.iter().filter(|used| used.is_written).map(|used| used.until).max().unwrap_or(0)
}

/// Returns whether a keep-alive prevents the garbage collector from removing a file.
pub(crate) fn is_held(row: &pb::FileRow, now: Time) -> bool {
    row.held_until.max(in_use_until(&row.uses)) > now.0
}
