//! Tests of files that programs on this host write. The test simulates the task that owns such a file.

use std::time::Duration;

use eggs_mount_core::attributes::Changes;
use eggs_mount_core::request::{NameInDir, Opening, Wanted};
use eggs_mount_core::{Call, Errno, Event, NodeId, Notice, Reply, Request};
use eggs_proto::{InodeId, InodeType};

use super::world::{World, creator, place};

const ROOT: NodeId = NodeId::ROOT;
const WRITES: Opening =
    Opening { write: true, append: false, empty: false, new: false, removes_setid: false, thread: 7 };

fn at(name: &str) -> NameInDir {
    place(InodeId::ROOT, name)
}

/// Publishes a new version of a file that is open for writing, and notifies the mount.
fn publish(world: &mut World, node: NodeId, name: &str) -> InodeId {
    let version = world.cluster.put(InodeId::ROOT, name, InodeType::File);
    let found = world.cluster.inodes[&version].clone();
    world.tell(node, found, true, false);
    version
}

fn stat(world: &mut World, node: NodeId) -> (u64, u32) {
    let Reply::Attributes(shown) = world.ask(Request::Attributes { node }).unwrap() else { panic!() };
    (shown.attributes.size, shown.links)
}

#[test]
fn file_keeps_one_node_from_creation_through_publication() {
    let mut world = World::new();
    let (entry, opened) = world.create(ROOT, "f", WRITES).unwrap();
    let node = entry.shown.node;
    assert!(opened.flushes && entry.shown.attributes.size == 0);
    assert_eq!(world.names.written_at(&at("f")), Some(node));

    // Written data is visible immediately, also by path, and without a call.
    let mut found = world.writable[&node].found.clone();
    found.attributes.size = 1000;
    world.tell(node, found, true, false);
    let id = world.begin(Request::Attributes { node });
    assert!(world.replies.remove(&id).is_some());
    assert_eq!(world.try_lookup(ROOT, "f").unwrap().shown.attributes.size, 1000);

    // The cluster has the next version before the mount is notified.
    let version = world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    assert_eq!(world.lookup(ROOT, "f"), node);
    let found = world.cluster.inodes[&version].clone();
    world.tell(node, found, true, false);
    assert_eq!(world.lookup(ROOT, "f"), node);

    // A reader shares the node, and keeps it in the open-for-writing state.
    let (reader, _) = world.open(node).unwrap();
    world.close(opened.handle);
    world.release();
    assert!(world.writable.contains_key(&node));
    world.close(reader);
    assert!(world.writable.is_empty() && world.open.is_empty());
    assert!(world.open(node).unwrap().1, "the kernel has the pages that were written");
}

#[test]
fn a_closed_file_is_open_for_writing_until_it_is_published() {
    let mut world = World::new();
    let (entry, opened) = world.create(ROOT, "f", WRITES).unwrap();
    let node = entry.shown.node;
    world.close(opened.handle);
    world.forget_all();
    assert_eq!(world.names.count(), 2, "MT-13");
    // An open at this point gets the contents that are being published.
    assert_eq!(world.lookup(ROOT, "f"), node);
    let again = world.open_as(node, WRITES).unwrap();
    world.release();
    assert!(world.writable.contains_key(&node));
    world.close(again.handle);
    world.release();
    world.forget_all();
    assert!(world.writable.is_empty() && world.names.count() == 1);
}

#[test]
fn create_of_an_existing_file_returns_eexist_or_estale() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    assert_eq!(world.create(ROOT, "f", Opening { new: true, ..WRITES }).map(drop), Err(Errno::EXIST));
    // The kernel repeats the lookup, and opens the file.
    assert_eq!(world.create(ROOT, "f", WRITES).map(drop), Err(Errno::STALE));
}

#[test]
fn next_open_moves_to_a_remotely_published_version() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    let writer = world.open_as(node, WRITES).unwrap();
    let newer = world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let found = world.cluster.inodes[&newer].clone();
    // The file is asked to move to the new version, and the kernel to fetch its size again.
    let id = world.begin(Request::Open { node, how: Opening::default() });
    world.answer(id);
    world.tell(node, found, true, true);
    world.answer(id);
    assert_eq!(world.replies.remove(&id), Some(Err(Errno::STALE)));
    assert_eq!(world.notices, [Notice::Reread { node }]);
    assert_eq!(world.lookup(ROOT, "f"), node);
    let (reader, keep_pages) = world.open(node).unwrap();
    assert!(!keep_pages);
    for handle in [reader, writer.handle] {
        world.close(handle);
    }
    world.release();
    assert!(world.open.is_empty() && world.writable.is_empty());
}

