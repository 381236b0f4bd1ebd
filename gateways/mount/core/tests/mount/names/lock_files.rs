//! Tests that the holder of a lock file learns from `st_nlink` that the file was removed, in whatever order
//! the answers arrive (MT-14).

use eggs_mount_core::request::{NameInDir, Opening};
use eggs_mount_core::{Errno, NodeId, Reply, Request};
use eggs_proto::{InodeId, InodeType};

use super::world::{World, place};

const ROOT: NodeId = NodeId::ROOT;
const WRITES: Opening =
    Opening { write: true, append: false, empty: false, new: false, removes_setid: false, thread: 7 };

fn name() -> NameInDir {
    place(InodeId::ROOT, "lock")
}

/// Creates the empty lock file, as another host would.
fn make(world: &mut World) {
    let inode = world.cluster.put(InodeId::ROOT, "lock", InodeType::File);
    world.cluster.inodes.get_mut(&inode).unwrap().attributes.size = 0;
}

/// Has the cluster answer a lookup, and returns a function that delivers the answer later.
fn look_up_slowly(world: &mut World, thread: u32) -> impl FnOnce(&mut World) -> NodeId + use<> {
    let id = world.begin(Request::Lookup { parent: ROOT, name: name().name, thread });
    let question = world.asked.remove(&id).unwrap();
    let answer = world.cluster.answer(&question.call);
    move |world| {
        world.deliver(id, question, answer);
        let Some(Ok(Reply::Entry(entry))) = world.replies.remove(&id) else { panic!() };
        entry.shown.node
    }
}

/// Returns `st_nlink` after simulating the shell's handling of a lock grant.
fn links_under_lock(world: &mut World, node: NodeId) -> u32 {
    if world.names.open_version(node).is_some_and(|open| !world.cluster.names.contains_key(&open.place)) {
        world.names.found_nowhere(node);
    }
    links(world, node)
}

fn links(world: &mut World, node: NodeId) -> u32 {
    let Reply::Attributes(shown) = world.ask(Request::Attributes { node }).unwrap() else { panic!() };
    shown.links
}

/// Makes the first open with [`WRITES`] find a different file, so that the kernel repeats the lookup and the
/// second open is not refused.
fn refuse_first_open(world: &mut World) {
    make(world);
    let former = world.lookup(ROOT, "lock");
    world.cluster.names.remove(&name());
    make(world);
    assert_eq!(world.open_as(former, WRITES).err(), Some(Errno::STALE));
}

#[test]
fn nlink_is_zero_after_removal_between_lookup_and_open() {
    for how in [WRITES, Opening { write: false, ..WRITES }] {
        let mut world = World::new();
        refuse_first_open(&mut world);
        let node = look_up_slowly(&mut world, how.thread)(&mut world);
        world.cluster.names.remove(&name());
        assert_eq!(world.try_lookup(ROOT, "lock").err(), Some(Errno::NOENT));
        world.open_as(node, how).unwrap();
        assert_eq!(links_under_lock(&mut world, node), 0);
    }
}

#[test]
fn nlink_is_zero_after_local_removal_during_lookup() {
    let mut world = World::new();
    refuse_first_open(&mut world);
    let deliver = look_up_slowly(&mut world, WRITES.thread);
    world.ask(Request::Remove { parent: ROOT, name: name().name, is_directory: false }).unwrap();
    let node = deliver(&mut world);
    world.open_as(node, WRITES).unwrap();
    assert_eq!(links_under_lock(&mut world, node), 0);
}

#[test]
fn nlink_is_zero_when_a_lookup_overtakes_the_removal() {
    let mut world = World::new();
    make(&mut world);
    let node = world.lookup(ROOT, "lock");
    world.open_as(node, WRITES).unwrap();
    let id = world.begin(Request::Remove { parent: ROOT, name: name().name, is_directory: false });
    let question = world.asked.remove(&id).unwrap();
    let answer = world.cluster.answer(&question.call);
    assert_eq!(world.try_lookup(ROOT, "lock").err(), Some(Errno::NOENT));
    world.deliver(id, question, answer);
    assert_eq!(links(&mut world, node), 0);
}

#[test]
fn late_lookup_answer_does_not_restore_a_removed_name() {
    let mut world = World::new();
    make(&mut world);
    let node = world.lookup(ROOT, "lock");
    world.open_as(node, WRITES).unwrap();
    let deliver = look_up_slowly(&mut world, 8);
    world.cluster.names.remove(&name());
    assert_eq!(world.try_lookup(ROOT, "lock").err(), Some(Errno::NOENT));
    assert_eq!(world.names.open_identities(&name()).len(), 1);
    assert_eq!(links_under_lock(&mut world, node), 0);
    assert_eq!(deliver(&mut world), node);
    assert_eq!(links(&mut world, node), 0);
}
