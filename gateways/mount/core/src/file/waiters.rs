//! Tracks requests that wait for a publication, and publications that programs have stopped waiting for.

use super::Output;
use crate::errno::Errno;
use crate::request::RequestId;

#[derive(Debug, Clone, Copy)]
struct PublicationWaiter {
    request: RequestId,
    /// The request is answered when the publication with this number has ended.
    number: u64,
    /// Whether a program receives the reply, as with close(2) and fsync(2).
    is_program_waiting: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    waiting: Vec<PublicationWaiter>,
    /// Number of the last publication that took too long.
    given_up: u64,
}

impl Waiters {
    pub fn add(&mut self, request: RequestId, number: u64, is_program_waiting: bool) {
        self.waiting.push(PublicationWaiter { request, number, is_program_waiting });
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether a request waits for exactly this publication.
    pub fn want(&self, number: u64) -> bool {
        self.waiting.iter().any(|waiting| waiting.number == number)
    }

    /// Answers the requests that wait for this publication or an earlier one.
    pub fn answer(&mut self, number: u64, result: Result<(), Errno>, outputs: &mut Vec<Output>) {
        let answered = self.waiting.extract_if(.., |waiting| waiting.number <= number);
        outputs.extend(answered.map(|waiting| Output::Reply { request: waiting.request, result }));
    }

    /// Removes a request that was answered with an error because there was no progress for too long.
    pub fn give_up(&mut self, request: RequestId) {
        let gone = self.waiting.extract_if(.., |waiting| waiting.request == request);
        self.given_up = gone.map(|waiting| waiting.number).fold(self.given_up, u64::max);
    }

    /// Records that a publication has taken too long.
    pub fn delay(&mut self, number: u64) {
        self.given_up = self.given_up.max(number);
    }

    /// Returns whether a publication has taken too long and no program waits for it any more.
    pub fn have_given_up(&self, number: u64) -> bool {
        self.given_up >= number && self.waiting.iter().all(|waiting| !waiting.is_program_waiting)
    }
}
