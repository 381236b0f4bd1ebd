//! Resolves names that are locked by a move or an exchange. Only the coordinator knows whether they still
//! exist.

use eggs_proto::{InodeId, Time, pb};
use eggs_wire::entropy;
use eggs_wire_core::retry::Backoff;

use crate::Client;
use crate::connection::ask::Deadline;
use crate::error::{ClientError, Refusal, Result};

/// The state of a locked name, given the outcome of the transaction that locked it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockedNameState {
    There,
    Gone,
    /// The name was exchanged, and has pointed to this inode since this time.
    Leads(InodeId, Time),
}

/// Cached outcomes of the moves that a reader has encountered, all as of one instant.
#[derive(Debug)]
pub(crate) struct MoveOutcomes {
    at: Time,
    pub moved: Vec<u64>,
    pub not_moved: Vec<u64>,
    pub exchanged: Vec<pb::Exchanged>,
    deadline: Deadline,
    backoff: Backoff,
}

impl MoveOutcomes {
    /// Creates an empty cache for the instant `at`. An unset `at` means the present.
    pub fn new(client: &Client, at: Time) -> MoveOutcomes {
        let deadline = client.shared.deadline();
        let backoff = Backoff::default();
        let moved = Vec::new();
        let not_moved = Vec::new();
        let exchanged = Vec::new();
        MoveOutcomes { at, moved, not_moved, exchanged, deadline, backoff }
    }

    /// Returns the state, at the cache's instant, of the name that `transaction` has locked. The
    /// coordinator's answer is cached. Returns `None` if the move has finished and no longer locks anything,
    /// in which case the caller must look the name up again.
    pub async fn fate(&mut self, client: &Client, transaction: u64) -> Result<Option<LockedNameState>> {
        if self.moved.contains(&transaction) {
            return Ok(Some(LockedNameState::Gone));
        }
        if self.not_moved.contains(&transaction) {
            return Ok(Some(LockedNameState::There));
        }
        if let Some(known) = self.exchanged.iter().find(|known| known.transaction == transaction) {
            return Ok(Some(LockedNameState::Leads(InodeId(known.target), Time(known.exchanged_at))));
        }
        let reply = client.shared.crossdir_read(pb::ResolveMove { transaction }).await?;
        let by_then = self.at.is_unset() || reply.moved_at <= self.at.0;
        let fate = match reply.outcome() {
            pb::MoveOutcome::MoveMade if by_then => LockedNameState::Gone,
            pb::MoveOutcome::MoveExchanged if by_then => {
                LockedNameState::Leads(InodeId(reply.target), Time(reply.moved_at))
            }
            pb::MoveOutcome::MoveNotMade | pb::MoveOutcome::MoveMade | pb::MoveOutcome::MoveExchanged => {
                LockedNameState::There
            }
            pb::MoveOutcome::MoveOver => {
                // Back off and retry, because a replica that has not seen the move finish yet will catch up.
                if !self.deadline.sleep(self.backoff.pause(entropy())).await {
                    return Err(ClientError::protocol("a name is still locked by a finished move"));
                }
                return Ok(None);
            }
        };
        match fate {
            LockedNameState::Gone => self.moved.push(transaction),
            LockedNameState::There => self.not_moved.push(transaction),
            LockedNameState::Leads(target, at) => {
                let target = target.0;
                let exchanged_at = at.0;
                self.exchanged.push(pb::Exchanged { transaction, target, exchanged_at });
            }
        }
        Ok(Some(fate))
    }
}

impl Client {
    /// Waits for the last step of a move that has taken effect. Returns immediately if the move has not taken
    /// effect.
    pub(crate) async fn await_move(&self, transaction: u64, what: &str) -> Result<()> {
        let deadline = self.shared.deadline();
        let mut backoff = Backoff::default();
        while let pb::MoveOutcome::MoveMade | pb::MoveOutcome::MoveExchanged =
            self.shared.crossdir_read(pb::ResolveMove { transaction }).await?.outcome()
        {
            if !deadline.sleep(backoff.pause(entropy())).await {
                return Err(ClientError::refused(Refusal::Busy, "a move is still in progress", what));
            }
        }
        Ok(())
    }
}
