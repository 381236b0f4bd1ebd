//! Writes that must see each other's results.
//!
//! A command is prepared on the applied rows, which lack the commands that are still on their way. The planner and `SetReplicas` both
//! replace all that is wanted of a group. Without turns, a plan could undo a choice that an operator has just been told is made.

use std::sync::Arc;

use bytes::Bytes;
use eggs_consensus::{Applied, ConsensusError, Handle};
use eggs_machine::Table;
use eggs_proto::Time;
use eggs_shuckle_core::WriteId;
use tokio::sync::Mutex;

use crate::service::GROUP;

/// Prepares a write only after the one before it was applied or has lost its leader.
#[derive(Debug)]
pub(super) struct Turns(Arc<Mutex<Handle>>);

impl Turns {
    pub(super) fn new(consensus: Handle) -> Turns {
        Turns(Arc::new(Mutex::new(consensus)))
    }

    /// As [`Handle::write`]. The caller limits the wait.
    pub(super) async fn write(
        &self,
        write: WriteId,
        prepare: impl FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send + 'static,
    ) -> Result<Applied, ConsensusError> {
        let consensus = Arc::clone(&self.0).lock_owned().await;
        // The command stays on its way if the caller gives up, so a task keeps the turn until consensus has answered.
        let written = async move { consensus.write(GROUP, write.session, write.sequence, prepare).await };
        tokio::spawn(written).await.unwrap_or(Err(ConsensusError::Stopped))
    }
}
