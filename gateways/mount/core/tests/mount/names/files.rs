//! Tests of nodes across file versions and name changes.

use std::time::Duration;

use eggs_mount_core::attributes::Changes;
use eggs_mount_core::numbers::Incarnation;
use eggs_mount_core::request::{Groups, New, Opening, Owner, Renaming, When};
use eggs_mount_core::{Answer, Call, Errno, Event, NodeId, Notice, Reply, Request};
use eggs_proto::{Device, InodeId, InodeType, SpecialFile};

use super::world::{BELIEVED, World, creator, place};

const ROOT: NodeId = NodeId::ROOT;

#[test]
fn overwritten_file_keeps_its_number() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    let (handle, keep_pages) = world.open(node).unwrap();
    assert!(!keep_pages, "the kernel has none yet");
    world.close(handle);
    assert!(world.open(node).unwrap().1);
    world.forget_all();
    world.names.step(Event::Forgotten { node, count: 0 }, Duration::ZERO);
    assert_eq!(world.names.count(), 2, "a file that is open is not forgotten");
    let open = world.open.clone();
    open.into_iter().for_each(|handle| world.close(handle));
    assert!(world.names.count() == 1 && world.open.is_empty());

    assert_eq!(world.lookup(ROOT, "f"), node);
    let (handle, _) = world.open(node).unwrap();
    world.close(handle);
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    assert_eq!(world.lookup(ROOT, "f"), node);
    assert!(!world.open(node).unwrap().1, "the pages are of the version before");
}

#[test]
fn open_handle_keeps_its_version() {
    let mut world = World::new();
    let first = world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    let (handle, _) = world.open(node).unwrap();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    // The kernel caches the name for a second. Its open is refused, and it repeats the lookup.
    assert_eq!(world.open(node), Err(Errno::STALE));
    assert_eq!(world.open, [handle]);
    let next = world.lookup(ROOT, "f");
    assert_ne!(next, node);
    // Another program opens the file, which is then overwritten again. The retried open uses the version that
    // the lookup found.
    world.open_as(next, Opening { thread: 7, ..Opening::default() }).unwrap();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    world.open(next).unwrap();
    // The retry is used up, so the next open must get the newest version, however soon it comes.
    assert_eq!(world.open(next), Err(Errno::STALE));
    let Reply::Attributes(shown) = world.ask(Request::Attributes { node }).unwrap() else { panic!() };
    assert_eq!(shown.attributes.inode, first);
}

#[test]
fn different_file_under_the_same_name_gets_a_new_node() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    world.cluster.put(InodeId::ROOT, "g", InodeType::File);
    let other = world.cluster.names.remove(&place(InodeId::ROOT, "g")).unwrap();
    world.cluster.names.insert(place(InodeId::ROOT, "f"), other);
    assert_eq!(world.open(node), Err(Errno::STALE));
    let next = world.lookup(ROOT, "f");
    assert!(next != node && world.open(next).is_ok());
    // The name is removed. The kernel finds out when it repeats the lookup.
    world.cluster.names.clear();
    world.now += BELIEVED;
    assert_eq!(world.open(next), Err(Errno::STALE));
    assert_eq!(world.try_lookup(ROOT, "f").map(drop), Err(Errno::NOENT));
}

#[test]
fn remotely_renamed_file_is_not_opened_by_its_old_name() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "log", InodeType::File);
    let node = world.lookup(ROOT, "log");
    let rotated = world.cluster.names.remove(&place(InodeId::ROOT, "log")).unwrap();
    world.cluster.names.insert(place(InodeId::ROOT, "log.1"), rotated);
    world.cluster.put(InodeId::ROOT, "log", InodeType::File);
    // This host sees the new name first, while the kernel still has the old one cached.
    assert_eq!(world.lookup(ROOT, "log.1"), node);
    assert_eq!(world.notices, [Notice::Forget { parent: ROOT, name: "log".into() }]);
    assert_eq!(world.open(node), Err(Errno::STALE));
    let next = world.lookup(ROOT, "log");
    assert!(next != node && world.open(next).is_ok());
}

