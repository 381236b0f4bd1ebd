//! What must hold when all is quiet. (What must hold at every moment is in [`crate::oracle`].)
//!
//! **How the history is checked.** Twice, by methods that share nothing but the clients' records:
//!
//! 1. [`edges`]: against a witness. The shards keep every version of every edge with its instants; held
//!    against what the clients were told, every acknowledged effect must be there at its very instant and no
//!    other effect at all, the instants must not go against real time, and every read (of now and of the
//!    past) must have been so. This is stronger than linearizability (the order is given, not searched for),
//!    and it also finds writes that were lost, done twice or done though refused.
//! 2. [`registers`] and [`linear`]: by search. Each (directory, name) and each mode is a register; for each a
//!    search in the manner of Wing and Gong with memory (Porcupine's) looks for an order of all writes and
//!    reads that fits calls, answers and values. It does not look at instants, so an error of the shards'
//!    clocks cannot hide from it, and it is the one check of modes, which have no versions.
//!
//! Operations on two edges (moves) are two writes to the search; that they have both effects or none is the
//! witness's matter. [`past`] looks at what is kept of attributes, and at what was purged, [`kept`] at what
//! was collected, [`tree`] at the rows as they are, [`replicas`] at all replicas, [`access`] at the passes of
//! removed users, [`repaired`] at the blocks, [`needs`] at what is still needed, [`versions`] at the versions
//! of keys, [`loans`] at shared contents, [`tiers`] at the bucket, [`totals`] at what directories say they
//! hold, [`safety`] at what the cluster says that it can lose, [`silence`] at a writer that says nothing for
//! hours, [`late_blocks`] at one beside a frozen host, [`looks`] at what the collector finds after days,
//! [`rest`] at a cluster that sleeps, [`cuts`] at one with partial network failures; [`backups`] at every
//! cut, [`ids`] at restored clusters; [`run`] adds the audit of every file and the rebuilding of every state.

pub(crate) mod access;
pub(crate) mod backups;
pub(crate) mod cuts;
pub(crate) mod edges;
pub(crate) mod facts;
mod fitted;
pub(crate) mod ids;
pub(crate) mod kept;
pub(crate) mod late_blocks;
pub(crate) mod leases;
pub(crate) mod linear;
pub(crate) mod links;
pub(crate) mod loans;
pub(crate) mod looks;
pub(crate) mod needs;
pub(crate) mod past;
pub(crate) mod placeholders;
pub(crate) mod readers;
pub(crate) mod registers;
pub(crate) mod repaired;
pub(crate) mod replicas;
pub(crate) mod rest;
pub(crate) mod safety;
pub(crate) mod silence;
pub(crate) mod tiers;
pub(crate) mod totals;
pub(crate) mod tree;
pub(crate) mod versions;

use std::time::Duration;

use eggs_proto::InodeId;
use eggs_proto::limits::EDEN_DEADLINE;

use crate::client::calls::Calls;
use crate::client::files::FileError;
use crate::kernel::{Kernel, SECOND};
use crate::violation::{Check, Violation};
use crate::world::{CLIENT_AHEAD, Node, World, with_store};
use facts::Facts;

