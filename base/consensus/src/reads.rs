//! Pending reads of the replicas, and the callers that wait for them.
//! [`Reads`](eggs_consensus_core::reads::Reads) decides when they are answered.

use eggs_proto::Time;
use tokio::sync::oneshot;

use crate::error::ConsensusError;
use crate::views::Views;

/// Maximum number of reads that wait for leadership confirmation. Further reads get `Busy`.
pub(crate) const READS_MAX: usize = 16_384;

/// A read, and the caller that waits for its answer.
pub(crate) trait ReplicaRead: Send {
    fn run(&mut self, views: &Views<'_>, now: Time);
    /// Returns whether the caller is still waiting for the result.
    fn is_awaited(&self) -> bool;
    /// Sends the caller the result of the read's last execution, or the error.
    fn finish(self: Box<Self>, result: Result<(), ConsensusError>);
}

struct ClosureRead<R, F> {
    read: F,
    result: Option<R>,
    answer: oneshot::Sender<Result<R, ConsensusError>>,
}

pub(crate) fn reading<R: Send + 'static>(
    read: impl FnMut(&Views<'_>, Time) -> R + Send + 'static,
    answer: oneshot::Sender<Result<R, ConsensusError>>,
) -> Box<dyn ReplicaRead> {
    Box::new(ClosureRead { read, result: None, answer })
}

impl<R: Send, F: FnMut(&Views<'_>, Time) -> R + Send> ReplicaRead for ClosureRead<R, F> {
    fn run(&mut self, views: &Views<'_>, now: Time) {
        self.result = Some((self.read)(views, now));
    }

    fn is_awaited(&self) -> bool {
        !self.answer.is_closed()
    }

    fn finish(self: Box<Self>, result: Result<(), ConsensusError>) {
        let ClosureRead { result: last, answer, .. } = *self;
        // The caller may have stopped waiting.
        let _ = answer.send(result.and_then(|()| last.ok_or(ConsensusError::Stopped)));
    }
}
