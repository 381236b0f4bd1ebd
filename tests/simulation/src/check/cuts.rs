//! Checks that the cluster tolerates partial network partitions (CL-18, RG-30).
//!
//! While a client cannot reach one machine, and while two machines cannot reach each other, every operation
//! must succeed, and only the first ones may wait for a timeout. The cluster map must report the broken link
//! without marking any component as dead, and leaders must not change. After the network heals, no request
//! may be forwarded.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_proto::pb::{crossdir_request, shard_request};
use eggs_proto::{GroupId, InodeId, flags, pb};
use eggs_wire_core::ask::Link as _;
use rand::seq::IndexedRandom;

use crate::bug::Bug;
use crate::client::calls::Calls;
use crate::client::files::NewFile;
use crate::faults::Partition;
use crate::kernel::{MILLISECOND, NodeId, SECOND};
use crate::violation::{Check, Violation};
use crate::world::{Node, World};

/// The check takes minutes of virtual time, so it runs in only one of every `ONE_IN` runs.
const ONE_IN: u64 = 2;
const PATIENCE: u64 = 60 * SECOND;
/// A duration shorter than any timeout.
const BELOW_ANY_TIMEOUT: u64 = 900 * MILLISECOND;
/// Time for leaders to move, for the registry to draw its conclusions, and for probes to notice a healed
/// network.
const SETTLED_AFTER: u64 = 20 * SECOND;
/// The duration of a partition. It exceeds both the registry's delay before replacing a store and three
/// checks for the preferred leaders.
const PARTITION_DURATION: u64 = 30 * SECOND;
/// The number of directories that one pass creates, spread over several shards.
const DIRECTORIES: usize = 4;

pub(crate) fn check(world: &mut World) -> Result<(), Violation> {
    if world.cluster.replicas < 3
        || !world.seed.is_multiple_of(ONE_IN) && world.cluster.bug != Some(Bug::NoPassingOn)
    {
        return Ok(());
    }
    world.quiet()?;
    let groups: Vec<GroupId> =
        world.cluster.shards().map(GroupId::from).chain([GroupId::CROSSDIR, GroupId::SHUCKLE]).collect();
    // The simulated operators may have left some groups with fewer than three voters.
    if !groups.iter().all(|&group| voters(world, group).len() >= 3) {
        return Ok(());
    }
    let group = |world: &mut World| {
        let groups = [GroupId::SHUCKLE, GroupId::CROSSDIR, InodeId::ROOT.shard().into()];
        groups.choose(&mut world.kernel.rng).copied().unwrap_or(GroupId::SHUCKLE)
    };
    let first = group(world);
    let second = group(world);
    world.report.fault("half a network");
    client_is_cut(world, first)?;
    machines_are_cut(world, second)
}

/// Returns the machines of a group's voters, with the leader's machine first.
fn voters(world: &mut World, group: GroupId) -> Vec<usize> {
    let Some((leader, status)) = world.leading(group) else { return Vec::new() };
    let mut nodes = world.voters(&status);
    nodes.sort_by_key(|&id| id != leader);
    nodes.into_iter().map(|id| world.nodes[id.0].me().machine).collect()
}

/// Starts a client that cannot reach the machine that leads `group`.
fn client_is_cut(world: &mut World, group: GroupId) -> Result<(), Violation> {
    let Some(&machine) = voters(world, group).first() else {
        return Err(Check::Cuts.violated(format!("{group} is not led")));
    };
    let client = NodeId(world.nodes.len() - 1);
    let partition = Partition::between(&[client], &world.on_machine(machine), true);
    let during = |Violation { check, message }| {
        check.violated(format!("while a client does not reach host{machine}: {message}"))
    };
    world.cut(&partition);
    let calls = work(world, "client").map_err(during)?;
    world.heal(&partition);
    world.run_for(SETTLED_AFTER)?;
    // Run twice, because the probes are only sent along with the first requests.
    let mut known = calls.port.leaders(|leaders| leaders.clone());
    for _ in 0..2 {
        world.passed_for.clear();
        let calls = run(world, async move |calls| {
            calls.port.leaders(|leaders| *leaders = known);
            look(calls, PATIENCE).await
        })?;
        known = calls.port.leaders(|leaders| leaders.clone());
    }
    if world.passed_for.contains(&client) {
        Err(Check::Cuts
            .violated(format!("a client reaches host{machine} again, and its requests are still passed on")))
    } else {
        Ok(())
    }
}

