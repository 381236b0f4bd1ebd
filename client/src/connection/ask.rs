//! Sends all metadata requests to the shards, the coordinator and the registry. The retry loop itself is
//! [`ask`](eggs_wire_core::ask::ask), which other cluster components and the simulation also use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use eggs_proto::GroupId;
use eggs_wire::{has_other_secret, reason};
use eggs_wire_core::ask::{Link as _, Outcome, Question, Strategy, Unanswered, ask, shortened, silent};
use eggs_wire_core::leaders::Target;
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::connection::hops;
use crate::connection::map::Map;
use crate::connection::peer::{DaemonConnections, OVERDUE_AFTER};
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Refusal, Result};
use crate::metrics::MeasuredRequestKind;

/// Time after which a leader replies to a bulk write that is still waiting in its queue.
const QUEUED_MAX: Duration = Duration::from_secs(2);

/// The start time and time limit of an operation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    started: Instant,
    timeout: Duration,
    /// How long the leader may delay its reply to the request. During this time the lack of a reply is
    /// normal.
    kept: Duration,
    /// The new time limit that starts whenever a leader throttles the client (CL-35). Zero for a hard
    /// deadline.
    renewal: Duration,
}

/// When a leader last told this client that it is overloaded.
#[derive(Debug, Default)]
pub(crate) struct Slowed(Mutex<Option<Instant>>);

impl Slowed {
    pub fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Extends a soft deadline if the client was throttled. The deadline's operation may have waited for the
    /// throttled write, or may consist of several writes.
    pub fn extend(&self, deadline: Deadline) -> Deadline {
        let Some(slowed_at) = *self.0.lock() else { return deadline };
        if deadline.renewal.is_zero() {
            return deadline;
        }
        let waited = slowed_at.saturating_duration_since(deadline.started);
        Deadline { timeout: deadline.timeout.max(waited.saturating_add(deadline.renewal)), ..deadline }
    }
}

impl Deadline {
    /// Creates a hard deadline, which is not extended when a leader throttles the client.
    pub fn new(timeout: Duration) -> Deadline {
        Deadline { started: Instant::now(), timeout, kept: Duration::ZERO, renewal: Duration::ZERO }
    }

    /// Creates a soft deadline, which restarts whenever a leader reports that it is overloaded.
    pub fn unless_slowed(timeout: Duration) -> Deadline {
        Deadline { renewal: timeout, ..Deadline::new(timeout) }
    }

    /// Adjusts the deadline for a large write, which may wait in the leader's queue. The write is not sent to
    /// other replicas for [`QUEUED_MAX`], or for a quarter of the timeout if that is shorter (CL-12).
    pub fn queued(self) -> Deadline {
        Deadline { kept: self.kept.max(QUEUED_MAX.min(self.timeout / 4)), ..self }
    }

    pub fn kept_for(self, kept: Duration) -> Deadline {
        Deadline { timeout: self.timeout.saturating_add(kept), kept, ..self }
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    pub fn left(&self) -> Duration {
        self.timeout.saturating_sub(self.elapsed())
    }

    /// Waits for `pause`, but not beyond the operation's time limit. Returns false if no time was left.
    pub async fn sleep(&self, pause: Duration) -> bool {
        let left = self.left();
        tokio::time::sleep(pause.min(left)).await;
        !left.is_zero()
    }
}

/// Wraps an error for which retrying on the same host would not help.
pub(crate) fn unrecoverable<T>(error: ClientError) -> Outcome<Result<T>> {
    let words = error.to_string();
    Outcome::Hopeless(Err(error), words)
}

/// Runs one attempt with the timeout `limit`, and converts any failure to an `Outcome`.
pub(crate) async fn within<R, T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<R>, Status>>,
) -> Result<R, Outcome<Result<T>>> {
    match tokio::time::timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if matches!(status.code(), Code::OutOfRange | Code::Unimplemented) => {
            // The message is too large, or the server does not implement this protocol. A retry would fail in
            // the same way.
            Err(unrecoverable(ClientError::protocol(reason(&status))))
        }
        Ok(Err(status)) if has_other_secret(&status) => {
            let why = format!("permission denied: {}", reason(&status));
            Err(unrecoverable(ClientError::refused(Refusal::PermissionDenied, why, "cluster")))
        }
        // The server's authentication layer rejected the request before it reached the service.
        Ok(Err(status)) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
            Err(Outcome::Refused(Err(ClientError::shut_out())))
        }
        Ok(Err(status)) => Err(Outcome::Gone(reason(&status))),
        Err(_) => Err(Outcome::Gone(silent(limit))),
    }
}

