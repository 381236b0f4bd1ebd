//! Long reads, which run on a worker so that nothing waits behind them.

use std::cell::Cell;
use std::fmt;

use eggs_consensus_core::GroupId;
use eggs_machine::Table;
use tokio::sync::oneshot;

use crate::handle::{ConsensusError, Look, Views};
use crate::sled_state::View;
use crate::workers::READ;

/// The state of one group at the instant of [`Views::keep`]. The group's later changes stay in memory while this exists.
pub struct Kept {
    group: GroupId,
    view: View,
    is_led: bool,
    /// The read has asked for more than this.
    is_lacking: Cell<bool>,
}

impl fmt::Debug for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kept").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Kept {
    pub(crate) fn new(group: GroupId, view: View, is_led: bool) -> Kept {
        Kept { group, view, is_led, is_lacking: Cell::new(false) }
    }

    /// Runs `read` on a worker. Returns `None` if it has asked for another group: then it must run on the consensus thread.
    pub async fn read<R: Send + 'static>(
        self,
        read: impl FnOnce(&Views<'_>) -> R + Send + 'static,
    ) -> Result<Option<R>, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        let run = move || {
            if !answer.is_closed() {
                let result = read(&Views::new(&self));
                let _ = answer.send(Some(result).filter(|_| !self.is_lacking.get()));
            }
        };
        READ.run(run).map_err(|error| ConsensusError::Storage(error.to_string()))?;
        answered.await.map_err(|_| ConsensusError::Stopped)
    }
}

impl Look for Kept {
    fn led(&self, group: GroupId) -> Option<&dyn Table> {
        self.local(group).filter(|_| self.is_led)
    }

    fn local(&self, group: GroupId) -> Option<&dyn Table> {
        self.is_lacking.set(self.is_lacking.get() || group != self.group);
        (group == self.group).then_some(&self.view)
    }

    fn is_idle(&self, _: GroupId) -> bool {
        self.is_lacking.set(true);
        false
    }

    fn keep(&self, _: GroupId) -> Option<Kept> {
        self.is_lacking.set(true);
        None
    }
}
