//! Checks that an idle cluster sends only liveness messages, and that a sleeping group wakes on a request
//! even if its leader is dead.

use std::cell::Cell;
use std::rc::Rc;

use eggs_proto::{ShardId, pb};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::client::calls::Calls;
use crate::kernel::{MILLISECOND, SECOND};
use crate::violation::{Check, Violation};
use crate::world::World;

/// The time by which every group must be asleep, even if the planner still had rebalancing to do.
const ASLEEP_AFTER_MAX: u64 = 120 * SECOND;
/// The period for which no Raft message may be sent.
const SILENCE: u64 = 10 * SECOND;
/// The longest time that a group may take to wake. A client's first call to the dead leader is lost (1 s).
/// The death is noticed within an election timeout (0.6 s) if it was not noticed earlier. An election takes
/// up to two timeouts (1.2 s), and one election may fail.
pub(crate) const WAKE_MAX: u64 = 5 * SECOND;

pub(crate) fn check(world: &mut World) -> Result<(), Violation> {
    let begun = world.kernel.now;
    loop {
        let before = world.kernel.oracle.messages;
        world.run_for(SILENCE)?;
        let said = world.kernel.oracle.messages - before;
        if said == 0 {
            break;
        }
        if world.kernel.now - begun > ASLEEP_AFTER_MAX {
            let awake = world.awake();
            return Err(Check::Rest
                .violated(format!("the cluster is at rest, and its stores said {said} things: {awake:?}")));
        }
    }
    if world.cluster.replicas >= 3 {
        world.report.wake_ms = wake(world)? / MILLISECOND;
    }
    Ok(())
}

/// Returns how long a group takes to answer after its leader has died while the group was asleep.
fn wake(world: &mut World) -> Result<u64, Violation> {
    // The simulated operators may have left some groups with fewer than three voters.
    let three = |shard: &ShardId| {
        world.leading((*shard).into()).is_some_and(|(_, status)| status.membership.voters.len() >= 3)
    };
    let shards: Vec<ShardId> = world.cluster.shards().filter(three).collect();
    let Some(&shard) = shards.choose(&mut world.kernel.rng) else { return Ok(0) };
    let Some((leader, _)) = world.leading(shard.into()) else {
        return Err(Check::Rest.violated(format!("{shard} is not led")));
    };
    let died_before = world.kernel.rng.random_range(0..3) * 700 * MILLISECOND;
    // Let the client fetch the cluster map before the leader crashes.
    let gate = Rc::new(Cell::new(false));
    let open = Rc::clone(&gate);
    let asking = world.begin_task(async move |port| {
        let calls = Calls::join(port).await;
        while !open.get() {
            calls.port.sleep(10 * MILLISECOND).await;
        }
        let asked = calls.port.now();
        let until = calls.port.now() + 60 * SECOND;
        let stat = pb::shard_request::Op::Stat(pb::Stat { inode: u64::from(shard.0) << 53, at: 0 });
        calls.read(shard, stat, until).await.is_ok().then(|| calls.port.now() - asked)
    })?;
    world.run_for(2 * SECOND)?;
    world.crash(leader);
    world.run_for(died_before)?;
    gate.set(true);
    let took = world.end_task(&asking)?;
    world.start(leader)?;
    match took {
        Some(took) if took <= WAKE_MAX => Ok(took),
        Some(took) => Err(Check::Rest.violated(format!(
            "shard {shard} slept when its leader died, and took {} ms to answer",
            took / MILLISECOND
        ))),
        None => {
            Err(Check::Rest
                .violated(format!("shard {shard} slept when its leader died, and does not answer")))
        }
    }
}
