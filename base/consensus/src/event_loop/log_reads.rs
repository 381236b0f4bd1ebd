//! Passes log read requests to the replicas, and their replies back to the callers.

use eggs_consensus_core::log_reads::LogAnswer;
use eggs_consensus_core::{GroupError, GroupId, ProposeError};
use eggs_proto::pb;

use super::EventLoop;
use crate::message::LogReader;

/// Maximum number of log reads answered per event loop iteration. This allows one for each backup
/// destination, so that all backups keep up even when iterations are long.
const ANSWERS_PER_TURN: usize = 4;

impl EventLoop {
    pub(super) fn read_log(&mut self, group: GroupId, op: pb::ReadLog, reader: LogReader) {
        let now = self.now();
        match self.replicas.read_log(group, op, now) {
            Ok(ticket) => _ = self.log_readers.insert(ticket, reader),
            Err(ProposeError::Busy) => _ = reader.send(Err(self.busy())),
            Err(ProposeError::NotLeader | ProposeError::UnknownGroup) => {
                _ = reader.send(Err(self.not_leader(group)));
            }
        }
    }

    /// Answers pending log reads. Runs after the other replies of this event loop iteration have been sent,
    /// so that it does not delay them.
    pub(super) fn answer_log_reads(&mut self) -> Result<(), GroupError> {
        let now = self.now();
        for _ in 0..ANSWERS_PER_TURN {
            let Some(LogAnswer { ticket, group, reply }) = self.replicas.answer_log_read(now)? else { break };
            if let Some(reader) = self.log_readers.remove(&ticket) {
                // The caller may have stopped waiting.
                let _ = reader.send(reply.ok_or_else(|| self.not_leader(group)));
            }
        }
        Ok(())
    }
}
