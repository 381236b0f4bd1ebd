//! A reader's cache of the directories for which it has read delegations (shared holds) on one shard, and the
//! background reads that would fill gaps in that cache.
//!
//! A file's attributes are cached with its name, so a write that invalidates the name invalidates them too.
//! The attributes of a hard link are covered by a directory's delegation (their home) only while the link is
//! the only name of its file. A write that changes them in any other way recalls that delegation, even from
//! the client that sent the write.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::lease::{READER_HOLDS_MAX, SHARE_MAX};
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, Message, ShardId, pb};

use super::changes::{LeaseSequence, Place, SharedHoldChanges};
use super::spans::{self, SpanCache};

/// Approximate memory use of a cached directory (`DIRECTORY_BYTES`) and of a cached name (`NAME_BYTES`),
/// excluding the bytes of names and attributes.
const DIRECTORY_BYTES: usize = 1024;
const NAME_BYTES: usize = 224;
/// Number of cache misses in a directory before the first page of its listing is prefetched.
/// `MISSES_FOR_A_PAGE` applies to each later page.
const MISSES_FOR_FIRST_PAGE: u32 = 2;
const MISSES_FOR_A_PAGE: u32 = 4;
/// Number of entries in the first prefetched page of a listing, which costs about as much as a few lookups.
/// Later pages have `PAGE` entries.
const SHORT_PAGE: u32 = 256;
const PAGE: u32 = 1024;
/// Maximum number of names to list ahead in one directory. Further names are looked up one by one.
const LISTED_MAX: usize = 1 << 18;
/// Number of consecutive names to examine after a cache miss. Names that this client has changed are listed
/// again if the state of at least [`MISSES_FOR_A_PAGE`] of them is unknown.
const NEIGHBOURS: usize = 32;
/// Number of files on each side of a missed file that are examined for a batch of spans.
const SPAN_NEIGHBOURS: usize = 1024;
/// Maximum number of directories that wait for a listing page, that wait for a read delegation (hold), or
/// whose rejected delegation request is remembered.
const PREFETCHES_MAX: usize = 1024;
/// How long background requests for a directory are paused after a read delegation (hold) on it was refused.
const REFUSED_FOR: Duration = Duration::from_secs(2);

/// Attributes stored as an encoded entry, which takes a quarter of the size of the struct and keeps no
/// network buffer alive.
#[derive(Debug, Clone)]
pub(super) struct PackedAttributes(Box<[u8]>);

impl PackedAttributes {
    pub fn new(attributes: &pb::Attributes) -> PackedAttributes {
        let entry = pb::Entry { attributes: Some(attributes.clone()), ..Default::default() };
        PackedAttributes(entry.encode_to_vec().into())
    }

    pub fn unpack(&self) -> Option<pb::Attributes> {
        pb::Entry::decode_slice(&self.0).ok()?.attributes
    }

    pub fn bytes(&self) -> usize {
        self.0.len()
    }
}

#[derive(Debug, Clone)]
pub(super) enum SharedName {
    Unknown,
    Absent,
    Present(SharedEdge),
}

#[derive(Debug, Clone, Default)]
pub(super) struct SharedEdge {
    pub target: InodeId,
    pub created_at: u64,
    /// Whether the directory entry came from a listing. `placeholder` and `came_from` are only known if it
    /// did.
    pub is_listed: bool,
    pub placeholder: bool,
    pub came_from: Option<Box<pb::OtherName>>,
    pub at_key: Option<Box<EdgeVersionInfo>>,
    /// Whether the attributes that came with the directory entry cannot be cached, in which case listing the
    /// directory again would not help.
    pub is_homeless: bool,
    /// The attributes of the entry's target, if it is a file or link that this directory's read delegation
    /// covers (the directory is its home).
    pub attributes: Option<PackedAttributes>,
}

/// The S3 version information of a directory entry (edge). Most entries have none.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct EdgeVersionInfo {
    pub version: Option<pb::VersionState>,
    pub key_state: Option<pb::KeyState>,
    /// The intervals of the entry's lifetime whose versions were dropped. Only listings report them.
    pub dropped: Vec<pb::Interval>,
}

impl EdgeVersionInfo {
    pub fn if_set(self) -> Option<Box<EdgeVersionInfo>> {
        (self != EdgeVersionInfo::default()).then(|| Box::new(self))
    }
}

impl SharedName {
    fn bytes(&self, name: &Bytes) -> usize {
        let SharedName::Present(edge) = self else { return NAME_BYTES + name.len() };
        let came_from =
            edge.came_from.as_ref().map_or(0, |other| size_of::<pb::OtherName>() + other.name.len());
        let at_key =
            edge.at_key.as_ref().map_or(0, |it| size_of::<EdgeVersionInfo>() + size_of_val(&it.dropped[..]));
        NAME_BYTES
            + name.len()
            + came_from
            + at_key
            + edge.attributes.as_ref().map_or(0, PackedAttributes::bytes)
    }
}

