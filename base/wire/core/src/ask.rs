//! One request on its way through the replicas of a group, until there is an answer or no time left (CL-10 to CL-12, CL-18, CL-35).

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

/// Replicas that an error names.
const NAMED_MAX: usize = 9;
/// A request that was not answered for this long is worth a word more than the answer to the one before.
const LONG_SILENCE: Duration = Duration::from_secs(1);

/// What [`ask`] needs of the process that asks.
pub trait Link {
    /// Ends after a pause.
    type Sleep: Future<Output = ()>;

    /// The time, by a clock that runs evenly.
    fn now(&self) -> Duration;
    fn sleep(&self, pause: Duration) -> Self::Sleep;
    /// Any random number. Every request draws some, also if it needs no pause, so this must be cheap.
    fn entropy(&self) -> u64;
    /// Lends what is known of the replicas. It is given back before anything is waited for.
    fn leaders<R>(&self, look: impl FnOnce(&mut Leaders) -> R) -> R;
    /// Tries in the background to reach an address, and calls [`Leaders::reached`] if that succeeds.
    fn probe(&self, address: Arc<str>);
}

/// Which replicas are asked, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct Question {
    pub target: Target,
    pub manner: Strategy,
    /// Then the request is given up, by the clock of the [`Link`].
    pub until: Duration,
    /// After an [`Outcome::Overloaded`], the request has this long again. Zero makes `until` a hard deadline.
    pub renewal: Duration,
}

/// How the replicas are asked. Only the first strategy asks a replica while another one is silent: with the others, each
/// attempt needs a limit of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// Until there is an answer. While a replica is silent for this long, another one is asked too.
    Hedged(Duration),
    /// Until there is an answer, with pauses when all replicas were asked: the first, and the longest.
    OneByOne(Duration, Duration),
    /// Each replica once. The caller knows better whether to ask again, and what.
    Once,
}

/// The result of one attempt. Everything but an answer has words for people.
#[derive(Debug)]
pub enum Outcome<T> {
    /// The answer. If the leader was asked for, this replica is the leader, and gets the next request first.
    Done(T),
    /// The answer of this store, to which the replica has passed the request on.
    Passed(T, StoreId),
    /// An answer that any replica may give, so it does not show which one leads.
    Refused(T),
    /// This replica refuses all requests, for example because it belongs to another cluster by now. The others are asked, too. It is
    /// the answer if they all refuse like this.
    Hopeless(T, String),
    /// It does not lead, and names the leader if it knows it.
    Elsewhere(Option<String>, String),
    /// It leads, but cannot answer now.
    Later(String),
    /// It leads and makes progress, but other bulk writes are ahead.
    Overloaded(String),
    /// It could not be reached.
    Gone(String),
}

impl<T> Outcome<T> {
    /// The same, with another kind of answer.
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

    /// The same, from the store that the header of the reply names, if it names one.
    #[must_use]
    pub fn by(self, header: Option<pb::ReplyHeader>) -> Outcome<T> {
        match (self, header.map_or(0, |header| header.passed_to)) {
            (Outcome::Done(answer), leader @ 1..) => Outcome::Passed(answer, StoreId(leader)),
            (outcome, _) => outcome,
        }
    }

    /// What the refusal of a whole request means. `Err` if it is the answer.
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
    /// What each replica that was asked has said last.
    pub said: BTreeMap<Arc<str>, String>,
    /// The replica whose words say most.
    worst: Option<Arc<str>>,
}

impl Unanswered {
    /// The words that say most, and whose they are: those of the first replica that could not be reached, which is probably the
    /// leader, or else those of the last one. `None`: there was no replica to ask.
    pub fn why(&self) -> Option<String> {
        let worst = self.worst.as_ref().and_then(|address| self.said.get_key_value(address));
        let (address, words) = worst.or_else(|| self.said.first_key_value())?;
        Some(format!("{address}: {words}"))
    }
}

/// Sends a request to one replica after another. `attempt` sends it once, every time with the same session and sequence
/// (CL-10), and with its second argument as `pass_on` in the header. While a replica is silent, its attempt goes on beside the others,
/// and the first answer counts. `renew` is called when all replicas were asked in vain, because the cluster map may be old.
///
/// All attempts are polled whenever this future is, so it also works with a waker that does nothing.
pub fn ask<T, L: Link, F: Future<Output = Outcome<T>>>(
    link: &L,
    question: Question,
    renew: impl Fn(),
    attempt: impl Fn(Arc<str>, bool) -> F,
) -> impl Future<Output = Result<T, Unanswered>> {
    let retry_until = if question.manner == Strategy::Once { Duration::ZERO } else { Duration::MAX };
    ask_until_refused(link, question, retry_until, renew, attempt)
}

/// Like [`ask`], but from `retry_until` on, the request fails as soon as a round has ended and no attempt is in flight. A slow replica
/// still has time until [`Question::until`].
pub async fn ask_until_refused<T, L: Link, F: Future<Output = Outcome<T>>>(
    link: &L,
    question: Question,
    retry_until: Duration,
    renew: impl Fn(),
    attempt: impl Fn(Arc<str>, bool) -> F,
) -> Result<T, Unanswered> {
    let mut asking = Asking::new(question);
    let mut attempts: Vec<(Arc<str>, Pin<Box<F>>)> = Vec::new();
    // The answer of the first replica of this round that refuses all requests, and whether all others do so, too.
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

/// What [`ask`] decides. It does not depend on the kind of answer, so it is compiled once.
#[derive(Debug)]
struct Asking {
    question: Question,
    search: Search,
    /// Replicas that do not lead should pass the request on. Silence is no reason for that: a leader that is slow would get each
    /// request several times.
    passes_on: bool,
    said: BTreeMap<Arc<str>, String>,
    /// The first replica that could not be reached, and true, or else the last one.
    worst: Option<(Arc<str>, bool)>,
}

impl Asking {
    fn new(question: Question) -> Asking {
        let search = match question.manner {
            Strategy::Hedged(another_after) => Search::new(another_after, Backoff::default()),
            Strategy::OneByOne(first, longest) => Search::one_by_one(Backoff::between(first, longest)),
            Strategy::Once => Search::one_by_one(Backoff::default()),
        };
        Asking { question, search, passes_on: false, said: BTreeMap::new(), worst: None }
    }

    fn next(&mut self, leaders: &mut Leaders, now: Duration, entropy: u64) -> Next {
        if !self.passes_on && leaders.needs_relay(self.question.target.group()) {
            self.passes_on = true;
            self.search.ask_followers_again();
        }
        let places = leaders.places(self.question.target);
        self.search.next(&places, |address| leaders.is_trusted(address), now, entropy)
    }

    /// How long to wait for one of the attempts.
    fn pause(&self, now: Duration) -> Duration {
        self.search.wake().min(self.question.until).saturating_sub(now)
    }

    /// Takes in what a replica has said instead of an answer.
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
            // A replica that names itself does not know the leader.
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
            // What it said before says more, unless it has been silent for long since.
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

/// The words for a replica that has not answered.
pub fn silent(waited: Duration) -> String {
    format!("no answer for {:.1} s", waited.as_secs_f64())
}

/// A peer's words, cut to what fits a line.
pub fn shortened(message: &str) -> String {
    message.chars().filter(|c| !c.is_control()).take(300).collect()
}

// The names of 0.2.0.
#[doc(hidden)]
pub use self::Strategy as Manner;

#[cfg(test)]
mod tests;
