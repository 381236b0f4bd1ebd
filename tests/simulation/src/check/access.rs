//! Checks that the passes of removed users are no longer valid (RG-25).

use crate::world::World;

pub(crate) fn check(world: &World, wrong: &mut Vec<String>) {
    let Some(access) = world.map().and_then(|map| map.access) else {
        return wrong.push("no registry says who is let in".to_owned());
    };
    for pass in world.common.ended.borrow().iter().filter(|pass| pass.is_good(&access)).take(5) {
        wrong.push(format!("user {} was removed, and {pass:?} is good by {access:?}", pass.name));
    }
}
