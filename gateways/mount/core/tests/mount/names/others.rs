//! Tests of requests about names that another host has changed while the kernel still has them cached.

use eggs_mount_core::request::Renaming;
use eggs_mount_core::{Errno, NodeId, Reply, Request};
use eggs_proto::{InodeId, InodeType};

use super::world::{RENAMERS, World, place};

const ROOT: NodeId = NodeId::ROOT;

fn known(world: &mut World, name: &str) -> (InodeId, NodeId) {
    (world.cluster.put(InodeId::ROOT, name, InodeType::File), world.lookup(ROOT, name))
}

fn rename_elsewhere(world: &mut World, from: &str, to: &str) {
    let inode = world.cluster.names.remove(&place(InodeId::ROOT, from)).unwrap();
    world.cluster.names.insert(place(InodeId::ROOT, to), inode);
}

fn is_refused(world: &mut World, name: &'static str, thread: u32) -> bool {
    world.ask(Request::Lookup { parent: ROOT, name: name.into(), thread }) == Err(Errno::STALE)
}

fn mode(world: &World, inode: InodeId) -> u32 {
    world.cluster.inodes[&inode].attributes.mode
}

/// The kernel fails `mkdir` and `O_EXCL` by itself if a lookup finds the name.
#[test]
fn lookup_does_not_find_a_name_that_another_host_has_just_removed() {
    let mut world = World::new();
    let names: Vec<String> = (0..100).map(|number| format!("file-{number:03}")).collect();
    world.cluster.page = names.len();
    for name in &names {
        world.cluster.put(InodeId::ROOT, name, InodeType::File);
    }
    for pair in names.chunks(2) {
        world.lookup(ROOT, &pair[0]);
        world.cluster.names.remove(&place(InodeId::ROOT, &pair[1]));
        assert_eq!(world.try_lookup(ROOT, &pair[1]).err(), Some(Errno::NOENT), "{}", pair[1]);
    }
}

#[test]
fn rename_that_lost_a_race_looks_up_its_source_again() {
    let mut world = World::new();
    for (job, taken) in [("a", "a.taken"), ("b", "b.taken")] {
        known(&mut world, job);
        rename_elsewhere(&mut world, job, taken);
        for thread in RENAMERS {
            assert!(is_refused(&mut world, taken, thread));
            let again = world.ask(Request::Lookup { parent: ROOT, name: job.into(), thread });
            assert!(matches!(again, Ok(Reply::Missing(_))));
        }
    }
    world.forget_all();
    assert_eq!(world.names.count(), 1, "refused look-ups do not count");
}

#[test]
fn lookup_of_a_remotely_renamed_file_fails_only_during_rename_and_only_once() {
    let mut world = World::new();
    for name in ["a", "b", "c", "d"] {
        known(&mut world, name);
        rename_elsewhere(&mut world, name, &format!("{name}2"));
    }
    assert_eq!(
        ["a2", "a2", "b2"].map(|name| is_refused(&mut world, name, RENAMERS[0])),
        [true, false, false]
    );
    let from = (ROOT, "a2".into());
    let to = (ROOT, "b2".into());
    world
        .ask(Request::Rename { from, to, how: Renaming::Replace, whiteout: None, thread: RENAMERS[0] })
        .unwrap();
    assert!(is_refused(&mut world, "c2", RENAMERS[0]), "this is the next rename");
    assert!(!is_refused(&mut world, "d2", 7));
}

#[test]
fn concurrent_rename_does_not_make_a_retried_lookup_fail_again() {
    let mut world = World::new();
    for name in ["a", "b", "c"] {
        known(&mut world, name);
    }
    rename_elsewhere(&mut world, "a", "shared");
    assert!(is_refused(&mut world, "shared", RENAMERS[0]));
    let from = (ROOT, "b".into());
    let to = (ROOT, "shared".into());
    world
        .ask(Request::Rename { from, to, how: Renaming::Replace, whiteout: None, thread: RENAMERS[1] })
        .unwrap();
    rename_elsewhere(&mut world, "c", "other");
    assert!(!is_refused(&mut world, "other", RENAMERS[0]), "the kernel would not try a third time");
}

#[test]
fn rename_lookup_still_fails_once_after_a_cached_name_is_revalidated() {
    let mut world = World::new();
    known(&mut world, "job");
    known(&mut world, "current");
    rename_elsewhere(&mut world, "job", "current");
    assert_eq!([(); 3].map(|()| is_refused(&mut world, "current", RENAMERS[0])), [false, true, false]);
}

#[test]
fn attribute_change_applies_to_the_newest_version() {
    let mut world = World::new();
    let (first, node) = known(&mut world, "f");
    let second = world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    world.chmod(node, 0o600).unwrap();
    assert_eq!([first, second].map(|inode| mode(&world, inode)), [0o755, 0o600]);

    // A program that has the former version open sees the change, too.
    assert_eq!(world.lookup(ROOT, "f"), node);
    world.open(node).unwrap();
    let third = world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    world.chmod(node, 0o400).unwrap();
    assert_eq!([second, third].map(|inode| mode(&world, inode)), [0o400, 0o400]);
}

#[test]
fn a_file_that_has_lost_its_name_is_changed_only_through_a_descriptor() {
    let mut world = World::new();
    let (inode, node) = known(&mut world, "f");
    rename_elsewhere(&mut world, "f", "g");
    let (_, open) = known(&mut world, "open");
    world.open(open).unwrap();
    rename_elsewhere(&mut world, "open", "moved");
    world.chmod(open, 0o600).unwrap();
    assert_eq!((world.chmod(node, 0o600), mode(&world, inode)), (Err(Errno::STALE), 0o755));
    // Only a path through /proc/PID/fd leads to the same node again.
    world.chmod(node, 0o600).unwrap();
}

#[test]
fn chmod_returns_estale_if_the_newest_version_has_another_owner() {
    let mut world = World::new();
    let (_, node) = known(&mut world, "f");
    let newest = world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    world.cluster.inodes.get_mut(&newest).unwrap().attributes.uid = 7;
    assert_eq!((world.chmod(node, 0o4777), mode(&world, newest)), (Err(Errno::STALE), 0o755));
}