#[test]
fn remotely_moved_directory_loses_its_old_name() {
    let mut world = World::new();
    let old = world.cluster.put(InodeId::ROOT, "old", InodeType::Directory);
    let new = world.cluster.put(InodeId::ROOT, "new", InodeType::Directory);
    let inode = world.cluster.put(old, "d", InodeType::Directory);
    let old_parent = world.lookup(ROOT, "old");
    let new_parent = world.lookup(ROOT, "new");
    let node = world.lookup(old_parent, "d");
    world.cluster.names.remove(&place(old, "d"));
    world.cluster.names.insert(place(new, "d"), inode);
    assert_eq!(world.lookup(new_parent, "d"), node);
    assert_eq!(world.notices, [Notice::Forget { parent: old_parent, name: "d".into() }]);

    // The kernel can always move a directory within the same parent.
    world.cluster.names.remove(&place(new, "d"));
    world.cluster.names.insert(place(new, "e"), inode);
    assert_eq!(world.lookup(new_parent, "e"), node);
    assert_eq!(world.notices.len(), 1);
}

#[test]
fn two_versions_under_different_names_get_separate_nodes() {
    let mut world = World::new();
    let old = world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    // The previous version is restored under another name.
    world.cluster.names.insert(place(InodeId::ROOT, "old"), old);
    assert_eq!(world.lookup(ROOT, "f"), node);
    let back = world.lookup(ROOT, "old");
    assert_ne!(back, node);
    for _ in 0..2 {
        assert_eq!((world.lookup(ROOT, "f"), world.lookup(ROOT, "old")), (node, back));
    }
}

#[test]
fn unlinked_file_stays_open() {
    let mut world = World::new();
    let made = world.make(ROOT, "f", New::File, 0o644).unwrap();
    let node = made.shown.node;
    assert_eq!(made.shown.attributes.uid, 1000);
    let (handle, _) = world.open(node).unwrap();
    let remove = Request::Remove { parent: ROOT, name: "f".into(), is_directory: false };
    assert_eq!(world.ask(remove), Ok(Reply::Done));
    let Reply::Attributes(shown) = world.ask(Request::Attributes { node }).unwrap() else { panic!() };
    assert_eq!(shown.links, 0);
    assert!(world.open(node).is_ok(), "through /proc/PID/fd");
    world.close(handle);
}

#[test]
fn renamed_files_keep_their_node_ids() {
    let mut world = World::new();
    let [a, b] = ["a", "b"].map(|name| world.make(ROOT, name, New::File, 0o644).unwrap().shown.node);
    let rename = |how| Request::Rename {
        from: (ROOT, "a".into()),
        to: (ROOT, "b".into()),
        how,
        whiteout: None,
        thread: 7,
    };
    assert_eq!(world.ask(rename(Renaming::Refuse)), Err(Errno::EXIST));
    assert_eq!(world.ask(rename(Renaming::Exchange)), Ok(Reply::Done));
    assert_eq!((world.names.path(a), world.names.path(b)), ("/b".to_owned(), "/a".to_owned()));
    let directory = world.make(ROOT, "d", New::Directory, 0o755).unwrap().shown.attributes.inode;
    assert_eq!(world.names.path_at(&place(directory, "gone")), "/d/gone");
    assert!(world.open(a).is_ok() && world.open(b).is_ok());
    assert_eq!(world.ask(rename(Renaming::Replace)), Ok(Reply::Done));
    assert_eq!(world.lookup(ROOT, "b"), b);
    let Reply::Attributes(shown) = world.ask(Request::Attributes { node: a }).unwrap() else { panic!() };
    assert_eq!(shown.links, 0, "it was replaced");
}