/// Drops all messages between the machine that leads `group` and a follower's machine, in one or both
/// directions. Also disconnects the leader's machine from one host with disks.
fn machines_are_cut(world: &mut World, group: GroupId) -> Result<(), Violation> {
    let [leader, follower, ..] = voters(world, group)[..] else {
        return Err(Check::Cuts.violated(format!("{group} is not led")));
    };
    let (from, to) = if world.kernel.chance(500) { (leader, follower) } else { (follower, leader) };
    let both = world.kernel.chance(500);
    let disks = world.nodes.iter().position(|node| matches!(node, Node::Blocks(_))).map(NodeId);
    let partitions = [
        Partition::between(&world.on_machine(from), &world.on_machine(to), both),
        Partition::between(&world.on_machine(leader), disks.as_slice(), true),
    ];
    let during = |Violation { check, message }| {
        check.violated(format!("while host{from} does not reach host{to} (both ways: {both}): {message}"))
    };
    let before = world.map().ok_or_else(|| Check::Cuts.violated("no registry leads"))?;
    partitions.iter().for_each(|partition| world.cut(partition));
    work(world, "begun").map_err(during)?;
    world.run_for(SETTLED_AFTER)?;
    let elections = world.kernel.oracle.elections();
    world.run_for(PARTITION_DURATION)?;
    work(world, "lasts").map_err(during)?;
    match world.kernel.oracle.elections() - elections {
        0 => {}
        more => {
            return Err(during(
                Check::Cuts.violated(format!("leaders do not stay, there were {more} more elections")),
            ));
        }
    }
    let map = world.map().ok_or_else(|| Check::Cuts.violated("no registry leads"))?;
    if alive(&map) != alive(&before) {
        return Err(during(Check::Cuts.violated(format!(
            "alive were {:?}, and are {:?}",
            alive(&before),
            alive(&map)
        ))));
    }
    let disks = disks.map(|id| world.nodes[id.0].me().machine);
    let is_cut =
        |host: &str| [Some(from), Some(to), disks].iter().flatten().any(|at| host == format!("host{at}"));
    let cut = pb::Cut { from: format!("host{from}"), to: format!("host{to}") };
    if !map.cuts.contains(&cut) || !map.cuts.iter().all(|cut| is_cut(&cut.from) && is_cut(&cut.to)) {
        return Err(during(Check::Cuts.violated(format!("the map has the cuts {:?}", map.cuts))));
    }
    world.quiet()?;
    world.run_for(SETTLED_AFTER)?;
    match world.map().map(|map| map.cuts).unwrap_or_default()[..] {
        [] => Ok(()),
        ref cuts => {
            Err(Check::Cuts.violated(format!("the network is mended, and the map has the cuts {cuts:?}")))
        }
    }
}

/// Returns the stores, groups and disks that the map considers alive.
fn alive(map: &pb::ClusterMapReply) -> BTreeSet<u64> {
    let stores = map.stores.iter().filter(|store| store.alive).map(|store| store.id);
    let groups = map.groups.iter().filter(|place| place.alive).map(|place| u64::from(place.group));
    let disks = map.block_services.iter().filter(|disk| disk.flags & flags::STALE == 0).map(|disk| disk.id);
    stores.chain(groups).chain(disks).collect()
}

/// Runs a new client that creates directories across shards, writes a file into each, and reads from every
/// shard.
fn work(world: &mut World, name: &'static str) -> Result<Calls, Violation> {
    run(world, async move |calls| {
        let until = || calls.port.now() + PATIENCE;
        let deadline = until();
        while !calls.refresh().await {
            if calls.port.now() > deadline {
                return Err("the registry does not answer".to_owned());
            }
        }
        for number in 0..DIRECTORIES {
            let name = Bytes::from(format!("cut-{name}-{number}"));
            let attributes = pb::NewAttributes::default();
            let parent = InodeId::ROOT.0;
            let given = Some(attributes);
            let mkdir = pb::Mkdir { parent, name: name.clone(), attributes: given, more: None };
            let directory = match calls.crossdir(crossdir_request::Op::Mkdir(mkdir), until()).await {
                Ok(Ok(pb::crossdir_reply::Result::Mkdir(made))) => InodeId(made.inode),
                other => return Err(format!("mkdir: {other:?}")),
            };
            let replace = pb::Replace::default();
            let contents = b"contents";
            let file = NewFile { directory, name, replace, attributes, contents, abandon_after: None };
            calls.write_file(&file, until()).await.map_err(|error| format!("a new file: {error:?}"))?;
        }
        look(calls, PATIENCE).await?;
        look(calls, BELOW_ANY_TIMEOUT).await
    })
}

/// Checks that every shard answers a read within `patience`.
async fn look(calls: &Calls, patience: u64) -> Result<(), String> {
    for shard in calls.port.cluster.shards() {
        let stat = shard_request::Op::Stat(pb::Stat { inode: u64::from(shard.0) << 53, at: 0 });
        if calls.read(shard, stat, calls.port.now() + patience).await.is_err() {
            return Err(format!("shard {shard} does not answer within {} ms", patience / MILLISECOND));
        }
    }
    Ok(())
}

/// Runs a new client to completion.
fn run(
    world: &mut World,
    client: impl AsyncFnOnce(&Calls) -> Result<(), String> + 'static,
) -> Result<Calls, Violation> {
    world.run_task(async move |port| {
        let calls = Calls::new(port);
        client(&calls).await.map_err(|why| Check::Cuts.violated(why))?;
        let complaint = calls.complaints.borrow_mut().pop();
        complaint.map_or(Ok(calls), Err)
    })?
}
