//! Runs random requests on a key, and compares the results of readers and plans with a simple model, a stack
//! of versions.

use bytes::Bytes;
use eggs_proto::pb::write_op;
use eggs_proto::retention::ALL_TIME;
use eggs_proto::{InodeType, ShardId};

use super::*;

const FIRST: Bytes = Bytes::from_static(b"key");
const SECOND: Bytes = Bytes::from_static(b"key\x01\xff");

/// The entries of one key, modified the way a shard would modify them.
#[derive(Debug, Default)]
struct Store {
    now: u64,
    place: Place,
    entries: Vec<(InodeId, pb::Entry)>,
    requests: usize,
}

impl Store {
    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    fn inode(&mut self, kind: InodeType) -> InodeId {
        InodeId::new(kind, ShardId(2), self.tick())
    }

    /// Turns versioning on, or suspends it.
    fn switch(&mut self) {
        let now = self.tick();
        let unset = Versioned { versioning: pb::Versioning::default(), noncurrent_ns: ALL_TIME };
        self.place.versioned.get_or_insert(unset).versioning.changes.push(now);
    }

    fn is_on(&self) -> bool {
        self.place.versioned.as_ref().is_some_and(|versioned| versioned.versioning.is_on())
    }

    fn directory(&mut self) -> InodeId {
        let new = self.inode(InodeType::Directory);
        *self.place.living.get_or_insert(new)
    }

