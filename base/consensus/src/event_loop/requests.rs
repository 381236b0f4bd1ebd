//! Takes in the requests of clients: small ones at once, bulk writes as there is room, and those for a group that starts when it serves.

use std::collections::BTreeSet;
use std::time::Instant;

use eggs_consensus_core::reads::{Ended, Readable, Unconfirmed, Waiting};
use eggs_consensus_core::{Grant, GroupId, Now, Proposal, ProposalId, ProposeError};
use eggs_machine::group;
use eggs_proto::SessionId;

use super::{BYTES_PER_TURN, EventLoop, Proposed};
use crate::error::ConsensusError;
use crate::message::{Applied, Call, Message, Prepare, Write};
use crate::open::FileReplicas;
use crate::reads::{READS_MAX, Reading};
use crate::shared::Shared;
use crate::transport::COMMAND_BYTES_MAX;
use crate::views::Views;

/// Requests that are taken in before a turn, to bound its length.
const REQUESTS_PER_TURN: usize = 512;
/// No further bulk write is taken in before a turn once they have this many bytes.
const BULK_BYTES_PER_TURN: usize = 64 << 10;
/// Bytes of commands that are proposed and not yet answered, of all groups; further ones are answered `Busy`.
/// Without a quorum they pile up.
const PROPOSED_BYTES_MAX: usize = 256 << 20;
/// Requests that wait for groups to start. Further ones are answered as if the group had no leader.
const EARLY_MAX: usize = 4096;

/// What became of a write.
enum Offered {
    Proposed { proposal: ProposalId, bytes: usize },
    Answered(Applied),
}

/// The groups of this store, as reads see them.
struct Groups<'a> {
    replicas: &'a mut FileReplicas,
    shared: &'a Shared,
    started: Instant,
}

impl Readable<Box<dyn Reading>> for Groups<'_> {
    fn confirm(&mut self, group: GroupId) -> Result<Grant, ProposeError> {
        self.replicas.read(group, Now { monotonic: self.started.elapsed(), wall: self.shared.clock.date() })
    }

    fn run(&mut self, reading: &mut Box<dyn Reading>) -> BTreeSet<GroupId> {
        let views = Views::new(&*self.replicas);
        reading.run(&views, self.shared.clock.now());
        views.asked.into_inner()
    }
}

impl EventLoop {
    /// Returns whether there were any.
    pub(super) fn take_requests(&mut self) -> bool {
        let (mut taken, mut bytes) = (0, 0);
        while taken < REQUESTS_PER_TURN
            && bytes < BYTES_PER_TURN
            && let Some(request) = self.requests.pop_front()
        {
            bytes += self.take(request);
            taken += 1;
        }
        self.take_bulk() || taken > 0
    }

    /// Returns whether it has proposed any.
    fn take_bulk(&mut self) -> bool {
        let mut bytes = 0;
        while bytes < BULK_BYTES_PER_TURN
            && let Some(write) = self.bulk.next(|group| Self::is_behind(&self.replicas, group))
        {
            bytes += self.offer(write);
        }
        let now = Instant::now();
        while let Some(write) = self.bulk.take_overdue(now) {
            self.turn_away(write, now);
        }
        bytes > 0
    }

    fn turn_away(&self, write: Write, now: Instant) {
        let error = match self.replicas.view(write.group) {
            None => self.not_leader(write.group),
            Some(_) if self.bulk.is_stuck(now) => self.busy(),
            Some(_) => ConsensusError::Overloaded,
        };
        let _ = write.answer.send(Err(error));
    }

    /// Handles a request. Returns the bytes that it proposed.
    pub(super) fn take(&mut self, message: Message) -> usize {
        if let Some(group) = message.group().filter(|&group| self.must_wait_for(group)) {
            if message.is_urgent() {
                self.replicas.start_first(group);
            }
            self.early.push((group, message));
            return 0;
        }
        match message {
            Message::Write(write) if write.is_bulk && self.replicas.view(write.group).is_some() => {
                let now = Instant::now();
                if let Err(write) = self.bulk.push(write.group, write, now) {
                    self.turn_away(write, now);
                }
            }
            Message::Write(write) => return self.offer(write),
            Message::Read { groups, reading, .. } => self.read(groups, reading),
            Message::ReadLog { group, op, answer } => self.read_log(group, *op, answer),
            Message::Local(read) => read(&Views::new(&self.replicas), self.shared.clock.now()),
            Message::Status(answer) => {
                let _ =
                    answer.send(self.replicas.groups().filter_map(|id| self.replicas.status(id)).collect());
            }
            Message::Snapshot(group) => self.replicas.request_snapshot(group),
        }
        0
    }

