//! Reads of the logs for backups, as `eggs-consensus` passes them to the replicas.

use eggs_consensus_core::log_reads::LogAnswer;
use eggs_consensus_core::{GroupId, ProposeError};
use eggs_machine::Machine;
use eggs_proto::pb;

use super::{Store, Waiter};
use crate::bug::Bug;
use crate::kernel::Kernel;
use crate::nodes::NodeContext;

impl<M: Machine + Clone + 'static> Store<M> {
    /// Starts a log read. The reply comes from [`Store::answer_log_read`].
    pub fn read_log(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        group: GroupId,
        op: pb::ReadLog,
        waiter: Waiter,
    ) -> Result<(), ProposeError> {
        let replicas = self.replicas.as_mut().ok_or(ProposeError::NotLeader)?;
        let ticket = replicas.read_log(group, op, me.now(kernel))?;
        self.log_readers.insert(ticket, waiter);
        self.go_on(kernel, me);
        Ok(())
    }

    /// Returns the reply to a pending log read, if one is ready. Call this after every turn.
    pub fn answer_log_read(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
    ) -> Result<Option<(Waiter, LogAnswer)>, String> {
        let Some(replicas) = self.replicas.as_mut().filter(|_| self.writing.is_none()) else {
            return Ok(None);
        };
        let answer = replicas.answer_log_read(me.now(kernel)).map_err(|error| error.to_string())?;
        let Some(mut answer) = answer else { return Ok(None) };
        if self.bug == Some(Bug::UncommittedEntries) {
            for part in answer.reply.iter_mut().flat_map(|reply| &mut reply.parts) {
                self.add_uncommitted(part);
            }
        }
        // The read may have requested a snapshot.
        self.go_on(kernel, me);
        Ok(self.log_readers.remove(&answer.ticket).map(|waiter| (waiter, answer)))
    }
}
