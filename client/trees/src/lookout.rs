//! Decides when `watch` and `follow` should compare a tree again.
//!
//! A comparison wakes all shards and lists each changed directory twice. The poller therefore first reads the
//! stored time of the last change in the tree, which costs only a few small requests. The poller also pauses
//! in proportion to how long the last comparison took.

use std::time::{Duration, Instant};

use eggs_client::Client;
use eggs_proto::{InodeId, Time};

use crate::path::find_behind_links;
use crate::run::OperationRun;
use crate::{About, ClusterPath, Result};

/// Maximum time between comparisons of the tree. This applies even if the tree's stored change time has not
/// advanced, because that time lags while no janitor is running.
const UNCOMPARED_MAX: Duration = Duration::from_secs(60);
/// Ratio of the pause to the duration of the last tree comparison. Comparisons thus take at most a tenth of
/// the time, as long as the pause stays below [`PAUSE_MAX`].
const PAUSE_PER_COMPARISON: u32 = 9;
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Lower bound on the polling interval after a failure. `RETRY_MAX` is the upper bound.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct TreeChangePoller {
    every: Duration,
    /// The pause before the next poll.
    pause: Duration,
    /// When the tree was last compared. If `None`, the next poll triggers a comparison whether or not the
    /// tree has changed.
    compared: Option<Instant>,
    /// The inode that the path resolved to at the last poll.
    top: Option<InodeId>,
}

impl TreeChangePoller {
    pub(crate) fn new(every: Duration) -> TreeChangePoller {
        TreeChangePoller { every, pause: Duration::ZERO, compared: None, top: None }
    }

    /// Waits until the tree at `path` may have changed after `since`.
    pub(crate) async fn wait(
        &mut self,
        run: &OperationRun,
        client: &Client,
        path: &ClusterPath,
        since: Time,
    ) -> Result {
        loop {
            self.pause(run).await?;
            let (top, changed_at) = look(client, path).await?;
            let is_replaced = std::mem::replace(&mut self.top, top) != top;
            let is_due = self.compared.is_none_or(|compared| compared.elapsed() >= UNCOMPARED_MAX);
            if is_replaced || is_due || changed_at > since {
                return Ok(());
            }
        }
    }

    pub(crate) async fn pause(&mut self, run: &OperationRun) -> Result {
        tokio::time::sleep(std::mem::replace(&mut self.pause, self.every)).await;
        run.check_not_stopped()
    }

    /// Makes the next wait for changes return immediately.
    pub(crate) fn hurry(&mut self) {
        self.compared = None;
        self.pause = Duration::ZERO;
    }

    pub(crate) fn note_comparison(&mut self, took: Duration) {
        self.compared = Some(Instant::now());
        self.pause = pause_after(took).max(self.every);
    }

    /// Records a failed attempt. `worked` is how long the attempt kept the cluster busy.
    pub(crate) fn note_failure(&mut self, worked: Duration) {
        self.compared = None;
        self.pause = pause_after(worked).max(self.every.clamp(RETRY_MIN, RETRY_MAX));
    }
}

fn pause_after(work: Duration) -> Duration {
    work.saturating_mul(PAUSE_PER_COMPARISON).min(PAUSE_MAX)
}

/// Returns the inode that the path resolves to, and the time of its last change.
async fn look(client: &Client, path: &ClusterPath) -> Result<(Option<InodeId>, Time)> {
    let Some(found) = find_behind_links(&client.at(Time::ZERO), path).await? else {
        return Ok((None, Time::ZERO));
    };
    let changed_at = if found.is_directory() {
        client.stored_changed_at(found.inode).await.about(path)?.unwrap_or(Time::MAX)
    } else {
        found.changed_at
    };
    Ok((Some(found.inode), changed_at))
}

/// Returns an instant that is later than all changes that the cluster has acknowledged.
pub(crate) async fn present(client: &Client) -> Result<Time> {
    // Any reply from a shard updates the client's view of the cluster's time.
    client.resolve("/").await.about("/")?;
    Ok(client.now())
}
