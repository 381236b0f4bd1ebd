//! Tests in which a follower has the whole log, but its worker is slow to apply it.

use super::*;

/// Stalls `follower`, so that it applies no entries until its jobs are run.
fn stall_follower(net: &mut Net, leader: u64, follower: u64) {
    net.host(follower).use_jobs(100);
    net.write(leader, 2, &format!("a={}", "x".repeat(200)));
    net.ticks(4);
    assert!(net.hosts[&follower].has_entries());
}

fn run_jobs(net: &mut Net, follower: u64) {
    while let Some(job) = net.host(follower).take_jobs().pop() {
        net.host(follower).finish_job(job.run());
        net.settle();
        assert_ne!(net.hosts[&follower].role(GROUP), Role::Removed);
    }
}

#[test]
fn lagging_follower_stays_if_removed_and_added_again() {
    let (mut net, leader, follower) = group_with_leader();
    stall_follower(&mut net, leader, follower);
    let others: Vec<u64> = (1..=3).filter(|&id| id != follower).collect();
    net.want(GROUP, &others, None);
    net.ticks(10);
    assert_eq!(net.hosts[&leader].status(GROUP).unwrap().membership.voters, stores(&others));
    net.write(leader, 3, &format!("b={}", "x".repeat(200)));
    net.want(GROUP, &[1, 2, 3], None);
    net.ticks(40);
    assert_eq!(net.hosts[&leader].status(GROUP).unwrap().membership.voters, stores(&[1, 2, 3]));
    run_jobs(&mut net, follower);
    net.assert_replicas_equal(&[1, 2, 3]);
}

#[test]
fn a_follower_that_is_behind_lets_its_leader_sleep() {
    let (mut net, leader, follower) = group_with_leader();
    stall_follower(&mut net, leader, follower);
    net.ticks(20);
    for _ in 0..100 {
        net.tick();
        assert!(net.hosts[&leader].status(GROUP).unwrap().asleep);
    }
    run_jobs(&mut net, follower);
    assert!(net.hosts[&follower].status(GROUP).unwrap().asleep);
}

#[test]
fn lagging_follower_lets_the_other_follower_win_election() {
    for step in 0..2 {
        let (mut net, leader, _) = group_with_leader();
        let follower = (leader + step) % 3 + 1;
        stall_follower(&mut net, leader, follower);
        net.crash(leader);
        assert_eq!(net.elect(), 6 - leader - follower);
    }
}

/// Makes `followers` fall behind by more entries than a store is allowed to lag.
fn make_followers_lag(net: &mut Net, leader: u64, followers: &[u64]) {
    for &follower in followers {
        net.host(follower).use_jobs(0);
    }
    for sequence in 2..1200 {
        net.write(leader, sequence, "a=2");
    }
    net.ticks(4);
}

#[test]
fn lagging_follower_gets_no_leadership_until_caught_up() {
    let (mut net, leader, follower) = group_with_leader();
    make_followers_lag(&mut net, leader, &[follower]);
    assert!(!net.hosts[&leader].is_ahead_of_all(GROUP), "the other follower keeps up");
    net.want(GROUP, &[1, 2, 3], Some(follower));
    for _ in 0..120 {
        net.tick();
        assert_eq!(net.leader_of(GROUP), Some(leader));
    }
    run_jobs(&mut net, follower);
    net.host(follower).use_jobs(1 << 20);
    net.ticks(220);
    assert_eq!(net.leader_of(GROUP), Some(follower));
}

#[test]
fn leader_detects_that_all_followers_lag() {
    let (mut net, leader, follower) = group_with_leader();
    make_followers_lag(&mut net, leader, &[follower, 6 - leader - follower]);
    assert!(net.hosts[&leader].is_ahead_of_all(GROUP));
    assert!(!net.hosts[&follower].is_ahead_of_all(GROUP));
    run_jobs(&mut net, follower);
    net.ticks(4);
    assert!(!net.hosts[&leader].is_ahead_of_all(GROUP));
}

#[test]
fn bulk_writes_are_throttled_while_all_followers_lag() {
    let (mut net, leader, follower) = group_with_leader();
    make_followers_lag(&mut net, leader, &[follower, 6 - leader - follower]);
    let mut open = 0;
    for _ in 0..100 {
        net.tick();
        assert!(net.hosts[&leader].is_ahead_of_all(GROUP));
        open += u32::from(!net.hosts[&leader].holds_bulk_writes(GROUP));
    }
    assert_eq!(open, 6);
}
