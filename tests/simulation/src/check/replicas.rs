//! Checks that, once the cluster has settled, the replicas of every group are on exactly the intended stores
//! and are byte-for-byte identical.

use eggs_consensus_core::GroupId;
use eggs_machine::Row;
use eggs_machine::hash::StateHash;

use crate::kernel::NodeId;
use crate::world::{World, with_store};

pub(crate) fn check(world: &World, wrong: &mut Vec<String>) {
    let Some(map) = world.map() else { return wrong.push("no registry leads".to_owned()) };
    for place in &map.groups {
        let Ok(id) = u16::try_from(place.group) else { continue };
        group(world, GroupId(id), wrong);
    }
}

fn group(world: &World, group: GroupId, wrong: &mut Vec<String>) {
    let Some((leader, status)) = world.leading(group) else {
        return wrong.push(format!("nobody leads {group}"));
    };
    let rows = rows(world, leader, group);
    let mut hash = StateHash::default();
    for (key, value) in &rows {
        hash.insert(key, value);
    }
    if hash != status.state_hash {
        wrong.push(format!("{group}: the rows of {leader} have the hash {hash}, not {}", status.state_hash));
    }
    for at in 0..world.nodes.len() {
        let other = NodeId(at);
        let Some(its) = world.status(other, group).filter(|_| other != leader) else { continue };
        if its.membership != status.membership || its.applied_index != status.applied_index {
            wrong.push(format!("{group}: {other} is {its:?}, {leader} is {status:?}"));
        }
        let of_its = self::rows(world, other, group);
        if of_its != rows || its.state_hash != status.state_hash {
            let differs = rows.iter().zip(&of_its).find(|(a, b)| a != b);
            let here = rows.len();
            let there = of_its.len();
            wrong.push(format!("{group}: {other} has {there} rows, {leader} has {here}; first {differs:?}"));
        }
    }
}

fn rows(world: &World, id: NodeId, group: GroupId) -> Vec<Row> {
    with_store!(&world.nodes[id.0], |host| host.store.rows(group)).unwrap_or_default()
}
