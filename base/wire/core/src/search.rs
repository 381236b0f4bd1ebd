//! Which replica to ask next: the search for the one replica of a group that can answer.
//!
//! A request first goes to the replica that probably leads. A replica that does not lead names the leader if
//! it knows it (a *hint*), and one that is gone says nothing. The search goes round the replicas until one
//! answers, follows hints at once, and asks another replica while the first is silent. So the same request,
//! with the same session and sequence, may be on its way to several (CL-10), and the first answer counts.
//! There is no clock: `now` is an argument, by any clock that runs evenly.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::retry::Backoff;

/// At most this many addresses that the map does not name are asked in a round: hints may be newer than the
/// map, and may lie.
pub const STRANGERS_MAX: usize = 3;
/// A replica that did not lead may have been elected since. A search that asks one by one asks it again if
/// another one names it, at most this many times in a round: two that know nothing may name each other. Other
/// searches soon begin a new round anyway.
pub const NAMED_AGAIN_MAX: u32 = 4;
/// After its patience with one that is silent, a search asks the others this many times in as long again: who
/// leads may change any moment.
const ASKED_AGAIN: u32 = 2;
/// Of answers "later" in a row from one place, every so many sends the search to the others too: who is about
/// to stop says "later" until it is gone.
const LATER_ROUND: u32 = 4;

/// What to do now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Send the request there, and pass the outcome to [`Search::said`].
    Ask(Arc<str>),
    /// Ask again at this instant, or after a call of [`Search::said`].
    Wait(Duration),
    /// As `Wait`, but every replica has been asked, so the map may be old.
    Pause(Duration),
}

/// What came of asking a replica, if it was not the answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Said {
    /// It does not lead, and names the leader if it knows it.
    Elsewhere(Option<Arc<str>>),
    /// It leads, but cannot answer now: queues are full, or work is in progress.
    Later,
    /// It leads and makes progress, so no other replica would do better.
    Overloaded,
    /// It could not be reached, or the connection broke.
    Gone,
}

#[derive(Debug)]
struct Asked {
    address: Arc<str>,
    trusted: bool,
    at: Duration,
}

/// The way of one request through the replicas of a group (CL-11, CL-12).
#[derive(Debug)]
pub struct Search {
    /// A silent place is waited for this long before another one is asked.
    patience: Duration,
    /// Every place is waited for until its attempt ends, even one that was unreachable just now.
    one_by_one: bool,
    in_flight: Vec<Asked>,
    /// Asked in this round.
    round: BTreeSet<Arc<str>>,
    /// Those of them that have said that they do not lead.
    followers: BTreeSet<Arc<str>>,
    /// How many of them were asked again in this round.
    named_again: u32,
    hint: Option<Arc<str>>,
    strangers: usize,
    /// Somebody said in this round that it knows of no leader: an election is on.
    electing: bool,
    later: u32,
    wake: Duration,
    backoff: Backoff,
}

impl Search {
    /// A silent place is waited for this long before another one is asked. There is a pause when all were
    /// asked.
    pub fn new(patience: Duration, backoff: Backoff) -> Search {
        Search {
            patience,
            one_by_one: false,
            in_flight: Vec::new(),
            round: BTreeSet::new(),
            followers: BTreeSet::new(),
            named_again: 0,
            hint: None,
            strangers: 0,
            electing: false,
            later: 0,
            wake: Duration::ZERO,
            backoff,
        }
    }

    /// Never asks a place while another one is silent. So each attempt needs a limit of its own.
    pub fn one_by_one(backoff: Backoff) -> Search {
        Search { one_by_one: true, ..Search::new(Duration::MAX, backoff) }
    }

    /// `places` are the replicas, the most likely first. `trusted` says whether an address was not
    /// unreachable just now.
    pub fn next(
        &mut self,
        places: &[Arc<str>],
        trusted: impl Fn(&str) -> bool,
        now: Duration,
        entropy: u64,
    ) -> Next {
        if now < self.wake {
            return Next::Wait(self.wake);
        }
        if let Some(address) = self.choose(places, &trusted) {
            let trusted = trusted(&address);
            let alone = self.in_flight.is_empty();
            let patience = if self.one_by_one || (trusted && alone) {
                self.patience
            } else if trusted {
                self.patience / ASKED_AGAIN
            } else {
                self.backoff.pause(entropy)
            };
            self.wake = now.saturating_add(patience);
            self.round.insert(address.clone());
            self.in_flight.push(Asked { address: address.clone(), trusted, at: now });
            return Next::Ask(address);
        }
        let waiting = self.in_flight.iter().any(|asked| asked.trusted) && !self.electing;
        self.begin_round();
        let pause = if waiting { self.patience / ASKED_AGAIN } else { self.backoff.pause(entropy) };
        self.wake = now.saturating_add(pause);
        Next::Pause(self.wake)
    }

