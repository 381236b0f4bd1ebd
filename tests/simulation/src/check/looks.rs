//! The collector looks again in time: after long silences the directories that are due have everything that
//! can go. A look at all directories finds nothing more.

use std::rc::Rc;

use eggs_proto::limits::POLICY_DELAY;

use crate::bug::Bug;
use crate::client::collecting::finish;
use crate::violation::{Check, Violation};
use crate::world::World;

/// A check takes some seconds of a machine, so only one run in so many has it.
const ONE_IN: u64 = 3;
/// After a silence, all policies of the run are in force, and nothing that was postponed waits any longer.
const SILENCE: u64 = POLICY_DELAY.as_nanos() as u64 * 9 / 8;
/// A name goes after the older ones of its inode, perhaps a silence later.
const SILENCES_MAX: usize = 20;

/// To be asked of a world that was worked off, since people's changes make the janitor look at all
/// directories.
pub(crate) fn check(world: &mut World) -> Result<(), Violation> {
    if !world.seed.is_multiple_of(ONE_IN) && world.cluster.bug != Some(Bug::LateLooks) {
        return Ok(());
    }
    for _ in 0..SILENCES_MAX {
        world.kernel.jump(SILENCE);
        if collect(world, false)? == 0 {
            return match collect(world, true)? {
                0 => Ok(()),
                missed => Err(Check::Looks
                    .violated(format!("{missed} entries can go, and no look at their directories is due"))),
            };
        }
    }
    Err(Check::Looks.violated("there is always something more to collect"))
}

/// Collects in the directories that are due, or in all of them. Returns how many entries went.
fn collect(world: &mut World, all: bool) -> Result<u64, Violation> {
    let common = Rc::clone(&world.common);
    let gone = world.run_task(async move |port| finish(port, common, all).await)?;
    gone.ok_or_else(|| Check::Looks.violated("collection does not come to an end"))
}
