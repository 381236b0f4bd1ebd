//! The in-memory changes of one group, and the progress of writing them.
//!
//! Rows that change with every command (a directory, a session, the clock) are written once for many
//! commands, and short-lived rows (locks, transactions) are never written. A crash loses the in-memory
//! changes, but they are in the log and are applied again.

use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use eggs_consensus_core::{AppliedRow, GroupCommit};
use eggs_machine::Table as _;

use super::stored::StoredGroup;
use super::view::{Changes, Generation, GroupView};
use crate::workers::Wake;

/// Memory overhead of a change, in addition to its key and value.
const ROW_OVERHEAD_BYTES: usize = 160;

pub(super) struct SledGroup {
    pub(super) view: GroupView,
    pub(super) stored: Arc<StoredGroup>,
    /// The group's applied log position and state hash, including the changes that are still in memory.
    pub(super) applied: Option<AppliedRow>,
    pub(super) recent: RecentChanges,
    writing: Option<StagedChanges>,
    /// Whether a worker is checking or writing the group.
    pub(super) is_busy: bool,
    pub(super) is_checked: bool,
    /// Whether the group's next write should reclaim as much space as possible.
    pub(super) is_tight: bool,
}

#[derive(Default)]
pub(super) struct RecentChanges {
    pub(super) bytes: usize,
    pub(super) deletions: usize,
    /// When the oldest of the recent changes was made.
    pub(super) since: Option<Instant>,
}

struct StagedChanges {
    bytes: usize,
    applied: Option<AppliedRow>,
    /// A weak reference to the token shared by the read views that may predate some of the changes being
    /// written.
    earlier_views: Weak<Generation>,
}

/// The data that a worker needs to write the changes of a group.
pub(super) struct GroupWriteJob {
    pub(super) stored: Arc<StoredGroup>,
    pub(super) changes: Changes,
    /// The applied log position and state hash to write with the changes, or `None` if nothing has changed.
    pub(super) applied: Option<AppliedRow>,
    pub(super) bytes: usize,
    pub(super) is_tight: bool,
}

impl SledGroup {
    pub(super) fn new(stored: StoredGroup) -> SledGroup {
        let stored = Arc::new(stored);
        SledGroup {
            view: GroupView { stored: Some(Arc::clone(&stored)), ..GroupView::default() },
            stored,
            applied: None,
            recent: RecentChanges::default(),
            writing: None,
            is_busy: false,
            is_checked: false,
            is_tight: false,
        }
    }

    /// Returns the total size of the group's in-memory changes.
    pub(super) fn bytes(&self) -> usize {
        self.recent.bytes + self.writing.as_ref().map_or(0, |writing| writing.bytes)
    }

    pub(super) fn commit(&mut self, commit: GroupCommit) {
        for (key, value) in commit.batch.changes {
            let row_bytes = key.len() + ROW_OVERHEAD_BYTES;
            let before = if value.is_none() && self.is_only_in_recent(&key) {
                self.view.recent.remove_cow(&key)
            } else {
                self.recent.bytes += row_bytes + value.as_ref().map_or(0, Bytes::len);
                self.recent.deletions += usize::from(value.is_none());
                self.view.recent.insert_cow(key, value)
            };
            if let Some(before) = before {
                self.recent.bytes -= row_bytes + before.as_ref().map_or(0, Bytes::len);
                self.recent.deletions -= usize::from(before.is_none());
            }
        }
        self.applied = Some(commit.applied);
    }

    /// Returns whether a row exists only in the recent changes, so that deleting it needs no tombstone.
    fn is_only_in_recent(&self, key: &[u8]) -> bool {
        self.view.recent.get(key).is_some() && matches!(self.view.earlier().get(key), Ok(None))
    }

    /// Returns whether a write has begun and has not completed yet.
    pub(super) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Stages the recent changes for writing, unless earlier changes are still staged. Returns `None` while a
    /// reader still has a view of the rows that predates the staged changes; `wake` is called when the last
    /// such view is dropped.
    pub(super) fn begin_write(&mut self, wake: &Wake) -> Option<GroupWriteJob> {
        let writing = self.writing.get_or_insert_with(|| {
            self.view.writing = std::mem::take(&mut self.view.recent);
            let recent = std::mem::take(&mut self.recent);
            let generation = std::mem::take(&mut self.view.generation);
            if Arc::strong_count(&generation) > 1 {
                generation.awaited_by.get_or_init(|| Arc::clone(wake));
            }
            let applied = recent.since.and(self.applied.clone());
            StagedChanges { bytes: recent.bytes, applied, earlier_views: Arc::downgrade(&generation) }
        });
        (writing.earlier_views.strong_count() == 0).then(|| GroupWriteJob {
            stored: Arc::clone(&self.stored),
            changes: self.view.writing.clone(),
            applied: writing.applied.clone(),
            bytes: writing.bytes,
            is_tight: self.is_tight,
        })
    }

    /// Ends the write. Returns the written changes instead of dropping them, because freeing them takes time.
    pub(super) fn end_write(&mut self) -> Changes {
        self.writing = None;
        std::mem::take(&mut self.view.writing)
    }
}