    fn living(&self) -> impl Iterator<Item = &pb::Entry> {
        self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.died_at == 0)
    }

    fn file(&self) -> Option<pb::Entry> {
        self.living().find(|entry| InodeId(entry.target).is_file()).cloned()
    }

    fn free_name(&self) -> Bytes {
        if self.living().any(|entry| InodeId(entry.target).is_directory()) { SECOND } else { FIRST }
    }

    fn link(&mut self, name: Bytes, target: u64, since: u64) {
        assert!(self.living().all(|entry| entry.name != name), "the name is taken");
        let directory = self.directory();
        let version = pb::VersionState { since, ..Default::default() }.if_set();
        let entry = pb::Entry { name, target, created_at: self.tick(), version, ..Default::default() };
        self.entries.push((directory, entry));
    }

    /// Returns the entry that is living with `target`, or the dead entry that owns `target`.
    fn owner(&mut self, target: u64) -> &mut pb::Entry {
        let mut entries = self.entries.iter_mut().map(|(_, entry)| entry);
        entries.find(|entry| entry.target == target && (entry.owned || entry.died_at == 0)).unwrap()
    }

    fn end(&mut self, target: u64) -> &mut pb::Entry {
        let now = self.tick();
        let entry = self.owner(target);
        if entry.died_at == 0 {
            entry.died_at = now;
            entry.owned = true;
        }
        entry
    }

    fn unlink(&mut self) {
        if let Some(file) = self.file() {
            self.end(file.target);
        }
    }

    /// Gives a living or dead file a new entry, as the same version.
    fn relink(&mut self, target: u64, name: Bytes) {
        let old = self.end(target);
        let since = old.version_since().0;
        old.owned = false;
        old.version = None;
        self.link(name, target, since);
    }

    fn put(&mut self) -> InodeId {
        self.unlink();
        let file = self.inode(InodeType::File);
        self.link(self.free_name(), file.0, 0);
        file
    }

    fn delete(&mut self) -> InodeId {
        let marker = self.inode(InodeType::File);
        for op in deletion(self.directory(), &FIRST, &self.free_name(), pb::NewAttributes::default()) {
            match op {
                write_op::Op::Unlink(op) if self.file().is_some_and(|file| file.name == op.name) => {
                    self.unlink();
                }
                write_op::Op::AddMarker(op) => {
                    assert_eq!(self.file(), None);
                    self.link(op.name, marker.0, 0);
                    self.end(marker.0).version =
                        Some(pb::VersionState { is_marker: true, ..Default::default() });
                }
                _ => {}
            }
        }
        marker
    }

    /// Creates a directory under the key's first name, or removes it, and moves the file to the name that is
    /// then free.
    fn switch_names(&mut self) {
        let directory =
            self.living().map(|entry| entry.target).find(|&target| InodeId(target).is_directory());
        if let Some(directory) = directory {
            self.end(directory);
        }
        if let Some(file) = self.file() {
            self.relink(file.target, if directory.is_some() { FIRST } else { SECOND });
        }
        if directory.is_none() {
            let new = self.inode(InodeType::Directory);
            self.link(FIRST, new.0, 0);
        }
    }

    /// Applies a `DropVersion`. Returns false where a shard would reject it with `Changed`.
    fn drop_version(&mut self, op: &pb::DropVersion) -> bool {
        let entries = self.entries.iter().filter(|(directory, _)| directory.0 == op.directory);
        let entries = entries.map(|(_, entry)| entry);
        let is_there = |meant: &pb::VersionEntry| {
            let mut kept =
                entries.clone().filter(|it| (it.owned || it.died_at == 0) && !it.state().is_dropped);
            kept.any(|it| (&it.name, it.died_at, it.target) == (&meant.name, meant.died_at, meant.target))
        };
        let dropped = op.dropped.as_ref().map(|dropped| dropped.target);
        let has_file = self.file().is_some_and(|file| Some(file.target) != dropped);
        let seen_until = |name: &[u8]| {
            if name.ends_with(eggs_proto::names::BESIDE) { op.second_seen_until } else { op.seen_until }
        };
        let has_seen =
            entries.clone().all(|it| it.died_at <= seen_until(&it.name)) && op.newest.iter().all(is_there);
        if !op.dropped.iter().all(is_there) || !(has_seen || (has_file && op.revive_as.is_empty())) {
            return false;
        }
        if let Some(dropped) = dropped {
            self.end(dropped).version.get_or_insert_default().is_dropped = true;
        }
        if !op.revive_as.is_empty() {
            assert_eq!(self.place.living, Some(InodeId(op.directory)));
            self.relink(op.newest.as_ref().unwrap().target, op.revive_as.clone());
        }
        true
    }

    fn list(&mut self, op: &pb::List) -> pb::ListReply {
        self.requests += 1;
        let names = &op.only.as_ref().unwrap().names;
        let here = self
            .entries
            .iter()
            .filter(|(directory, it)| directory.0 == op.directory && names.contains(&it.name));
        let is_wanted = |it: &pb::Entry| {
            if op.dead { (1..op.after_died_at).contains(&it.died_at) } else { it.died_at == 0 }
        };
        let mut entries = here.map(|(_, entry)| entry.clone()).filter(is_wanted).collect::<Vec<_>>();
        entries.sort_by_key(|entry| (entry.name.clone(), Reverse(entry.died_at)));
        // Shards may answer with shorter pages.
        let limit = 2 + self.requests % 3;
        let more = entries.len() > limit;
        entries.truncate(limit);
        pb::ListReply { entries, more, ..Default::default() }
    }

    fn reader(&self) -> Reader {
        Reader::new(self.place.clone(), FIRST, Time(self.now))
    }

    /// Answers the reader's reads, and returns its next step that is not a read.
    fn step(&mut self, reader: &mut Reader) -> Step {
        loop {
            let lists = match reader.step() {
                Step::Read(lists) => lists,
                step => return step,
            };
            match reader
                .take_sought()
                .map(|sought| self.entries.iter().rfind(|(_, it)| it.target == sought.0))
            {
                Some(Some((_, entry))) => reader.skip_to(entry),
                Some(None) => reader.skip_all(),
                None => reader.take(lists.iter().map(|list| self.list(list)).collect()),
            }
        }
    }

    fn read(&mut self, mut reader: Reader) -> Vec<KeyVersion> {
        let mut versions = Vec::new();
        loop {
            match self.step(&mut reader) {
                Step::Version(version) => versions.push(version),
                Step::End => return versions,
                _ => {}
            }
        }
    }

    /// Returns the next version of a listing, and the bookmark at which the listing resumes.
    fn list_one(&mut self, bookmark: Bookmark) -> Option<(KeyVersion, Bookmark)> {
        let mut reader = self.reader().resume(Bookmark::parse(&bookmark.to_string()).unwrap());
        loop {
            match reader.step_in_list() {
                Step::Read(lists) => reader.take(lists.iter().map(|list| self.list(list)).collect()),
                Step::Version(version) => return Some((version, reader.bookmark())),
                Step::Passed(_) => {}
                Step::End => return None,
            }
        }
    }

    fn ids(&mut self, reader: Reader) -> Vec<VersionId> {
        self.read(reader).iter().map(|version| version.id).collect()
    }

    fn planner(&mut self, id: VersionId) -> (Planner, Reader) {
        let mut reader = self.reader().seeking(id);
        let mut planner = Planner::new(id);
        while planner.take(self.step(&mut reader)).is_continue() {}
        (planner, reader)
    }

    fn plan(&mut self, id: VersionId) -> Plan {
        let (planner, reader) = self.planner(id);
        planner.finish(&reader)
    }

    fn drop_hidden(&mut self) {
        let (planner, reader) = self.planner(VersionId::Null);
        assert!(planner.drop_hidden(&reader).iter().all(|op| self.drop_version(op)));
    }

    /// Drops a version the way the gateway does. Returns whether a file was restored from another directory.
    fn drop_id(&mut self, id: VersionId) -> bool {
        match self.plan(id) {
            Plan::Missing | Plan::Blocked => false,
            Plan::NeedsDirectory(version) => {
                self.place.removed.retain(|&removed| removed != version.directory);
                self.place.living = Some(version.directory);
                self.drop_id(id)
            }
            Plan::Drop(plan) => {
                assert!(plan.ops.iter().all(|op| self.drop_version(op)));
                let Some(op) = plan.undelete else { return plan.is_partial && self.drop_id(id) };
                self.owner(op.target).owned = false;
                self.link(op.new_name, op.target, 0);
                true
            }
        }
    }
}