#[test]
fn answers_older_than_a_local_change_are_not_cached() {
    let mut world = World::new();
    let made = world.make(ROOT, "f", New::File, 0o644).unwrap();
    world.now += BELIEVED;
    let stat = Request::Attributes { node: made.shown.node };
    let lookup = Request::Lookup { parent: ROOT, name: "f".into(), thread: 0 };
    let late: Vec<_> = [stat, lookup]
        .into_iter()
        .map(|request| {
            let id = world.begin(request);
            let question = world.asked.remove(&id).unwrap();
            let answer = world.cluster.answer(&question.call);
            (id, question, answer)
        })
        .collect();
    world.chmod(made.shown.node, 0o600).unwrap();
    world.ask(Request::Remove { parent: ROOT, name: "f".into(), is_directory: false }).unwrap();
    let ids: Vec<_> = late
        .into_iter()
        .map(|(id, question, answer)| {
            world.deliver(id, question, answer);
            id
        })
        .collect();
    let Ok(Reply::Attributes(shown)) = world.replies[&ids[0]].clone() else { panic!() };
    assert_eq!((shown.believed, shown.attributes.mode, shown.links), (Duration::ZERO, 0o600, 0));
    let Ok(Reply::Entry(entry)) = world.replies[&ids[1]].clone() else { panic!() };
    assert_eq!((entry.believed, entry.shown.links), (Duration::ZERO, 0));
}

#[test]
fn missing_names_are_not_cached() {
    let mut world = World::new();
    let lookup = Request::Lookup { parent: ROOT, name: "f".into(), thread: 0 };
    assert_eq!(world.ask(lookup), Ok(Reply::Missing(Duration::ZERO)));
}

#[test]
fn attributes_are_cached_until_changed_or_expired() {
    let mut world = World::new();
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    world.now += BELIEVED / 4;
    let id = world.begin(Request::Attributes { node });
    let Some(Ok(Reply::Attributes(shown))) = world.replies.remove(&id) else { panic!() };
    assert_eq!(shown.believed, BELIEVED - BELIEVED / 4, "not longer than before");
    let asks = |world: &mut World, node| {
        let id = world.begin(Request::Attributes { node });
        let asks = world.asked.contains_key(&id);
        if asks {
            world.answer(id);
        }
        asks
    };
    assert!(!asks(&mut world, node));
    world.chmod(node, 0o600).unwrap();
    assert!(asks(&mut world, node) && !asks(&mut world, node));
    let rename = Request::Rename {
        from: (ROOT, "f".into()),
        to: (ROOT, "g".into()),
        how: Renaming::Replace,
        whiteout: None,
        thread: 7,
    };
    world.ask(rename).unwrap();
    assert!(asks(&mut world, node) && !asks(&mut world, ROOT) && !asks(&mut world, node));
    world.now += BELIEVED;
    assert!(asks(&mut world, node));
}

#[test]
fn stat_of_a_new_inode_needs_no_request() {
    let mut world = World::new();
    let disk = New::SpecialFile(SpecialFile::BlockDevice, Device(0x0801));
    for (name, what) in [("d", New::Directory), ("link", New::Link("target".into())), ("disk", disk)] {
        let made = world.make(ROOT, name, what, 0o750).unwrap().shown;
        assert_eq!(made.attributes, world.cluster.inodes[&made.attributes.inode].attributes, "{name}");
        let id = world.begin(Request::Attributes { node: made.node });
        assert_eq!(world.replies.remove(&id), Some(Ok(Reply::Attributes(made))), "{name}");
    }
}

