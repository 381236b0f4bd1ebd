//! Tests of paged directory listings while the directory changes.

use std::collections::BTreeSet;

use eggs_mount_core::request::{New, Wanted};
use eggs_mount_core::{Errno, HandleId, NodeId, Reply, Request};
use eggs_proto::{Device, InodeId, InodeType, SpecialFile};
use proptest::prelude::*;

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

/// Returns the names of one reply, each with the offset after it.
fn read(world: &mut World, handle: HandleId, offset: u64, plus: bool) -> Result<Vec<(String, u64)>, Errno> {
    let wanted = Wanted { offset, room: ROOM, plus };
    let Reply::Names(names) = world.ask(Request::List { handle, wanted })? else { panic!() };
    Ok(names.iter().map(|named| (String::from_utf8(named.name.to_vec()).unwrap(), named.offset)).collect())
}

fn open(world: &mut World) -> HandleId {
    let Ok(Reply::Opened(opened)) = world.ask(Request::OpenDirectory { node: ROOT }) else { panic!() };
    opened.handle
}

/// Reads one reply as an NFS server does, through a handle that is opened only for that.
fn read_once(world: &mut World, cookie: u64) -> Result<Vec<(String, u64)>, Errno> {
    let handle = open(world);
    let names = read(world, handle, cookie, false);
    world.close(handle);
    names
}

fn exported(files: usize) -> World {
    let mut world = World::new();
    world.names.export(1);
    for n in 0..files {
        world.cluster.put(InodeId::ROOT, &format!("{n:04}"), InodeType::File);
    }
    world
}

proptest! {
    /// MT-25. Each step resumes at any earlier offset, after another host has removed or created a name.
    #[test]
    fn listing_resumes_after_the_name_of_any_earlier_offset(
        is_exported: bool,
        steps in prop::collection::vec(any::<(u8, u8, bool, bool)>(), 1..60),
    ) {
        let mut world = if is_exported { exported(0) } else { World::new() };
        world.cluster.page = 7;
        let mut lasting: BTreeSet<String> = (0..40).map(|n| format!("{:04}", 2 * n)).collect();
        for name in &lasting {
            world.cluster.put(InodeId::ROOT, name, InodeType::File);
        }
        let mut handle = open(&mut world);
        let mut offsets = vec![(String::new(), 0)];
        for (back, changed, plus, is_late) in steps {
            let changed = format!("{:04}", changed % 80);
            lasting.remove(&changed);
            if world.cluster.names.remove(&place(InodeId::ROOT, &changed)).is_none() {
                world.cluster.put(InodeId::ROOT, &changed, InodeType::File);
            }
            if is_late {
                world.now += BELIEVED;
            }
            if is_late && is_exported {
                world.close(handle);
                handle = open(&mut world);
            }
            let back = if back % 2 == 0 { 0 } else { usize::from(back) % offsets.len() };
            let (after, offset) = offsets[offsets.len() - 1 - back].clone();
            let mut listed = read(&mut world, handle, offset, plus).unwrap();
            let has_ended = listed.is_empty();
            listed.retain(|(name, _)| !name.starts_with('.'));
            let names: Vec<&String> = listed.iter().map(|(name, _)| name).collect();
            prop_assert!([&after].into_iter().chain(names.iter().copied()).is_sorted_by(|a, b| a < b));
            let is_due = |name: &&String| **name > after && (has_ended || names.last() >= Some(name));
            prop_assert!(lasting.iter().filter(is_due).all(|name| names.contains(&name)), "{after}: {names:?}");
            offsets.extend(listed);
        }
    }
}

#[test]
fn exported_listing_needs_one_call_for_each_page() {
    let mut world = exported(300);
    let mut names = read_once(&mut world, 0).unwrap();
    while let Some(&(_, cookie)) = names.last() {
        world.calls = 0;
        names = read_once(&mut world, cookie).unwrap();
        assert_eq!(world.calls, 1);
    }
}

#[test]
fn cookie_of_another_process_is_searched_for_and_an_unknown_one_is_refused() {
    let mut former = exported(20);
    let names = read_once(&mut former, 0).unwrap();
    let (_, cookie) = *names.last().unwrap();
    let names = read_once(&mut former, cookie).unwrap();
    let mut world = exported(20);
    assert_eq!(read_once(&mut world, names[1].1).unwrap()[0], names[2]);
    world.cluster.names.remove(&place(InodeId::ROOT, &names[0].0));
    for unknown in [names[0].1, cookie ^ 1, 7] {
        assert_eq!(read_once(&mut world, unknown), Err(Errno::STALE));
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
            let names = read(&mut world, handle, offset, true).unwrap();
            if names.is_empty() {
                break;
            }
            // The program's buffer holds one entry fewer, so it resumes from that entry.
            let taken = if names.len() > 2 { names.len() - 1 } else { names.len() };
            for (name, _) in names[..taken].iter().filter(|(name, _)| !name.starts_with('.')) {
                let remove = Request::Remove { parent: ROOT, name: name.clone().into(), is_directory: false };
                assert_eq!(world.ask(remove), Ok(Reply::Done), "{name}");
            }
            offset = names[taken - 1].1;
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
