//! Sends one request to the replicas of a group until it is answered or its time runs out (CL-10 to CL-12,
//! CL-18, CL-35).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use eggs_proto::address::is_sound;
use eggs_proto::{Retry, ServiceError, StoreId, pb};

use crate::leaders::{Leaders, Target};
use crate::retry::Backoff;
use crate::search::{Next, Said, Search};

/// Maximum number of replicas that an error message lists.
const NAMED_MAX: usize = 9;
/// If a replica has been unresponsive for this long, an error reports that instead of the replica's previous
/// reply.
const LONG_SILENCE: Duration = Duration::from_secs(1);

/// The environment that [`ask`] needs from the calling process.
pub trait Link {
    /// A future that completes after a pause.
    type Sleep: Future<Output = ()>;

    /// Returns the current time of a monotonic clock.
    fn now(&self) -> Duration;
    fn sleep(&self, pause: Duration) -> Self::Sleep;
    /// Returns a random number. This must be cheap, because every request draws random numbers for retry
    /// jitter, even if it is never retried.
    fn entropy(&self) -> u64;
    /// Calls `look` with exclusive access to the cached information about the replicas. That access is never
    /// held across an await.
    fn leaders<R>(&self, look: impl FnOnce(&mut Leaders) -> R) -> R;
    /// Tries in the background to reach an address, and calls [`Leaders::reached`] if that succeeds.
    fn probe(&self, address: Arc<str>);
}

/// Specifies which replicas a request is sent to, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct Question {
    pub target: Target,
    pub manner: Strategy,
    /// The deadline at which the request is abandoned, on the clock of the [`Link`].
    pub until: Duration,
    /// After each [`Outcome::Overloaded`], the deadline is extended to at least this long from that moment.
    /// Zero makes `until` a hard deadline.
    pub renewal: Duration,
}

/// How the replicas are tried. Only `Hedged` tries another replica while an attempt is still pending, so with
/// the other strategies each attempt needs its own timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// Keeps trying until there is an answer. Whenever a replica has not replied for this duration, another
    /// replica is tried concurrently.
    Hedged(Duration),
    /// Tries one replica at a time until there is an answer, pausing whenever all replicas have been tried.
    /// The fields are the first pause and the longest pause.
    OneByOne(Duration, Duration),
    /// Tries each replica once, and leaves it to the caller whether and what to retry.
    Once,
}

/// The result of one attempt. Every variant that is not a final answer carries a human-readable description.
#[derive(Debug)]
pub enum Outcome<T> {
    /// The final answer. If the request was addressed to the leader, the replica that answered is the leader,
    /// and is tried first for the next request.
    Done(T),
    /// The answer from the given store, to which the replica forwarded the request.
    Passed(T, StoreId),
    /// An answer that any replica may give, so it does not reveal which replica is the leader.
    Refused(T),
    /// This replica rejects all requests, for example because it now belongs to another cluster. The other
    /// replicas are tried too, and this rejection becomes the answer only if they all reject the request in
    /// this way. The variant's name is part of the released API, and means "unrecoverable".
    Hopeless(T, String),
    /// The replica is not the leader. Holds the leader's address if the replica knows it.
    Elsewhere(Option<String>, String),
    /// The replica is the leader, but cannot answer now.
    Later(String),
    /// The replica is the leader and is making progress, but other bulk writes are queued ahead of this
    /// request.
    Overloaded(String),
    /// The replica could not be reached.
    Gone(String),
}

impl<T> Outcome<T> {
    /// Transforms the answer, if there is any, with `change`.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Outcome<U> {
        match self {
            Outcome::Done(answer) => Outcome::Done(change(answer)),
            Outcome::Passed(answer, leader) => Outcome::Passed(change(answer), leader),
            Outcome::Refused(answer) => Outcome::Refused(change(answer)),
            Outcome::Hopeless(answer, words) => Outcome::Hopeless(change(answer), words),
            Outcome::Elsewhere(leader, words) => Outcome::Elsewhere(leader, words),
            Outcome::Later(words) => Outcome::Later(words),
            Outcome::Overloaded(words) => Outcome::Overloaded(words),
            Outcome::Gone(words) => Outcome::Gone(words),
        }
    }

    /// Turns `Done` into `Passed` if the reply header names a store to which the request was forwarded.
    #[must_use]
    pub fn by(self, header: Option<pb::ReplyHeader>) -> Outcome<T> {
        match (self, header.map_or(0, |header| header.passed_to)) {
            (Outcome::Done(answer), leader @ 1..) => Outcome::Passed(answer, StoreId(leader)),
            (outcome, _) => outcome,
        }
    }

    /// Classifies an error that rejects a whole request. Returns `Err` if the error is the final answer.
    pub fn of_refusal<E: ServiceError>(error: pb::Error) -> Result<Outcome<T>, pb::Error> {
        let words = shortened(&error.message);
        match E::from_code(error.code).map(ServiceError::retry) {
            Some(Retry::Elsewhere) => {
                Ok(Outcome::Elsewhere(Some(error.leader).filter(|leader| !leader.is_empty()), words))
            }
            Some(Retry::Later) if error.cause() == pb::ErrorCause::Overloaded => {
                Ok(Outcome::Overloaded(words))
            }
            Some(Retry::Later) => Ok(Outcome::Later(words)),
            _ => Err(error),
        }
    }
}

