//! A follower has the whole log, and its worker takes long to apply it.

use super::*;

/// From now on, `follower` applies nothing until its jobs are run.
fn hold_up(net: &mut Net, leader: u64, follower: u64) {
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
fn a_follower_that_is_behind_stays_if_it_was_removed_and_added_again() {
    let (mut net, leader, follower) = led();
    hold_up(&mut net, leader, follower);
    let others: Vec<u64> = (1..=3).filter(|&id| id != follower).collect();
    net.want(GROUP, &others, None);
    net.ticks(10);
    assert_eq!(net.hosts[&leader].status(GROUP).unwrap().membership.voters, stores(&others));
    net.write(leader, 3, &format!("b={}", "x".repeat(200)));
    net.want(GROUP, &[1, 2, 3], None);
    net.ticks(40);
    assert_eq!(net.hosts[&leader].status(GROUP).unwrap().membership.voters, stores(&[1, 2, 3]));
    run_jobs(&mut net, follower);
    net.same_everywhere(&[1, 2, 3]);
}

#[test]
fn a_follower_that_is_behind_lets_its_leader_sleep() {
    let (mut net, leader, follower) = led();
    hold_up(&mut net, leader, follower);
    net.ticks(20);
    for _ in 0..100 {
        net.tick();
        assert!(net.hosts[&leader].status(GROUP).unwrap().asleep);
    }
    run_jobs(&mut net, follower);
    assert!(net.hosts[&follower].status(GROUP).unwrap().asleep);
}

#[test]
fn a_follower_that_is_behind_leaves_the_election_to_the_other() {
    for step in 0..2 {
        let (mut net, leader, _) = led();
        let follower = (leader + step) % 3 + 1;
        hold_up(&mut net, leader, follower);
        net.crash(leader);
        assert_eq!(net.elect(), 6 - leader - follower);
    }
}