#[derive(Debug, Default)]
pub(super) struct SharedDirectory {
    /// The sequence number at which the read delegation (hold) was granted.
    pub since: LeaseSequence,
    pub used_at: Duration,
    pub names: BTreeMap<Bytes, SharedName>,
    /// The last name that has been listed. Up to this name, or everywhere if `is_whole` is set, a name
    /// without a cache entry does not exist.
    pub listed_until: Bytes,
    pub is_whole: bool,
    pub attributes: Option<PackedAttributes>,
    /// The directory's own policies. Writes that change the policies recall the directory's read delegation,
    /// so the policies stay valid when only the attributes are invalidated.
    pub policies: Option<pb::Policies>,
    pub bytes: usize,
    misses: u32,
}

impl SharedDirectory {
    pub fn is_listed(&self, name: &Bytes) -> bool {
        self.is_whole || *name <= self.listed_until
    }

    pub fn name(&self, name: &Bytes) -> &SharedName {
        match self.names.get(name) {
            Some(known) => known,
            None if self.is_listed(name) => &SharedName::Absent,
            None => &SharedName::Unknown,
        }
    }

    pub fn after(&self, name: &Bytes) -> impl Iterator<Item = (&Bytes, &SharedName)> + use<'_> {
        self.names.range::<Bytes, _>((Bound::Excluded(name), Bound::Unbounded))
    }
}

#[derive(Debug)]
pub(super) struct SharedNameCache {
    pub shard: ShardId,
    pub directories: BTreeMap<InodeId, SharedDirectory>,
    /// Maps each file with a cached directory entry to its directory and name.
    pub files: BTreeMap<InodeId, Place>,
    /// The spans of some of the `files`.
    pub spans: SpanCache,
    pub changes: SharedHoldChanges,
    /// Sum of `bytes` over all directories.
    bytes: usize,
    /// Directories whose read delegations this client no longer wants, so the leader should recall them.
    unwanted: BTreeSet<InodeId>,
    /// Directories that should be listed, starting after the given name or, for `None`, after the part that
    /// is already listed.
    wanted_pages: BTreeMap<InodeId, Option<Bytes>>,
    /// Directories for which a read delegation (hold) and the attributes should be requested.
    wanted_holds: BTreeSet<InodeId>,
    refused_until: BTreeMap<InodeId, Duration>,
}

impl SharedNameCache {
    pub fn new(shard: ShardId) -> SharedNameCache {
        SharedNameCache {
            shard,
            directories: BTreeMap::new(),
            files: BTreeMap::new(),
            spans: SpanCache::default(),
            changes: SharedHoldChanges::default(),
            bytes: 0,
            unwanted: BTreeSet::new(),
            wanted_pages: BTreeMap::new(),
            wanted_holds: BTreeSet::new(),
            refused_until: BTreeMap::new(),
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes + self.spans.bytes()
    }

    pub fn grant(&mut self, inode: InodeId, now: Duration) {
        if self.directories.contains_key(&inode) {
            return;
        }
        let since = self.changes.advance();
        let directory =
            SharedDirectory { since, used_at: now, bytes: DIRECTORY_BYTES, ..SharedDirectory::default() };
        self.directories.insert(inode, directory);
        self.bytes += DIRECTORY_BYTES;
        self.unwanted.remove(&inode);
        self.wanted_holds.remove(&inode);
    }

    pub fn refuse(&mut self, inode: InodeId, now: Duration) {
        if self.refused_until.len() >= PREFETCHES_MAX {
            self.refused_until.clear();
        }
        self.refused_until.insert(inode, now + REFUSED_FOR);
    }

    /// Drops a directory from the cache, because other clients may change it from now on.
    pub fn recall(&mut self, inode: InodeId) {
        let at = self.changes.add(1);
        self.changes.recalls.note(inode, at);
        self.wanted_pages.remove(&inode);
        self.unwanted.remove(&inode);
        let Some(directory) = self.directories.remove(&inode) else { return };
        self.bytes -= directory.bytes;
        for (name, known) in &directory.names {
            self.unindex(inode, name, known);
        }
    }

    /// Drops a directory from the cache although the leader has not recalled its read delegation.
    pub fn release(&mut self, inode: InodeId) {
        let is_held = self.directories.contains_key(&inode);
        self.recall(inode);
        if is_held && self.unwanted.len() < READER_HOLDS_MAX {
            self.unwanted.insert(inode);
        }
    }

    /// Removes and returns the directories whose read delegations are no longer wanted. If the request that
    /// reports them is lost, the only cost is that a later writer must recall the delegations.
    pub fn take_unwanted(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.unwanted).into_iter().map(|directory| directory.0).collect()
    }

