//! Reads of the replicas, and the callers that wait for them. When they are answered is decided by
//! [`Reads`](eggs_consensus_core::reads::Reads).

use eggs_proto::Time;
use tokio::sync::oneshot;

use crate::error::ConsensusError;
use crate::views::Views;

/// Reads that wait to be confirmed; further ones are answered `Busy`.
pub(crate) const READS_MAX: usize = 16_384;

/// A read, and the caller that waits for its answer.
pub(crate) trait Reading: Send {
    fn run(&mut self, views: &Views<'_>, now: Time);
    /// Whether its caller still waits.
    fn is_awaited(&self) -> bool;
    /// Answers with the result of the last run, or with the error.
    fn finish(self: Box<Self>, result: Result<(), ConsensusError>);
}

struct Read<R, F> {
    read: F,
    result: Option<R>,
    answer: oneshot::Sender<Result<R, ConsensusError>>,
}

pub(crate) fn reading<R: Send + 'static>(
    read: impl FnMut(&Views<'_>, Time) -> R + Send + 'static,
    answer: oneshot::Sender<Result<R, ConsensusError>>,
) -> Box<dyn Reading> {
    Box::new(Read { read, result: None, answer })
}

impl<R: Send, F: FnMut(&Views<'_>, Time) -> R + Send> Reading for Read<R, F> {
    fn run(&mut self, views: &Views<'_>, now: Time) {
        self.result = Some((self.read)(views, now));
    }

    fn is_awaited(&self) -> bool {
        !self.answer.is_closed()
    }

    fn finish(self: Box<Self>, result: Result<(), ConsensusError>) {
        let Read { result: last, answer, .. } = *self;
        // The caller may have stopped waiting.
        let _ = answer.send(result.and_then(|()| last.ok_or(ConsensusError::Stopped)));
    }
}
