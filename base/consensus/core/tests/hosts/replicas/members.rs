//! Tests of adding and removing members, and of recovering a group from its last surviving replica.

use eggs_consensus_core::eraftpb::MessageType;
use eggs_consensus_core::{
    Fate, LogStore as _, PeerMessage, StateStore as _, Survivor, eraftpb, go_on_alone,
};

use super::*;

#[test]
fn store_joins_by_snapshot_and_another_is_removed() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    let value = "v".repeat(400_000);
    for n in 1..=5 {
        net.write(leader, n, &format!("k{n}={value}"));
    }
    net.start(4);
    let gone = (1..=3).find(|&id| id != leader).unwrap();
    let mut voters: Vec<u64> = (1..=4).filter(|&id| id != gone).collect();
    net.want(GROUP, &voters, None);
    net.ticks(40);
    let status = net.hosts[&leader].status(GROUP).unwrap();
    assert_eq!(status.membership.voters, stores(&voters));
    assert_eq!(net.hosts[&gone].role(GROUP), Role::Removed);
    net.assert_replicas_equal(&voters);
    // Add the removed store again. Only its votes remain from its first membership.
    voters = vec![1, 2, 3, 4];
    net.want(GROUP, &voters, None);
    net.ticks(40);
    net.write(leader, 6, "k6=6");
    net.ticks(5);
    net.assert_replicas_equal(&voters);
    for id in voters {
        net.crash(id);
        net.start(id);
    }
    net.elect();
    net.ticks(10);
    net.assert_replicas_equal(&[1, 2, 3, 4]);
}

#[test]
fn an_empty_disk_is_a_new_store_and_the_dead_one_is_replaced() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.write(leader, 1, "a=1");
    let dead = (1..=3).find(|&id| id != leader).unwrap();
    net.crash(dead);
    net.stores.remove(&dead);
    net.ticks(10);
    net.start(9);
    let voters: Vec<u64> = (1..=3).filter(|&id| id != dead).chain([9]).collect();
    net.want(GROUP, &voters, Some(9));
    net.ticks(80);
    assert_eq!(net.leader_of(GROUP), Some(9), "preferred");
    assert_eq!(net.hosts[&9].status(GROUP).unwrap().membership.voters, stores(&voters));
    net.assert_replicas_equal(&voters);
}

#[test]
fn leader_transfers_leadership_before_it_is_removed() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.write(leader, 1, "a=1");
    let voters: Vec<u64> = (1..=3).filter(|&id| id != leader).collect();
    net.want(GROUP, &voters, None);
    net.ticks(60);
    let next = net.leader_of(GROUP).unwrap();
    assert_ne!(next, leader);
    assert_eq!(net.hosts[&leader].role(GROUP), Role::Removed);
    assert_eq!(net.write(next, 2, "a=2"), "=1");
}

/// A leader that does not yet know that a follower has the snapshot still sends it the entries that follow
/// the snapshot. The snapshot and the entries may then reach the follower's log in the same turn.
#[test]
fn snapshot_and_following_entries_are_accepted_in_one_turn() {
    let (mut net, leader, other) = group_with_leader();
    net.crash(other);
    net.write(leader, 2, "a=2");
    net.host(leader).request_snapshot(GROUP);
    net.settle();
    let before = net.hosts[&leader].status(GROUP).unwrap();
    assert_eq!(before.snapshot_index, before.applied_index);
    net.start(other);
    // Run until the follower's state has been restored from the snapshot. Raft continues from there in the
    // next turn.
    let restored = |net: &Net| {
        let host = &net.hosts[&other];
        let state = host.state().applied(GROUP).unwrap().map_or(0, |applied| applied.index);
        state == before.snapshot_index && host.status(GROUP).unwrap().applied_index < state
    };
    while !restored(&net) {
        let busy = net.hosts.keys().copied().find(|id| net.hosts[id].has_work());
        if let Some(id) = busy {
            net.turn(id);
        } else if let Some((from, to, batch)) = net.in_flight.pop_front() {
            let now = net.clock(to);
            net.host(to).receive(StoreId(from), batch, now).unwrap();
        } else {
            net.now += TICK.as_nanos() as u64;
            for host in net.hosts.values_mut() {
                host.tick().unwrap();
            }
        }
    }
    net.propose(leader, 3, "a=3");
    net.turn(leader);
    let next = before.snapshot_index + 1;
    let entries = net.hosts[&leader].log().entries(GROUP, next, next + 1, u64::MAX).unwrap();
    let mut append = eraftpb::Message {
        from: leader,
        to: other,
        term: before.term,
        log_term: before.term,
        index: before.snapshot_index,
        commit: next,
        entries: entries.into(),
        ..eraftpb::Message::default()
    };
    append.set_msg_type(MessageType::MsgAppend);
    let messages = vec![(GROUP, PeerMessage::Raft(append))];
    let now = net.clock(other);
    let heartbeat = net.in_flight.iter().rev().find(|mail| mail.0 == leader).map(|mail| mail.2.heartbeat);
    let batch = PeerBatch { heartbeat: heartbeat.unwrap_or_default(), messages };
    net.host(other).receive(StoreId(leader), batch, now).unwrap();
    net.turn(other);
    assert_eq!(net.hosts[&other].log().ends(GROUP).unwrap().1, next);
    assert_eq!(net.hosts[&other].status(GROUP).unwrap().applied_index, next);
    net.ticks(30);
    net.assert_replicas_equal(&[1, 2, 3]);
}

