//! Opens the files of a store's log, using the production rules to decide whether the log is complete.

use eggs_consensus_core::memory::MemoryLog;
use eggs_consensus_core::{LogStore, StorageError, log_loss};

use crate::bug::Bug;

/// Opens the log and returns whether there were gaps between its files. If `recycles` is set, purged files
/// are kept for reuse from now on.
///
/// # Errors
/// Returns a damage error if the log has lost a file.
pub(crate) fn open(log: &MemoryLog, recycles: bool, bug: Option<Bug>) -> Result<bool, StorageError> {
    let mut files = log.files();
    let may_have_gaps = match bug {
        Some(Bug::GapIsLoss) => false,
        Some(Bug::LossIsGap) => true,
        _ => files.recycles,
    };
    let stale = log_loss::stale_files(&files.numbers(), may_have_gaps)?;
    let named = files.leave_out(stale);
    files.recycles = recycles;
    let end = files.end();
    let written = files.written();
    log.set_files(files);
    if bug != Some(Bug::LossIsGap) {
        end.must_reach(written)?;
        if let Some(group) = log_loss::lost_group(named, &log.groups()?) {
            return Err(StorageError::damaged(format!("all of {group} is lost: a file is missing")));
        }
    }
    Ok(stale > 0)
}
