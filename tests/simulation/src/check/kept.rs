//! Checks that the collector has removed only what it was allowed to remove.
//!
//! The collector records its removals in the history. Three things are checked against that record:
//!
//! - No entry was removed earlier than allowed by the shortest policy in force at any location that its
//!   directory has had.
//! - The contents of a snapshot still exist and can be read through the snapshot's path as they were, even if
//!   they have since been moved.
//! - No file with a keep-alive was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::{HOLD, POLICY_DELAY};
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::{InodeId, Time, pb};
use eggs_shard_core::Cluster;

use super::facts::{Facts, Version};
use crate::history::{Claim, Edge, History, Operation, Outcome};
use crate::kernel::SECOND;
use crate::world::World;

pub(crate) fn check(world: &World, facts: &Facts, wrong: &mut Vec<String>) {
    let history = world.common.history.borrow();
    let policies = Policies::of(world, facts, &history);
    for (operation, claim) in claims(&history) {
        match claim {
            Claim::Purged { death, collected: Some(read_at), .. }
                if death.died_at.0.saturating_add(policies.shortest(death.edge.directory, operation))
                    > read_at.0 =>
            {
                wrong.push(format!("{death:?} was collected by an order of {}: too early", read_at.0));
            }
            Claim::Pinned { directory, name, at } if operation.outcome == Outcome::Acknowledged => {
                let is_removed = |claim: &Claim| {
                    matches!(claim, Claim::Unpinned { directory: of, name: removed }
                        if (of, removed) == (directory, name))
                };
                if !claims(&history).any(|(_, claim)| is_removed(claim)) {
                    let mut problems = Vec::from_iter(reach(world, facts, *directory, *at).err());
                    snapshot(world, facts, *directory, *at, &mut problems);
                    let what = |problem| format!("snapshot {name} of {directory} at {}: {problem}", at.0);
                    wrong.extend(problems.into_iter().take(5).map(what));
                }
            }
            Claim::Held(file) => held(facts, *file, operation, wrong),
            _ => {}
        }
    }
}

/// Returns the claims of all operations that may have taken effect.
fn claims(history: &History) -> impl Iterator<Item = (&Operation, &Claim)> {
    let operations = history.operations.iter().filter(|operation| operation.outcome != Outcome::Refused);
    operations.flat_map(|operation| operation.claims.iter().map(move |claim| (operation, claim)))
}

/// The retention policies that users have set, and where they apply.
struct Policies {
    /// For each policy: the instant from which it is in force, its directory, and its settings.
    set: Vec<(Time, InodeId, pb::Kept)>,
    /// The directories in which a directory ever had a name.
    above: BTreeMap<InodeId, BTreeSet<InodeId>>,
    grace: u64,
}

impl Policies {
    fn of(world: &World, facts: &Facts, history: &History) -> Policies {
        // New clusters start with a policy on the root.
        let keep_ns = Some(world.cluster.keep).filter(|&keep| keep != 0);
        let mut set = vec![(Time::ZERO, InodeId::ROOT, pb::Kept { keep_ns, ..pb::Kept::default() })];
        for (operation, claim) in claims(history) {
            if let Claim::Policy { directory, kept, now } = claim {
                let delay = if *now { Duration::ZERO } else { POLICY_DELAY };
                set.push((operation.seen.saturating_add(delay), *directory, *kept));
            }
        }
        let mut above = BTreeMap::<InodeId, BTreeSet<InodeId>>::new();
        for (edge, versions) in &facts.versions {
            for version in versions.iter().filter(|version| version.target.is_directory()) {
                above.entry(version.target).or_default().insert(edge.directory);
            }
        }
        Policies { set, above, grace: world.cluster.grace }
    }

    /// Returns the shortest retention that may apply to a dead entry of `directory` that the operation
    /// `collected` removes.
    fn shortest(&self, directory: InodeId, collected: &Operation) -> u64 {
        let mut places = BTreeSet::new();
        let mut waiting = vec![directory];
        while let Some(place) = waiting.pop() {
            if places.insert(place) {
                waiting.extend(self.above.get(&place).into_iter().flatten());
            }
        }
        let in_force =
            self.set.iter().filter(|(since, of, _)| *since <= collected.heard && places.contains(of));
        let mut shortest = u64::MAX;
        let mut counts = false;
        for (_, _, kept) in in_force {
            shortest = shortest.min(kept.keep_ns.unwrap_or(u64::MAX));
            counts |= kept.versions.is_some();
        }
        // A policy that limits the number of versions removes them at any age.
        if counts { self.grace } else { shortest.max(self.grace) }
    }
}