/// There was no answer in time.
#[derive(Debug)]
pub struct Unanswered {
    /// The last response of each replica that was tried.
    pub said: BTreeMap<Arc<str>, String>,
    /// The replica with the most informative response.
    worst: Option<Arc<str>>,
}

impl Unanswered {
    /// Returns the most informative response, prefixed with the replica's address. It comes from the first
    /// unreachable replica, which is probably the leader, or else from the last replica. Returns `None` if
    /// there was no replica to try.
    pub fn why(&self) -> Option<String> {
        let worst = self.worst.as_ref().and_then(|address| self.said.get_key_value(address));
        let (address, words) = worst.or_else(|| self.said.first_key_value())?;
        Some(format!("{address}: {words}"))
    }
}

/// Sends a request to one replica after another. `attempt` sends it once, always with the same session and
/// sequence (CL-10), and with its second argument as `pass_on` in the header. An attempt on an unresponsive
/// replica continues concurrently with later attempts, and the first answer wins. `renew` is called after all
/// replicas were tried without success, because the cluster map may be stale.
///
/// All attempts are polled whenever this future is polled, so it also works with a no-op waker.
pub fn ask<T, L: Link, F: Future<Output = Outcome<T>>>(
    link: &L,
    question: Question,
    renew: impl Fn(),
    attempt: impl Fn(Arc<str>, bool) -> F,
) -> impl Future<Output = Result<T, Unanswered>> {
    let retry_until = if question.manner == Strategy::Once { Duration::ZERO } else { Duration::MAX };
    ask_until_refused(link, question, retry_until, renew, attempt)
}

/// Like [`ask`], but after the time `retry_until`, the request fails as soon as all replicas have been tried
/// and no attempt is in flight. A slow replica may still reply until [`Question::until`].
pub async fn ask_until_refused<T, L: Link, F: Future<Output = Outcome<T>>>(
    link: &L,
    question: Question,
    retry_until: Duration,
    renew: impl Fn(),
    attempt: impl Fn(Arc<str>, bool) -> F,
) -> Result<T, Unanswered> {
    let mut asking = RequestAttempts::new(question);
    let mut attempts: Vec<(Arc<str>, Pin<Box<F>>)> = Vec::new();
    // Within one round of attempts, remember the first reply in which a replica rejects all requests, and
    // whether every other replica does the same.
    let mut refusal = None;
    let mut all_refuse = true;
    loop {
        let now = link.now();
        if now >= asking.search.wake() {
            let entropy = link.entropy();
            let (next, probes) =
                link.leaders(|leaders| (asking.next(leaders, now, entropy), leaders.take_probes(now)));
            probes.into_iter().for_each(|address| link.probe(address));
            match next {
                Next::Ask(address) => {
                    attempts.push((Arc::clone(&address), Box::pin(attempt(address, asking.passes_on))));
                }
                Next::Pause(_) => {
                    renew();
                    let is_over = std::mem::replace(&mut all_refuse, true) && attempts.is_empty();
                    match refusal.take() {
                        Some(refusal) if is_over => return Ok(refusal),
                        _ if attempts.is_empty() && now >= retry_until => return Err(asking.unanswered(now)),
                        _ => {}
                    }
                }
                Next::Wait(_) => {}
            }
        }
        let mut sleep = pin!(link.sleep(asking.pause(link.now())));
        let ended = poll_fn(|context| {
            let mut polled = attempts.iter_mut().enumerate();
            let ended = polled.find_map(|(at, (_, attempt))| match attempt.as_mut().poll(context) {
                Poll::Ready(outcome) => Some((at, outcome)),
                Poll::Pending => None,
            });
            match ended {
                Some((at, outcome)) => Poll::Ready(Some((attempts.remove(at).0, outcome))),
                None => sleep.as_mut().poll(context).map(|()| None),
            }
        })
        .await;
        let now = link.now();
        if let Some((address, outcome)) = ended {
            all_refuse &= matches!(outcome, Outcome::Hopeless(..));
            let (said, words) = match outcome {
                Outcome::Done(answer) => {
                    link.leaders(|leaders| leaders.answered(question.target, &address, now));
                    return Ok(answer);
                }
                Outcome::Passed(answer, leader) => {
                    link.leaders(|leaders| leaders.passed(question.target.group(), &address, leader, now));
                    return Ok(answer);
                }
                Outcome::Refused(answer) => return Ok(answer),
                Outcome::Hopeless(answer, words) => {
                    refusal = refusal.or(Some(answer));
                    (Said::Elsewhere(None), words)
                }
                Outcome::Elsewhere(leader, words) => (Said::Elsewhere(leader.map(Into::into)), words),
                Outcome::Later(words) => (Said::Later, words),
                Outcome::Overloaded(words) => (Said::Overloaded, words),
                Outcome::Gone(words) => (Said::Gone, words),
            };
            let entropy = link.entropy();
            link.leaders(|leaders| asking.said(leaders, &address, said, words, now, entropy));
        }
        if now >= asking.question.until {
            return Err(asking.unanswered(now));
        }
    }
}