/// The versions that S3 would have.
#[derive(Debug, Default)]
struct Model {
    /// The versions, newest first.
    stack: Vec<(VersionId, Kind, InodeId)>,
    /// Whether the newest file was unlinked without a delete marker.
    is_removed: bool,
}

impl Model {
    fn push(&mut self, inode: InodeId, kind: Kind, store: &Store) {
        let id = if store.is_on() { VersionId::Inode(inode) } else { VersionId::Null };
        self.stack.retain(|version| version.0 != id);
        self.stack.insert(0, (id, kind, inode));
        self.is_removed = false;
    }

    fn shown(&self) -> Vec<(VersionId, Kind, InodeId)> {
        let top = self.stack.first().filter(|top| self.is_removed && top.1 == Kind::File);
        let implied = top.map(|top| (VersionId::Implied(top.2), Kind::ImpliedMarker, top.2));
        implied.into_iter().chain(self.stack.iter().copied()).collect()
    }

    fn drop_id(&mut self, id: VersionId, store: &mut Store) {
        let was_top = self.shown()[0].0 == id;
        self.stack.retain(|version| version.0 != id);
        let is_moved = store.drop_id(id);
        let Some(&(id, Kind::File, inode)) = self.stack.first().filter(|_| was_top) else { return };
        let living = store.place.living;
        let is_away =
            store.entries.iter().any(|(of, it)| it.owned && it.target == inode.0 && Some(*of) != living);
        self.is_removed = is_away && !store.is_on() && id != VersionId::Null;
        if is_moved {
            self.stack.remove(0);
            self.push(inode, Kind::File, store);
        }
    }
}

fn compare(store: &mut Store, model: &Model, seed: u64) {
    let versions = store.read(store.reader());
    let found = versions.iter().map(|it| (it.id, it.kind, InodeId(it.entry.target))).collect::<Vec<_>>();
    assert_eq!(found, model.shown(), "seed {seed}");
    assert!(versions.iter().enumerate().all(|(n, it)| it.is_latest == (n == 0)), "seed {seed}");
    let at_once = versions_of(store.place.versioned.as_ref(), Time(store.now), store.entries.clone());
    assert_eq!(at_once, versions, "seed {seed}");
    let mut bookmark = Bookmark::default();
    for version in &versions {
        let (listed, next) = store.list_one(bookmark).unwrap();
        assert_eq!(&listed, version, "seed {seed}");
        bookmark = next;
    }
    assert_eq!(store.list_one(bookmark), None, "seed {seed}");
    let top = versions.first().filter(|top| top.kind == Kind::File);
    assert_eq!(store.file().as_ref(), top.map(|top| &top.entry), "S3-11, seed {seed}");
}

fn run(seed: u64) {
    let mut state = seed;
    let mut below = |end: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % end
    };
    // Without removed directories, hidden versions must not show even if they are never dropped.
    let prunes = seed.is_multiple_of(2);
    let mut store = Store::default();
    let mut model = Model::default();
    for _ in 0..80 {
        let ids = model.shown().iter().map(|version| version.0).collect::<Vec<_>>();
        let chosen = if below(2) == 0 { 0 } else { below(ids.len().max(1)) };
        let older = ids.get(chosen + 1..).unwrap_or_default();
        match below(16) {
            0..=3 => model.push(store.put(), Kind::File, &store),
            4 | 5 if store.place.versioned.is_some() => model.push(store.delete(), Kind::Marker, &store),
            6 | 7 if store.is_on() => {
                model.is_removed |= store.file().is_some();
                store.unlink();
            }
            8 => store.switch(),
            9 => store.switch_names(),
            10 | 11 if prunes && store.living().next().is_none() => {
                store.place.removed.extend(store.place.living.take());
            }
            12 if !ids.is_empty() => {
                assert_eq!(store.ids(store.reader().after(ids[chosen])), older, "seed {seed}");
            }
            13..=15 if !ids.is_empty() && store.place.versioned.is_some() => {
                model.drop_id(ids[chosen], &mut store);
                // A client that empties a bucket resumes its listing after a version that it has dropped.
                if !prunes {
                    assert_eq!(store.ids(store.reader().after(ids[chosen])), older, "seed {seed}");
                }
            }
            _ => {}
        }
        if prunes {
            store.drop_hidden();
        }
        compare(&mut store, &model, seed);
    }
}

