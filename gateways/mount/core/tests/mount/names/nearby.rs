//! Tests of lookups that are answered from a page prefetched for another name.

use std::time::Duration;

use eggs_mount_core::request::{New, Renaming};
use eggs_mount_core::{Call, Errno, NodeId, Request};
use eggs_proto::{InodeId, InodeType};

use super::world::{BELIEVED, World, place};

const ROOT: NodeId = NodeId::ROOT;
const FILES: u32 = 100;

fn name(n: u32) -> String {
    format!("file-{n:03}")
}

/// Returns a directory with files, of which the first `looked_up` were looked up in order.
fn world(looked_up: u32) -> World {
    let mut world = World::new();
    world.cluster.page = FILES as usize;
    for n in 0..FILES {
        world.cluster.put(InodeId::ROOT, &name(n), InodeType::File);
    }
    look_up(&mut world, looked_up);
    world
}

fn look_up(world: &mut World, files: u32) {
    for n in 0..files {
        world.lookup(ROOT, &name(n));
    }
}

fn inode(world: &mut World, name: &str) -> Result<InodeId, Errno> {
    world.try_lookup(ROOT, name).map(|entry| entry.shown.attributes.inode)
}

#[test]
fn many_names_are_found_with_few_calls() {
    let mut world = world(FILES);
    assert!(world.calls < 20, "{} calls", world.calls);
    for n in 0..FILES {
        let there = world.cluster.names[&place(InodeId::ROOT, &name(n))];
        assert_eq!(inode(&mut world, &name(n)), Ok(there));
    }
    // A small number of names is looked up one by one, even after a long time.
    let calls = world.calls;
    world.now += BELIEVED * 5;
    look_up(&mut world, 10);
    assert_eq!(world.calls, calls + 10);
    world.forget_all();
    assert_eq!(world.names.count(), 1);
}

#[test]
fn prefetched_page_expires_quickly() {
    let mut world = world(20);
    let calls = world.calls;
    world.now += BELIEVED / 10;
    let entry = world.try_lookup(ROOT, &name(50)).unwrap();
    assert_eq!((entry.believed, entry.shown.believed), (BELIEVED * 9 / 10, BELIEVED * 9 / 10));
    assert_eq!(world.calls, calls);
    // The kernel still has the name cached, so a repeated lookup means that it needs a fresh answer.
    let saved = world.cluster.put(InodeId::ROOT, &name(50), InodeType::File);
    assert_eq!(inode(&mut world, &name(50)), Ok(saved));
    world.now += BELIEVED / 5;
    let saved = world.cluster.put(InodeId::ROOT, &name(60), InodeType::File);
    assert_eq!(inode(&mut world, &name(60)), Ok(saved));

    let mut world = World::with(|settings| settings.believed = Duration::ZERO);
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    for _ in 0..100 {
        world.lookup(ROOT, "f");
    }
    assert_eq!(world.calls, 100);
}

#[test]
fn names_changed_since_the_prefetch_are_looked_up_again() {
    let mut world = world(20);
    // Changes made through this mount.
    let removed = name(70);
    let moved = name(71);
    world.ask(Request::Remove { parent: ROOT, name: removed.clone().into(), is_directory: false }).unwrap();
    let from = (ROOT, moved.clone().into());
    let to = (ROOT, "new".into());
    world.ask(Request::Rename { from, to, how: Renaming::Replace, whiteout: None, thread: 7 }).unwrap();
    assert_eq!(inode(&mut world, &removed), Err(Errno::NOENT));
    assert_eq!(inode(&mut world, &moved), Err(Errno::NOENT));
    let node = world.lookup(ROOT, &name(72));
    world.chmod(node, 0o600).unwrap();
    assert_eq!(world.try_lookup(ROOT, &name(72)).unwrap().shown.attributes.mode, 0o600);
    // The kernel may forget a file in between.
    let node = world.lookup(ROOT, &name(74));
    world.chmod(node, 0o600).unwrap();
    world.forget_all();
    assert_eq!(world.try_lookup(ROOT, &name(74)).unwrap().shown.attributes.mode, 0o600);
    // Changes made by another host: a new name is found immediately, and an open finds the newest version.
    let made = world.cluster.put(InodeId::ROOT, "file-0505", InodeType::File);
    assert_eq!(inode(&mut world, "file-0505"), Ok(made));
    let node = world.lookup(ROOT, &name(73));
    let saved = world.cluster.put(InodeId::ROOT, &name(73), InodeType::File);
    assert_eq!(world.open(node), Err(Errno::STALE));
    let entry = world.try_lookup(ROOT, &name(73)).unwrap();
    assert_eq!(entry.shown.attributes.inode, saved);
    world.open(entry.shown.node).unwrap();
}

#[test]
fn in_flight_page_is_dropped_after_an_open_finds_a_newer_version() {
    let mut world = world(15);
    let node = world.lookup(ROOT, &name(50));
    let id = world.begin(Request::Lookup { parent: ROOT, name: name(20).into(), thread: 0 });
    let question = world.asked.remove(&id).unwrap();
    assert!(matches!(question.call, Call::Nearby { .. }));
    let page = world.cluster.answer(&question.call);
    let saved = world.cluster.put(InodeId::ROOT, &name(50), InodeType::File);
    assert_eq!(world.open(node), Err(Errno::STALE));
    world.forget_all();
    world.deliver(id, question, page);
    assert_eq!(inode(&mut world, &name(50)), Ok(saved));
}

#[test]
fn lookups_of_missing_names_do_not_trigger_prefetch() {
    let mut world = world(0);
    for n in 0..100 {
        let name = format!("new-{n}");
        assert_eq!(inode(&mut world, &name), Err(Errno::NOENT));
        world.make(ROOT, &name, New::File, 0o644).unwrap();
    }
    assert!(!world.has_listed);
}

#[test]
fn page_without_attributes_falls_back_to_a_lookup() {
    let mut world = world(16);
    // A subdirectory's attributes are on another shard.
    let directory = world.cluster.put(InodeId::ROOT, "directory", InodeType::Directory);
    assert_eq!(inode(&mut world, "directory"), Ok(directory));
    assert_eq!(world.calls, 16 + 2);
    // The page is cached anyway. Names that it lacks are looked up in the cluster.
    world.lookup(ROOT, &name(98));
    assert_eq!(world.calls, 16 + 2);
    assert_eq!(inode(&mut world, "nothing"), Err(Errno::NOENT));
    assert_eq!(world.calls, 16 + 3);
}
