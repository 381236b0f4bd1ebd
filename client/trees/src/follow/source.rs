//! Chooses the instant of the source that a follower's sync round copies. As with exports, the round waits
//! while the tree is partly removed or partly undeleted.

use std::time::{Duration, Instant};

use eggs_client::{Client, RemovalState};
use eggs_janitor_core::exports::{Entries, WAIT_MAX, is_in_transition, watched_for};
use eggs_proto::{InodeId, Time};

use crate::lookout::present;
use crate::{About, ClusterPath, Result};

pub(super) struct SettledSource {
    pub(super) at: Time,
    pub(super) top: InodeId,
    pub(super) entries: Entries,
    /// True if the directory's totals are valid for `at` and count at least one file.
    pub(super) surely_has_files: bool,
}

/// Waits until the source is stable and returns the instant to copy. `every` is the interval between sync
/// rounds. `before` holds the entry counts of the tree that the last round copied.
pub(super) async fn settle(
    source: &Client,
    path: &ClusterPath,
    every: Duration,
    mut before: Option<Entries>,
) -> Result<SettledSource> {
    let began = Instant::now();
    loop {
        // Take the instant first, so that the checks see everything that happened up to it.
        let at = present(source).await?;
        let top = source.at(at).directory(path).await.about(path)?.inode();
        let usage = source.census_after(at).await.about(path)?.usage(top).await.about(path)?;
        let is_being_removed = source.removal_state(top).await.about(path)? != RemovalState::NotBegun;
        let entries = Entries { living: usage.entries(), deleted: usage.past_files };
        let watched = watched_for(every, at.since(usage.deleted_at));
        let is_quiet = at.since(usage.changed_at) >= watched;
        let is_steady = before.replace(entries).is_some_and(|before| !is_in_transition(before, entries));
        if ((is_quiet || is_steady) && !is_being_removed) || began.elapsed() >= WAIT_MAX {
            let surely_has_files = usage.files > 0 && usage.changed_at <= at;
            return Ok(SettledSource { at, top, entries, surely_has_files });
        }
        tokio::time::sleep(watched).await;
    }
}
