//! Recounts a cache and frees space in it, using two directory walks and constant memory. Only one program
//! prunes at a time, while other programs keep using the cache.

use std::fs::{self, Metadata};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use eggs_client_core::cache::Ages;

use super::files::{CacheDirectory, disk_bytes, if_there};
use super::ledger::Ledger;

/// The amount that pruning removed from a [`Cache`](super::Cache), and the amount left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    pub removed_spans: u64,
    pub removed_bytes: u64,
    pub left_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PruneGoal {
    Tidy,
    /// Free enough space for this many bytes. Does nothing if the space has become available in the meantime.
    SpaceFor(u64),
    Empty,
}

impl Pruned {
    fn remove(&mut self, path: &Path, file: &Metadata) -> io::Result<()> {
        if if_there(fs::remove_file(path))?.is_some() {
            self.removed_spans += 1;
            self.removed_bytes += disk_bytes(file);
        }
        Ok(())
    }
}

pub(super) fn run(files: &CacheDirectory, goal: PruneGoal) -> io::Result<Pruned> {
    let _alone = files.lock("pruning")?;
    let before = files.ledger()?;
    let now = SystemTime::now();
    let wanted = if let PruneGoal::SpaceFor(bytes) = goal { bytes } else { 0 };
    if wanted > 0 && before.is_counted() && before.used + wanted <= files.usage(&before)?.capacity {
        return Ok(Pruned { left_bytes: before.used, ..Pruned::default() });
    }
    let age =
        |file: &Metadata| file.modified().ok().and_then(|at| now.duration_since(at).ok()).unwrap_or_default();
    let mut pruned = Pruned::default();
    let mut ages = Ages::default();
    files.walk(&mut |path, file| {
        if goal == PruneGoal::Empty || age(file) > before.ttl {
            return pruned.remove(path, file);
        }
        ages.add(age(file), disk_bytes(file));
        Ok(())
    })?;

    let expired = pruned.removed_bytes;
    let mut youngest = Duration::MAX;
    let capacity = files.usage(&Ledger { used: ages.total(), ..before })?.capacity;
    if let Some(mut eviction) = ages.eviction(capacity.saturating_sub(wanted)) {
        files.walk(&mut |path, file| {
            if eviction.takes(age(file), disk_bytes(file)) {
                youngest = youngest.min(age(file));
                pruned.remove(path, file)?;
            }
            Ok(())
        })?;
    }
    let left = ages.total().saturating_sub(pruned.removed_bytes - expired);
    let after = files.change_ledger(|ledger| {
        // Bytes that other programs added during the walk may be counted twice, which errs on the safe side.
        ledger.used = left + ledger.used.saturating_sub(before.used);
        ledger.pruned_at = now;
        ledger.evicted_to = now.checked_sub(youngest).unwrap_or(ledger.evicted_to);
    })?;
    Ok(Pruned { left_bytes: after.used, ..pruned })
}
