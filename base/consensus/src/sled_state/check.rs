//! Verifies the rows of a group after startup, and removes them if they are corrupt (CO-4).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use eggs_consensus_core::{AppliedRow, StorageError};
use eggs_machine::hash::StateHash;
use rustix::fs::{Advice, fadvise};

use super::page_files;
use super::stored::StoredGroup;
use super::write::GroupHead;
use crate::cause::is_refusal;

/// Verifies a group's stored rows. If they match the stored state hash, returns the record of that hash and
/// the applied log position (the applied row). Otherwise removes any rows and returns `None`. `files` are the
/// numbers of the group's page files.
pub(super) fn check(stored: &StoredGroup, files: &[u32]) -> Result<Option<AppliedRow>, StorageError> {
    stored.database.open()?;
    let applied = GroupHead::read(stored)?.map(|head| head.finish(stored)).transpose()?;
    // Rows that were being replaced or deleted have no hash to check, and do not count as damage.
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

/// Opens the page files, reads all rows, and compares their hash with `applied`. Adds the files that contain
/// live pages to `used`.
fn compare(
    stored: &StoredGroup,
    files: &[u32],
    applied: &AppliedRow,
    used: &mut BTreeSet<u32>,
) -> Result<(), StorageError> {
    for &number in files {
        let file = page_files::open(&stored.path(number)).map_err(|error| stored.failed(error))?;
        // Prefetch the file, because the pages are read in key order rather than in file order.
        let _ = fadvise(&file, 0, None, Advice::WillNeed);
        stored.files.write().0.insert(number, file);
    }
    let mut hash = StateHash::default();
    let mut page_bytes = 0;
    let mut next = Some(Bytes::new());
    while let Some(lower) = next {
        stored.common.ensure_not_closing()?;
        let layout = stored.layout(&lower)?;
        let rows = stored.rows(&stored.files.read(), &layout)?;
        rows.iter().for_each(|(key, value)| hash.insert(key, value));
        page_bytes += layout.page.map_or(0, |page| u64::from(page.length));
        used.extend(layout.page.map(|page| page.file));
        next = layout.bounds.upper;
    }
    if hash != applied.hash {
        return Err(stored.failed(format_args!("the rows have hash {hash}, not {}", applied.hash)));
    }
    stored.page_bytes.store(page_bytes, Relaxed);
    Ok(())
}

/// Removes all rows of a group. The record of the applied log position (the head) is removed first, so that
/// after a crash the startup check removes the rest.
fn remove_rows(stored: &StoredGroup) -> Result<(), StorageError> {
    stored.page_bytes.store(0, Relaxed);
    let prefix = stored.group.0.to_be_bytes();
    while let Some((key, _)) = stored.database.read(|tree| tree.scan_prefix(prefix).next().transpose())? {
        stored.common.ensure_not_closing()?;
        stored.database.writer().set(&key, None)?;
    }
    Ok(())
}