/// Runs all checks, and adds their findings to `wrong`. An error has kept the remaining checks from running.
pub(crate) fn run(world: &mut World, wrong: &mut Vec<Violation>) -> Result<(), Violation> {
    if world.cluster.workload == crate::WorkloadKind::Links {
        return of_links(world, wrong);
    }
    if world.cluster.workload == crate::WorkloadKind::Readers {
        wrong.extend(repaired::work_off(world).err());
        return of_rows(world, wrong);
    }
    if world.cluster.workload == crate::WorkloadKind::Holds {
        return of_rows(world, wrong);
    }
    if world.cluster.workload == crate::WorkloadKind::Needs {
        return of_kept(world, wrong, needs::check);
    }
    if world.cluster.workload == crate::WorkloadKind::Versions {
        return of_kept(world, wrong, versions::check);
    }
    // As faults have left it: with what is lost and damaged, every file reads back.
    let facts = Facts::read(world).map_err(|why| Check::Rows.violated(why))?;
    audit(world, &facts, wrong);
    Check::Totals.run(wrong, |found| totals::check(world, false, found));
    wrong.extend(repaired::work_off(world).err());
    Check::Totals.run(wrong, |found| totals::check(world, true, found));
    let facts = Facts::read(world).map_err(|why| Check::Rows.violated(why))?;
    world.report.files = facts.files.len();
    world.report.versions = facts.versions.values().map(Vec::len).sum();
    Check::Tree.run(wrong, |found| tree::check(world, &facts, found));
    let changes =
        Check::Edges.run(wrong, |found| edges::check(&world.common.history.borrow(), &facts, found));
    let searched = Check::Registers
        .run(wrong, |found| registers::check(&world.common.history.borrow(), &changes, found));
    world.report.searched = [searched.registers, searched.operations, searched.too_large];
    Check::Loans.run(wrong, |found| loans::check(&facts, found));
    Check::Past.run(wrong, |found| past::check(&facts, found));
    Check::Kept.run(wrong, |found| kept::check(world, &facts, found));
    Check::Leases.run(wrong, |found| leases::check(&world.common.leases.borrow(), found));
    Check::Replicas.run(wrong, |found| replicas::check(world, found));
    Check::Access.run(wrong, |found| access::check(world, found));
    Check::Blocks.run(wrong, |found| repaired::check(world, &facts, found));
    Check::Tiers.run(wrong, |found| tiers::check(world, &facts, found));
    if wrong.is_empty() {
        audit(world, &facts, wrong);
    }
    if world.cluster.workload.has_backups() {
        of_backups(world, wrong);
        return Ok(());
    }
    // The other scenarios need more disks.
    if world.cluster.workload == crate::WorkloadKind::Drives {
        wrong.extend(fitted::check(world).and_then(|()| safety::check(world)).err());
        return Ok(());
    }
    if wrong.is_empty() {
        let checks = [safety::check, silence::check, late_blocks::check];
        wrong.extend(checks.iter().find_map(|check| check(world).err()));
    }
    if wrong.is_empty() {
        expiry(world, wrong);
    }
    if wrong.is_empty() {
        wrong.extend(rest::check(world).and_then(|()| cuts::check(world)).err());
    }
    if wrong.is_empty() {
        rebuild(world, wrong);
    }
    Ok(())
}

/// The last checks of the workloads with backups. They leave out those that run a scenario of their own.
fn of_backups(world: &mut World, wrong: &mut Vec<Violation>) {
    Check::Ids.run(wrong, |found| ids::check(world, found));
    if wrong.is_empty() {
        expiry(world, wrong);
    }
    if wrong.is_empty() && world.cluster.workload == crate::WorkloadKind::Offsite {
        wrong.extend(backups::offsite::restripe_old_files(world).err());
    }
    if wrong.is_empty() {
        rebuild(world, wrong);
    }
}

/// The checks of the workload `links`.
fn of_links(world: &mut World, wrong: &mut Vec<Violation>) -> Result<(), Violation> {
    Check::Links.run(wrong, |found| links::check(world, false, found));
    Check::Totals.run(wrong, |found| totals::check(world, false, found));
    // The collector may purge a last link only after the first silence.
    for _ in 0..3 {
        world.kernel.jump(3 * EDEN_DEADLINE.as_nanos() as u64);
        wrong.extend(world.quiet().and_then(|()| repaired::work_off(world)).err());
    }
    Check::Links.run(wrong, |found| links::check(world, true, found));
    Check::Totals.run(wrong, |found| totals::check(world, true, found));
    of_rows(world, wrong)
}

/// The checks of the workloads `needs` and `versions`, once the collector has taken all that it ever will.
fn of_kept(
    world: &mut World,
    wrong: &mut Vec<Violation>,
    read: impl FnOnce(&mut World) -> Result<Vec<Violation>, Violation>,
) -> Result<(), Violation> {
    world.kernel.jump(3 * EDEN_DEADLINE.as_nanos() as u64);
    wrong.extend(world.quiet().and_then(|()| repaired::work_off(world)).err());
    wrong.extend(read(world)?);
    // A read can make a leader log, and its followers must apply that before they are compared.
    wrong.extend(world.quiet().err());
    Check::Tree.run(wrong, |found| tree::fsck(world, found));
    of_rows(world, wrong)
}