/// The decision state of [`ask`]. It does not depend on the answer type, so it is compiled only once.
#[derive(Debug)]
struct RequestAttempts {
    question: Question,
    search: Search,
    /// Whether followers are asked to forward the request to the leader. An unresponsive leader is not a
    /// reason to set this, because a slow leader would then receive each request several times.
    passes_on: bool,
    said: BTreeMap<Arc<str>, String>,
    /// The replica whose failure is reported: the first unreachable replica (with `true`), or else the last
    /// replica that responded (with `false`).
    worst: Option<(Arc<str>, bool)>,
}

impl RequestAttempts {
    fn new(question: Question) -> RequestAttempts {
        let search = match question.manner {
            Strategy::Hedged(another_after) => Search::new(another_after, Backoff::default()),
            Strategy::OneByOne(first, longest) => Search::one_by_one(Backoff::between(first, longest)),
            Strategy::Once => Search::one_by_one(Backoff::default()),
        };
        RequestAttempts { question, search, passes_on: false, said: BTreeMap::new(), worst: None }
    }

    fn next(&mut self, leaders: &mut Leaders, now: Duration, entropy: u64) -> Next {
        if !self.passes_on && leaders.needs_relay(self.question.target.group()) {
            self.passes_on = true;
            self.search.ask_followers_again();
        }
        let places = leaders.places(self.question.target);
        self.search.next(&places, |address| leaders.is_trusted(address), now, entropy)
    }

    /// Returns how long to wait for any of the attempts to finish.
    fn pause(&self, now: Duration) -> Duration {
        self.search.wake().min(self.question.until).saturating_sub(now)
    }

    /// Records a response from a replica that is not the final answer.
    fn said(
        &mut self,
        leaders: &mut Leaders,
        address: &Arc<str>,
        said: Said,
        words: String,
        now: Duration,
        entropy: u64,
    ) {
        let said = match said {
            // A follower that names itself as the leader does not know who the leader is.
            Said::Elsewhere(leader) => {
                Said::Elsewhere(leader.filter(|leader| leader != address && is_sound(leader)))
            }
            said => said,
        };
        if said == Said::Overloaded {
            self.question.until = self.question.until.max(now.saturating_add(self.question.renewal));
        }
        leaders.said(self.question.target.group(), address, &said, now);
        if self.worst.as_ref().is_none_or(|(_, is_gone)| !is_gone) {
            self.worst = Some((Arc::clone(address), said == Said::Gone));
        }
        note(&mut self.said, address, words);
        self.search.said(address, said, now, entropy);
    }

    fn unanswered(mut self, now: Duration) -> Unanswered {
        for (address, waited) in self.search.silent(now) {
            // Report the replica's earlier response, which is more informative than its silence, unless the
            // replica has since been unresponsive for a long time.
            if waited >= LONG_SILENCE || !self.said.contains_key(address) {
                note(&mut self.said, address, silent(waited));
            }
        }
        Unanswered { said: self.said, worst: self.worst.map(|(address, _)| address) }
    }
}

fn note(said: &mut BTreeMap<Arc<str>, String>, address: &Arc<str>, words: String) {
    if said.len() < NAMED_MAX || said.contains_key(address) {
        said.insert(Arc::clone(address), words);
    }
}

/// Returns the description of a replica that has not replied for `waited`.
pub fn silent(waited: Duration) -> String {
    format!("no response for {:.1} s", waited.as_secs_f64())
}

/// Strips control characters from a peer's message and truncates it to fit on one line.
pub fn shortened(message: &str) -> String {
    message.chars().filter(|c| !c.is_control()).take(300).collect()
}

// The name that `Strategy` had in 0.2.0.
#[doc(hidden)]
pub use self::Strategy as Manner;

#[cfg(test)]
mod tests;