/// Checks that the path that a directory had at an instant still leads from the root to that directory
/// (GC-9).
fn reach(world: &World, facts: &Facts, top: InodeId, at: Time) -> Result<(), String> {
    let mut path = Vec::new();
    let mut here = top;
    while here != InodeId::ROOT {
        let mut names =
            facts.versions.iter().flat_map(|(edge, all)| all.iter().map(move |version| (edge, version)));
        // Clients also take snapshots of removed directories, and users may purge anything.
        let name = names.find(|(_, version)| version.target == here && version.was_there(at));
        let Some((edge, _)) = name.filter(|(_, version)| !version.by_people) else { return Ok(()) };
        if path.len() > facts.versions.len() {
            return Err(format!("{here} was below itself"));
        }
        path.insert(0, edge.name.clone());
        here = edge.directory;
    }
    if facts.is_gone(top) && !facts.collected.contains_key(&top) {
        return Ok(());
    }
    let walk = pb::Walk { start: InodeId::ROOT.0, components: path, at: at.0, ..pb::Walk::default() };
    let views = |shard| world.shard_host(shard).and_then(|host| host.view(shard));
    match eggs_shard_core::walk(views, &walk, &Cluster::default()).map_err(|error| error.to_string())? {
        Ok(reply) if reply.stopped.is_none() && reply.inode == top.0 => Ok(()),
        other => Err(format!("its path {:?} does not lead to it: {other:?}", walk.components)),
    }
}

/// Checks that everything in and below a directory at an instant still exists and is listed by its directory.
fn snapshot(world: &World, facts: &Facts, top: InodeId, at: Time, problems: &mut Vec<String>) {
    let mut waiting = vec![top];
    let mut seen = BTreeSet::new();
    while let Some(directory) = waiting.pop() {
        if !seen.insert(directory) {
            continue;
        }
        let mut there = BTreeMap::new();
        let mut by_people = facts.is_gone(directory);
        let from = Edge { directory, name: Bytes::new() };
        let edges = facts.versions.range(from..).take_while(|(edge, _)| edge.directory == directory);
        for (edge, version) in edges.flat_map(|(edge, all)| all.iter().map(move |version| (edge, version))) {
            // Users may purge anything. After such a purge the directory cannot be read as it was, and the
            // purged name no longer keeps its inode.
            by_people |= version.by_people;
            if !version.was_there(at) {
                continue;
            }
            if version.is_collected() {
                problems.push(format!("{edge:?} was collected: {version:?}"));
            } else if !version.by_people
                && !is_cut(facts, version)
                && facts.collected.contains_key(&version.target)
            {
                problems.push(format!("what {edge:?} led to was collected: {version:?}"));
            }
            there.insert(edge.name.clone(), version.target);
            if version.target.is_directory() {
                waiting.push(version.target);
            }
        }
        if !by_people {
            problems.extend(read(world, directory, at, &there).err());
        }
    }
}

/// Returns whether a user has purged a later name of the version's inode.
fn is_cut(facts: &Facts, version: &Version) -> bool {
    let cut = facts.cut.get(&version.target);
    cut.is_some_and(|cut| version.died.is_some_and(|(died_at, _)| died_at < *cut))
}

/// Checks that listing the directory at `at` returns exactly the entries in `there`.
fn read(world: &World, directory: InodeId, at: Time, there: &BTreeMap<Bytes, InodeId>) -> Result<(), String> {
    let shard = directory.shard();
    let view = world.shard_host(shard).and_then(|host| host.view(shard));
    let view = view.ok_or_else(|| format!("shard {shard} is not led"))?;
    let list =
        pb::List { directory: directory.0, at: at.0, limit: 1000, goes_on: true, ..pb::List::default() };
    let op = pb::shard_request::Op::List(list);
    match eggs_shard_core::read(shard, view, &op, Time::MAX).map_err(|error| error.to_string())? {
        Answer::List(reply) if reply.unknown.is_empty() => {
            let entries = reply.entries.into_iter().map(|entry| (entry.name, InodeId(entry.target)));
            let entries: BTreeMap<Bytes, InodeId> = entries.collect();
            let is_right = entries == *there;
            is_right.then_some(()).ok_or_else(|| format!("{directory} had {there:?}, and lists {entries:?}"))
        }
        other => Err(format!("{directory} is not listed: {other:?}")),
    }
}

/// Margin for clock skew, because the one-hour keep-alive is measured by the clock of the file's shard.
const CLOCK_SKEW_MARGIN: u64 = 60 * SECOND;

fn held(facts: &Facts, file: InodeId, hold: &Operation, wrong: &mut Vec<String>) {
    let (Some(held_at), Some(&collected_at)) = (hold.returned, facts.collected.get(&file)) else { return };
    let held_until = held_at + HOLD.as_nanos() as u64 - CLOCK_SKEW_MARGIN;
    if (held_at + 1..held_until).contains(&collected_at) {
        wrong.push(format!("file {file} was held from {held_at} on, and collected at {collected_at}"));
    }
}