#[test]
fn stale_listing_does_not_restore_the_old_version() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    let Ok(Reply::Opened(directory)) = world.ask(Request::OpenDirectory { node: ROOT }) else { panic!() };
    let wanted = Wanted { offset: 0, room: 4096, plus: true };
    let id = world.begin(Request::List { handle: directory.handle, wanted });
    let question = world.asked.remove(&id).unwrap();
    let listed = world.cluster.answer(&question.call);
    // The file is saved before the kernel gets the page.
    let writer = world.open_as(node, WRITES).unwrap();
    let version = publish(&mut world, node, "f");
    world.close(writer.handle);
    world.release();
    world.deliver(id, question, listed);
    let Some(Ok(Reply::Names(names))) = world.replies.remove(&id) else { panic!() };
    let shown = names.iter().find_map(|named| named.entry).unwrap().shown;
    assert_eq!((shown.node, shown.attributes.inode, shown.believed), (node, version, Duration::ZERO));
}

#[test]
fn file_of_a_killed_creator_loses_its_name() {
    let mut world = World::new();
    let (entry, opened) = world.create(ROOT, "f", WRITES).unwrap();
    let node = entry.shown.node;
    world.close(opened.handle);
    let found = world.writable[&node].found.clone();
    world.cluster.names.clear();
    world.tell(node, found, false, true);
    assert!(world.notices.contains(&Notice::Forget { parent: ROOT, name: "f".into() }));
    assert_eq!(stat(&mut world, node).1, 0);
    world.release();
    assert_eq!(world.try_lookup(ROOT, "f").map(drop), Err(Errno::NOENT));
    // Another file can take the name immediately.
    world.create(ROOT, "f", WRITES).unwrap();
}

#[test]
fn attribute_change_applies_to_a_version_published_meanwhile() {
    let mut world = World::new();
    let (entry, opened) = world.create(ROOT, "f", WRITES).unwrap();
    let node = entry.shown.node;
    let changes = Changes { mode: Some(0o600), ..Changes::default() };
    let id = world.begin(Request::SetAttributes { node, changes });
    let version = publish(&mut world, node, "f");
    while world.asked.contains_key(&id) {
        world.answer(id);
    }
    assert_eq!(world.cluster.inodes[&version].attributes.mode, 0o600);
    world.close(opened.handle);
    world.release();
}

#[test]
fn a_file_is_truncated_by_its_path() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    let truncate = Request::Truncate { node, size: 3, changes: Changes::default(), thread: 7 };
    let id = world.begin(truncate);
    world.answer(id);
    let question = world.asked.remove(&id).unwrap();
    let answer = world.cluster.answer(&question.call);
    world.writable.insert(
        node,
        match &question.call {
            Call::Truncate { file, .. } => file.clone(),
            call => panic!("{call:?}"),
        },
    );
    let mut found = world.writable[&node].found.clone();
    found.attributes.size = 3;
    world.tell(node, found, true, false);
    world.deliver(id, question, answer);
    let Some(Ok(Reply::Attributes(shown))) = world.replies.remove(&id) else { panic!() };
    assert_eq!(shown.attributes.size, 3);
    world.release();
    assert!(world.writable.is_empty());
}

#[test]
fn unmount_releases_all_handles_and_nodes() {
    let mut world = World::new();
    let (entry, _) = world.create(ROOT, "f", WRITES).unwrap();
    world.open(entry.shown.node).unwrap();
    world.report(Event::Unmounted);
    world.release();
    assert!(world.writable.is_empty() && world.open.is_empty());
    world.forget_all();
    assert_eq!(world.names.count(), 1);
}

#[test]
fn new_name_is_cached_unless_a_lock_was_granted_meanwhile() {
    for is_granted in [false, true] {
        let mut world = World::new();
        let id =
            world.begin(Request::Create { parent: ROOT, name: "f".into(), by: creator(0o644), how: WRITES });
        if is_granted {
            world.names.doubt_all();
        }
        while world.asked.contains_key(&id) {
            world.answer(id);
        }
        let Some(Ok(Reply::Created(entry, _))) = world.replies.remove(&id) else { panic!() };
        assert_eq!(entry.believed.is_zero(), is_granted);
    }
}

#[test]
fn file_unlinked_while_being_written_is_looked_up_again_before_open() {
    for how in [WRITES, Opening { write: false, ..WRITES }] {
        let mut world = World::new();
        let node = world.create(ROOT, "f", WRITES).unwrap().0.shown.node;
        let found = world.writable[&node].found.clone();
        world.tell(node, found, false, false);
        assert_eq!(world.open_as(node, how).err(), Some(Errno::STALE));
        // The kernel retries with the same node, as it does for `/proc/PID/fd/N`.
        world.open_as(node, how).unwrap();
    }
}