    pub fn drop_all(&mut self) {
        let mut changes = std::mem::take(&mut self.changes);
        changes.forget_ended();
        *self = SharedNameCache { changes, ..SharedNameCache::new(self.shard) };
    }

    fn unindex(&mut self, directory: InodeId, name: &Bytes, known: &SharedName) {
        if let SharedName::Present(edge) = known
            && self.files.get(&edge.target).is_some_and(|place| place.0 == directory && place.1 == *name)
        {
            self.files.remove(&edge.target);
            self.spans.remove(edge.target);
        }
    }

    /// Sets the cached state of a name, if this client has a read delegation on its directory.
    pub fn set(&mut self, inode: InodeId, name: &Bytes, new: SharedName) {
        let Some(directory) = self.directories.get_mut(&inode) else { return };
        let old = directory.names.remove_entry(name);
        let freed = old.as_ref().map_or(0, |(name, old)| old.bytes(name));
        let (needs_entry, file) = match &new {
            SharedName::Unknown => (directory.is_listed(name), None),
            SharedName::Absent => (!directory.is_listed(name), None),
            SharedName::Present(edge) => (true, Some(edge.target)),
        };
        let added = if needs_entry { new.bytes(name) } else { 0 };
        directory.bytes = directory.bytes + added - freed;
        self.bytes = self.bytes + added - freed;
        // Copy the name, because it may share the buffer of the whole listing page.
        let key = old.as_ref().map_or_else(|| Bytes::copy_from_slice(name), |(key, _)| key.clone());
        if needs_entry {
            directory.names.insert(key.clone(), new);
        }
        // A name that is listed again keeps the spans of its file.
        let is_same_file =
            |old: &SharedName| matches!(old, SharedName::Present(edge) if Some(edge.target) == file);
        if let Some((_, old)) = old.as_ref().filter(|(_, old)| !is_same_file(old)) {
            self.unindex(inode, name, old);
        }
        if let Some(file) = file.filter(|it| it.shard() == self.shard && !it.is_directory()) {
            self.files.insert(file, (inode, key));
        }
    }

    pub fn edge(&self, inode: InodeId, name: &Bytes) -> Option<&SharedEdge> {
        match self.directories.get(&inode)?.names.get(name)? {
            SharedName::Present(edge) => Some(edge),
            SharedName::Absent | SharedName::Unknown => None,
        }
    }

    /// Sets the cached attributes of a directory with a read delegation, or of a file whose name is cached.
    pub fn set_attributes(&mut self, inode: InodeId, new: Option<PackedAttributes>) {
        let (home, name) = match self.files.get(&inode) {
            Some((directory, name)) => (*directory, Some(name)),
            None => (inode, None),
        };
        let Some(directory) = self.directories.get_mut(&home) else { return };
        let kept = match name.map(|name| directory.names.get_mut(name)) {
            Some(Some(SharedName::Present(edge))) => &mut edge.attributes,
            Some(_) => return,
            None => &mut directory.attributes,
        };
        let added = new.as_ref().map_or(0, PackedAttributes::bytes);
        let freed = std::mem::replace(kept, new).as_ref().map_or(0, PackedAttributes::bytes);
        directory.bytes = directory.bytes + added - freed;
        self.bytes = self.bytes + added - freed;
    }

    /// Returns the directories for which a read should request a read delegation (hold).
    pub fn to_hold(&self, op: &Op) -> Vec<u64> {
        let mut wanted = Vec::new();
        match op {
            Op::Walk(walk) => {
                for walk in std::iter::once(walk).chain(walk.second.as_deref()) {
                    let first = walk.components.first().and_then(|name| self.edge(InodeId(walk.start), name));
                    wanted.push(walk.start);
                    wanted.extend(first.map(|edge| edge.target.0));
                }
            }
            Op::Stat(stat) => wanted.push(stat.inode),
            Op::List(list) => {
                wanted.push(list.directory);
                wanted.extend(list.ahead.iter().flat_map(|ahead| &ahead.next));
            }
            Op::OpenMany(many) => wanted.extend(&many.inodes),
            _ => {}
        }
        wanted.retain(|&inode| self.lacks_hold(InodeId(inode)));
        wanted.dedup();
        wanted.truncate(SHARE_MAX);
        wanted
    }

    fn lacks_hold(&self, inode: InodeId) -> bool {
        inode.is_directory() && inode.shard() == self.shard && !self.directories.contains_key(&inode)
    }

