//! Heartbeats, with which a daemon registers with the registry (shuckle) and then reports periodically.

use std::time::Duration;

use eggs_proto::limits::{HEARTBEAT_INTERVAL, STALE_AFTER};
use eggs_proto::pb;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::error::unexpected_reply;
use super::retry::{EAGER, RETRY, ThrottledFailureLog, eager, jittered};
use super::{Registry, RegistryCallError};

/// How long a registration conflict is tolerated at startup. The registry rejects a metadata store or disk
/// that was restarted elsewhere for as long as it believes that the old instance is running.
const CONFLICT_MAX: Duration = STALE_AFTER.saturating_add(Duration::from_secs(2));

impl Registry {
    /// Registers with the contents of `report`. The first report is sent immediately and is retried quickly
    /// until the registry accepts it, at which point `registered` is called once. After that, a report is
    /// sent every [`HEARTBEAT_INTERVAL`] until `stop` is cancelled.
    ///
    /// # Errors
    /// Fails only on errors that retries cannot solve ([`RegistryCallError::is_fatal`]). A conflict with
    /// another store is an error only if the other store does not go away.
    pub async fn heartbeat<F: Future<Output = Op>>(
        &self,
        report: impl FnMut() -> F,
        registered: impl FnOnce(),
        stop: CancellationToken,
    ) -> Result<(), RegistryCallError> {
        self.heartbeat_with_news(report, registered, &Notify::new(), stop).await
    }

    /// Like [`heartbeat`](Registry::heartbeat), but also reports soon after each notification on `news`,
    /// which signals a change that other hosts are waiting for.
    ///
    /// # Errors
    /// Fails in the same cases as [`heartbeat`](Registry::heartbeat).
    pub async fn heartbeat_with_news<F: Future<Output = Op>>(
        &self,
        report: impl FnMut() -> F,
        registered: impl FnOnce(),
        news: &Notify,
        stop: CancellationToken,
    ) -> Result<(), RegistryCallError> {
        self.beat(report, registered, |_| false, news, stop).await
    }

    /// Like [`heartbeat`](Registry::heartbeat), but calls `answered` with each reply and each rejection from
    /// the registry. The callback returns true if the next report has changed and should be sent immediately.
    ///
    /// # Errors
    /// Fails in the same cases as [`heartbeat`](Registry::heartbeat).
    pub async fn heartbeat_with_answers<F: Future<Output = Op>>(
        &self,
        report: impl FnMut() -> F,
        registered: impl FnOnce(),
        answered: impl FnMut(Result<&pb::Registered, &pb::Error>) -> bool,
        stop: CancellationToken,
    ) -> Result<(), RegistryCallError> {
        self.beat(report, registered, answered, &Notify::new(), stop).await
    }

    /// Runs the heartbeat loop. Calls `answered` with each reply or rejection from the registry, and sends an
    /// early heartbeat after each notification on `news`.
    ///
    /// # Errors
    /// Fails in the same cases as [`heartbeat`](Registry::heartbeat).
    pub async fn beat<F: Future<Output = Op>>(
        &self,
        mut report: impl FnMut() -> F,
        registered: impl FnOnce(),
        mut answered: impl FnMut(Result<&pb::Registered, &pb::Error>) -> bool,
        news: &Notify,
        stop: CancellationToken,
    ) -> Result<(), RegistryCallError> {
        let mut complaints = ThrottledFailureLog::default();
        let mut registered = Some(registered);
        let started = Instant::now();
        loop {
            let began = Instant::now();
            // A report describes the current state, so build a new report after a failure.
            let op = report().await;
            // One attempt to reach the registry can take up to ten seconds, because it waits for a slow
            // replica while it asks the others.
            let answer = tokio::select! {
                answer = self.round(&op) => answer,
                () = stop.cancelled() => return Ok(()),
            };
            let result = match answer {
                Ok(Answer::Registered(answer)) => Ok(answer),
                Ok(_) => Err(unexpected_reply(&self.addresses(), "its reply is not a registration")),
                Err(error) => Err(error),
            };
            let again = match &result {
                Ok(answer) => answered(Ok(answer)),
                Err(RegistryCallError::Refused { error, .. }) => answered(Err(error)),
                Err(_) => false,
            };
            if again && result.is_err() {
                continue;
            }
            // If the registry rejects this store as a duplicate of another store, retry, but less often than
            // after other errors.
            let unhurried = result.as_ref().map_or_else(RegistryCallError::is_conflict, |_| true);
            match result {
                Ok(_) => {
                    complaints = ThrottledFailureLog::default();
                    if let Some(registered) = registered.take() {
                        registered();
                    }
                }
                // Errors are fatal only before the first registration. Later rejections, for example while
                // the registry is being replaced or upgraded, do not stop the daemon.
                Err(error)
                    if registered.is_some()
                        && error.is_fatal()
                        && !(error.is_conflict()
                            && matches!(op, Op::RegisterStore(_) | Op::RegisterBlockServices(_))
                            && started.elapsed() < CONFLICT_MAX) =>
                {
                    return Err(error);
                }
                Err(error) => complaints.log(&error),
            }
            let pause = match registered {
                Some(_) => jittered(RETRY),
                // Subtract the time spent on this report, which can be long on a busy host and which the
                // registry counts as time without a heartbeat.
                None if unhurried => HEARTBEAT_INTERVAL.saturating_sub(began.elapsed()).max(EAGER),
                // Retry soon. The registry has no leader, and its next leader will not yet know which daemons
                // are running.
                None => jittered(EAGER),
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = async {
                    news.notified().await;
                    // Notifications come in bursts, for example when many groups change leaders together, so
                    // gather them briefly.
                    let gather_for = eager(started.elapsed()).max(self.rest());
                    tokio::time::sleep(gather_for.min(pause)).await;
                } => {}
                () = stop.cancelled() => return Ok(()),
            }
        }
    }
}
