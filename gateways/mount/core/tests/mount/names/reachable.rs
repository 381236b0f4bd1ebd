//! Directories that another host replaces (MT-20).

use eggs_mount_core::names::TRUSTED_FOR;
use eggs_mount_core::{Errno, NodeId, Request};
use eggs_proto::{InodeId, InodeType};

use super::world::World;

#[test]
fn missing_name_rechecks_its_parent_path_once_the_cached_path_expires() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "site", InodeType::Directory);
    let site = world.lookup(NodeId::ROOT, "site");
    let miss = |world: &mut World| {
        let calls = world.calls;
        (world.try_lookup(site, "f").unwrap_err(), world.calls - calls)
    };
    assert_eq!(miss(&mut world), (Errno::NOENT, 1));
    world.now += TRUSTED_FOR;
    assert_eq!([miss(&mut world), miss(&mut world)], [(Errno::NOENT, 2), (Errno::NOENT, 1)]);

    world.cluster.put(InodeId::ROOT, "site", InodeType::Directory);
    world.now += TRUSTED_FOR;
    assert_eq!([miss(&mut world), miss(&mut world)], [(Errno::STALE, 2); 2]);
    assert_eq!(world.ask(Request::OpenDirectory { node: site }), Err(Errno::STALE));
}

#[test]
fn parent_path_is_rechecked_if_its_cache_entry_expires_during_a_lookup() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "site", InodeType::Directory);
    let parent = world.lookup(NodeId::ROOT, "site");
    let id = world.begin(Request::Lookup { parent, name: "f".into(), thread: 0 });
    world.cluster.put(InodeId::ROOT, "site", InodeType::Directory);
    world.now += TRUSTED_FOR;
    world.answer(id);
    world.answer(id);
    assert_eq!(world.replies.remove(&id), Some(Err(Errno::STALE)));
}
