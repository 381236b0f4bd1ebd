//! Tests that idle groups sleep: they send only heartbeats, and wake up when their leader fails.

use eggs_consensus_core::eraftpb::MessageType;
use eggs_consensus_core::{PeerMessage, eraftpb};

use super::*;

/// Advances time as an idle shell does: all ticks but the last are skipped in one step, and each store counts
/// its own ticks.
#[test]
fn idle_stores_wake_only_for_heartbeats() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.ticks(40);
    // Maps each store to the number of ticks between its wake-ups and the number of ticks left until the next
    // wake-up.
    let mut due: BTreeMap<u64, (u64, u64)> = (1..=3).map(|id| (id, (1, 1))).collect();
    let mut step = |net: &mut Net| {
        net.now += TICK.as_nanos() as u64;
        for (&id, (ticks, left)) in &mut due {
            *left -= 1;
            if *left > 0 {
                continue;
            }
            if net.hosts.contains_key(&id) {
                net.host(id).pass(*ticks - 1);
                net.host(id).tick().unwrap();
                net.turn(id);
                *ticks = net.hosts[&id].rest_ticks();
            }
            *left = *ticks;
        }
        net.settle();
    };
    let before = net.sent;
    let mut slept = 0;
    for _ in 0..300 {
        step(&mut net);
        slept += net.hosts.values().filter(|host| host.rest_ticks() > 1).count();
        assert!(net.hosts.values().all(|host| host.status(GROUP).unwrap().asleep));
    }
    assert_eq!(net.leader_of(GROUP), Some(leader));
    assert!(slept > 800, "{slept} of 900");
    // Each store sends to the two other stores every three ticks. This pattern is interrupted once every ten
    // seconds.
    assert!((600..=640).contains(&(net.sent - before)), "{}", net.sent - before);
    net.crash(leader);
    let mut passed = 0;
    while net.leader_of(GROUP).is_none() {
        step(&mut net);
        passed += 1;
        assert!(passed <= 25, "nobody notices");
    }
    assert!(passed >= 4, "a store is not silent after {passed} ticks");
}

/// Checks invariant CS-5.
#[test]
fn store_with_skipped_ticks_still_sends_heartbeats() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.ticks(40);
    for _ in 0..40 {
        net.now += TICK.as_nanos() as u64;
        for id in 1..=3 {
            if id == leader {
                net.host(id).skip_tick();
            } else {
                net.host(id).tick().unwrap();
            }
            net.turn(id);
        }
        net.settle();
        assert!(net.hosts.values().all(|host| host.status(GROUP).unwrap().asleep));
    }
}

/// All replicas are asleep, so unless the deposed leader wakes up, none of them would notice that the group
/// has no leader.
#[test]
fn sleeping_leader_wakes_when_deposed() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.ticks(40);
    assert!(net.hosts.values().all(|host| host.status(GROUP).unwrap().asleep));
    let other = leader % 3 + 1;
    while net.in_flight.is_empty() {
        net.host(other).tick().unwrap();
        net.turn(other);
    }
    // Inject a late acknowledgement that carries a later term.
    let term = net.hosts[&leader].status(GROUP).unwrap().term + 1;
    let mut late = eraftpb::Message { from: other, to: leader, term, ..eraftpb::Message::default() };
    late.set_msg_type(MessageType::MsgAppendResponse);
    let mail = net.in_flight.iter_mut().find(|mail| mail.1 == leader).unwrap();
    mail.2.messages.push((GROUP, PeerMessage::Raft(late)));
    net.settle();
    assert_eq!(net.leader_of(GROUP), None);
    net.elect();
}

#[test]
fn many_idle_groups_send_only_heartbeats() {
    let groups: Vec<GroupId> = (0..256).map(GroupId).collect();
    let mut net = Net::new(&[1, 2, 3], &groups, false);
    net.settle();
    net.ticks(60);
    assert!(groups.iter().all(|&group| net.leader_of(group).is_some()));
    let asleep = |net: &Net| {
        let of =
            |host: &TestReplicas| groups.iter().filter(|&&group| host.status(group).unwrap().asleep).count();
        net.hosts.values().map(of).sum::<usize>()
    };
    assert_eq!(asleep(&net), 3 * 256);
    let syncs: u64 = net.hosts.values().map(|host| host.log().syncs()).sum();
    net.sent = 0;
    net.ticks(100);
    assert_eq!(net.hosts.values().map(|host| host.log().syncs()).sum::<u64>(), syncs, "rest syncs nothing");
    // Each of the three stores sends to the two other stores on every third tick.
    assert!(net.sent <= 6 * 35, "{} batches in 100 ticks", net.sent);
    // Crash a store that leads some groups. All of these groups must have a new leader within the election
    // time limit.
    let dead = net.leader_of(groups[0]).unwrap();
    net.crash(dead);
    net.ticks(20);
    assert!(groups.iter().all(|&group| net.leader_of(group).is_some()));
    net.ticks(40);
    assert_eq!(asleep(&net), 2 * 256, "and sleeps without the dead");
    net.start(dead);
    net.ticks(60);
    assert_eq!(asleep(&net), 3 * 256);
}

#[test]
fn a_restarted_leader_of_a_sleeping_group_is_noticed() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.ticks(40);
    net.crash(leader);
    net.start(leader);
    net.ticks(25);
    let next = net.leader_of(GROUP).expect("a leader");
    net.write(next, 1, "a=1");
    net.ticks(5);
    net.assert_replicas_equal(&[1, 2, 3]);
}

#[test]
fn damaged_state_is_found_when_the_group_goes_to_sleep() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.write(leader, 1, "a=1");
    let follower = (1..=3).find(|&id| id != leader).unwrap();
    // This damages a row but not the stored hash, so the restart finds it and rebuilds the state.
    net.ticks(2);
    net.host(follower).state_mut().damage(GROUP);
    net.crash(follower);
    net.start(follower);
    net.ticks(40);
    net.assert_replicas_equal(&[1, 2, 3]);
}
