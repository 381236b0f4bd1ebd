//! Heartbeats: a daemon registers with shuckle, and reports again and again.

use std::time::Duration;

use eggs_proto::limits::{HEARTBEAT_INTERVAL, STALE_AFTER};
use eggs_proto::pb;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::error::nonsense;
use super::retry::{Complaints, EAGER, RETRY, eager, jittered};
use super::{Registry, RegistryCallError};

/// A store or disk that was restarted elsewhere is refused for as long as shuckle believes the old one to run.
const CONFLICT_MAX: Duration = STALE_AFTER.saturating_add(Duration::from_secs(2));

impl Registry {
    /// Registers with the contents of `report`: at once, then again soon until shuckle has accepted it (then
    /// `registered` is called once), and then every [`HEARTBEAT_INTERVAL`] until `stop`.
    ///
    /// # Errors
    /// Only those that retries do not solve ([`RegistryCallError::is_fatal`]). That another store has the place of this
    /// one is an error only if that one does not go away.
    pub async fn heartbeat<F: Future<Output = Op>>(
        &self,
        report: impl FnMut() -> F,
        registered: impl FnOnce(),
        stop: CancellationToken,
    ) -> Result<(), RegistryCallError> {
        self.heartbeat_with_news(report, registered, &Notify::new(), stop).await
    }

    /// Like [`heartbeat`](Registry::heartbeat), but also reports soon after each of the `news` that other hosts wait
    /// for.
    ///
    /// # Errors
    /// As [`heartbeat`](Registry::heartbeat).
    pub async fn heartbeat_with_news<F: Future<Output = Op>>(
        &self,
        report: impl FnMut() -> F,
        registered: impl FnOnce(),
        news: &Notify,
        stop: CancellationToken,
    ) -> Result<(), RegistryCallError> {
        self.beat(report, registered, |_| false, news, stop).await
    }

    /// Like [`heartbeat`](Registry::heartbeat), but calls `answered` with each answer and each refusal of shuckle. Its
    /// result says whether the next report has changed and should be sent at once.
    ///
    /// # Errors
    /// As [`heartbeat`](Registry::heartbeat).
    pub async fn heartbeat_with_answers<F: Future<Output = Op>>(
        &self,
        report: impl FnMut() -> F,
        registered: impl FnOnce(),
        answered: impl FnMut(Result<&pb::Registered, &pb::Error>) -> bool,
        stop: CancellationToken,
    ) -> Result<(), RegistryCallError> {
        self.beat(report, registered, answered, &Notify::new(), stop).await
    }

    /// With both answers and news.
    ///
    /// # Errors
    /// As [`heartbeat`](Registry::heartbeat).
    pub async fn beat<F: Future<Output = Op>>(
        &self,
        mut report: impl FnMut() -> F,
        registered: impl FnOnce(),
        mut answered: impl FnMut(Result<&pb::Registered, &pb::Error>) -> bool,
        news: &Notify,
        stop: CancellationToken,
    ) -> Result<(), RegistryCallError> {
        let mut complaints = Complaints::default();
        let mut registered = Some(registered);
        let started = Instant::now();
        loop {
            let began = Instant::now();
            // A report describes the present, so after a failure a new one is made.
            let op = report().await;
            // A round can take up to ten seconds, because it waits for a slow replica while it asks the others.
            let answer = tokio::select! {
                answer = self.round(&op) => answer,
                () = stop.cancelled() => return Ok(()),
            };
            let result = match answer {
                Ok(Answer::Registered(answer)) => Ok(answer),
                Ok(_) => Err(nonsense(&self.addresses(), "its reply is not a registration")),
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
            // A store that is refused as a copy of another one asks again, but less often.
            let unhurried = result.as_ref().map_or_else(RegistryCallError::is_conflict, |_| true);
            match result {
                Ok(_) => {
                    complaints = Complaints::default();
                    if let Some(registered) = registered.take() {
                        registered();
                    }
                }
                // Once a daemon is part of the cluster, refusals of shuckle do not end it, as while shuckle is replaced
                // or upgraded.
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
                // On a busy host the report and its answer take time, and the registry counts that as silence.
                None if unhurried => HEARTBEAT_INTERVAL.saturating_sub(began.elapsed()).max(EAGER),
                // There is no leader, and the next one will not know yet which daemons run.
                None => jittered(EAGER),
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = async {
                    news.notified().await;
                    // News come in bursts, as when the leaders of many groups change at once.
                    let gather_for = eager(started.elapsed()).max(self.rest());
                    tokio::time::sleep(gather_for.min(pause)).await;
                } => {}
                () = stop.cancelled() => return Ok(()),
            }
        }
    }
}