#[test]
fn directory_stat_after_a_local_change_needs_no_request() {
    let mut world = World::new();
    let known = |world: &mut World| {
        let id = world.begin(Request::Attributes { node: ROOT });
        match world.replies.remove(&id) {
            Some(Ok(Reply::Attributes(shown))) => Some(shown.attributes),
            _ => None,
        }
    };
    world.make(ROOT, "d", New::Directory, 0o755).unwrap();
    assert_eq!(known(&mut world), Some(world.cluster.inodes[&InodeId::ROOT].attributes));
    world.create(ROOT, "f", Opening::default()).unwrap();
    assert_eq!(known(&mut world), Some(world.cluster.inodes[&InodeId::ROOT].attributes));
    let rename = Request::Rename {
        from: (ROOT, "f".into()),
        to: (ROOT, "g".into()),
        how: Renaming::Replace,
        whiteout: None,
        thread: 7,
    };
    let id = world.begin(rename);
    let Call::Rename { known: renamed, from, .. } = &world.asked[&id].call else { panic!() };
    assert_eq!(*renamed, world.cluster.names.get(from).copied());
    world.answer(id);
    assert_eq!(known(&mut world), Some(world.cluster.inodes[&InodeId::ROOT].attributes));
    world.ask(Request::Remove { parent: ROOT, name: "g".into(), is_directory: false }).unwrap();
    assert_eq!(known(&mut world), Some(world.cluster.inodes[&InodeId::ROOT].attributes));
    // Another host may have changed something else.
    world.now += BELIEVED;
    assert_eq!(known(&mut world), None);
}

/// After ESTALE, the kernel looks the path up again, and finds a directory that another host has created in
/// its place.
#[test]
fn create_in_a_removed_directory_returns_estale() {
    let mut world = World::new();
    let make = |what| Request::Make { parent: ROOT, name: "new".into(), what, by: creator(0o755) };
    for what in [New::Directory, New::File] {
        let id = world.begin(make(what));
        let question = world.asked.remove(&id).unwrap();
        world.deliver(id, question, Err(Errno::NOENT));
        assert_eq!(world.replies.remove(&id), Some(Err(Errno::STALE)));
    }
}

#[test]
fn uncertain_attributes_of_a_new_inode_are_fetched() {
    let mut world = World::new();
    for (name, is_found_before) in [("without-times", false), ("changed", true)] {
        let what = New::Directory;
        let make = Request::Make { parent: ROOT, name: name.into(), what, by: creator(0o755) };
        let id = world.begin(make);
        let question = world.asked.remove(&id).unwrap();
        let Ok(Answer::Made { inode, at, .. }) = world.cluster.answer(&question.call) else { panic!() };
        if is_found_before {
            // The creating program was killed, so another program does not wait for it.
            let node = world.lookup(ROOT, name);
            world.chmod(node, 0o700).unwrap();
        }
        world.deliver(id, question, Ok(Answer::Made { inode, at, is_exact: is_found_before }));
        let Some(Ok(Reply::Entry(made))) = world.replies.remove(&id) else { panic!() };
        assert_eq!(made.shown.believed, Duration::ZERO, "{name}");
        let stat = world.ask(Request::Attributes { node: made.shown.node });
        let Ok(Reply::Attributes(shown)) = stat else { panic!("{stat:?}") };
        assert_eq!(shown.attributes, world.cluster.inodes[&inode].attributes, "{name}");
    }
}

#[test]
fn thread_opening_many_files_makes_one_request_per_file() {
    let mut world = World::new();
    for name in ["a", "b", "c"] {
        world.cluster.put(InodeId::ROOT, name, InodeType::File);
    }
    let look = |world: &mut World, name: &str| {
        world.now += Duration::from_millis(1);
        let lookup = Request::Lookup { parent: ROOT, name: name.to_owned().into(), thread: 7 };
        let Reply::Entry(entry) = world.ask(lookup).unwrap() else { panic!() };
        (entry.shown.node, entry.believed)
    };
    let asks_to_open = |world: &mut World, node| {
        let id = world.begin(Request::Open { node, how: Opening { thread: 7, ..Opening::default() } });
        let asks = world.asked.contains_key(&id);
        if asks {
            world.answer(id);
        }
        let Some(Ok(Reply::Opened(opened))) = world.replies.remove(&id) else { panic!() };
        world.close(opened.handle);
        asks
    };
    let (a, believed) = look(&mut world, "a");
    assert!(believed == BELIEVED && asks_to_open(&mut world, a));
    for _ in 0..2 {
        let (b, believed) = look(&mut world, "b");
        assert!(believed.is_zero() && !asks_to_open(&mut world, b));
        // Another host saves the file. The kernel has not cached the name, so it repeats the lookup.
        world.cluster.put(InodeId::ROOT, "b", InodeType::File);
    }
    // The kernel has cached the name from another thread's lookup, so this open may come long after the
    // lookup.
    let (c, _) = look(&mut world, "c");
    assert_eq!(world.lookup(ROOT, "c"), c);
    assert!(asks_to_open(&mut world, c));
    // A thread that only does lookups is soon no longer expected to open them.
    look(&mut world, "a");
    assert_eq!(look(&mut world, "c").1, BELIEVED);
    assert!(world.open.is_empty());
}