    pub fn want_hold(&mut self, inode: InodeId) {
        if self.lacks_hold(inode) && self.wanted_holds.len() < PREFETCHES_MAX {
            self.wanted_holds.insert(inode);
        }
    }

    /// Records a cache miss. After a few misses, a listing page is scheduled.
    pub fn miss(&mut self, inode: InodeId, name: &Bytes) {
        let Some(directory) = self.directories.get_mut(&inode) else { return };
        let is_unlisted = !directory.is_whole && directory.listed_until.is_empty();
        directory.misses += 1;
        if directory.misses < if is_unlisted { MISSES_FOR_FIRST_PAGE } else { MISSES_FOR_A_PAGE } {
            return;
        }
        directory.misses = 0;
        // A walk that only passes through a directory does not return the directory's own policies, so
        // request them.
        if directory.policies.is_none() && self.wanted_holds.len() < PREFETCHES_MAX {
            self.wanted_holds.insert(inode);
        }
        let Some(directory) = self.directories.get(&inode) else { return };
        let (is_worth_it, after) = if directory.is_listed(name) {
            let unknown =
                directory.after(name).take(NEIGHBOURS).filter(|(_, known)| self.page_would_help(known));
            let before = directory.names.range::<Bytes, _>(..name).next_back();
            let after = before.map(|(before, _)| before.clone()).unwrap_or_default();
            (unknown.count() >= MISSES_FOR_A_PAGE as usize, Some(after))
        } else {
            (directory.names.len() < LISTED_MAX, None)
        };
        if is_worth_it && self.wanted_pages.len() < PREFETCHES_MAX {
            self.wanted_pages.insert(inode, after);
        }
    }

    fn page_would_help(&self, known: &SharedName) -> bool {
        match known {
            SharedName::Unknown => true,
            SharedName::Absent => false,
            SharedName::Present(SharedEdge { target, is_homeless, attributes, .. }) => {
                attributes.is_none() && !is_homeless && target.shard() == self.shard && !target.is_directory()
            }
        }
    }

    /// Returns the attributes of a file, if its name is cached and its spans could be prefetched.
    pub fn lacking_spans(&self, file: InodeId) -> Option<pb::Attributes> {
        let (directory, name) = self.files.get(&file).filter(|_| !self.spans.was_fetched(file))?;
        self.edge(*directory, name)?.attributes.as_ref()?.unpack().filter(spans::is_small)
    }

    /// Returns a request for the spans of the files around the last missed file. The files are taken in inode
    /// order from all directories, so that many small directories need no more requests than a large one.
    fn next_spans(&mut self) -> Option<Op> {
        let missed = self.spans.wanted_near.take()?;
        let later = self.files.range(missed..).take(SPAN_NEIGHBOURS);
        let earlier = self.files.range(..missed).rev().take(SPAN_NEIGHBOURS);
        let inodes = spans::batch(later.chain(earlier).filter_map(|(&file, _)| self.lacking_spans(file)));
        (!inodes.is_empty()).then_some(Op::OpenMany(pb::OpenMany { inodes }))
    }

    /// Returns the request for the first page of a directory whose files are being read.
    pub fn prefetch_for_reading(&mut self, directory: InodeId) -> Op {
        self.spans.expect_reads();
        Op::List(pb::List {
            directory: directory.0,
            limit: PAGE,
            want_attributes: true,
            ..Default::default()
        })
    }

    pub fn has_prefetches(&self) -> bool {
        !self.wanted_pages.is_empty() || !self.wanted_holds.is_empty() || self.spans.wanted_near.is_some()
    }

    /// Returns the next background read to send. Listing pages come first, because programs are currently
    /// looking up names in those directories.
    pub fn next_prefetch(&mut self, now: Duration) -> Option<Op> {
        while let Some((inode, after)) = self.wanted_pages.pop_first() {
            let Some(directory) = self.directories.get(&inode) else { continue };
            let (after_name, limit) = match after {
                Some(after) => (after, SHORT_PAGE),
                None if directory.is_whole => continue,
                None if directory.listed_until.is_empty() => (Bytes::new(), SHORT_PAGE),
                None => (directory.listed_until.clone(), PAGE),
            };
            let list = pb::List {
                directory: inode.0,
                after_name,
                limit,
                want_attributes: true,
                ..Default::default()
            };
            return Some(Op::List(list));
        }
        let mut inodes = Vec::new();
        while inodes.len() < SHARE_MAX
            && let Some(inode) = self.wanted_holds.pop_first()
        {
            if self.refused_until.get(&inode).is_none_or(|&until| until <= now) {
                inodes.push(inode.0);
            }
        }
        if inodes.is_empty() {
            return self.next_spans();
        }
        // `OpenMany` returns the attributes of many directories in one request.
        Some(Op::OpenMany(pb::OpenMany { inodes }))
    }
}
