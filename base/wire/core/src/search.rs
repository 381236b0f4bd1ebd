//! Decides which replica to try next, in the search for the replica of a group that can answer.
//!
//! A request first goes to the most likely leader. A replica that does not lead names the leader if it knows
//! it (a *hint*), and a dead replica does not reply. The search cycles through the replicas until one
//! answers, follows hints immediately, and tries another replica while the first is silent. The same request,
//! with the same session and sequence, may therefore be in flight to several replicas (CL-10), and the first
//! answer wins. The module reads no clock: `now` is an argument, and may come from any monotonic clock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::retry::Backoff;

/// Maximum number of addresses that are not in the cluster map but are tried, per round through the replicas,
/// because a replica named them as leader. Such hints may be newer than the map, but may also be wrong.
pub const STRANGERS_MAX: usize = 3;
/// Maximum number of times, per round through the replicas, that a sequential search retries a follower
/// because another replica names it as leader. The follower may have been elected since, but two uninformed
/// replicas may also name each other. Searches with concurrent attempts soon begin a new round anyway.
pub const NAMED_AGAIN_MAX: u32 = 4;
/// Once a replica has been silent for the `patience` interval, the other replicas are polled this many times
/// per further interval, because the leader may change at any moment.
const RECHECKS_PER_PATIENCE: u32 = 2;
/// After this many "later" replies, the search tries the other replicas too, because a replica that is
/// shutting down replies "later" until it is gone.
const BUSY_REPLIES_PER_ROUND: u32 = 4;

/// The next action in the search for a replica that can answer a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Send the request to this address, and pass the outcome to [`Search::said`].
    Ask(Arc<str>),
    /// Poll the search again at this instant, or after a call to [`Search::said`].
    Wait(Duration),
    /// Like `Wait`, but every replica has been tried, so the map may be stale.
    Pause(Duration),
}

/// The outcome of an attempt that produced no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Said {
    /// The replica is not the leader. Carries the leader's address if the replica knows it.
    Elsewhere(Option<Arc<str>>),
    /// The replica leads, but cannot answer now because its queues are full or work is in progress.
    Later,
    /// The replica leads and is making progress, so no other replica would do better.
    Overloaded,
    /// The replica could not be reached, or the connection broke.
    Gone,
}

#[derive(Debug)]
struct InFlightAttempt {
    address: Arc<str>,
    trusted: bool,
    at: Duration,
}

/// The state of one request's search through the replicas of a group (CL-11, CL-12).
#[derive(Debug)]
pub struct Search {
    /// How long to wait for a silent replica before trying another one.
    patience: Duration,
    /// Whether each attempt runs to completion before the next begins, even an attempt on a replica that was
    /// recently unreachable.
    one_by_one: bool,
    in_flight: Vec<InFlightAttempt>,
    /// The replicas that were tried in this round.
    round: BTreeSet<Arc<str>>,
    /// The replicas that replied in this round that they are not the leader.
    followers: BTreeSet<Arc<str>>,
    /// How many times, in the current round through the replicas, a follower was retried because another
    /// replica named it as leader.
    named_again: u32,
    hint: Option<Arc<str>>,
    strangers: usize,
    /// Whether a replica replied in this round that it knows of no leader, which means that an election is in
    /// progress.
    electing: bool,
    later: u32,
    wake: Duration,
    backoff: Backoff,
}

impl Search {
    /// Creates a search that waits `patience` for a silent replica before trying another one. The search
    /// pauses after all replicas have been tried.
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

    /// Creates a sequential search, which never tries a replica while another attempt is pending. Each
    /// attempt therefore needs its own timeout.
    pub fn one_by_one(backoff: Backoff) -> Search {
        Search { one_by_one: true, ..Search::new(Duration::MAX, backoff) }
    }

    /// Returns the next action. `places` lists the replicas, the most likely leader first. `trusted` returns
    /// false for an address that was recently unreachable.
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
                self.patience / RECHECKS_PER_PATIENCE
            } else {
                self.backoff.pause(entropy)
            };
            self.wake = now.saturating_add(patience);
            self.round.insert(address.clone());
            self.in_flight.push(InFlightAttempt { address: address.clone(), trusted, at: now });
            return Next::Ask(address);
        }
        let waiting = self.in_flight.iter().any(|asked| asked.trusted) && !self.electing;
        self.begin_round();
        let pause = if waiting { self.patience / RECHECKS_PER_PATIENCE } else { self.backoff.pause(entropy) };
        self.wake = now.saturating_add(pause);
        Next::Pause(self.wake)
    }

    /// Allows the followers to be tried once more in the current round through the replicas, because the
    /// request has changed.
    pub fn ask_followers_again(&mut self) {
        let followers = std::mem::take(&mut self.followers);
        self.round.retain(|place| !followers.contains(place));
    }

    /// Returns the time before which [`Search::next`] only tells the caller to wait.
    pub fn wake(&self) -> Duration {
        self.wake
    }

    /// Chooses the address that a replica named as leader (the hint), or else the first address that was not
    /// tried in this round. A hint to a recently unreachable address is tried after the others, because
    /// followers keep naming a dead leader until they have elected a new one.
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

    /// Returns whether a follower is worth retrying, now that another replica names it as leader.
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

    /// Records the outcome of the attempt on `address`.
    pub fn said(&mut self, address: &str, said: Said, now: Duration, entropy: u64) {
        self.in_flight.retain(|asked| &*asked.address != address);
        self.followers.remove(address);
        match said {
            Said::Elsewhere(Some(hint)) if self.is_waited_for(&hint) => {
                // The replica that was named as leader already has an attempt in flight, so keep waiting for
                // its reply.
                self.begin_round();
                self.wake = now.saturating_add(self.patience / RECHECKS_PER_PATIENCE);
            }
            Said::Elsewhere(hint) => {
                self.followers.insert(address.into());
                self.electing |= hint.is_none();
                self.hint = hint.or(self.hint.take());
                self.wake = now;
            }
            Said::Later => {
                self.later += 1;
                if !self.later.is_multiple_of(BUSY_REPLIES_PER_ROUND) {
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

    /// Returns the replicas that have not replied yet, and how long each has been silent.
    pub fn silent(&self, now: Duration) -> impl Iterator<Item = (&Arc<str>, Duration)> {
        self.in_flight.iter().map(move |asked| (&asked.address, now.saturating_sub(asked.at)))
    }
}

#[cfg(test)]
mod tests;
