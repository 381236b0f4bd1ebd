//! Random kernel requests whose calls are answered in any order, while another host changes the same names.

use std::time::Duration;

use eggs_mount_core::request::{New, Opening, Renaming};
use eggs_mount_core::{Event, NodeId, Reply, Request};
use eggs_proto::{InodeId, InodeType};
use proptest::prelude::*;

use super::world::{World, creator};

const NAMES: [&str; 3] = ["a", "b", "c"];

#[derive(Debug, Clone)]
enum Action {
    Ask(Ask),
    /// One of the calls in flight is answered.
    Answer(usize),
    /// One of the open files is closed.
    Close(usize),
    /// The kernel forgets one of its nodes.
    Forget(usize),
    /// Another host saves a file, or removes the name.
    Put(usize),
    Remove(usize),
    Wait,
}

#[derive(Debug, Clone)]
enum Ask {
    Lookup(usize),
    /// Repeats a lookup often enough to trigger a prefetch of neighbouring names.
    LookupOften(usize),
    Open(usize),
    Stat(usize),
    Make(usize),
    Unlink(usize),
    Rename(usize, usize, bool),
}

fn action() -> impl Strategy<Value = Action> {
    let name = 0..NAMES.len();
    let ask = prop_oneof![
        4 => name.clone().prop_map(Ask::Lookup),
        1 => name.clone().prop_map(Ask::LookupOften),
        3 => any::<usize>().prop_map(Ask::Open),
        1 => any::<usize>().prop_map(Ask::Stat),
        1 => name.clone().prop_map(Ask::Make),
        1 => name.clone().prop_map(Ask::Unlink),
        1 => (name.clone(), name.clone(), any::<bool>()).prop_map(|(a, b, swap)| Ask::Rename(a, b, swap)),
    ];
    prop_oneof![
        8 => ask.prop_map(Action::Ask),
        8 => any::<usize>().prop_map(Action::Answer),
        2 => any::<usize>().prop_map(Action::Close),
        2 => any::<usize>().prop_map(Action::Forget),
        2 => name.clone().prop_map(Action::Put),
        1 => name.prop_map(Action::Remove),
        1 => Just(Action::Wait),
    ]
}

fn nth<T>(items: impl Iterator<Item = T>, n: usize) -> Option<T> {
    let items: Vec<T> = items.collect();
    let count = items.len();
    items.into_iter().nth(n.checked_rem(count)?)
}

fn request(world: &World, ask: Ask) -> Option<Request> {
    let name = |n: usize| NAMES[n].into();
    let node = |n| nth(world.lookups.keys().copied(), n);
    let parent = NodeId::ROOT;
    Some(match ask {
        Ask::Lookup(n) | Ask::LookupOften(n) => Request::Lookup { parent, name: name(n), thread: 0 },
        Ask::Open(n) => Request::Open { node: node(n)?, how: Opening::default() },
        Ask::Stat(n) => Request::Attributes { node: node(n)? },
        Ask::Make(n) => Request::Make { parent, name: name(n), what: New::File, by: creator(0o644) },
        Ask::Unlink(n) => Request::Remove { parent, name: name(n), is_directory: false },
        Ask::Rename(from, to, swap) => {
            if from == to {
                return None;
            }
            let how = if swap { Renaming::Exchange } else { Renaming::Replace };
            Request::Rename {
                from: (parent, name(from)),
                to: (parent, name(to)),
                how,
                whiteout: None,
                thread: 7,
            }
        }
    })
}

/// Returns whether a request in flight is about the node. The kernel does not forget such nodes.
fn is_busy(world: &World, node: NodeId) -> bool {
    world.asked.values().any(|question| match &question.request {
        Request::Open { node: busy, .. } | Request::Attributes { node: busy } => *busy == node,
        _ => false,
    })
}

fn act(world: &mut World, action: Action) {
    match action {
        Action::Ask(ask) => {
            if let Ask::LookupOften(n) = ask {
                for _ in 0..16 {
                    let _ = world.try_lookup(NodeId::ROOT, NAMES[n]);
                }
            }
            if let Some(request) = request(world, ask) {
                world.begin(request);
            }
        }
        Action::Answer(n) => {
            if let Some(id) = nth(world.asked.keys().copied(), n) {
                world.answer(id);
            }
        }
        Action::Close(n) => {
            // Only handles that the kernel has received can be closed.
            let opened = world.replies.values().filter_map(|reply| match reply {
                Ok(Reply::Opened(opened)) => Some(opened.handle),
                _ => None,
            });
            if let Some(handle) = nth(opened.filter(|handle| world.open.contains(handle)), n) {
                world.close(handle);
            }
        }
        Action::Forget(n) => {
            let node = nth(world.lookups.keys().copied(), n).filter(|node| !is_busy(world, *node));
            if let Some((node, count)) = node.and_then(|node| world.lookups.remove_entry(&node)) {
                world.names.step(Event::Forgotten { node, count }, world.now);
            }
        }
        Action::Put(n) => {
            world.cluster.put(InodeId::ROOT, NAMES[n], InodeType::File);
        }
        Action::Remove(n) => {
            world.cluster.names.remove(&super::world::place(InodeId::ROOT, NAMES[n]));
        }
        Action::Wait => world.now += Duration::from_millis(60),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn random_schedules_resolve_names_correctly_and_leak_no_nodes(actions in prop::collection::vec(action(), 1..120)) {
        let mut world = World::new();
        for action in actions {
            act(&mut world, action);
        }
        while let Some(id) = world.asked.keys().next().copied() {
            world.answer(id);
        }
        // After any schedule, each name resolves to the version that the cluster has there, and can be
        // opened.
        world.now += Duration::from_secs(10);
        for name in NAMES {
            let there = world.cluster.names.get(&super::world::place(InodeId::ROOT, name)).copied();
            let entry = world.try_lookup(NodeId::ROOT, name).ok();
            prop_assert_eq!(entry.map(|entry| entry.shown.attributes.inode), there);
            if let Some(entry) = entry {
                prop_assert_eq!(entry.shown.links, 1);
                let (handle, _) = world.open(entry.shown.node).unwrap();
                world.close(handle);
            }
        }
        // Once the kernel has closed and forgotten everything, so has the mount (MT-13).
        for handle in std::mem::take(&mut world.open) {
            world.close(handle);
        }
        world.forget_all();
        prop_assert!(world.names.count() == 1, "{} nodes are left", world.names.count());
    }
}