#[test]
fn device_and_file_under_one_name_get_separate_nodes() {
    let mut world = World::new();
    let special = SpecialFile::CharacterDevice;
    let device = Device(0x0103);
    let made = world.make(ROOT, "null", New::SpecialFile(special, device), 0o600).unwrap().shown;
    assert_eq!((made.attributes.inode.special_file(), made.attributes.device), (Some(special), device));
    assert_eq!(world.lookup(ROOT, "null"), made.node);
    world.cluster.put(InodeId::ROOT, "null", InodeType::File);
    assert_ne!(world.lookup(ROOT, "null"), made.node);
}

#[test]
fn new_entries_inherit_the_group_of_a_setgid_directory() {
    let mut world = World::new();
    let shared = world.make(ROOT, "shared", New::Directory, 0o2775).unwrap().shown;
    world.cluster.inodes.get_mut(&shared.attributes.inode).unwrap().attributes.gid = 7;
    let shared = world.lookup(ROOT, "shared");
    let file = world.make(shared, "f", New::File, 0o644).unwrap().shown.attributes;
    let below = world.make(shared, "d", New::Directory, 0o755).unwrap().shown.attributes;
    assert_eq!((file.gid, file.mode, below.gid, below.mode), (7, 0o644, 7, 0o2755));
}

#[test]
fn uid_option_overrides_the_owner_of_all_files() {
    let mut world = World::with(|settings| settings.uid = Some(5));
    let made = world.make(ROOT, "f", New::File, 0o644).unwrap().shown;
    assert_eq!((made.attributes.uid, made.attributes.gid), (5, 100));
    let chown = |uid| {
        let changes = Changes { uid: Some(uid), ..Changes::default() };
        Request::SetAttributes { node: made.node, changes }
    };
    assert!(world.ask(chown(5)).is_ok());
    assert_eq!(world.ask(chown(6)), Err(Errno::PERM));
}

#[test]
fn single_user_mount_stores_cluster_owner_and_shows_local_owner() {
    let mut world = World::with(|settings| {
        settings.uid = Some(1000);
        settings.gid = Some(100);
        settings.owner = Some(Owner { uid: 7, gid: 8 });
    });
    let made = world.make(ROOT, "f", New::File, 0o644).unwrap().shown;
    assert_eq!((made.attributes.uid, made.attributes.gid), (1000, 100));
    for (gid, stored_gid) in [(100, 8), (50, 50)] {
        let changes = Changes { uid: Some(1000), gid: Some(gid), ..Changes::default() };
        assert!(world.ask(Request::SetAttributes { node: made.node, changes }).is_ok());
        let stored = world.cluster.inodes[&made.attributes.inode].attributes;
        assert_eq!((stored.uid, stored.gid), (7, stored_gid));
    }
}

#[test]
fn setid_bits_are_cleared_on_files_only() {
    let mut world = World::new();
    let changes = Changes { removes_setid: true, ..Changes::default() };
    for (name, what, before, after) in [
        ("a", New::File, 0o6755, 0o755),
        ("b", New::File, 0o6744, 0o2744),
        ("c", New::File, 0o755, 0o755),
        ("d", New::Directory, 0o2755, 0o2755),
    ] {
        let node = world.make(ROOT, name, what, before).unwrap().shown.node;
        let Reply::Attributes(shown) = world.ask(Request::SetAttributes { node, changes }).unwrap() else {
            panic!()
        };
        assert_eq!(shown.attributes.mode, after, "{before:o}");
    }
}

