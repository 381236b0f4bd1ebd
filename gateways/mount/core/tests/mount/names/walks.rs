//! Directories that are listed before a walk enters them.

use eggs_mount_core::request::New;
use eggs_mount_core::{NodeId, Reply, Request};
use eggs_proto::InodeId;
use eggs_proto::InodeType::{Directory, File};

use super::world::{BELIEVED, World};

fn list(world: &mut World, node: NodeId) -> Vec<NodeId> {
    let Ok(Reply::Opened(opened)) = world.ask(Request::OpenDirectory { node }) else { panic!() };
    let (names, _) = world.list(opened.handle, 0, 1 << 20, true);
    world.close(opened.handle);
    names[2..].iter().map(|(_, node)| *node).collect()
}

/// Creates 100 directories with one file each, and walks through the first `count`. Returns all 100.
fn walk(world: &mut World, count: usize) -> Vec<NodeId> {
    world.cluster.page = 100;
    for n in 0..100 {
        let directory = world.cluster.put(InodeId::ROOT, &format!("{n:02}"), Directory);
        world.cluster.put(directory, "f", File);
    }
    let directories = list(world, NodeId::ROOT);
    for &directory in &directories[..count] {
        assert_eq!(list(world, directory).len(), 1);
    }
    directories
}

#[test]
fn tree_walk_lists_many_directories_per_request() {
    let mut world = World::new();
    walk(&mut world, 100);
    assert_eq!(world.calls, 7);
    world.forget_all();
    assert_eq!(world.names.count(), 1);

    let mut world = World::with(|settings| settings.believed = Default::default());
    walk(&mut world, 100);
    assert_eq!(world.calls, 101);
}

#[test]
fn prefetched_listing_is_dropped_when_it_may_be_stale() {
    let names_after = |event: fn(&mut World, NodeId)| {
        let mut world = World::new();
        let next = walk(&mut world, 10)[10];
        world.cluster.put(next.directory().unwrap(), "new", File);
        event(&mut world, next);
        list(&mut world, next).len()
    };
    assert_eq!(names_after(|_, _| {}), 1);
    assert_eq!(names_after(|world, _| world.now += BELIEVED / 5), 2);
    assert_eq!(names_after(|world, next| _ = world.lookup(next, "new")), 2);
    assert_eq!(names_after(|world, next| _ = list(world, next)), 2);
    assert_eq!(names_after(|world, _| _ = list(world, NodeId::ROOT)), 2);
    assert_eq!(names_after(|world, next| _ = world.make(next, "own", New::File, 0o644)), 3);
}
