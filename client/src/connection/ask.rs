//! Every metadata request goes through here: to shards, coordinator and registry. The loop itself is
//! [`ask`](eggs_wire_core::ask::ask), which other parts of a cluster and the simulation run too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use eggs_proto::GroupId;
use eggs_wire::{has_other_secret, reason};
use eggs_wire_core::ask::{Link as _, Outcome, Question, Strategy, Unanswered, ask, shortened, silent};
use eggs_wire_core::leaders::Target;
use tonic::{Code, Status};

use crate::connection::hops;
use crate::connection::map::Map;
use crate::connection::peer::Peer;
use crate::connection::shared::Shared;
use crate::error::{ClientError, Refusal, Result};
use crate::metrics::Kind;

/// How long an operation may take, and when it began.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    started: Instant,
    timeout: Duration,
    /// The leader may keep the request for this long, so that much silence is normal.
    kept: Duration,
}

impl Deadline {
    pub fn new(timeout: Duration) -> Deadline {
        Deadline { started: Instant::now(), timeout, kept: Duration::ZERO }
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

/// Asking this host again would not help.
pub(crate) fn hopeless<T>(error: ClientError) -> Outcome<Result<T>> {
    let words = error.to_string();
    Outcome::Hopeless(Err(error), words)
}

/// One try within `limit`. Everything but an answer is words.
pub(crate) async fn within<R, T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<R>, Status>>,
) -> Result<R, Outcome<Result<T>>> {
    match tokio::time::timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if matches!(status.code(), Code::OutOfRange | Code::Unimplemented) => {
            // Too large a message, or not our protocol at all: the same again next time.
            Err(hopeless(ClientError::protocol(reason(&status))))
        }
        Ok(Err(status)) if has_other_secret(&status) => {
            let why = format!("permission denied: {}", reason(&status));
            Err(hopeless(ClientError::refused(Refusal::PermissionDenied, why, "cluster")))
        }
        // The port has refused, before the service saw the request.
        Ok(Err(status)) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
            Err(Outcome::Refused(Err(ClientError::shut_out())))
        }
        Ok(Err(status)) => Err(Outcome::Gone(reason(&status))),
        Err(_) => Err(Outcome::Gone(silent(limit))),
    }
}

/// Says which hosts were asked, and what each said last.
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

impl Shared {
    /// Asks `target` until there is an answer or the deadline has passed. `attempt` sends the request once: every
    /// time the same one, with the same session and sequence (CL-10), and with its second argument as `pass_on`. If a closed
    /// cluster refuses it and this client can show more of itself than it did, this asks once more.
    pub async fn ask<T, F: Future<Output = Outcome<Result<T>>>>(
        self: &Arc<Self>,
        kind: Kind,
        target: Target,
        deadline: Deadline,
        attempt: impl Fn(Peer, bool) -> F,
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
        if !self.show_more(shown, deadline).await? {
            return Err(refusal);
        }
        self.ask_once(target, deadline, &attempt).await
    }

    /// The same, but a refusal is the answer.
    pub async fn ask_once<T, F: Future<Output = Outcome<Result<T>>>>(
        self: &Arc<Self>,
        target: Target,
        deadline: Deadline,
        attempt: &impl Fn(Peer, bool) -> F,
    ) -> Result<T> {
        let group = target.group();
        // The registry is where maps come from: it is asked with the one at hand.
        let is_registry = group == GroupId::SHUCKLE;
        let known = if is_registry { self.map_at_hand() } else { self.map() };
        let map = &*known;
        let attempt = |address: Arc<str>, pass_on| {
            let asked = self.peer(&address).map(|peer| attempt(peer, pass_on));
            async move {
                let started = Instant::now();
                let outcome = match asked {
                    Ok(asked) => asked.await,
                    Err(error) => return Outcome::Gone(error.to_string()),
                };
                tracing::trace!(%group, %address, took = ?started.elapsed(), "asked");
                hops::tell(map, group, &address, started);
                outcome
            }
        };
        let renew = || {
            if !is_registry {
                self.renew_soon(self.map_time());
            }
        };
        let another_after = self.options.another_after.saturating_add(deadline.kept);
        let strategy = Strategy::Hedged(another_after);
        let left = deadline.left();
        let question = Question { target, manner: strategy, until: self.asker.now().saturating_add(left) };
        match ask(&self.asker, question, renew, attempt).await {
            Ok(answer) => answer,
            Err(unanswered) => Err(unreachable(group, &unanswered, &self.map_at_hand(), deadline.elapsed())),
        }
    }
}
