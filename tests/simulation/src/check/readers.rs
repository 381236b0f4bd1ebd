//! Checks CL-50: a client with a read delegation gives only the answers that the shard would give.
//!
//! An answer from the client's memory takes no time. The same read is therefore run at that instant on the
//! replica that has applied the most entries, even if that replica is unreachable or its latest changes are
//! not acknowledged yet.

use eggs_machine::{MemoryTable, group};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ShardId, Time, pb};
use eggs_shard_core::Cluster;

use crate::violation::{Check, Violation};
use crate::world::{Node, World};

/// State shared by the clients of the `readers` workload.
#[derive(Default)]
pub(crate) struct Witness {
    /// The answers that were served from memory during the current event.
    pub unchecked: Vec<Remembered>,
    /// The directory most recently created by a holder of a write delegation. Readers also read this
    /// directory.
    pub held: Option<InodeId>,
}

pub(crate) struct Remembered {
    pub shard: ShardId,
    pub op: Op,
    pub reply: Reply,
}

/// Runs after every event.
pub(crate) fn watch(world: &mut World) -> Result<(), Violation> {
    let unchecked = std::mem::take(&mut world.common.readers.borrow_mut().unchecked);
    for Remembered { shard, op, reply } in unchecked {
        let Some(view) = newest(world, shard) else {
            world.kernel.oracle.count_shared("answers while the newest replica is down", 1);
            continue;
        };
        let (op, is_whole) = answered_part(op, &reply);
        let views = |other| (other == shard).then_some(view);
        let truth = eggs_shard_core::look(views, shard, (&op, None), &Cluster::default(), Time::ZERO);
        let truth = truth.and_then(Result::ok).map(|truth| covered(truth, is_whole));
        let reply = covered(reply, is_whole);
        if truth.as_ref() != Some(&reply) {
            let what = format!(
                "CL-50: memory answers {op:?}\n    with {reply:?}\n    and shard {shard} with {truth:?}"
            );
            return Err(Check::Readers.violated(what));
        }
        world.kernel.oracle.count_shared(figure(&reply), 1);
    }
    Ok(())
}

fn figure(reply: &Reply) -> &'static str {
    match reply {
        Reply::Walk(walk) if walk.stopped.is_some() => "missing names from memory",
        Reply::Walk(_) => "names from memory",
        Reply::List(_) => "listings from memory",
        _ => "attributes from memory",
    }
}

/// Returns a replica's state that includes everything that any replica has ever applied.
fn newest(world: &World, shard: ShardId) -> Option<&MemoryTable> {
    let reached = world.kernel.oracle.clock_before(shard.into(), u64::MAX);
    let replicas = world.nodes.iter().filter_map(|node| {
        let Node::Shards(host) = node else { return None };
        let applied = host.store.replicas()?.status(shard.into())?.applied_index;
        Some((applied, host.store.local_view(shard.into())?))
    });
    let (_, view) = replicas.max_by_key(|(applied, _)| *applied)?;
    group::clock(view).is_ok_and(|clock| clock >= reached).then_some(view)
}

/// Returns the request for the part that `reply` has answered, and whether that part is the whole request. A
/// walk that is served from memory may end early.
fn answered_part(mut op: Op, reply: &Reply) -> (Op, bool) {
    let (Op::Walk(walk), Reply::Walk(reply)) = (&mut op, reply) else { return (op, true) };
    let is_whole = reply.stopped.is_some() || reply.consumed as usize == walk.components.len();
    if !is_whole {
        walk.components.truncate(reply.consumed as usize);
    }
    (op, is_whole)
}

/// Returns the reply without the fields that delegations do not cover.
fn covered(mut reply: Reply, is_whole: bool) -> Reply {
    match &mut reply {
        Reply::Stat(stat) => stat.attributes.iter_mut().for_each(keep_covered),
        Reply::List(list) => {
            list.entries.iter_mut().flat_map(|entry| &mut entry.attributes).for_each(keep_covered);
        }
        Reply::Walk(walk) => {
            walk.set_placing(pb::Placing::Unknown);
            walk.policies.take_if(|_| !is_whole);
            // For a missing name the shard returns the directory's attributes, which the client may not have
            // in memory.
            walk.attributes.take_if(|_| !is_whole || walk.stopped.is_some());
            walk.attributes.iter_mut().for_each(keep_covered);
        }
        _ => {}
    }
    reply
}

fn keep_covered(attributes: &mut pb::Attributes) {
    attributes.home = 0;
    attributes.held_until = 0;
    attributes.in_use_until = 0;
    attributes.own_size = None;
    attributes.areas.clear();
}
