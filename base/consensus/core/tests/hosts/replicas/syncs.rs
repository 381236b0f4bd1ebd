//! Tests of the turns that run while a log write is in progress (CO-20).

use eggs_consensus_core::eraftpb::MessageType;
use eggs_consensus_core::{BegunTurn, Grant, PeerMessage, Turn};

use super::*;

/// A network whose log writes end only when the test says so.
struct SlowNet {
    net: Net,
    writing: BTreeMap<u64, BegunTurn>,
    /// The sender and kind of every raft message so far.
    sent: Vec<(u64, MessageType)>,
}

impl SlowNet {
    /// Returns a network with one group, its leader and its two followers.
    fn new(lease: bool) -> (SlowNet, u64, [u64; 2]) {
        let mut net = Net::new(&[1, 2, 3], &[GROUP], lease);
        let leader = net.elect();
        net.write(leader, 1, "a=1");
        net.ticks(2);
        let slow = SlowNet { net, writing: BTreeMap::new(), sent: Vec::new() };
        (slow, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
    }

    fn record(&mut self, id: u64, turn: Turn<()>, out: Vec<(StoreId, PeerBatch)>) {
        let answers = turn.answers.into_iter();
        self.net.answered.extend(answers.filter_map(|answer| Some(((id, answer.proposal?), answer.applied))));
        self.net.confirmed.extend(turn.confirmed.into_iter().map(|ticket| (id, ticket)));
        for (to, batch) in out {
            for (_, message) in &batch.messages {
                if let PeerMessage::Raft(message) = message {
                    self.sent.push((id, message.get_msg_type()));
                }
            }
            self.net.in_flight.push_back((id, to.0, batch));
        }
    }

    /// Runs an interim turn, or begins a turn. Returns false if the host has nothing that it can do.
    fn turn(&mut self, id: u64) -> bool {
        let now = self.net.clock(id);
        let host = self.net.host(id);
        let mut out = Vec::new();
        let mut send = |to, batch| out.push((to, batch));
        let turn = if host.allows_interim_turns() && host.has_interim_work() {
            host.interim_turn(now, &mut send).unwrap()
        } else if !self.writing.contains_key(&id) && host.has_work() {
            let (turn, begun) = host.begin_turn(now, &mut send).unwrap();
            self.writing.insert(id, begun);
            turn
        } else {
            return false;
        };
        self.record(id, turn, out);
        if !self.writing[&id].has_writes() {
            self.end_write(id);
        }
        true
    }

    fn end_write(&mut self, id: u64) {
        let now = self.net.clock(id);
        let begun = self.writing.remove(&id).unwrap();
        let mut out = Vec::new();
        let turn = self.net.host(id).end_turn(begun, now, &mut |to, batch| out.push((to, batch))).unwrap();
        self.record(id, turn, out);
    }

    /// Runs turns and delivers messages until only log writes are left.
    fn settle(&mut self) {
        loop {
            while (1..=3).any(|id| self.turn(id)) {}
            let accepts =
                |to: &u64| !self.writing.contains_key(to) || self.net.hosts[to].allows_interim_turns();
            let next = self.net.in_flight.iter().position(|(_, to, _)| accepts(to));
            let Some((from, to, batch)) = next.and_then(|at| self.net.in_flight.remove(at)) else { return };
            let now = self.net.clock(to);
            self.net.host(to).receive(StoreId(from), batch, now).unwrap();
        }
    }

    fn sync(&mut self, id: u64) {
        self.end_write(id);
        self.settle();
    }

    fn propose(&mut self, leader: u64, sequence: u64, command: &str) -> (u64, ProposalId) {
        let proposal = self.net.propose(leader, sequence, command);
        self.settle();
        (leader, proposal)
    }

    fn read(&mut self, leader: u64) -> (u64, ReadTicket) {
        let now = self.net.clock(leader);
        let Ok(Grant::Later(ticket)) = self.net.host(leader).read(GROUP, now) else {
            panic!("read without asking")
        };
        self.settle();
        (leader, ticket)
    }

    fn has_sent(&self, id: u64, kind: MessageType) -> bool {
        self.sent.contains(&(id, kind))
    }
}

#[test]
fn read_is_confirmed_while_every_store_is_syncing() {
    let (mut slow, leader, followers) = SlowNet::new(false);
    let write = slow.propose(leader, 2, "a=2");
    assert_eq!(slow.writing.len(), 3);
    let read = slow.read(leader);
    assert!(slow.net.confirmed.contains(&read));
    assert_eq!(slow.net.host(leader).view(GROUP).unwrap().get(b"a").unwrap().unwrap(), "=1");
    assert!(!followers.iter().any(|&id| slow.has_sent(id, MessageType::MsgAppendResponse)));

    slow.sync(leader);
    assert!(!slow.net.answered.contains_key(&write));
    slow.sync(followers[0]);
    assert!(slow.net.answered.contains_key(&write));
}

#[test]
fn entries_that_arrive_during_a_sync_share_the_next_one() {
    let (mut slow, leader, [follower, _]) = SlowNet::new(false);
    let syncs = |slow: &SlowNet| [leader, follower].map(|id| slow.net.hosts[&id].log().syncs());
    let before = syncs(&slow);
    let first = slow.propose(leader, 2, "a=2");
    // These entries exceed the cache of a group's log, which must keep them until they are written.
    let long = format!("a={}", "x".repeat(1 << 20));
    let later = [3, 4, 5].map(|sequence| slow.propose(leader, sequence, &long));
    slow.sync(leader);
    slow.sync(follower);
    assert!(slow.writing.contains_key(&leader), "the first write is answered during the next sync");
    assert!(slow.net.answered.contains_key(&first));
    slow.sync(leader);
    assert!(!later.iter().any(|write| slow.net.answered.contains_key(write)));
    slow.sync(follower);
    assert!(later.iter().all(|write| slow.net.answered.contains_key(write)));
    assert_eq!(syncs(&slow), before.map(|count| count + 2));
}

#[test]
fn lease_is_not_used_while_followers_are_ahead_of_the_leaders_disk() {
    let (mut slow, leader, followers) = SlowNet::new(true);
    slow.read(leader);
    let write = slow.propose(leader, 2, "a=2");
    followers.into_iter().for_each(|id| slow.sync(id));
    // A skipped tick sends heartbeats, from which the followers learn that the entry is committed.
    slow.net.host(leader).skip_tick();
    slow.settle();
    assert_eq!(slow.net.host(followers[0]).local_view(GROUP).unwrap().get(b"a").unwrap().unwrap(), "=2");
    let read = slow.read(leader);
    assert!(!slow.net.confirmed.contains(&read) && !slow.net.answered.contains_key(&write));
    slow.sync(leader);
    assert!(slow.net.confirmed.contains(&read) && slow.net.answered.contains_key(&write));
}

#[test]
fn vote_requested_during_a_sync_waits_for_its_own_sync() {
    let (mut slow, leader, [voter, candidate]) = SlowNet::new(false);
    slow.propose(leader, 2, "a=2");
    slow.sync(leader);
    slow.sync(candidate);
    slow.net.host(leader).transfer_leader(GROUP, StoreId(candidate)).unwrap();
    slow.settle();
    assert!(!slow.has_sent(candidate, MessageType::MsgRequestVote));
    slow.sync(candidate);
    slow.sync(voter);
    assert!(!slow.net.hosts[&voter].allows_interim_turns());
    assert!(!slow.has_sent(voter, MessageType::MsgRequestVoteResponse));
    slow.sync(voter);
    assert!(slow.has_sent(voter, MessageType::MsgRequestVoteResponse));
}
