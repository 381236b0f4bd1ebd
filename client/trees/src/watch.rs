//! Reports the changes of a tree in batches: `diff` in a loop. Servers keep nothing for a watcher.
//!
//! A batch has net changes, so a longer one cannot stand in for it: a file that was added in the first would
//! be missing from the second if it is removed by then. So the end of a batch is saved before the batch is
//! handed out, and the same batch comes again until it is committed.

mod cursor;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use eggs_client::{ClientError, Refusal};
use eggs_proto::Time;
use eggs_proto::limits::CLOCK_AHEAD_MAX;
use futures_util::future::BoxFuture;

use crate::lookout::{Lookout, present};
use crate::options::options;
use crate::path::find_behind_links;
use crate::run::Run;
use crate::{ClusterPath, Differences, Error, ErrorKind, Event, Hint, Result, Trees, times};
use cursor::{Cursor, CursorFile};

options! {
    /// Options of [`Trees::watch`]. Without any, the watch begins now and saves nothing.
    pub struct WatchOptions {
        /// Begins at this instant, unless the cursor file has one. An unset time is now.
        from: Time,
        /// The time between looks. Default: [`WatchOptions::EVERY`].
        every: Option<Duration>,
        /// A local file that keeps the cursor, so that a later watch continues there. One watch at a time can
        /// use it.
        cursor_file: Option<PathBuf>,
    }
}

impl WatchOptions {
    pub const EVERY: Duration = Duration::from_secs(2);
}

/// The changes between two instants. The observer has got each as [`Event::Differs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    pub from: Time,
    /// [`Client::at`](eggs_client::Client::at) reads the tree as the batch leaves it.
    pub to: Time,
    pub differences: Differences,
}

/// Follows the changes at and below a path ([`Trees::watch`]).
#[derive(Debug)]
pub struct Watch {
    trees: Trees,
    path: ClusterPath,
    cursor: Cursor,
    file: Option<CursorFile>,
    lookout: Lookout,
}

impl Trees {
    /// Begins to watch a path. If what has the path is moved or removed, a batch reports all of it as
    /// removed, and the watch stays with the path.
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
    ///     println!("that was all until {:?}", batch.to);
    ///     watch.commit().await?;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the cursor file is in use, or is that of another path or cluster. Without a saved cursor, the path
    /// must exist now or at [`WatchOptions::from`].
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
            let cursor = saved.unwrap_or(Cursor { at, next: None });
            let latest = cursor.next.unwrap_or(cursor.at);
            if latest > now.saturating_add(CLOCK_AHEAD_MAX) {
                return Err(Error::refused(
                    path,
                    format!("the cursor is in the future: {}", times::rfc3339(latest)),
                ));
            }
            let lookout = Lookout::new(options.every.unwrap_or(WatchOptions::EVERY));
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
    /// The instant up to which all changes are committed.
    pub fn cursor(&self) -> Time {
        self.cursor.at
    }

    /// Waits for changes, and reports each as [`Event::Differs`]. The same batch comes again until it is
    /// [committed](Watch::commit).
    ///
    /// While the cluster does not answer, this reports [`Event::Retrying`] and goes on. The differences that
    /// were reported since the last batch are void then.
    ///
    /// # Errors
    /// With [`Hint::WatchAfresh`]: some of the history since the cursor was purged or collected.
    pub fn next_batch(&mut self) -> BoxFuture<'_, Result<Batch>> {
        Box::pin(async move {
            let run = Run::new(&self.trees);
            loop {
                match self.compare(&run).await {
                    Ok(Some(batch)) => return Ok(batch),
                    Ok(None) => {}
                    Err(error) if error.is_passing() => {
                        self.lookout.note_failure(Duration::ZERO);
                        run.report(Event::Retrying(&error))?;
                    }
                    Err(error) => return Err(self.explained(error)),
                }
            }
        })
    }

    /// Moves the cursor behind the last batch. It returns when the cursor file is on the disk.
    pub fn commit(&mut self) -> BoxFuture<'_, Result> {
        Box::pin(async move {
            let Some(at) = self.cursor.next else { return Ok(()) };
            self.move_cursor(Cursor { at, next: None }).await
        })
    }

    /// `None`: nothing differs.
    async fn compare(&mut self, run: &Run) -> Result<Option<Batch>> {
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
            // The cursor of an idle tree must not fall behind its retention.
            self.move_cursor(Cursor { at: to, next: None }).await?;
            return Ok(None);
        }
        self.move_cursor(Cursor { at: from, next: Some(to) }).await?;
        Ok(Some(Batch { from, to, differences }))
    }

    /// Whether the path leads to something at one of the instants.
    async fn exists(&self, instants: [Time; 2]) -> Result<bool> {
        for at in instants {
            if find_behind_links(&self.trees.client.at(at), &self.path).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn move_cursor(&mut self, cursor: Cursor) -> Result {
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