#[test]
#[ignore = "in the full suite"]
fn versions_of_a_key_match_a_simple_stack() {
    (0..200).for_each(run);
}

fn with_versions(count: usize) -> (Store, Vec<VersionId>) {
    let mut store = Store::default();
    store.switch();
    let mut ids = (0..count).map(|_| VersionId::Inode(store.put())).collect::<Vec<_>>();
    ids.reverse();
    (store, ids)
}

#[test]
fn planned_version_deletion_is_rejected_after_a_concurrent_deletion() {
    for (first, second) in [(0, 1), (1, 0)] {
        let (mut store, ids) = with_versions(3);
        let Plan::Drop(late) = store.plan(ids[second]) else { panic!("no plan") };
        store.drop_id(ids[first]);
        assert!(!store.drop_version(&late.ops[0]));
        store.drop_id(ids[second]);
        assert_eq!(store.file().map(|file| VersionId::Inode(InodeId(file.target))), Some(ids[2]));
    }
}

#[test]
fn no_version_is_missed_while_the_key_changes_between_all_requests() {
    for drops in [false, true] {
        let (mut store, ids) = with_versions(40);
        let mut reader = store.reader();
        let mut dropped = 0;
        let mut found = Vec::new();
        loop {
            match reader.step() {
                Step::Read(lists) => {
                    reader.take(lists.iter().map(|list| store.list(list)).collect());
                    if !drops {
                        store.put();
                    } else if found.is_empty() {
                        store.drop_id(ids[dropped]);
                        dropped += 1;
                    }
                }
                Step::Version(version) => found.push(version.id),
                Step::Passed(_) => {}
                Step::End => break,
            }
        }
        assert!(matches!(found[0], VersionId::Inode(_)), "it was never deleted");
        found.retain(|id| ids[dropped..].contains(id));
        assert_eq!(found, ids[dropped..]);
    }
}

#[test]
fn finding_an_old_version_among_many_takes_few_requests() {
    let (mut store, ids) = with_versions(1000);
    assert!(matches!(store.plan(ids[990]), Plan::Drop(_)));
    assert_eq!(store.plan(VersionId::Inode(InodeId(7))), Plan::Missing);
    assert_eq!(store.ids(store.reader().after(ids[997])), ids[998..]);
    assert!(store.requests < 20, "{}", store.requests);
}

#[test]
fn listing_resumes_cheaply_even_if_its_last_version_was_dropped() {
    for (drops, puts) in [(false, false), (true, false), (true, true)] {
        let (mut store, ids) = with_versions(100);
        let mut bookmark = Bookmark::default();
        let mut requests = 0;
        for &id in &ids {
            store.requests = 0;
            let (version, next) = store.list_one(bookmark).unwrap();
            assert_eq!(version.id, id);
            requests += store.requests;
            bookmark = next;
            if drops {
                store.drop_id(id);
            }
            if puts && id == ids[50] {
                store.put();
            }
        }
        assert_eq!(store.list_one(bookmark), None);
        assert!(requests < 10 * ids.len(), "{requests}");
    }
}

#[test]
fn version_id_has_one_canonical_form() {
    let inode = InodeId::new(InodeType::File, ShardId(1), 0xab);
    for (id, text) in [
        (VersionId::Null, "null"),
        (VersionId::Inode(inode), "20200000000000ab"),
        (VersionId::Implied(inode), "d20200000000000ab"),
    ] {
        assert_eq!(id.to_string(), text);
        assert_eq!(VersionId::parse(text), Some(id));
    }
    for text in
        ["", "d", "dab", "Null", "20200000000000AB", "+0200000000000ab", "020200000000000ab", "éééééééé"]
    {
        assert_eq!(VersionId::parse(text), None, "{text}");
    }
}
