//! Tests of reads that use a lease or are confirmed by the other stores, and of replies that are sent before
//! the next log write.

use eggs_consensus_core::Grant;

use super::*;

/// Committed entries are acknowledged, and can be read, before newer entries are even written to the log.
#[test]
fn committed_entries_are_acknowledged_before_newer_ones_are_written_to_the_log() {
    let (mut net, leader, follower) = group_with_leader();
    let first = net.propose(leader, 2, "a=2");
    net.turn(leader);
    while let Some((from, to, batch)) = net.in_flight.pop_front() {
        let now = net.clock(to);
        net.host(to).receive(StoreId(from), batch, now).unwrap();
        if to == follower {
            net.turn(follower);
        }
    }
    // The follower's acknowledgement has arrived. Make the next log write fail.
    let second = net.propose(leader, 3, "a=3");
    net.hosts[&leader].log().fail_next("input/output error");
    let now = net.clock(leader);
    let (turn, begun) = net.host(leader).begin_turn(now, &mut |_, _| {}).unwrap();
    let answered: Vec<_> = turn.answers.iter().filter_map(|answer| answer.proposal).collect();
    assert_eq!(answered, [first]);
    assert!(matches!(net.host(leader).read(GROUP, now), Ok(Grant::Later(_))));
    assert_eq!(net.host(leader).local_view(GROUP).unwrap().get(b"a").unwrap().unwrap(), "=2");
    assert!(net.host(leader).end_turn(begun, now, &mut |_, _| {}).is_err());
    assert!(!net.answered.contains_key(&(leader, second)));
}

#[test]
fn reads_are_confirmed_by_followers() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], false);
    let leader = net.elect();
    let now = net.clock(leader);
    let Ok(Grant::Later(ticket)) = net.host(leader).read(GROUP, now) else { panic!("read without asking") };
    net.settle();
    assert!(net.confirmed.contains(&(leader, ticket)));
    // Reads are also confirmed while all replicas are asleep.
    net.ticks(40);
    assert!(net.hosts.values().all(|host| host.status(GROUP).unwrap().asleep));
    let now = net.clock(leader);
    let Ok(Grant::Later(ticket)) = net.host(leader).read(GROUP, now) else { panic!("read without asking") };
    net.settle();
    assert!(net.confirmed.contains(&(leader, ticket)));
}

#[test]
fn lease_expires_before_another_store_can_lead() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], true);
    let leader = net.elect();
    let now = net.clock(leader);
    assert!(matches!(net.host(leader).read(GROUP, now), Ok(Grant::Later(_))));
    net.settle();
    let now = net.clock(leader);
    assert_eq!(net.host(leader).read(GROUP, now), Ok(Grant::Now));
    for other in (1..=3).filter(|&id| id != leader) {
        net.cut.extend([(leader, other), (other, leader)]);
    }
    for _ in 0..40 {
        net.tick();
        let now = net.clock(leader);
        let reads = net.host(leader).read(GROUP, now) == Ok(Grant::Now);
        let other = net
            .hosts
            .iter()
            .any(|(&id, host)| id != leader && matches!(host.role(GROUP), Role::Leader { .. }));
        assert!(!(reads && other), "two can be read");
    }
    let now = net.clock(leader);
    assert_ne!(net.host(leader).read(GROUP, now), Ok(Grant::Now));
}

/// A restarted store may have promised a leader not to elect another one, and does not remember that promise.
#[test]
fn restarted_store_does_not_campaign_until_lease_expires() {
    let mut net = Net::new(&[1, 2, 3], &[GROUP], true);
    let leader = net.elect();
    net.write(leader, 1, "a=1");
    let restarted = leader % 3 + 1;
    let deaf = (leader + 1) % 3 + 1;
    // Cut `deaf` off from the leader for long enough that it would vote for any candidate.
    net.cut.extend([(leader, deaf), (deaf, leader)]);
    net.ticks(20);
    assert_eq!(net.leader_of(GROUP), Some(leader));
    let now = net.clock(leader);
    let _ = net.host(leader).read(GROUP, now);
    net.settle();
    net.crash(restarted);
    net.start(restarted);
    net.cut.extend([(leader, restarted), (restarted, leader)]);
    let wanted = Wanted {
        voters: stores(&[1, 2, 3]),
        preferred: Some(StoreId(restarted)),
        known: eggs_consensus_core::Membership::default(),
    };
    net.host(restarted).want(GROUP, wanted).unwrap();
    let now = net.clock(leader);
    assert_eq!(net.host(leader).read(GROUP, now), Ok(Grant::Now), "it has a lease");
    let leads = |net: &Net, id: u64| matches!(net.hosts[&id].role(GROUP), Role::Leader { .. });
    for _ in 0..20 {
        net.tick();
        let now = net.clock(leader);
        let reads = net.host(leader).read(GROUP, now) == Ok(Grant::Now);
        assert!(!(reads && (leads(&net, restarted) || leads(&net, deaf))), "two can be read");
    }
    assert!(leads(&net, restarted) || leads(&net, deaf), "afterwards it does");
}
