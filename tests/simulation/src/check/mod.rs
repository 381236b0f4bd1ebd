//! Invariants that must hold once the cluster has settled. Invariants that must hold at all times are in
//! [`crate::oracle`].
//!
//! **How the history is checked.** Two methods are used, which share only the clients' records:
//!
//! 1. [`edges`] checks against a witness. The shards keep every version of every edge with its instants, and
//!    these are compared with the replies that the clients received. Every acknowledged effect must be
//!    present at exactly its instant, no other effect may be present, the instants must respect real time,
//!    and every read (of the present or of history) must have been correct. This is stronger than
//!    linearizability, because the order is given instead of searched for. It also finds writes that were
//!    lost, applied twice, or applied although they were rejected.
//! 2. [`registers`] and [`linear`] check by search. Each (directory, name) pair and each mode is a register.
//!    For each register, a Wing and Gong search with memoisation (as in Porcupine) looks for an order of all
//!    writes and reads that matches the calls, replies and values. The search ignores instants, so errors in
//!    the shards' clocks cannot hide anything from it. It is the only check of modes, which have no versions.
//!
//! The search treats an operation on two edges (a move) as two writes. The witness checks that such an
//! operation has both effects or neither.
//!
//! The other checks cover:
//!
//! - [`past`]: former attributes and purged entries.
//! - [`kept`]: collected entries.
//! - [`tree`]: the current rows.
//! - [`replicas`]: all replicas.
//! - [`access`]: the passes of removed users.
//! - [`repaired`]: the blocks.
//! - [`needs`]: versions that are still needed.
//! - [`versions`]: the versions of keys.
//! - [`loans`]: shared contents.
//! - [`tiers`]: the bucket.
//! - [`totals`]: the totals that directories report.
//! - [`safety`]: the losses that the cluster claims to survive.
//! - [`silence`]: a writer that is idle for hours.
//! - [`late_blocks`]: a writer while a host is frozen.
//! - [`looks`]: what the collector finds after days.
//! - [`rest`]: a sleeping cluster.
//! - [`cuts`]: a cluster with partial network failures.
//! - [`backups`]: every backup cut.
//! - [`ids`]: restored clusters.
//!
//! [`run`] also audits every file and rebuilds every state.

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

/// Runs all checks and adds their findings to `wrong`. Returns an error if a failure prevented the remaining
/// checks from running.
pub(crate) fn run(world: &mut World, wrong: &mut Vec<Violation>) -> Result<(), Violation> {
    if world.cluster.workload == crate::WorkloadKind::Links {
        return run_link_checks(world, wrong);
    }
    if world.cluster.workload == crate::WorkloadKind::Readers {
        wrong.extend(repaired::work_off(world).err());
        return run_row_checks(world, wrong);
    }
    if world.cluster.workload == crate::WorkloadKind::Holds {
        return run_row_checks(world, wrong);
    }
    if world.cluster.workload == crate::WorkloadKind::Needs {
        return run_retention_checks(world, wrong, needs::check);
    }
    if world.cluster.workload == crate::WorkloadKind::Versions {
        return run_retention_checks(world, wrong, versions::check);
    }
    // Audit before any repair: every file must read back despite the blocks that faults have lost or damaged.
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
        run_backup_checks(world, wrong);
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

/// Runs the final checks for workloads with backups, omitting the checks that run their own scenario.
fn run_backup_checks(world: &mut World, wrong: &mut Vec<Violation>) {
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

/// Runs the checks for the `links` workload.
fn run_link_checks(world: &mut World, wrong: &mut Vec<Violation>) -> Result<(), Violation> {
    Check::Links.run(wrong, |found| links::check(world, false, found));
    Check::Totals.run(wrong, |found| totals::check(world, false, found));
    // The collector may purge a last link only after the first idle period.
    for _ in 0..3 {
        world.kernel.jump(3 * EDEN_DEADLINE.as_nanos() as u64);
        wrong.extend(world.quiet().and_then(|()| repaired::work_off(world)).err());
    }
    Check::Links.run(wrong, |found| links::check(world, true, found));
    Check::Totals.run(wrong, |found| totals::check(world, true, found));
    run_row_checks(world, wrong)
}

/// Runs the checks for the `needs` and `versions` workloads, after the collector has removed everything that
/// it ever will.
fn run_retention_checks(
    world: &mut World,
    wrong: &mut Vec<Violation>,
    read: impl FnOnce(&mut World) -> Result<Vec<Violation>, Violation>,
) -> Result<(), Violation> {
    world.kernel.jump(3 * EDEN_DEADLINE.as_nanos() as u64);
    wrong.extend(world.quiet().and_then(|()| repaired::work_off(world)).err());
    wrong.extend(read(world)?);
    // A read can make a leader append to its log. The followers must apply that entry before the replicas are
    // compared.
    wrong.extend(world.quiet().err());
    Check::Tree.run(wrong, |found| tree::fsck(world, found));
    run_row_checks(world, wrong)
}

/// Runs the checks that need no history.
fn run_row_checks(world: &mut World, wrong: &mut Vec<Violation>) -> Result<(), Violation> {
    let mut facts = Facts::read(world).map_err(|why| Check::Rows.violated(why))?;
    Check::Totals.run(wrong, |found| totals::check(world, false, found));
    facts.files.retain(|file, _| !file.is_link());
    world.report.files = facts.files.len();
    // Compare the replicas before the audit, during which a leader may append to its log again.
    Check::Replicas.run(wrong, |found| replicas::check(world, found));
    audit(world, &facts, wrong);
    Check::Blocks.run(wrong, |found| repaired::check(world, &facts, found));
    Check::Tiers.run(wrong, |found| tiers::check(world, &facts, found));
    rebuild(world, wrong);
    Ok(())
}

/// Checks that only the servers' clocks advance the cluster's time. Called whenever a node has received a
/// request.
pub(crate) fn clock(node: &mut Node, kernel: &Kernel) -> Result<(), Violation> {
    let lead = with_store!(node, |host| host.store.clock.lead(host.me.wall(kernel))).unwrap_or_default();
    // Allow some lead, because the servers' clocks also jump by seconds.
    if lead <= Duration::from_nanos(CLIENT_AHEAD as u64 / 4) {
        return Ok(());
    }
    Err(Check::Clock.violated(format!("the time of {} is {lead:?} ahead of its clock", node.me().id)))
}

/// Checks that pending files whose writers have gone expire at their deadline, that data kept only by
/// policies is collected, and that nothing else changes.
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

/// Checks that every file that has or had a name reads back byte for byte.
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

/// Checks that the snapshot and the log alone reproduce the state that is being served.
fn rebuild(world: &mut World, wrong: &mut Vec<Violation>) {
    let kernel = &mut world.kernel;
    for (at, node) in world.nodes.iter_mut().enumerate() {
        let rebuilt = with_store!(node, |host| host.store.rebuild_equals(kernel, &host.me));
        if let Some(Err(error)) = rebuilt {
            wrong.push(Check::Rebuild.violated(format!("n{at} rebuilt from snapshots and log: {error}")));
        }
    }
}
