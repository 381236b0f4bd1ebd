//! State shared by the tasks of one operation.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_client::{Client, ClientError, Entry, Listing};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::{About, Error, ErrorKind, Event, Failed, NotKept, Progress, Result, Trees};

/// Maximum number of files of one directory that are in progress or waiting for memory at the same time.
const FILES_AT_ONCE: usize = 32;
/// Maximum number of paths reported for lost attributes. On a disk without owners or extended attributes,
/// every copy would be reported.
const NOT_KEPT_PATHS_MAX: u64 = 10;

/// A shared handle to one invocation of an operation.
#[derive(Debug, Clone)]
pub(crate) struct OperationRun(Arc<OperationRunState>);

#[derive(Debug)]
struct OperationRunState {
    trees: Trees,
    /// The first refusal, and the total number of refusals.
    refused: Mutex<Option<(Error, u64)>>,
    not_kept_paths: AtomicU64,
    /// Set while quota refusals are deferred instead of reported. Only the first one is stored.
    deferred: Mutex<Option<Vec<Error>>>,
}

impl OperationRun {
    pub(crate) fn new(trees: &Trees) -> OperationRun {
        OperationRun(Arc::new(OperationRunState {
            trees: trees.clone(),
            refused: Mutex::new(None),
            not_kept_paths: 0.into(),
            deferred: Mutex::default(),
        }))
    }

    pub(crate) fn client(&self) -> &Client {
        &self.0.trees.client
    }

    pub(crate) fn progress(&self) -> &Progress {
        &self.0.trees.progress
    }

    /// Sends an event to the observer. Fails if the observer has stopped.
    pub(crate) fn report(&self, event: Event<'_>) -> Result {
        self.0.trees.observer.event(event);
        self.check_not_stopped()
    }

    /// Fails if the observer has stopped.
    pub(crate) fn check_not_stopped(&self) -> Result {
        if self.0.trees.observer.has_stopped() { Err(Error::stopped()) } else { Ok(()) }
    }

    /// Reports a path whose copy lacks some attribute, unless the limit for such reports has been reached.
    pub(crate) fn report_not_kept(&self, path: impl Display, lacks: NotKept) {
        if lacks != NotKept::default() && self.0.not_kept_paths.fetch_add(1, Relaxed) < NOT_KEPT_PATHS_MAX {
            self.0.trees.observer.event(Event::NotKept { path: &path.to_string(), lacks });
        }
    }

    /// Reports an error about one path, so that the caller can continue. An error that aborts the whole
    /// operation (a final error) is returned instead.
    pub(crate) fn tolerate(&self, error: Error) -> Result {
        if error.client_error().is_some_and(ClientError::is_over_quota)
            && let Some(deferred) = &mut *self.0.deferred.lock()
        {
            if deferred.is_empty() {
                deferred.push(error);
            }
            return Ok(());
        }
        if error.is_final() {
            return Err(error);
        }
        if error.kind() == ErrorKind::Incomplete {
            return Ok(());
        }
        self.0.refused.lock().get_or_insert_with(|| (error.clone(), 0)).1 += 1;
        self.report(Event::Refused(&error))
    }

    /// Runs `work`. Returns false if quotas have refused some paths, and nothing else has failed. Those
    /// refusals are not reported.
    pub(crate) async fn fits(&self, work: impl Future<Output = Result>) -> Result<bool> {
        *self.0.deferred.lock() = Some(Vec::new());
        let result = work.await;
        let Some(first) = self.0.deferred.lock().take().and_then(|mut all| all.pop()) else {
            return result.map(|()| true);
        };
        if self.0.refused.lock().is_none() && !result.as_ref().is_err_and(Error::is_final) {
            return Ok(false);
        }
        result.and(Err(first))
    }

    /// Reports the result's error, if any, so that the caller can continue. Returns true if there was one. An
    /// error that aborts the whole operation is returned instead.
    pub(crate) fn is_refused(&self, result: Result) -> Result<bool> {
        result.map_or_else(|error| self.tolerate(error).map(|()| true), |()| Ok(false))
    }

    /// Returns the next page of a directory. Errors are handled by [`OperationRun::listing_failed`].
    pub(crate) async fn next_page(
        &self,
        listing: &mut Listing,
        path: impl Display,
        broken: &mut bool,
    ) -> Result<Option<Vec<Entry>>> {
        let page = listing.next_page().await.about(path);
        page.or_else(|error| self.listing_failed(listing, error, broken).map(|()| None))
    }

    /// Returns a listing's error, unless it came after the last page. An error after the last page means that
    /// history lacks names whose old versions were garbage-collected, so it is only reported and sets
    /// `broken`. The rest of the directory, and everything below it, can still be read.
    pub(crate) fn listing_failed(&self, listing: &Listing, error: Error, broken: &mut bool) -> Result {
        if !listing.has_ended() {
            return Err(error);
        }
        *broken = true;
        self.tolerate(error)
    }

    /// Runs `work` for every item, concurrently. Returns true if some were refused.
    pub(crate) async fn each<I, F>(&self, items: Vec<I>, work: impl Fn(I) -> F) -> Result<bool>
    where
        F: Future<Output = Result>,
    {
        let mut items = items.into_iter();
        let mut refused = false;
        let mut running: FuturesUnordered<F> = items.by_ref().take(FILES_AT_ONCE).map(&work).collect();
        while let Some(result) = running.next().await {
            refused |= self.is_refused(result)?;
            running.extend(items.next().map(&work));
        }
        Ok(refused)
    }

    /// Returns the result of the operation, which counts as failed if any path failed, even though the
    /// operation continued.
    pub(crate) fn finish<S>(&self, result: Result, summary: S) -> Result<S, Failed<S>> {
        match (result, self.0.refused.lock().take()) {
            (Ok(()), None) => Ok(summary),
            (Err(error), None) => Err(Failed::new(error, summary)),
            (Err(error), _) if error.kind() != ErrorKind::Incomplete => Err(Failed::new(error, summary)),
            (_, Some((first, count))) => Err(Failed::new(Error::incomplete_with(first, count), summary)),
        }
    }
}
