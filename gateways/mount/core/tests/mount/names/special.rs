//! Tests of `.eggs` and of historical mounts.

use std::time::Duration;

use eggs_mount_core::request::New;
use eggs_mount_core::{Call, Errno, NodeId, Reply, Request, View};
use eggs_proto::{InodeId, InodeType, Time};

use super::world::World;

const ROOT: NodeId = NodeId::ROOT;

#[test]
fn past_instants_are_browsable_as_read_only_directories() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let now = world.lookup(ROOT, "f");
    let eggs = world.lookup(ROOT, ".eggs");
    let at = world.lookup(eggs, "at");
    let then = world.lookup(at, "1234");
    assert_eq!(world.lookup(at, "1234"), then);
    assert_eq!(world.try_lookup(at, "nonsense").map(drop), Err(Errno::NOENT));
    assert_eq!(world.try_lookup(eggs, "nothing").map(drop), Err(Errno::NOENT));
    assert_eq!(world.names.path(then), "/.eggs/at/1234");

    let id = world.begin(Request::Lookup { parent: then, name: "f".into(), thread: 0 });
    assert!(matches!(&world.asked[&id].call, Call::Lookup { view: View::At(Time(1234)), .. }));
    world.answer(id);
    let Some(Ok(Reply::Entry(entry))) = world.replies.remove(&id) else { panic!() };
    assert!(entry.shown.node != now && entry.believed > Duration::from_secs(3600));
    assert_eq!(world.chmod(entry.shown.node, 0o600).map(drop), Err(Errno::ROFS));
    assert_eq!(world.make(then, "d", New::Directory, 0o755).map(drop), Err(Errno::ROFS));
    assert!(world.open(entry.shown.node).is_ok());
}

#[test]
fn deleted_entries_are_a_separate_view() {
    let mut world = World::new();
    let eggs = world.lookup(ROOT, ".eggs");
    let dead = world.lookup(eggs, "dead");
    assert!(dead != ROOT);
    let id = world.begin(Request::Lookup { parent: dead, name: "f".into(), thread: 0 });
    assert!(matches!(&world.asked[&id].call, Call::Lookup { view: View::Dead, .. }));
}

#[test]
fn virtual_directories_are_unlisted_and_read_only() {
    let mut world = World::new();
    let eggs = world.lookup(ROOT, ".eggs");
    let at = world.lookup(eggs, "at");
    for node in [ROOT, eggs, at] {
        let Ok(Reply::Opened(opened)) = world.ask(Request::OpenDirectory { node }) else { panic!() };
        let names = world.list(opened.handle, 0, 4096, true).0;
        assert_eq!(names.iter().map(|(name, _)| &name[..]).collect::<Vec<_>>(), [".", ".."]);
    }
    assert_eq!(world.make(at, "f", New::File, 0o644).map(drop), Err(Errno::ROFS));
}

#[test]
fn repeated_lookups_of_a_past_instant_are_cached_briefly_per_thread() {
    let mut world = World::new();
    let eggs = world.lookup(ROOT, ".eggs");
    let at = world.lookup(eggs, "at");
    let asks = |world: &mut World, thread| {
        let calls = world.calls;
        let entry = world.ask(Request::Lookup { parent: at, name: "1".into(), thread });
        assert!(matches!(entry, Ok(Reply::Entry(entry)) if entry.believed.is_zero()));
        world.calls > calls
    };
    assert!(asks(&mut world, 7) && !asks(&mut world, 7) && asks(&mut world, 8));
    world.now += Duration::from_secs(1);
    assert!(asks(&mut world, 7));
}

#[test]
fn historical_mount_shows_one_fixed_read_only_view() {
    let mut world = World::with(|settings| settings.view = View::At(Time(7)));
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    // Historical attributes never change, so no call is made.
    let id = world.begin(Request::Attributes { node });
    assert!(matches!(world.replies.remove(&id), Some(Ok(Reply::Attributes(_)))));
    let eggs = world.lookup(ROOT, ".eggs");
    let at = world.lookup(eggs, "at");
    assert!(world.lookup(at, "7") != ROOT, "a directory has one place");
    assert_eq!(world.make(ROOT, "d", New::Directory, 0o755).map(drop), Err(Errno::ROFS));
}
