//! Tests that a group's state is deleted and replaced in steps, and that a host can be killed after any step.
//! [`Net::turn`] checks the size of each step (CO-14).

use eggs_consensus_core::{GroupCommit, StateStore as _};
use eggs_machine::Batch;

use super::*;

/// Number of rows in the test group, which is more than one turn may delete or store.
const ROWS: u64 = 150;

/// Runs `story` with the leader and a follower of a populated group: first without interruption, and then
/// once per step, killing the host after that step.
fn with_a_kill_after_each_step(story: impl Fn(&mut Net, u64, u64)) {
    let run = |kill_at| {
        let (mut net, leader, follower) = group_with_leader();
        for n in 2..ROWS {
            net.propose(leader, n, &format!("k{n}=old"));
        }
        net.ticks(3);
        net.kill_at = kill_at;
        story(&mut net, leader, follower);
        net.steps
    };
    let steps = run(None);
    assert!(steps > 10, "{steps} steps");
    for step in 1..=steps {
        println!("killed after step {step}");
        run(Some(step));
    }
}

#[test]
fn lagging_follower_is_restored_from_a_snapshot() {
    with_a_kill_after_each_step(|net, leader, follower| {
        net.crash(follower);
        net.write(leader, ROWS, "k2=new");
        net.host(leader).request_snapshot(GROUP);
        net.settle();
        net.start(follower);
        net.ticks(40);
        net.assert_replicas_equal(&[1, 2, 3]);
    });
}

#[test]
fn removed_replica_leaves_no_rows_and_can_rejoin() {
    with_a_kill_after_each_step(|net, _, follower| {
        let others: Vec<u64> = (1..=3).filter(|&id| id != follower).collect();
        net.want(GROUP, &others, None);
        net.ticks(40);
        assert_eq!(net.hosts[&follower].role(GROUP), Role::Removed);
        assert_eq!(rows(net.hosts[&follower].state().table(GROUP)), []);
        net.want(GROUP, &[1, 2, 3], None);
        net.ticks(40);
        net.assert_replicas_equal(&[1, 2, 3]);
    });
}

#[test]
fn a_state_that_differs_from_the_leaders_is_rebuilt() {
    for has_snapshot in [false, true] {
        with_a_kill_after_each_step(|net, leader, follower| {
            if has_snapshot {
                net.host(follower).request_snapshot(GROUP);
                net.settle();
            }
            // Add a stray row and update the local hash to match, so that only a comparison with the leader's
            // hash reveals it.
            net.crash(follower);
            let (_, state, _) = net.stores.get_mut(&follower).unwrap();
            let mut applied = state.applied(GROUP).unwrap().unwrap();
            applied.hash.insert(b"stray", b"row");
            let batch = Batch { changes: vec![("stray".into(), Some("row".into()))] };
            state.commit(vec![GroupCommit { group: GROUP, batch, applied }]).unwrap();
            net.start(follower);
            net.write(leader, ROWS, "k2=new");
            net.ticks(60);
            net.assert_replicas_equal(&[1, 2, 3]);
        });
    }
}
