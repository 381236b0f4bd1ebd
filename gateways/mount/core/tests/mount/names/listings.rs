//! Tests of paged directory listings while the directory changes.

use std::collections::BTreeSet;

use eggs_mount_core::request::{New, Wanted};
use eggs_mount_core::{HandleId, NodeId, Reply, Request};
use eggs_proto::{Device, InodeId, InodeType, SpecialFile};

use super::world::{BELIEVED, World, place};

const ROOT: NodeId = NodeId::ROOT;
/// Reply size in bytes: about three entries with attributes, or a page without.
const ROOM: u32 = 500;

fn world(files: usize) -> (World, HandleId) {
    let mut world = World::new();
    for n in 0..files {
        world.cluster.put(InodeId::ROOT, &format!("{n:04}"), InodeType::File);
    }
    let Ok(Reply::Opened(opened)) = world.ask(Request::OpenDirectory { node: ROOT }) else { panic!() };
    (world, opened.handle)
}

fn all(world: &mut World, handle: HandleId, plus: bool) -> Vec<(String, NodeId)> {
    let mut all = Vec::new();
    let mut offset = 0;
    loop {
        let (names, next) = world.list(handle, offset, ROOM, plus);
        if names.is_empty() {
            return all;
        }
        all.extend(names);
        offset = next;
    }
}

#[test]
fn every_name_is_listed_once_with_its_number() {
    let (mut world, handle) = world(1000);
    let plus = all(&mut world, handle, true);
    assert_eq!(world.lookups.values().sum::<u64>(), 1000, "those of `.` and `..` do not count");
    world.forget_all();
    assert!(world.names.count() == 1);
    assert_eq!(all(&mut world, handle, false), plus);
    let names: Vec<&str> = plus.iter().map(|(name, _)| &name[..]).collect();
    assert_eq!((names.len(), names[0], names[1], names[2], names[1001]), (1002, ".", "..", "0000", "0999"));
    assert_eq!((plus[0].1, plus[1].1), (ROOT, ROOT));
    assert_eq!(plus.iter().map(|(_, node)| node).collect::<BTreeSet<_>>().len(), 1001);
    for (name, node) in &plus[2..5] {
        assert_eq!(world.lookup(ROOT, name), *node);
    }
}

#[test]
fn fifo_is_listed_with_its_file_type() {
    let (mut world, handle) = world(0);
    let pipe = New::SpecialFile(SpecialFile::Fifo, Device::default());
    world.make(ROOT, "pipe", pipe, 0o600).unwrap();
    for plus in [true, false] {
        let wanted = Wanted { offset: 2, room: ROOM, plus };
        let Ok(Reply::Names(names)) = world.ask(Request::List { handle, wanted }) else { panic!() };
        assert_eq!((names.len(), names[0].special_file), (1, Some(SpecialFile::Fifo)));
    }
}

/// Works like `rm -r`: each part of the listing is removed before the next is read, however long that takes.
#[test]
fn a_directory_can_be_emptied_while_it_is_read() {
    for slow in [false, true] {
        let (mut world, handle) = world(100);
        let mut offset = 0;
        loop {
            let (names, next) = world.list(handle, offset, ROOM, true);
            if names.is_empty() {
                break;
            }
            // The program's buffer holds one entry fewer, so it resumes from that entry.
            let taken = if names.len() > 2 { names.len() - 1 } else { names.len() };
            for (name, _) in names[..taken].iter().filter(|(name, _)| !name.starts_with('.')) {
                let remove = Request::Remove { parent: ROOT, name: name.clone().into(), is_directory: false };
                assert_eq!(world.ask(remove), Ok(Reply::Done), "{name}");
            }
            offset = next - (names.len() - taken) as u64;
            if slow {
                world.now += BELIEVED;
            }
        }
        assert!(world.cluster.names.is_empty(), "{:?}", world.cluster.names);
    }
}

#[test]
fn rewound_listing_shows_the_current_contents() {
    let (mut world, handle) = world(2);
    assert_eq!(all(&mut world, handle, true).len(), 4);
    world.make(ROOT, "new", New::Directory, 0o755).unwrap();
    assert_eq!(all(&mut world, handle, true).len(), 5);
    // Reading past the end of a directory returns no entries.
    assert!(world.list(handle, 1 << 40, ROOM, true).0.is_empty());
}

#[test]
fn names_whose_inodes_are_gone_do_not_end_a_listing() {
    let (mut world, handle) = world(10);
    for n in 0..9 {
        let inode = world.cluster.names[&place(InodeId::ROOT, &format!("{n:04}"))];
        world.cluster.inodes.remove(&inode);
    }
    let names: Vec<String> = all(&mut world, handle, true).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, [".", "..", "0009"]);
}
