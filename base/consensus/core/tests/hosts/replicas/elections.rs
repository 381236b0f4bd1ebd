//! Tests that stores elect a new leader, and that writes acknowledged by the previous leader survive.

use eggs_consensus_core::Grant;

use super::*;

#[test]
fn acknowledged_write_survives_failover_with_same_reply() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    assert_eq!(net.write(leader, 1, "a=1"), "");
    assert_eq!(net.write(leader, 2, "a=2"), "=1");
    net.crash(leader);
    let next = net.elect();
    assert_ne!(next, leader);
    assert_eq!(net.write(next, 2, "a=2"), "=1", "the first answer again");
    assert_eq!(net.write(next, 3, "a=3"), "=2");
    net.start(leader);
    net.ticks(30);
    net.assert_replicas_equal(&[1, 2, 3]);
}

#[test]
fn partitioned_leader_acknowledges_nothing_and_steps_down() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    let others: Vec<u64> = (1..=3).filter(|&id| id != leader).collect();
    for &other in &others {
        net.cut.extend([(leader, other), (other, leader)]);
    }
    let proposal = net.propose(leader, 1, "a=lost");
    let now = net.clock(leader);
    let Ok(Grant::Later(ticket)) = net.host(leader).read(GROUP, now) else { panic!("read without asking") };
    net.ticks(30);
    assert!(!net.answered.contains_key(&(leader, proposal)));
    assert!(net.dropped.contains(&(leader, proposal)), "it has to say so");
    assert!(net.lost.contains(&(leader, ticket)) && !net.confirmed.contains(&(leader, ticket)));
    let next = net.elect();
    assert!(others.contains(&next));
    assert_eq!(net.write(next, 1, "a=kept"), "");
    net.cut.clear();
    net.ticks(30);
    net.assert_replicas_equal(&[1, 2, 3]);
    let stored = net.hosts[&leader].local_view(GROUP).unwrap().get(b"a").unwrap().unwrap();
    assert_eq!(stored, "=kept");
}

#[test]
fn follower_woken_by_early_vote_request_campaigns_on_time() {
    let groups: Vec<GroupId> = (0..32).map(GroupId).collect();
    let mut net = Net::new(&[1, 2, 3], &groups, false);
    net.ticks(60);
    let led: Vec<GroupId> = groups.into_iter().filter(|&id| net.leader_of(id) == Some(1)).collect();
    assert!(led.len() > 4, "{led:?}");
    assert!(net.hosts.values().all(|host| led.iter().all(|&id| host.status(id).unwrap().asleep)));
    net.crash(1);
    // An idle store may notice the leader's crash three ticks before the other store does.
    for _ in 0..3 {
        net.host(2).tick().unwrap();
        net.turn(2);
        net.settle();
    }
    let mut passed = 0;
    while led.iter().all(|&id| net.leader_of(id).is_none()) {
        net.tick();
        passed += 1;
        // The leader is considered unresponsive after seven ticks.
        assert!(passed <= 7, "it was woken, and does not know what for");
    }
}

/// A round trip takes 0.6 s, as it would between heavily overloaded hosts.
#[test]
fn slow_stores_elect_a_leader_too() {
    const WAY_TICKS: usize = 2;
    for preferred in [None, Some(1), Some(2), Some(3)] {
        let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
        net.want(GROUP, &[1, 2, 3], preferred);
        let mut on_the_way = VecDeque::new();
        let mut ticks = 0;
        while net.leader_of(GROUP).is_none() {
            ticks += 1;
            assert!(ticks <= 100, "no leader within 10 s; {preferred:?} should lead");
            net.now += TICK.as_nanos() as u64;
            for id in 1..=3 {
                net.host(id).tick().unwrap();
                net.turn(id);
                while net.hosts[&id].has_work() {
                    net.turn(id);
                }
            }
            on_the_way.push_back(std::mem::take(&mut net.in_flight));
            let has_come = if on_the_way.len() > WAY_TICKS { on_the_way.pop_front() } else { None };
            for (from, to, batch) in has_come.into_iter().flatten() {
                let now = net.clock(to);
                net.host(to).receive(StoreId(from), batch, now).unwrap();
            }
        }
    }
}

#[test]
fn host_with_skewed_clock_does_not_lead() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    net.skew.insert(leader, 3_000_000_000);
    net.write(leader, 1, "a=1");
    net.ticks(150);
    let next = net.leader_of(GROUP).unwrap();
    assert_ne!(next, leader);
    let offset = net.hosts[&leader].clock_offset();
    assert!((2_900_000_000..3_100_000_000).contains(&offset), "{offset}");
    let others = net.hosts.iter().filter(|&(&id, _)| id != leader);
    assert!(others.clone().all(|(_, host)| host.clock_offset().abs() < 100_000_000));
}

/// The link between the leader and one follower is cut, in one direction or in both. Whichever of the three
/// stores is preferred, the group settles on one leader and keeps it, whether idle or busy, and that leader
/// never rejects a write because of a leadership transfer.
#[test]
fn partial_partition_does_not_make_leadership_flap() {
    for (cut, preferred) in [&[(1, 2)][..], &[(2, 1)], &[(1, 2), (2, 1)]]
        .into_iter()
        .flat_map(|cut| [1, 2, 3].map(|id| (cut, id)))
    {
        let (mut net, ..) = group_with_leader();
        net.want(GROUP, &[1, 2, 3], Some(1));
        net.ticks(50);
        net.cut.extend(cut);
        net.ticks(30);
        net.want(GROUP, &[1, 2, 3], Some(preferred));
        net.ticks(150);
        let leader = net.elect();
        let term = |net: &Net| net.hosts[&3].status(GROUP).unwrap().term;
        let before = term(&net);
        net.ticks(300);
        for sequence in 2..150 {
            assert_eq!((net.leader_of(GROUP), term(&net)), (Some(leader), before), "{cut:?}, {preferred}");
            net.write(leader, sequence, "a=2");
            net.tick();
        }
        net.cut.clear();
        net.ticks(150);
        assert_eq!(net.leader_of(GROUP), Some(preferred), "{cut:?}");
        net.assert_replicas_equal(&[1, 2, 3]);
    }
}
