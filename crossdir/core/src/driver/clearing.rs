//! Handles a directory move from the point where it has read its new parent's ancestors until the log records
//! that it may proceed (XD-8).

use eggs_proto::{Time, TransactionId, pb};

use super::{Driver, DriverTimer, Output, RECORD_TIMEOUT, RunningTransaction, TransactionPhase, propose};
use crate::moves::{MoveClaim, MoveDecision};

impl Driver {
    /// Handles a directory move that has read its new parent's ancestors. If `reply` is set, the move is
    /// impossible, and it read only as many ancestors as were needed to find that out.
    pub(super) fn clear(
        &mut self,
        transaction: TransactionId,
        claim: MoveClaim,
        reply: Option<pb::CrossdirReply>,
        now: Time,
        out: &mut Vec<Output>,
    ) {
        let Some(running) = self.running.get_mut(&transaction) else { return };
        let leave = match &reply {
            None => self.moves.go_on(transaction, claim),
            Some(_) => self.moves.refuse(transaction, claim),
        };
        match (leave, reply) {
            (MoveDecision::Clear, None) => {
                running.phase = TransactionPhase::Clearing { proposed_at: None };
                self.to_clear.push(transaction);
            }
            // Record the refusal in the log first, because no shard remembers its reason. If the caller were
            // answered or the locks were released now, the move could end differently after a crash.
            (MoveDecision::Clear, Some(reply)) => {
                running.recorded_answer = Some(reply);
                running.phase = TransactionPhase::Over { proposed_at: None };
                self.move_over(transaction, now, out);
                self.to_finish.push_back(transaction);
                self.collect_finish(now, out);
            }
            (MoveDecision::Wait, _) => running.phase = TransactionPhase::Blocked,
            (MoveDecision::ReadAgain, _) => {
                let request = running.steps.first();
                self.ask(transaction, request, now, out);
            }
        }
    }

    /// Proposes one log entry that permits all directory moves that passed the loop check during this step of
    /// the driver.
    pub(super) fn propose_clear(&mut self, now: Time, out: &mut Vec<Output>) {
        let mut transactions = Vec::with_capacity(self.to_clear.len());
        for transaction in std::mem::take(&mut self.to_clear) {
            let Some(running) = self.running.get_mut(&transaction) else { continue };
            running.phase = TransactionPhase::Clearing { proposed_at: Some(now) };
            transactions.push(transaction.0);
            let again = now.saturating_add(RECORD_TIMEOUT);
            self.timers.insert((again, DriverTimer::ClearProposal(transaction)));
        }
        if !transactions.is_empty() {
            let clear = pb::ClearMoves { driver: self.id, transactions };
            out.push(propose(pb::crossdir_command::Command::Clear(clear)));
        }
    }

    /// Proposes again the log entry that lets a directory move proceed, if the latest proposal has timed out.
    pub(super) fn clear_again(&mut self, transaction: TransactionId, at: Time) {
        if let Some(running) = self.running.get_mut(&transaction)
            && running.clear_timer() == Some(at)
        {
            running.phase = TransactionPhase::Clearing { proposed_at: None };
            self.to_clear.push(transaction);
        }
    }

    /// Continues the directory moves whose permission to proceed the log has recorded.
    pub(super) fn cleared(&mut self, cleared: &[TransactionId], now: Time, out: &mut Vec<Output>) {
        for &transaction in cleared {
            let Some(running) = self.running.get_mut(&transaction) else { continue };
            // The log recorded the permission for this move twice, and the move is already running.
            let Some(at) = running.clear_timer() else { continue };
            let Some(request) = running.steps.clear() else { continue };
            running.cleared = true;
            self.timers.remove(&(at, DriverTimer::ClearProposal(transaction)));
            self.ask(transaction, request, now, out);
        }
    }

    /// Ends a directory move, and lets the moves that waited for it read their new parents' ancestors again.
    pub(super) fn move_over(&mut self, transaction: TransactionId, now: Time, out: &mut Vec<Output>) {
        for waiting in self.moves.over(transaction) {
            let Some(running) = self.running.get_mut(&waiting) else { continue };
            let request = running.steps.first();
            self.ask(waiting, request, now, out);
        }
    }
}

impl RunningTransaction {
    /// Returns when the pending log proposal that lets this directory move proceed times out.
    fn clear_timer(&self) -> Option<Time> {
        match self.phase {
            TransactionPhase::Clearing { proposed_at: Some(proposed_at) } => {
                Some(proposed_at.saturating_add(RECORD_TIMEOUT))
            }
            _ => None,
        }
    }
}
