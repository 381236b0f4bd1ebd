//! Builds the commands for the writes of one event loop iteration, using one core per group, and then
//! proposes them.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_consensus_core::{GroupId, Proposal, ProposalId, ProposeError};
use eggs_machine::group;
use eggs_proto::SessionId;

use super::bulk::BulkWriteId;
use super::{EventLoop, PendingProposal};
use crate::clock::SharedClock;
use crate::error::ConsensusError;
use crate::message::{Applied, ClientCall, PendingWrite, Prepare};
use crate::sled_state::GroupView;
use crate::thread_pool;
use crate::transport::COMMAND_BYTES_MAX;

/// Maximum total size of proposed but unanswered commands, across all groups. Further writes get `Busy`.
/// Without a quorum, such commands pile up.
const PROPOSED_BYTES_MAX: usize = 256 << 20;

/// The result of preparing a write against its group's state.
enum PrepareOutcome {
    Command(Proposal),
    /// The write is a retry. Contains the reply to its first attempt.
    Repeated(Bytes),
    Refused(Bytes),
    NotLeader,
    Busy,
    Failed(String),
}

/// Whether a write was proposed or could be answered immediately.
enum OfferOutcome {
    Proposed { proposal: ProposalId, bytes: usize },
    Answered(Applied),
}

impl EventLoop {
    /// Prepares `writes`, and proposes those that cannot be answered immediately. Returns the number of bytes
    /// proposed.
    pub(super) fn offer(&mut self, writes: Vec<PendingWrite>) -> usize {
        let operations = writes.len();
        let mut groups = BTreeMap::<GroupId, (Option<&GroupView>, Vec<PendingWrite>)>::new();
        for write in writes {
            let led = || (self.replicas.view(write.group), Vec::new());
            groups.entry(write.group).or_insert_with(led).1.push(write);
        }
        let clock = &self.shared.clock;
        let has_capacity = self.has_capacity();
        let prepared = thread_pool::map(groups.into_values().collect(), operations, |(view, writes)| {
            writes
                .into_iter()
                .map(|PendingWrite { group, call, prepare, answer, is_bulk }| {
                    let waiting = PendingProposal { group, call, bytes: 0, answer, is_bulk };
                    (
                        waiting,
                        view.map_or(PrepareOutcome::NotLeader, |view| {
                            run(prepare, call, view, clock, has_capacity)
                        }),
                    )
                })
                .collect::<Vec<_>>()
        });
        prepared.into_iter().flatten().map(|(waiting, prepared)| self.follow_up(waiting, prepared)).sum()
    }

    fn has_capacity(&self) -> bool {
        self.proposed_bytes < PROPOSED_BYTES_MAX
    }

    /// Proposes or answers a prepared write. Returns the number of bytes proposed.
    fn follow_up(&mut self, waiting: PendingProposal, prepared: PrepareOutcome) -> usize {
        match self.propose(waiting.group, waiting.call, prepared) {
            Ok(OfferOutcome::Proposed { proposal, bytes }) => {
                self.proposed_bytes += bytes;
                if waiting.is_bulk {
                    self.bulk.proposed(BulkWriteId { group: waiting.group, call: waiting.call });
                }
                self.waiting.insert(proposal, PendingProposal { bytes, ..waiting });
                return bytes;
            }
            Ok(OfferOutcome::Answered(applied)) => drop(waiting.answer.send(Ok(applied))),
            Err(error) => drop(waiting.answer.send(Err(error))),
        }
        0
    }

    fn propose(
        &mut self,
        id: GroupId,
        call: ClientCall,
        prepared: PrepareOutcome,
    ) -> Result<OfferOutcome, ConsensusError> {
        let proposal = match prepared {
            PrepareOutcome::Command(proposal) if self.has_capacity() => proposal,
            PrepareOutcome::Command(_) | PrepareOutcome::Busy => return Err(self.busy()),
            PrepareOutcome::Repeated(reply) => return Ok(OfferOutcome::Answered(Applied::Reply(reply))),
            // An earlier attempt of this write is still in flight, and its result is not known yet.
            PrepareOutcome::Refused(_) if self.is_proposed(id, call) => return Err(ConsensusError::Busy),
            PrepareOutcome::Refused(refusal) => return Ok(OfferOutcome::Answered(Applied::Refused(refusal))),
            PrepareOutcome::NotLeader => return Err(self.not_leader(id)),
            PrepareOutcome::Failed(why) => return Err(ConsensusError::Storage(why)),
        };
        let bytes = proposal.command.len();
        match self.replicas.propose(id, proposal) {
            Ok(proposal) => Ok(OfferOutcome::Proposed { proposal, bytes }),
            Err(ProposeError::Busy) => Err(self.busy()),
            Err(ProposeError::NotLeader | ProposeError::UnknownGroup) => Err(self.not_leader(id)),
        }
    }

    fn is_proposed(&self, group: GroupId, call: ClientCall) -> bool {
        call.session.0 != 0
            && self.waiting.values().any(|proposed| (proposed.group, proposed.call) == (group, call))
    }
}

/// Prepares a write, unless it is a retry of a completed write or the store has no capacity for it.
fn run(
    prepare: Prepare,
    call: ClientCall,
    view: &GroupView,
    clock: &SharedClock,
    has_capacity: bool,
) -> PrepareOutcome {
    let (session, sequence) =
        if call.is_remembered { (call.session, call.sequence) } else { (SessionId(0), 0) };
    if session.0 != 0 {
        match group::repeated(view, session, sequence) {
            Ok(None) => {}
            Ok(Some(reply)) => return PrepareOutcome::Repeated(reply),
            Err(error) => return PrepareOutcome::Failed(error.to_string()),
        }
    }
    if !has_capacity {
        return PrepareOutcome::Busy;
    }
    let time = clock.now();
    match prepare(view, time) {
        Ok(command) if command.len() > COMMAND_BYTES_MAX => PrepareOutcome::Failed(format!(
            "a command has {} bytes, but the maximum is {COMMAND_BYTES_MAX}",
            command.len()
        )),
        Ok(command) => PrepareOutcome::Command(Proposal { time, session, sequence, command }),
        Err(refusal) => PrepareOutcome::Refused(refusal),
    }
}
