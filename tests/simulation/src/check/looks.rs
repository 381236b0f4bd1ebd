//! Checks that the collector revisits directories in time. After long idle periods, everything that can be
//! collected must be in directories that are due, so that a scan of all directories finds nothing more.

use std::rc::Rc;

use eggs_proto::limits::POLICY_DELAY;

use crate::bug::Bug;
use crate::client::collecting::finish;
use crate::violation::{Check, Violation};
use crate::world::World;

/// The check takes several seconds of real time, so it runs in only one of every `ONE_IN` runs.
const ONE_IN: u64 = 3;
/// An idle period long enough for all policies of the run to take effect and for all postponed work to become
/// due.
const SILENCE: u64 = POLICY_DELAY.as_nanos() as u64 * 9 / 8;
/// The maximum number of idle periods. A name is collected after the older names of its inode, possibly one
/// idle period later.
const SILENCES_MAX: usize = 20;

/// Runs the check. The janitor must have finished its work first, because users' changes make it scan all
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

/// Collects in the directories that are due, or in all directories. Returns the number of removed entries.
fn collect(world: &mut World, all: bool) -> Result<u64, Violation> {
    let common = Rc::clone(&world.common);
    let gone = world.run_task(async move |port| finish(port, common, all).await)?;
    gone.ok_or_else(|| Check::Looks.violated("collection does not come to an end"))
}