#[test]
fn xattrs_are_cached_with_the_other_attributes() {
    let mut world = World::new();
    let node = world.make(ROOT, "f", New::File, 0o644).unwrap().shown.node;
    let set =
        |name: &'static str, when| Request::SetXattr { node, name: name.into(), value: "1".into(), when };
    assert_eq!(world.ask(set("user.a", When::There)), Err(Errno::NODATA));
    assert_eq!(world.ask(set("user.a", When::Missing)), Ok(Reply::Done));
    assert_eq!(world.ask(set("user.a", When::Missing)), Err(Errno::EXIST));
    assert_eq!(world.ask(set("eggs.note", When::Always)), Ok(Reply::Done));
    assert_eq!(world.ask(set("system.nfs4_acl", When::Always)), Err(Errno::OPNOTSUPP));

    world.lookup(ROOT, "f");
    // No call is made while the attributes are cached.
    let get = |name: &'static str, room| Request::Xattr { node, name: name.into(), room };
    let id = world.begin(get("user.a", 100));
    assert_eq!(world.replies.remove(&id), Some(Ok(Reply::Data("1".into()))));
    assert_eq!(world.ask(get("user.a", 0)), Ok(Reply::Length(1)));
    assert_eq!(world.ask(get("user.b", 0)), Err(Errno::NODATA));
    assert_eq!(world.ask(Request::Xattrs { node, room: 100 }), Ok(Reply::Data("user.a\0".into())));
    assert_eq!(world.ask(Request::Xattrs { node, room: 3 }), Err(Errno::RANGE));
    world.now += BELIEVED;
    let id = world.begin(get("user.a", 100));
    assert!(world.asked.contains_key(&id));
}

#[test]
fn reading_an_acl_or_removing_a_missing_one_makes_no_call() {
    let mut world = World::new();
    let file = world.make(ROOT, "f", New::File, 0o644).unwrap().shown.node;
    world.now += 2 * BELIEVED;
    for node in [ROOT, file] {
        let name = bytes::Bytes::from_static(eggs_proto::acl::ACCESS);
        let read = world.begin(Request::Xattr { node, name: name.clone(), room: 100 });
        assert_eq!(world.replies.remove(&read), Some(Err(Errno::NODATA)));
        let removal = world.begin(Request::SetAcl { node, name, value: None, groups: Groups::Unknown });
        assert_eq!(world.replies.remove(&removal), Some(Ok(Reply::Done)));
    }
}

#[test]
fn a_read_only_mount_changes_nothing() {
    let mut world = World::with(|settings| settings.read_only = true);
    world.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = world.lookup(ROOT, "f");
    assert_eq!(world.make(ROOT, "d", New::Directory, 0o755).map(drop), Err(Errno::ROFS));
    assert_eq!(world.chmod(node, 0o600).map(drop), Err(Errno::ROFS));
    assert!(world.open(node).is_ok());
}

#[test]
fn forgetting_lookups_from_before_a_mount_restart_does_not_drop_a_node_in_use() {
    let mut former = World::new();
    let mut world = World::new();
    former.cluster.put(InodeId::ROOT, "f", InodeType::File);
    let node = former.lookup(ROOT, "f");
    world.cluster = former.cluster;
    world.names.begin_incarnation(Incarnation(1));
    assert_eq!(world.open(node), Err(Errno::STALE));
    // The kernel revalidates the name, finds another generation, and looks it up. Only then does it forget
    // the old file.
    assert_eq!([world.lookup(ROOT, "f"), world.lookup(ROOT, "f")], [node; 2]);
    world.report(Event::Forgotten { node, count: 2 });
    let (handle, _) = world.open(node).unwrap();
    world.close(handle);
    world.report(Event::Forgotten { node, count: 1 });
    assert_eq!(world.names.count(), 1);
}