    /// Whether a group is still starting here, and no other store is known to lead it.
    fn must_wait_for(&self, group: GroupId) -> bool {
        self.replicas.is_starting(group)
            && self.early.len() < EARLY_MAX
            && self.replicas.view(group).is_none()
            && self.shared.leader_address(group).is_none()
    }

    /// Has the requests taken in again whose groups have started, and drops those that no caller waits for.
    pub(super) fn release_early(&mut self) {
        self.early.retain(|(_, message)| message.is_awaited());
        let started = self.early.extract_if(.., |(group, _)| !self.replicas.is_starting(*group));
        self.requests.extend(started.map(|(_, message)| message));
    }

    pub(super) fn not_leader(&self, group: GroupId) -> ConsensusError {
        ConsensusError::NotLeader { leader: self.shared.leader_address(group) }
    }

    /// Returns the bytes that it proposed.
    fn offer(&mut self, write: Write) -> usize {
        let Write { group, call, prepare, answer, is_bulk } = write;
        match self.write(group, call, prepare) {
            Ok(Offered::Proposed { proposal, bytes }) => {
                self.proposed_bytes += bytes;
                if is_bulk {
                    self.bulk.proposed(group);
                }
                self.waiting.insert(proposal, Proposed { group, call, bytes, answer, is_bulk });
                return bytes;
            }
            Ok(Offered::Answered(applied)) => drop(answer.send(Ok(applied))),
            Err(error) => drop(answer.send(Err(error))),
        }
        0
    }

    /// Proposes a write, unless it can be answered at once.
    fn write(&mut self, id: GroupId, call: Call, prepare: Prepare) -> Result<Offered, ConsensusError> {
        let view = self.replicas.view(id).ok_or_else(|| self.not_leader(id))?;
        let (session, sequence) =
            if call.is_remembered { (call.session, call.sequence) } else { (SessionId(0), 0) };
        if session.0 != 0 {
            let first = group::repeated(view, session, sequence);
            if let Some(reply) = first.map_err(|error| ConsensusError::Storage(error.to_string()))? {
                return Ok(Offered::Answered(Applied::Reply(reply)));
            }
        }
        if self.proposed_bytes >= PROPOSED_BYTES_MAX {
            return Err(self.busy());
        }
        let time = self.shared.clock.now();
        let command = match prepare(view, time) {
            Ok(command) => command,
            // The result of the first attempt is not known yet.
            Err(_) if self.is_proposed(id, call) => return Err(ConsensusError::Busy),
            Err(refusal) => return Ok(Offered::Answered(Applied::Refused(refusal))),
        };
        let bytes = command.len();
        if bytes > COMMAND_BYTES_MAX {
            let what = format!("a command of {bytes} bytes, {COMMAND_BYTES_MAX} is the longest");
            return Err(ConsensusError::Storage(what));
        }
        match self.replicas.propose(id, Proposal { time, session, sequence, command }) {
            Ok(proposal) => Ok(Offered::Proposed { proposal, bytes }),
            Err(ProposeError::Busy) => Err(self.busy()),
            Err(ProposeError::NotLeader | ProposeError::UnknownGroup) => Err(self.not_leader(id)),
        }
    }

    /// Counts a request that is refused because too many wait.
    pub(super) fn busy(&self) -> ConsensusError {
        metrics::counter!("eggs_consensus_busy_total", self.shared.labels.iter()).increment(1);
        ConsensusError::Busy
    }

    fn is_proposed(&self, group: GroupId, call: Call) -> bool {
        call.session.0 != 0
            && self.waiting.values().any(|proposed| (proposed.group, proposed.call) == (group, call))
    }

    fn read(&mut self, groups: Vec<GroupId>, reading: Box<dyn Reading>) {
        if self.reads.len() >= READS_MAX {
            return reading.finish(Err(self.busy()));
        }
        self.go_on(Waiting::new(reading), groups);
    }

    /// Answers a read, if it does not have to wait for confirmations.
    pub(super) fn go_on(&mut self, waiting: Waiting<Box<dyn Reading>>, groups: Vec<GroupId>) {
        let mut here = Groups { replicas: &mut self.replicas, shared: &self.shared, started: self.started };
        if let Some(ended) = self.reads.go_on(waiting, groups, &mut here) {
            self.finish(ended);
        }
    }

    pub(super) fn finish(&self, ended: Ended<Box<dyn Reading>>) {
        ended.read.finish(ended.result.map_err(|why| match why {
            Unconfirmed::Busy => ConsensusError::Busy,
            Unconfirmed::NotLeader(group) => self.not_leader(group),
        }));
    }
}
