//! Small files that are fetched before a program opens them.

use std::collections::BTreeSet;

use eggs_mount_core::{NodeId, Reply, Request};
use eggs_proto::InodeId;
use eggs_proto::InodeType::{Directory, File};

use super::world::World;

const FILES: usize = 100;

/// Creates a directory whose files have `size` bytes and are not created in name order, and lists it in
/// several pages. Returns the nodes and versions in name order.
fn listed(world: &mut World, name: &str, size: u64) -> Vec<(NodeId, InodeId)> {
    world.cluster.page = 30;
    let directory = world.cluster.put(InodeId::ROOT, name, Directory);
    let mut versions = [InodeId::NULL; FILES];
    for n in (0..FILES).map(|n| n * 37 % FILES) {
        versions[n] = world.cluster.put(directory, &format!("{n:02}"), File);
        world.cluster.inodes.get_mut(&versions[n]).unwrap().attributes.size = size;
    }
    let node = world.lookup(NodeId::ROOT, name);
    let Ok(Reply::Opened(opened)) = world.ask(Request::OpenDirectory { node }) else { panic!() };
    let mut nodes = Vec::new();
    let mut offset = 0;
    while nodes.len() < FILES + 2 {
        let (names, next) = world.list(opened.handle, offset, 1 << 20, true);
        nodes.extend(names.into_iter().map(|(_, node)| node));
        offset = next;
    }
    nodes.into_iter().skip(2).zip(versions).collect()
}

/// Reads files. Returns the prefetch batches, and the number of files that were already in a batch when they
/// were read.
fn read(world: &mut World, files: &[(NodeId, InodeId)]) -> (Vec<Vec<InodeId>>, usize) {
    let mut batches = Vec::new();
    let mut fetched = BTreeSet::new();
    let mut hits = 0;
    for (node, version) in files {
        let batch = world.names.read_ahead_from(*node, u64::MAX);
        assert!(batch.iter().all(|version| fetched.insert(*version)), "a file is fetched twice");
        hits += usize::from(fetched.contains(version));
        if !batch.is_empty() {
            batches.push(batch);
        }
    }
    (batches, hits)
}

#[test]
fn small_files_read_in_name_or_inode_order_are_prefetched() {
    for by_number in [false, true] {
        let mut world = World::new();
        for (name, missed) in [("first", 2), ("second", 0)] {
            let mut files = listed(&mut world, name, 1000);
            if by_number {
                files.sort();
            }
            let (batches, hits) = read(&mut world, &files);
            assert_eq!(hits, FILES - missed, "{name}");
            assert!(batches.len() <= 8, "{} batches", batches.len());
        }
    }
}

#[test]
fn random_order_and_large_files_are_not_prefetched() {
    let mut world = World::new();
    let files = listed(&mut world, "small", 1000);
    let shuffled = (0..FILES).map(|n| files[n * 29 % FILES]).collect::<Vec<_>>();
    assert_eq!(read(&mut world, &shuffled), (Vec::new(), 0));
    let files = listed(&mut world, "long", 1 << 20);
    assert_eq!(read(&mut world, &files), (Vec::new(), 0));
}

#[test]
fn prefetch_batches_have_a_limited_size() {
    let mut world = World::new();
    let files = listed(&mut world, "d", 256 << 10);
    let (batches, hits) = read(&mut world, &files);
    assert_eq!(hits, FILES - 2);
    assert!(batches.iter().all(|batch| batch.len() <= 16));
}
