//! Simulates log writes that end later than the turn that began them. The store runs interim turns meanwhile,
//! and may crash.

use eggs_consensus_core::eraftpb::{Message, MessageType};
use eggs_consensus_core::{BegunTurn, PeerBatch, PeerMessage};
use eggs_machine::Machine;
use eggs_proto::{StoreId, pb};

use super::{Store, TurnOutput};
use crate::kernel::{Kernel, Timer};
use crate::nodes::{NodeContext, turn_delay};
use crate::violation::Check;

/// The index at which the log of a new group begins. No entry is stored for it.
const FOUNDED_INDEX: u64 = 1;

/// A log write in progress, and the input that has to wait for it.
pub(super) struct RunningWrite {
    pub begun: BegunTurn,
    pub ends_at: u64,
    pub is_tick_due: bool,
    pub map: Option<pb::ClusterMapReply>,
}

impl<M: Machine + Clone + 'static> Store<M> {
    /// Schedules the end of a turn's log write.
    pub(super) fn write_later(&mut self, kernel: &mut Kernel, me: &NodeContext, begun: BegunTurn) {
        let delay = turn_delay(kernel, me.id);
        me.timer(kernel, delay, Timer::Turn);
        self.writing =
            Some(RunningWrite { begun, ends_at: kernel.now + delay, is_tick_due: false, map: None });
    }

    pub(super) fn interim_turn(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
    ) -> Result<TurnOutput<M::Effect>, String> {
        self.run_workers(kernel);
        let Some(replicas) = &mut self.replicas else { return Err("is not open".to_owned()) };
        let mut mail = Vec::new();
        let turn = replicas.interim_turn(me.now(kernel), &mut |to, batch| mail.push((to, batch)));
        self.jobs.extend(replicas.take_jobs());
        kernel.oracle.interim_turns += 1;
        let unsent = self.send(kernel, me, mail);
        self.report_unreachable(unsent);
        self.turned(kernel, me, turn.map_err(|error| error.to_string())?)
    }

    /// Ends the log write and its turn, and handles the input that waited for them.
    pub(super) fn end_write(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        write: RunningWrite,
    ) -> Result<TurnOutput<M::Effect>, String> {
        let output = self.end_turn(kernel, me, write.begun, Vec::new())?;
        if let Some(map) = write.map {
            self.follow(kernel, me, &map)?;
        }
        if write.is_tick_due {
            self.tick_now(kernel, me.now(kernel).monotonic)?;
        }
        Ok(output)
    }

    /// Checks that the log or a snapshot has every entry that a batch acknowledges (CO-1).
    pub(super) fn check_acknowledgements(&self, kernel: &mut Kernel, batch: &PeerBatch) {
        let Some(replicas) = self.replicas.as_ref().filter(|_| !self.spoiled) else { return };
        for (group, message) in &batch.messages {
            let PeerMessage::Raft(message) = message else { continue };
            if message.get_msg_type() != MessageType::MsgAppendResponse || message.reject {
                continue;
            }
            // The leader of a later term may have replaced the entries.
            let Some(status) = replicas.status(*group).filter(|status| status.term == message.term) else {
                continue;
            };
            let last = replicas.log().ends(*group).map_or(FOUNDED_INDEX, |(_, last, _)| last);
            if message.index > last.max(status.snapshot_index) {
                let what = format!(
                    "{group}: {} acknowledges entry {}, but its durable log ends at {last} (CO-1)",
                    self.id, message.index
                );
                kernel.oracle.failures.push(Check::Consensus.violated(what));
            }
        }
    }

    /// Acknowledges the entries in `batch` that continue the log without waiting for their sync, for
    /// [`crate::Bug::AckBeforeSync`].
    pub(super) fn acknowledge_early(&self, kernel: &mut Kernel, me: &NodeContext, batch: &PeerBatch) {
        let Some(replicas) = &self.replicas else { return };
        for (group, message) in &batch.messages {
            let PeerMessage::Raft(append) = message else { continue };
            let Some(entry) = append.entries.last() else { continue };
            let end = replicas.log().ends(*group).map(|(_, last, term)| (last, term));
            if end != Some((append.index, append.log_term)) {
                continue;
            }
            let mut response = Message::default();
            response.set_msg_type(MessageType::MsgAppendResponse);
            (response.from, response.to) = (append.to, append.from);
            (response.term, response.index) = (append.term, entry.index);
            let messages = vec![(*group, PeerMessage::Raft(response))];
            let early = PeerBatch { heartbeat: pb::PeerHeartbeat::default(), messages };
            self.send(kernel, me, vec![(StoreId(append.from), early)]);
        }
    }
}