/// The checks that need no history.
fn of_rows(world: &mut World, wrong: &mut Vec<Violation>) -> Result<(), Violation> {
    let mut facts = Facts::read(world).map_err(|why| Check::Rows.violated(why))?;
    Check::Totals.run(wrong, |found| totals::check(world, false, found));
    facts.files.retain(|file, _| !file.is_link());
    world.report.files = facts.files.len();
    // Before the audit, during which a leader may log again.
    Check::Replicas.run(wrong, |found| replicas::check(world, found));
    audit(world, &facts, wrong);
    Check::Blocks.run(wrong, |found| repaired::check(world, &facts, found));
    Check::Tiers.run(wrong, |found| tiers::check(world, &facts, found));
    rebuild(world, wrong);
    Ok(())
}

/// Only the clocks of machines move the cluster's time. Asked whenever a node has taken in a request.
pub(crate) fn clock(node: &mut Node, kernel: &Kernel) -> Result<(), Violation> {
    let lead = with_store!(node, |host| host.store.clock.lead(host.me.wall(kernel))).unwrap_or_default();
    // Those jump by seconds, too.
    if lead <= Duration::from_nanos(CLIENT_AHEAD as u64 / 4) {
        return Ok(());
    }
    Err(Check::Clock.violated(format!("the time of {} is {lead:?} ahead of its clock", node.me().id)))
}

/// Files whose writers went away lose them when their time is over; what only policies kept is collected, and
/// nothing else changes.
fn expiry(world: &mut World, wrong: &mut Vec<Violation>) {
    world.kernel.jump(3 * EDEN_DEADLINE.as_nanos() as u64);
    if let Err(error) = world.quiet() {
        return wrong.push(error);
    }
    let facts = Facts::read(world);
    for (file, _) in facts.iter().flat_map(|facts| &facts.eden).filter(|(_, expired)| !expired) {
        wrong.push(
            Check::Expiry
                .violated(format!("file {file} in writing is past its deadline and has not expired")),
        );
    }
    wrong.extend(looks::check(world).err());
    wrong.extend(repaired::work_off(world).err());
    match Facts::read(world) {
        Ok(facts) => {
            for (file, _) in facts.eden.iter().take(5) {
                wrong
                    .push(Check::Expiry.violated(format!(
                        "of file {file}, which nobody writes, something is left for ever"
                    )));
            }
            Check::Tree.run(wrong, |found| tree::check(world, &facts, found));
            Check::Totals.run(wrong, |found| totals::check(world, true, found));
            Check::Loans.run(wrong, |found| loans::check(&facts, found));
            Check::Past.run(wrong, |found| past::check(&facts, found));
            Check::Kept.run(wrong, |found| kept::check(world, &facts, found));
            Check::Replicas.run(wrong, |found| replicas::check(world, found));
            Check::Access.run(wrong, |found| access::check(world, found));
            Check::Blocks.run(wrong, |found| repaired::check(world, &facts, found));
            Check::Tiers.run(wrong, |found| tiers::check(world, &facts, found));
        }
        Err(error) => wrong.push(Check::Rows.violated(error)),
    }
}

/// Every file that has or had a name reads back byte for byte.
fn audit(world: &mut World, facts: &Facts, wrong: &mut Vec<Violation>) {
    let files: Vec<(InodeId, u64, Vec<u8>)> = facts
        .files
        .iter()
        .filter_map(|(&inode, file)| {
            Some((inode, file.size, world.common.history.borrow().contents(world.seed, file.uid)?))
        })
        .collect();
    let found = world.run_task(async move |port| {
        let calls = Calls::join(port).await;
        let mut found = Vec::new();
        for (inode, size, expected) in files {
            let until = calls.port.now() + 60 * SECOND;
            let problem = match calls.read_file(inode, size, until).await {
                Ok(bytes) if bytes == expected => continue,
                Ok(bytes) => format!("{} bytes that are not the {} written", bytes.len(), expected.len()),
                Err(FileError::GaveUp) => "no answer".to_owned(),
                Err(error) => format!("{error:?}"),
            };
            found.push(Check::Contents.violated(format!("file {inode}: {problem}")));
        }
        found
    });
    wrong.extend(found.unwrap_or_else(|error| vec![error]).into_iter().take(10));
}

/// Snapshot and log alone give the state that is served.
fn rebuild(world: &mut World, wrong: &mut Vec<Violation>) {
    let kernel = &mut world.kernel;
    for (at, node) in world.nodes.iter_mut().enumerate() {
        let rebuilt = with_store!(node, |host| host.store.rebuild_equals(kernel, &host.me));
        if let Some(Err(error)) = rebuilt {
            wrong.push(Check::Rebuild.violated(format!("n{at} rebuilt from snapshots and log: {error}")));
        }
    }
}