#[test]
fn replica_awaiting_its_first_snapshot_does_not_vote() {
    let mut net = Net::new(&[9], &[], false);
    let now = net.clock(9);
    let mut said = Vec::new();
    for (from, kind, term) in [(1, MessageType::MsgHeartbeat, 5), (2, MessageType::MsgRequestVote, 7)] {
        let mut message = eraftpb::Message { from, to: 9, term, ..eraftpb::Message::default() };
        message.set_msg_type(kind);
        let messages = vec![(GROUP, PeerMessage::Raft(message))];
        net.host(9).receive(StoreId(from), PeerBatch { messages, ..PeerBatch::default() }, now).unwrap();
        net.host(9).turn(now, &mut |to, batch| said.push((to, batch))).unwrap();
    }
    let answers = said.iter().flat_map(|(to, batch)| batch.messages.iter().map(move |message| (to, message)));
    let to: Vec<_> = answers.map(|(to, _)| to.0).collect();
    assert!(to.contains(&1), "it follows who leads");
    assert!(!to.contains(&2), "it may have known more once than who asks");
}

#[test]
fn initial_voter_offline_at_group_creation_catches_up() {
    let mut net = Net::new(&[], &[], false);
    for id in [1, 2] {
        net.start(id);
        net.host(id).found(&[(GROUP, stores(&[1, 2, 3]))]).unwrap();
    }
    let leader = net.elect();
    net.write(leader, 1, "a=1");
    net.ticks(60);
    assert!(net.hosts.values().all(|host| host.status(GROUP).unwrap().asleep), "without the third");
    net.start(3);
    net.ticks(30);
    net.assert_replicas_equal(&[1, 2, 3]);
}

impl Net {
    /// Reads the group's survivor information from the log of the stopped store `id`.
    fn survivor(&self, id: u64) -> Survivor {
        let (log, _, snapshots) = &self.stores[&id];
        Survivor::read(log, snapshots, GROUP).unwrap().unwrap()
    }
}

/// Two of three stores are permanently lost. The survivor may or may not be the leader, and may or may not
/// have a snapshot.
#[test]
fn last_replica_recovers_alone_and_gains_new_members() {
    for (left, snapshot) in [(1, false), (2, true), (3, false), (1, true)] {
        let mut net = Net::new(&[1, 2, 3, 4, 5], &[], false);
        for id in 1..4 {
            net.host(id).found(&[(GROUP, stores(&[1, 2, 3]))]).unwrap();
        }
        let leader = net.elect();
        net.write(leader, 1, "a=1");
        if snapshot {
            net.host(left).request_snapshot(GROUP);
        }
        net.write(leader, 2, "b=2");
        let lost: Vec<u64> = (1..4).filter(|&id| id != left).collect();
        net.crash(left);
        // Only the two stores that will be lost get this write, so the survivor cannot recover it.
        let next = net.elect();
        net.write(next, 3, "a=theirs");
        let gone: BTreeSet<StoreId> = lost.iter().copied().map(StoreId).collect();
        for &id in &lost {
            net.crash(id);
            net.stores.remove(&id);
        }
        let survivor = net.survivor(left);
        let me = StoreId(left);
        assert_eq!(survivor.fate(me, &BTreeSet::from([StoreId(lost[0])])), Fate::Lives);
        assert_eq!(survivor.fate(me, &gone), Fate::Alone);
        assert_eq!(survivor.fate(StoreId(9), &gone), Fate::NoVote);
        let (log, ..) = &net.stores[&left];
        let first = |_| Some(Bytes::from_static(b"first=yes"));
        go_on_alone(log, me, &[survivor], &gone, first).unwrap();
        let again = net.survivor(left);
        assert_eq!((&again.membership.voters[..], again.fate(me, &gone)), (&[me][..], Fate::Lives));
        net.start(left);
        assert_eq!(net.elect(), left);
        assert_eq!(net.hosts[&left].local_view(GROUP).unwrap().get(b"first").unwrap().unwrap(), "=yes");
        assert_eq!(net.write(left, 2, "b=2"), "", "answered as it was");
        assert_eq!(net.write(left, 3, "a=3"), "=1");
        net.want(GROUP, &[left, 4, 5], None);
        net.ticks(50);
        assert_eq!(net.hosts[&left].status(GROUP).unwrap().membership.voters, stores(&[left, 4, 5]));
        net.assert_replicas_equal(&[left, 4, 5]);
        net.crash(left);
        let next = net.elect();
        assert_eq!(net.write(next, 4, "a=4"), "=3");
    }
}
