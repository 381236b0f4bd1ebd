//! Checks that, while a host with disks is frozen, a writer waits briefly for it on one span and not at all
//! on later spans. Blocks are not moved away from a host whose disks are merely busy (CL-20).

use eggs_proto::{InodeId, pb};
use rand::seq::IndexedRandom;

use crate::client::calls::Calls;
use crate::client::files::{BLOCK_TIMEOUT, FileError, policies};
use crate::history::contents;
use crate::kernel::{MILLISECOND, SECOND};
use crate::violation::{Check, Violation};
use crate::world::{Node, World};

/// A file size that gives one span of six blocks.
const SIZE: u32 = 10_000;
const FILES: usize = 5;
/// How long the host is slow or frozen. This is longer than writing the files takes.
const FAULT_DURATION: u64 = 12 * SECOND;
/// One second to detect that the host is unresponsive, plus the latency of the slowest shard and the slowest
/// disk.
const FIRST_WAIT_MAX: u64 = 2 * SECOND;
const _: () = assert!(FIRST_WAIT_MAX < BLOCK_TIMEOUT);
/// The latency of the slowest disk that is not busy.
const USUAL_WAIT_MAX: u64 = 500 * MILLISECOND;
/// The time within which a recovered host must receive blocks again.
const RETURN_MAX: u64 = 3 * SECOND;

pub(crate) fn check(world: &mut World) -> Result<(), Violation> {
    let hosts = world.select(|node| matches!(node, Node::Blocks(_)));
    let Some(&host) = hosts.choose(&mut world.kernel.rng) else {
        return Ok(());
    };

    world.kernel.slow_disks.insert(host, world.kernel.now + FAULT_DURATION);
    let waits = write_files(world, 0)?;
    world.kernel.slow_disks.remove(&host);
    if waits.iter().any(|&(_, has_moved)| has_moved) {
        return Err(
            Check::LateBlocks.violated(format!("blocks were moved while the disks of {host} were only busy"))
        );
    }

    let thaw = world.kernel.now + FAULT_DURATION;
    world.paused.insert(host, thaw);
    let waits = write_files(world, thaw)?;
    let long: Vec<u64> = waits.iter().map(|&(took, _)| took).filter(|&took| took > USUAL_WAIT_MAX).collect();
    if long.len() > 1 || long.iter().any(|&took| took > FIRST_WAIT_MAX) {
        return Err(Check::LateBlocks
            .violated(format!("while {host} was frozen, spans have waited {long:?} ns for their blocks")));
    }
    Ok(())
}

/// Writes files with a new client and returns its [`Calls::waits`]. Fails if a host still counts as
/// unresponsive shortly after `thaw`.
fn write_files(world: &mut World, thaw: u64) -> Result<Vec<(u64, bool)>, Violation> {
    let bytes = contents(world.seed, u32::MAX, SIZE);
    world.run_task(async move |port| {
        let calls = Calls::join(port).await;
        for _ in 0..FILES {
            let attributes = pb::NewAttributes::default();
            let until = calls.port.now() + FAULT_DURATION;
            match calls.write_spans(InodeId::ROOT, attributes, &bytes, &policies(), Some(1), until).await {
                Ok(_) => {}
                Err(error @ FileError::Wrong(_)) => {
                    return Err(Check::LateBlocks.violated(format!("a writer beside a slow host: {error:?}")));
                }
                // Writes are impossible while too many disks are offline.
                Err(_) => break,
            }
        }
        while calls.port.now() < thaw || !calls.avoided(0).is_empty() {
            if calls.port.now() > thaw + RETURN_MAX {
                return Err(Check::LateBlocks.violated("a host that answers counts as silent"));
            }
            calls.port.sleep(SECOND).await;
        }
        Ok(calls.waits.take())
    })?
}
