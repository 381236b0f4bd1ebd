//! The turns that the stand-in thread runs while the consensus thread waits for a slow log write (CS-13).
//!
//! The consensus thread writes the log itself, so a fast write involves no other thread.

use std::time::Instant;

use eggs_consensus_core::{GroupError, TICK};

use super::{BYTES_PER_TURN, EventLoop, sending};

/// What the interim turns during one log write have to remember.
#[derive(Default)]
pub(super) struct Interim {
    /// When a tick was last skipped, which sends heartbeats.
    skipped_at: Option<Instant>,
    /// The error of an interim turn. The consensus thread handles it when its write has ended.
    failure: Option<GroupError>,
}

impl Interim {
    /// Returns whether an interim turn has failed, so that the replicas must not be used.
    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn end(&mut self) -> Result<(), GroupError> {
        std::mem::take(self).failure.map_or(Ok(()), Err)
    }
}

impl EventLoop {
    /// Runs an interim turn, unless the log write has ended. Returns when the next one is due if no input
    /// arrives.
    pub(super) fn stand_in(&mut self) -> Option<Instant> {
        if !self.replicas.allows_interim_turns() || self.interim.has_failed() {
            return None;
        }
        if let Err(error) = self.interim_turn() {
            self.interim.failure = Some(error);
            self.shared.inbox.bar_stand_in();
            return None;
        }
        if self.has_interim_work() { Some(Instant::now()) } else { self.next_heartbeat() }
    }

    pub(super) fn has_interim_work(&self) -> bool {
        self.replicas.has_interim_work()
            || !self.requests.is_empty()
            || (!self.mail.is_empty() && self.mail_bytes < BYTES_PER_TURN)
    }

    /// Returns when the next heartbeats are due. A tick that is due stays due until the write has ended.
    fn next_heartbeat(&self) -> Option<Instant> {
        let after_skipped = self.interim.skipped_at.map(|at| at + TICK);
        self.replicas.needs_ticks().then(|| after_skipped.unwrap_or(self.started + self.ticks.next()))
    }

    fn interim_turn(&mut self) -> Result<(), GroupError> {
        let notices = self.shared.inbox.take_interim(&mut self.requests);
        self.pass_time();
        self.take_notices(notices)?;
        self.take_results()?;
        self.take_mail()?;
        self.ticks.plan(self.replicas.rest_ticks());
        if self.next_heartbeat().is_some_and(|at| at <= Instant::now()) {
            self.replicas.skip_tick();
            self.interim.skipped_at = Some(Instant::now());
        }
        self.take_requests();
        let now = self.now();
        let turn = self.replicas.interim_turn(now, &mut sending(&mut self.outbox, &mut self.unsent))?;
        self.start_jobs()?;
        self.catch_up(&turn.answers)?;
        self.metrics.commands.increment(turn.answers.len() as u64);
        self.deliver(turn);
        Ok(())
    }
}