/// Builds an error that lists the hosts that were tried, with the last failure of each.
fn unreachable(group: GroupId, unanswered: &Unanswered, map: &Map, after: Duration) -> ClientError {
    let what = match group {
        GroupId::CROSSDIR => "the coordinator".to_owned(),
        group => group.to_string(),
    };
    let place = |address: &Arc<str>| match map.host(address) {
        Some(host) if !host.is_empty() => format!("{} at {address}", shortened(host)),
        _ => address.to_string(),
    };
    let said: Vec<String> =
        unanswered.said.iter().map(|(address, words)| format!("{}: {words}", place(address))).collect();
    let tried = match &said[..] {
        [] => format!("{what}: the registry lists no replicas"),
        said => format!("{what}: {}", said.join("; ")),
    };
    ClientError::Unreachable { tried, after }
}

impl ClientShared {
    /// Sends a request to `target` until there is a reply or the deadline has passed. `attempt` sends the
    /// request once. It must send the same request each time, with the same session and sequence (CL-10), and
    /// with its second argument as `pass_on`. If a closed cluster rejects the request and this client can get
    /// newer credentials, the request is retried once.
    pub async fn ask<T, F: Future<Output = Outcome<Result<T>>>>(
        self: &Arc<Self>,
        kind: MeasuredRequestKind,
        target: Target,
        deadline: Deadline,
        attempt: impl Fn(DaemonConnections, bool) -> F,
    ) -> Result<T> {
        let was_sent = AtomicBool::new(false);
        let attempt = |peer, pass_on| {
            if was_sent.swap(true, Ordering::Relaxed) {
                self.counters.retried(kind);
            }
            attempt(peer, pass_on)
        };
        self.renew_pass_soon();
        let shown = self.shown();
        let refusal = match self.ask_once(target, deadline, &attempt).await {
            Err(error) if error.is_shut_out() => error,
            answer => return answer,
        };
        if !self.refresh_credentials(shown, deadline).await? {
            return Err(refusal);
        }
        self.ask_once(target, deadline, &attempt).await
    }

    /// Like `ask`, but returns a rejection without retrying with newer credentials.
    pub async fn ask_once<T, F: Future<Output = Outcome<Result<T>>>>(
        self: &Arc<Self>,
        target: Target,
        deadline: Deadline,
        attempt: &impl Fn(DaemonConnections, bool) -> F,
    ) -> Result<T> {
        let group = target.group();
        // Cluster maps come from the registry, so requests to the registry use the cached map without
        // refreshing it.
        let is_registry = group == GroupId::SHUCKLE;
        let known = if is_registry { self.cached_map() } else { self.map() };
        let map = &*known;
        let patience = if group.shard().is_some() { &self.shard_patience } else { &self.other_patience };
        let began = self.asker.now();
        let attempt = |address: Arc<str>, pass_on| {
            // Send an overdue request over a connection that tolerates a slow host. Short ping timeouts
            // detect a frozen host quickly, but would close every connection to a host that is short of CPU.
            let is_overdue = self.asker.now().saturating_sub(began) >= OVERDUE_AFTER;
            let choose = |peer: DaemonConnections| if is_overdue { peer.for_overdue_request() } else { peer };
            let asked = self.peer(&address).map(|peer| attempt(choose(peer), pass_on));
            async move {
                let started = Instant::now();
                let outcome = match asked {
                    Ok(asked) => asked.await,
                    Err(error) => return Outcome::Gone(error.to_string()),
                };
                tracing::trace!(%group, %address, took = ?started.elapsed(), "asked");
                hops::record(map, group, &address, started);
                match outcome {
                    Outcome::Overloaded(_) => self.slowed.note(),
                    Outcome::Done(_) if deadline.kept.is_zero() => {
                        patience.note_reply(started.elapsed());
                    }
                    _ => {}
                }
                outcome
            }
        };
        let renew = || {
            if !is_registry {
                self.renew_soon(self.map_time());
            }
        };
        let another_after = patience.hedge_after(deadline.timeout).saturating_add(deadline.kept);
        let strategy = Strategy::Hedged(another_after);
        let until = self.asker.now().saturating_add(self.slowed.extend(deadline).left());
        let question = Question { target, manner: strategy, until, renewal: deadline.renewal };
        match ask(&self.asker, question, renew, attempt).await {
            Ok(answer) => answer,
            Err(unanswered) => Err(unreachable(group, &unanswered, &self.cached_map(), deadline.elapsed())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_extends_only_soft_deadlines() {
        let timeout = Duration::from_secs(30);
        let began = Instant::now();
        let soft = Deadline { started: began, ..Deadline::unless_slowed(timeout) };
        let hard = Deadline { started: began, ..Deadline::new(timeout) };
        assert_eq!(Slowed::default().extend(soft).timeout, timeout);
        let slowed = Slowed(Mutex::new(Some(began + 2 * timeout)));
        assert_eq!(slowed.extend(soft).timeout, 3 * timeout);
        assert_eq!(slowed.extend(slowed.extend(soft)).timeout, 3 * timeout);
        assert_eq!(slowed.extend(hard).timeout, timeout);
    }
}
