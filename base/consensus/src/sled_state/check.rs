//! Checks the rows of a group after a start, and removes them if they are wrong (CO-4).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use eggs_consensus_core::{AppliedRow, StorageError};
use eggs_machine::hash::StateHash;
use rustix::fs::{Advice, fadvise};

use super::page_files;
use super::stored::Stored;
use super::write::Head;
use crate::cause::is_refusal;

/// Returns the applied row of rows that have its hash, or `None` if the group has no rows now. `files` are the numbers of its files.
pub(super) fn check(stored: &Stored, files: &[u32]) -> Result<Option<AppliedRow>, StorageError> {
    stored.database.open()?;
    let applied = Head::read(stored)?.map(|head| head.finish(stored)).transpose()?;
    // Rows that were being replaced or deleted have no hash, and are no damage.
    let applied = applied.filter(|applied| applied.index > 0);
    let mut used = BTreeSet::new();
    let compared = applied.map(|applied| compare(stored, files, &applied, &mut used).map(|()| applied));
    let applied = match compared.transpose() {
        Ok(applied) => applied,
        Err(error) if is_refusal(&error.to_string()) || stored.common.is_closing() => return Err(error),
        Err(error) => {
            tracing::warn!(%error, "the state of a group is damaged: rebuilding it from its snapshot and log");
            stored.common.space.count_repair();
            None
        }
    };
    if applied.is_none() {
        used.clear();
        remove_rows(stored)?;
    }
    files
        .iter()
        .filter(|number| !used.contains(number))
        .try_for_each(|&number| stored.remove_file(number))?;
    Ok(applied)
}

/// Opens the files and reads all rows. `used` gets the files that have pages of them.
fn compare(
    stored: &Stored,
    files: &[u32],
    applied: &AppliedRow,
    used: &mut BTreeSet<u32>,
) -> Result<(), StorageError> {
    for &number in files {
        let file = page_files::open(&stored.path(number)).map_err(|error| stored.failed(error))?;
        // The pages are read in the order of their keys, which is not that of the file.
        let _ = fadvise(&file, 0, None, Advice::WillNeed);
        stored.files.write().0.insert(number, file);
    }
    let mut hash = StateHash::default();
    let mut page_bytes = 0;
    let mut next = Some(Bytes::new());
    while let Some(lower) = next {
        stored.common.goes_on()?;
        let layout = stored.layout(&lower)?;
        let rows = stored.rows(&stored.files.read(), &layout)?;
        rows.iter().for_each(|(key, value)| hash.insert(key, value));
        page_bytes += layout.page.map_or(0, |page| u64::from(page.length));
        used.extend(layout.page.map(|page| page.file));
        next = layout.bounds.upper;
    }
    if hash != applied.hash {
        return Err(stored.failed(format_args!("they have hash {hash}, not {}", applied.hash)));
    }
    stored.page_bytes.store(page_bytes, Relaxed);
    Ok(())
}

/// The head comes first, so after a crash the next check removes the rest.
fn remove_rows(stored: &Stored) -> Result<(), StorageError> {
    stored.page_bytes.store(0, Relaxed);
    let prefix = stored.group.0.to_be_bytes();
    while let Some((key, _)) = stored.database.read(|tree| tree.scan_prefix(prefix).next().transpose())? {
        stored.common.goes_on()?;
        stored.database.writer().set(&key, None)?;
    }
    Ok(())
}