    /// The replicas that did not lead are asked once more in this round, because the request has changed.
    pub fn ask_followers_again(&mut self) {
        let followers = std::mem::take(&mut self.followers);
        self.round.retain(|place| !followers.contains(place));
    }

    /// Until then, [`Search::next`] only says to wait.
    pub fn wake(&self) -> Duration {
        self.wake
    }

    /// Where a hint leads, or else the first that was not asked in this round. A hint to a place that was
    /// unreachable just now waits for the others: followers name a dead leader until they have elected.
    fn choose(&mut self, places: &[Arc<str>], trusted: &impl Fn(&str) -> bool) -> Option<Arc<str>> {
        let fresh = places.iter().find(|place| self.is_fresh(place)).cloned();
        let hint = self.hint.take().filter(|hint| self.is_fresh(hint) || self.may_lead_by_now(hint));
        let Some(hint) = hint else { return fresh };
        if !trusted(&hint) && fresh.as_ref().is_some_and(|fresh| *fresh != hint) {
            self.hint = Some(hint);
            return fresh;
        }
        if self.round.contains(&hint) {
            self.named_again += 1;
            return Some(hint);
        }
        if places.contains(&hint) {
            return Some(hint);
        }
        if self.strangers == STRANGERS_MAX {
            return fresh;
        }
        self.strangers += 1;
        Some(hint)
    }

    fn is_fresh(&self, place: &Arc<str>) -> bool {
        !self.round.contains(place) && !self.is_in_flight(place)
    }

    /// Whether a replica that did not lead is worth another request, now that another one names it.
    fn may_lead_by_now(&self, place: &Arc<str>) -> bool {
        self.one_by_one && self.named_again < NAMED_AGAIN_MAX && self.followers.contains(place)
    }

    fn is_in_flight(&self, place: &str) -> bool {
        self.in_flight.iter().any(|asked| &*asked.address == place)
    }

    fn begin_round(&mut self) {
        self.round.clear();
        self.followers.clear();
        self.named_again = 0;
        self.strangers = 0;
        self.electing = false;
    }

    /// What came of asking `address`.
    pub fn said(&mut self, address: &str, said: Said, now: Duration, entropy: u64) {
        self.in_flight.retain(|asked| &*asked.address != address);
        self.followers.remove(address);
        match said {
            Said::Elsewhere(Some(hint)) if self.is_waited_for(&hint) => {
                // The one that is silent leads, as far as is known here: wait for it.
                self.begin_round();
                self.wake = now.saturating_add(self.patience / ASKED_AGAIN);
            }
            Said::Elsewhere(hint) => {
                self.followers.insert(address.into());
                self.electing |= hint.is_none();
                self.hint = hint.or(self.hint.take());
                self.wake = now;
            }
            Said::Later => {
                self.later += 1;
                if !self.later.is_multiple_of(LATER_ROUND) {
                    self.round.remove(address);
                }
                self.wake = now + self.backoff.pause(entropy);
            }
            Said::Overloaded => {
                self.begin_round();
                self.hint = Some(address.into());
                self.wake = now + self.backoff.pause(entropy);
            }
            Said::Gone => self.wake = now,
        }
    }

    fn is_waited_for(&self, place: &str) -> bool {
        self.in_flight.iter().any(|asked| asked.trusted && &*asked.address == place)
    }

    /// The replicas that were asked and have not said anything yet, and for how long.
    pub fn silent(&self, now: Duration) -> impl Iterator<Item = (&Arc<str>, Duration)> {
        self.in_flight.iter().map(move |asked| (&asked.address, now.saturating_sub(asked.at)))
    }
}

#[cfg(test)]
mod tests;
