//! Reports the changes of a tree in batches, by running `diff` in a loop. Servers keep no state for a
//! watcher.
//!
//! A batch contains net changes, so a batch over a longer period cannot replace it. For example, a file that
//! the first batch reports as added would be missing from the longer one if it has been removed by then. The
//! end time of a batch is therefore saved before the batch is returned, and the same batch is repeated until
//! it is committed.

mod cursor;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use eggs_client::{ClientError, Refusal};
use eggs_proto::Time;
use eggs_proto::limits::CLOCK_AHEAD_MAX;
use futures_util::future::BoxFuture;

use crate::lookout::{TreeChangePoller, present};
use crate::options::options;
use crate::path::find_behind_links;
use crate::run::OperationRun;
use crate::{ClusterPath, Differences, Error, ErrorKind, Event, Hint, Result, Trees, times};
use cursor::{CursorFile, WatchCursor};

options! {
    /// Options of [`Trees::watch`]. By default, the watch begins now and does not save its cursor.
    pub struct WatchOptions {
        /// Begins at this instant, unless the cursor file contains a cursor. An unset time means now.
        from: Time,
        /// The polling interval. Default: [`WatchOptions::EVERY`].
        every: Option<Duration>,
        /// A local file that stores the cursor, so that a later watch can resume from it. Only one watch at a
        /// time can use it.
        cursor_file: Option<PathBuf>,
    }
}

impl WatchOptions {
    pub const EVERY: Duration = Duration::from_secs(2);
}

/// The changes between two instants. Each has been reported to the observer as [`Event::Differs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    pub from: Time,
    /// The instant at which the batch ends. Pass it to [`Client::at`](eggs_client::Client::at) to read the
    /// tree as of this batch.
    pub to: Time,
    pub differences: Differences,
}

/// Follows the changes at and below a path ([`Trees::watch`]).
#[derive(Debug)]
pub struct Watch {
    trees: Trees,
    path: ClusterPath,
    cursor: WatchCursor,
    file: Option<CursorFile>,
    lookout: TreeChangePoller,
}

impl Trees {
    /// Starts watching a path. If the entry at the path is moved or removed, a batch reports all of it as
    /// removed, and the watch keeps following the path.
    ///
    /// ```no_run
    /// # async fn example(client: eggs_client::Client) -> eggs_trees::Result {
    /// use eggs_trees::{Event, Trees, WatchOptions};
    ///
    /// let trees = Trees::new(&client).observer(|event: Event<'_>| println!("{event:?}"));
    /// let options = WatchOptions::new().cursor_file(Some("data.cursor".into()));
    /// let mut watch = trees.watch(&"/data".parse()?, &options).await?;
    /// loop {
    ///     let batch = watch.next_batch().await?;
    ///     println!("caught up to {:?}", batch.to);
    ///     watch.commit().await?;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the cursor file is in use, or belongs to another path or cluster. If there is no saved
    /// cursor, the path must exist now or at [`WatchOptions::from`].
    pub fn watch<'a>(
        &'a self,
        path: &'a ClusterPath,
        options: &'a WatchOptions,
    ) -> BoxFuture<'a, Result<Watch>> {
        Box::pin(async move {
            let (file, saved) = match &options.cursor_file {
                Some(file) => {
                    let (file, saved) = CursorFile::take(file, self.client.cluster_id(), path).await?;
                    (Some(file), saved)
                }
                None => (None, None),
            };
            let now = present(&self.client).await?;
            let at = if options.from.is_unset() { now } else { options.from };
            let cursor = saved.unwrap_or(WatchCursor { at, next: None });
            let latest = cursor.next.unwrap_or(cursor.at);
            if latest > now.saturating_add(CLOCK_AHEAD_MAX) {
                return Err(Error::refused(
                    path,
                    format!("the cursor is in the future: {}", times::rfc3339(latest)),
                ));
            }
            let lookout = TreeChangePoller::new(options.every.unwrap_or(WatchOptions::EVERY));
            let mut watch = Watch { trees: self.clone(), path: path.clone(), cursor, file, lookout };
            if saved.is_none() {
                if !watch.exists([at, now]).await? {
                    return Err(Error::refused(path, "no such file or directory"));
                }
                watch.move_cursor(cursor).await?;
            }
            Ok(watch)
        })
    }
}

