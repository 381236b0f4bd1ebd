//! Chooses the check for missed moves that fits the source of a sync.

use eggs_client::View;

use super::ends::{ReadEnd, SyncItem, SyncItemOrigin};
use crate::missed_moves::local::LocalMoveCheck;
use crate::missed_moves::{MissedEntries, MoveCheck};
use crate::run::OperationRun;
use crate::{Result, TreePath};

pub(crate) enum SourceMoveCheck {
    Cluster(MoveCheck),
    Local(LocalMoveCheck),
}

impl SourceMoveCheck {
    /// Returns `None` for a view of history, in which nothing moves.
    pub(crate) fn new(view: &View, source: &ReadEnd) -> Option<SourceMoveCheck> {
        match source {
            ReadEnd::Cluster(..) => MoveCheck::new(view).map(SourceMoveCheck::Cluster),
            ReadEnd::Local(_) => Some(SourceMoveCheck::Local(LocalMoveCheck::new())),
        }
    }

    /// Must be called before the directory is listed.
    pub(crate) fn note_directory(&self, directory: &ReadEnd) {
        match (self, directory) {
            (SourceMoveCheck::Cluster(check), ReadEnd::Cluster(inode, path)) => {
                check.note_directory(*inode, &TreePath::from(path));
            }
            (SourceMoveCheck::Local(check), ReadEnd::Local(path)) => check.note_directory(path),
            _ => {}
        }
    }

    pub(crate) fn note_entries(&self, items: &[SyncItem]) {
        match self {
            SourceMoveCheck::Cluster(check) => check.note_entries(items.iter().filter_map(SyncItem::inode)),
            SourceMoveCheck::Local(check) => {
                check.note_entries(items.iter().filter_map(|item| match &item.source {
                    SyncItemOrigin::Local(file) => Some(file),
                    SyncItemOrigin::Cluster(_) => None,
                }));
            }
        }
    }

    pub(crate) async fn finish(&self, run: &OperationRun) -> Result<MissedEntries> {
        match self {
            SourceMoveCheck::Cluster(check) => check.finish(run).await,
            SourceMoveCheck::Local(check) => check.finish().await,
        }
    }
}
