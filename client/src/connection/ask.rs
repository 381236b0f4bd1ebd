//! Every metadata request goes through here: to shards, coordinator and registry. The loop itself is
//! [`ask`](eggs_wire_core::ask::ask), which other parts of a cluster and the simulation run too.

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
use crate::connection::peer::{OVERDUE_AFTER, Peer};
use crate::connection::shared::Shared;
use crate::error::{ClientError, Refusal, Result};
use crate::metrics::Kind;

/// A leader answers a bulk write that has waited this long in its queue.
const QUEUED_MAX: Duration = Duration::from_secs(2);

/// How long an operation may take, and when it began.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    started: Instant,
    timeout: Duration,
    /// The leader may keep the request for this long, so that much silence is normal.
    kept: Duration,
    /// The operation has this long again after a leader has slowed the client (CL-35). Zero for a hard deadline.
    renewal: Duration,
}

/// When a leader last told this client that it is overloaded.
#[derive(Debug, Default)]
pub(crate) struct Slowed(Mutex<Option<Instant>>);

impl Slowed {
    pub fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Moves a deadline that is not hard. Its operation may have waited for the write that was slowed, or consist of several.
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
    /// A hard deadline.
    pub fn new(timeout: Duration) -> Deadline {
        Deadline { started: Instant::now(), timeout, kept: Duration::ZERO, renewal: Duration::ZERO }
    }

    /// A deadline that begins again whenever a leader says that it is overloaded.
    pub fn unless_slowed(timeout: Duration) -> Deadline {
        Deadline { renewal: timeout, ..Deadline::new(timeout) }
    }

    /// For a large write, which may wait in the leader's queue. Other replicas get no copy of it for [`QUEUED_MAX`], or for a
    /// quarter of a short timeout (CL-12).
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
        let patience = if group.shard().is_some() { &self.shard_patience } else { &self.other_patience };
        let began = self.asker.now();
        let attempt = |address: Arc<str>, pass_on| {
            // Short pings detect a frozen host quickly, but would close every connection to a host that is short of CPU.
            let is_overdue = self.asker.now().saturating_sub(began) >= OVERDUE_AFTER;
            let choose = |peer: Peer| if is_overdue { peer.for_overdue_request() } else { peer };
            let asked = self.peer(&address).map(|peer| attempt(choose(peer), pass_on));
            async move {
                let started = Instant::now();
                let outcome = match asked {
                    Ok(asked) => asked.await,
                    Err(error) => return Outcome::Gone(error.to_string()),
                };
                tracing::trace!(%group, %address, took = ?started.elapsed(), "asked");
                hops::tell(map, group, &address, started);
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
            Err(unanswered) => Err(unreachable(group, &unanswered, &self.map_at_hand(), deadline.elapsed())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_moves_only_a_deadline_that_is_not_hard() {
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