impl Watch {
    /// Returns the instant up to which all changes are committed.
    pub fn cursor(&self) -> Time {
        self.cursor.at
    }

    /// Waits for changes, and reports each as [`Event::Differs`]. The same batch is repeated until it is
    /// [committed](Watch::commit).
    ///
    /// While the cluster is unreachable, this reports [`Event::Retrying`] and keeps trying. After that event,
    /// the differences reported since the last batch must be discarded.
    ///
    /// # Errors
    /// Fails with [`Hint::WatchAfresh`] if some of the history since the cursor was purged or collected.
    pub fn next_batch(&mut self) -> BoxFuture<'_, Result<Batch>> {
        Box::pin(async move {
            let run = OperationRun::new(&self.trees);
            loop {
                match self.compare(&run).await {
                    Ok(Some(batch)) => return Ok(batch),
                    Ok(None) => {}
                    Err(error) if error.is_transient() => {
                        self.lookout.note_failure(Duration::ZERO);
                        run.report(Event::Retrying(&error))?;
                    }
                    Err(error) => return Err(self.explained(error)),
                }
            }
        })
    }

    /// Advances the cursor past the last batch. Returns once the cursor file has been synced to disk.
    pub fn commit(&mut self) -> BoxFuture<'_, Result> {
        Box::pin(async move {
            let Some(at) = self.cursor.next else { return Ok(()) };
            self.move_cursor(WatchCursor { at, next: None }).await
        })
    }

    /// Waits for the next poll and compares the tree. Returns `None` if nothing differs.
    async fn compare(&mut self, run: &OperationRun) -> Result<Option<Batch>> {
        let from = self.cursor.at;
        match self.cursor.next {
            Some(_) => self.lookout.pause(run).await?,
            None => self.lookout.wait(run, &self.trees.client, &self.path, from).await?,
        }
        let now = present(&self.trees.client).await?;
        let to = self.cursor.next.unwrap_or(now.max(from));
        let began = Instant::now();
        let differences = if self.exists([from, to]).await? {
            self.trees.diff(&self.path, from, to).await?
        } else {
            Differences::default()
        };
        self.lookout.note_comparison(began.elapsed());
        if differences == Differences::default() {
            // Advance the cursor although nothing changed, so that it does not fall out of the retention
            // period while the tree is idle.
            self.move_cursor(WatchCursor { at: to, next: None }).await?;
            return Ok(None);
        }
        self.move_cursor(WatchCursor { at: from, next: Some(to) }).await?;
        Ok(Some(Batch { from, to, differences }))
    }

    /// Returns whether the path exists at either of the instants.
    async fn exists(&self, instants: [Time; 2]) -> Result<bool> {
        for at in instants {
            if find_behind_links(&self.trees.client.at(at), &self.path).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn move_cursor(&mut self, cursor: WatchCursor) -> Result {
        if let Some(file) = &self.file {
            file.save(cursor).await?;
        }
        self.cursor = cursor;
        Ok(())
    }

    fn explained(&self, error: Error) -> Error {
        let is_not_kept = error.client_error().is_some_and(ClientError::is_not_kept);
        let is_denied = error.refusal() == Some(Refusal::PermissionDenied);
        if is_denied || !is_not_kept && error.kind() != ErrorKind::Incomplete {
            return error;
        }
        let since = times::rfc3339(self.cursor.at);
        let reason = format!("not all changes since {since} can be read: {}", error.reason());
        Error::refused(&self.path, reason).with_hint(Hint::WatchAfresh)
    }
}
