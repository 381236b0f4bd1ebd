//! Open directories.
//!
//! Entries are numbered in name order, and 0 and 1 are `.` and `..`. The kernel resumes a listing from an
//! [offset](super::offsets), but the cluster resumes after a name. [`super::listing_seek`] finds the name of
//! an offset, and the number that the next entry has here. Names that are created or removed in the meantime
//! do not shift the others, so each name is listed at most once, and `rm -r` can remove what it reads.
//!
//! The root may switch to another directory while it is being listed. The listing then ends with ESTALE
//! unless it is complete, because the kernel would treat the rest of the old directory as names in the new
//! one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{InodeId, InodeType, Time};

use super::dot_eggs::{SNAPSHOTS, is_special, top};
use super::listing_cache::{CachedListingEntry, DirChangeStamp, PartialCachedListing};
use super::listing_seek::SEARCHING;
use super::offsets::NumberedNames;
use super::{Decision, Names, Outcome, RequestStep, stale_if_gone};
use crate::attributes::View;
use crate::errno::Errno;
use crate::numbers::{NodeId, number};
use crate::request::{
    Answer, Call, HandleId, Listed, NameInDir, Named, Opened, Page, Past, Question, Reply, Wanted,
};

/// A listing remembers the name of one entry in this many.
const REMEMBERED_NAME_INTERVAL: u64 = 256;
/// The entries `.` and `..`, and the number of the first entry after them.
const DOTS: [&[u8]; 2] = [b".", b".."];
pub(super) const FIRST: u64 = DOTS.len() as u64;
/// Size of an entry in a reply, excluding its name, without and with attributes. Each entry is padded to
/// whole words.
const ENTRY_BYTES: usize = 24;
const ENTRY_PLUS_BYTES: usize = 152;
const WORD: usize = 8;
/// For this long after a directory was opened, a listing shows the names as of the open if the directory is
/// being removed. Later, those names would be too stale.
const AS_OPENED_FOR: Duration = Duration::from_secs(10);

/// The space left in a reply.
struct ReplySpace {
    bytes: usize,
    entry_bytes: usize,
}

impl ReplySpace {
    fn of(wanted: Wanted) -> ReplySpace {
        ReplySpace {
            bytes: wanted.room as usize,
            entry_bytes: if wanted.plus { ENTRY_PLUS_BYTES } else { ENTRY_BYTES },
        }
    }

    fn takes(&mut self, name: &[u8]) -> bool {
        let bytes = (self.entry_bytes + name.len()).next_multiple_of(WORD);
        let fits = bytes <= self.bytes;
        self.bytes = self.bytes.saturating_sub(bytes);
        fits
    }
}

/// State of an open directory.
#[derive(Debug)]
pub(super) struct DirHandleListing {
    pub node: NodeId,
    /// The directory that the node represented when the listing started.
    pub directory: InodeId,
    opened_at: Duration,
    pub numbered: NumberedNames,
    /// The number of the first entry that the current request wants.
    pub requested: u64,
    /// Whether the entries are numbered from a name to which the listing has jumped, rather than from the
    /// start of the directory.
    has_jumped: bool,
    page: Page,
    /// If the page was prefetched, how old it was when the listing started ([`super::walk`]).
    pub age: Duration,
    /// The number of the page's first entry.
    first: u64,
    /// Whether the page has attributes.
    plus: bool,
    /// When the page expires.
    known_until: Duration,
    /// The mount's change counter when the page was requested.
    asked: u64,
    /// The names that the listing remembers so that it can resume, keyed by entry number.
    remembered: BTreeMap<u64, Bytes>,
    /// For `.eggs/snapshots`, the targets of the page's names.
    snapshots: BTreeMap<Bytes, Past>,
    /// All entries, if the directory has not changed since an earlier listing. Otherwise `gathered` collects
    /// the entries read so far.
    kept: Option<Arc<[CachedListingEntry]>>,
    gathered: Option<PartialCachedListing>,
}

impl DirHandleListing {
    fn new(node: NodeId, directory: InodeId, opened_at: Duration) -> DirHandleListing {
        DirHandleListing {
            node,
            directory,
            opened_at,
            numbered: NumberedNames::default(),
            requested: 0,
            has_jumped: false,
            page: Page::default(),
            age: Duration::ZERO,
            first: FIRST,
            plus: true,
            known_until: Duration::ZERO,
            asked: 0,
            remembered: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            kept: None,
            gathered: None,
        }
    }

    /// Returns the number of the entry after `name`. If that name is not loaded, the listing continues after
    /// it with the entry number `otherwise`.
    pub fn seek_after(&mut self, name: Bytes, otherwise: u64) -> u64 {
        let loaded = match &self.kept {
            Some(kept) => kept.binary_search_by(|entry| entry.name.cmp(&name)).map(|at| FIRST + at as u64),
            None => {
                let found = self.page.entries.binary_search_by(|entry| entry.name.cmp(&name));
                found.map(|at| self.first + at as u64)
            }
        };
        if let Ok(number) = loaded {
            return number + 1;
        }
        self.unload();
        self.has_jumped = true;
        self.first = otherwise;
        self.remembered.insert(otherwise - 1, name);
        otherwise
    }

    /// Makes entry numbers count from the start of the directory again.
    pub fn count_from_start(&mut self) {
        if self.has_jumped {
            self.unload();
        }
    }

    /// Drops all entries, but not the meaning of the offsets that were returned.
    fn unload(&mut self) {
        let numbered = std::mem::take(&mut self.numbered);
        *self =
            DirHandleListing { numbered, ..DirHandleListing::new(self.node, self.directory, self.opened_at) };
    }

    /// Loads the remaining entries of a virtual directory. Only `.eggs/snapshots` has any.
    fn load_special(&mut self, snapshots: BTreeMap<Bytes, Past>) {
        let listed = |(name, past): (&Bytes, &Past)| Listed {
            name: name.clone(),
            inode: past.root.attributes.inode,
            found: Some(past.root.clone()),
        };
        let (after, first) = self.before(self.first);
        let entries = snapshots.iter().filter(|(name, _)| **name > after).map(listed).collect();
        self.page = Page { entries, ended: true };
        self.first = first;
        (self.snapshots, self.known_until) = (snapshots, Duration::MAX);
    }

    /// Returns an entry's index in the page, if the page has the entry or the directory ends there.
    fn find(&self, number: u64, plus: bool) -> Option<usize> {
        let at = usize::try_from(number.checked_sub(self.first)?).unwrap_or(usize::MAX);
        let is_there = at < self.page.entries.len() || self.page.ended;
        (is_there && (self.plus || !plus)).then_some(at)
    }

    /// Whether the directory has no entry from this number on.
    fn ends_before(&self, number: u64) -> bool {
        match &self.kept {
            Some(kept) => number >= FIRST + kept.len() as u64,
            None => self.page.ended && number >= self.first + self.page.entries.len() as u64,
        }
    }

    /// Returns the nearest known name before an entry, and the number of the entry after that name.
    fn before(&self, number: u64) -> (Bytes, u64) {
        let before = number.checked_sub(FIRST + 1).and_then(|at| usize::try_from(at).ok());
        if let Some(entry) = before.and_then(|at| self.kept.as_ref()?.get(at)) {
            return (entry.name.clone(), number);
        }
        let at = number.checked_sub(self.first + 1).and_then(|at| usize::try_from(at).ok());
        if let Some(entry) = at.and_then(|at| self.page.entries.get(at)) {
            return (entry.name.clone(), number);
        }
        match self.remembered.range(..number).next_back() {
            Some((&known, name)) => (name.clone(), known + 1),
            None => (Bytes::new(), FIRST),
        }
    }

    /// Loads a page whose first entry has the number `first`.
    fn load(&mut self, first: u64, page: Page, plus: bool) {
        let last = page.entries.len().checked_sub(1);
        for (n, entry) in page.entries.iter().enumerate() {
            let number = first + n as u64;
            if number.is_multiple_of(REMEMBERED_NAME_INTERVAL) || Some(n) == last {
                self.remembered.insert(number, entry.name.clone());
            }
        }
        let ended = page.ended || page.entries.is_empty();
        self.kept = None;
        self.gathered = self.gathered.take().and_then(|gathered| gathered.add(first - FIRST, &page.entries));
        (self.page, self.first, self.plus) = (Page { ended, ..page }, first, plus);
    }
}

impl Names {
    pub(super) fn open_directory(&mut self, id: NodeId) -> Decision {
        let (_, directory) = self.directory(id)?;
        let handle = self.next_handle();
        self.listings.insert(handle, DirHandleListing::new(id, directory, self.now));
        self.nodes.open(id);
        Ok(RequestStep::Reply(Reply::Opened(Opened { handle, keep_pages: false, flushes: false })))
    }

    /// Lists a directory from an entry number on.
    pub(super) fn list_numbered(&mut self, handle: HandleId, wanted: Wanted) -> Decision {
        let (view, directory) = self.directory(self.listings.get(&handle).ok_or(Errno::BADF)?.node)?;
        let listing = self.listings.get_mut(&handle).ok_or(Errno::BADF)?;
        if wanted.offset == 0 {
            // rewinddir(3) must show the current contents.
            listing.directory = directory;
            listing.unload();
            if view == View::Now && self.kept.has(directory) {
                return Ok(RequestStep::Ask(Call::Stat { view, inode: directory }));
            }
            let node = self.nodes.get(listing.node).filter(|_| view == View::Now);
            listing.gathered =
                node.map(|node| PartialCachedListing::new(DirChangeStamp::of(&node.attributes)));
        }
        if listing.directory != directory {
            let is_whole = listing.ends_before(wanted.offset);
            return if is_whole {
                Ok(RequestStep::Reply(Reply::Names(Vec::new())))
            } else {
                Err(Errno::STALE)
            };
        }
        if is_special(directory) && listing.known_until.is_zero() {
            if directory == SNAPSHOTS {
                return Ok(RequestStep::Ask(Call::Snapshots));
            }
            listing.load_special(BTreeMap::new());
        }
        let number = wanted.offset.max(FIRST);
        if listing.kept.is_some() && (!wanted.plus || listing.ends_before(number)) {
            return self.list_kept(handle, wanted);
        }
        if self.now < listing.known_until {
            return self.list_from(handle, number, wanted);
        }
        let (after, first) = listing.before(number);
        if (view, wanted.offset, wanted.plus) == (View::Now, 0, true)
            && let Some(step) = self.enter(directory, handle, wanted)
        {
            return step;
        }
        Ok(RequestStep::Ask(Call::List { view, directory, after, first, plus: wanted.plus }))
    }

    /// Continues a listing once the directory's current times have arrived from the cluster.
    fn have_stamp(&mut self, handle: HandleId, wanted: Wanted, stamp: DirChangeStamp) -> Decision {
        let listing = self.listings.get_mut(&handle).ok_or(Errno::BADF)?;
        listing.kept = self.kept.get(stamp);
        if listing.kept.is_some() {
            return self.list_kept(handle, wanted);
        }
        listing.gathered = Some(PartialCachedListing::new(stamp));
        let directory = listing.directory;
        let after = Bytes::new();
        Ok(RequestStep::Ask(Call::List {
            view: View::Now,
            directory,
            after,
            first: FIRST,
            plus: wanted.plus,
        }))
    }

    /// Replies from the cached listing. The kernel's first request always asks for attributes, so it gets
    /// only `.` and `..`. The next request then reveals whether the program really needs attributes.
    fn list_kept(&mut self, handle: HandleId, wanted: Wanted) -> Decision {
        let listing = self.listings.get(&handle).ok_or(Errno::BADF)?;
        let mut names = Vec::new();
        let mut room = ReplySpace::of(wanted);
        names.extend(self.dots(listing.node, wanted, &mut room));
        let skipped = usize::try_from(wanted.offset.saturating_sub(FIRST)).unwrap_or(usize::MAX);
        let entries = listing.kept.as_deref().filter(|_| !wanted.plus).and_then(|kept| kept.get(skipped..));
        let numbered = entries.unwrap_or_default().iter().zip(wanted.offset.max(FIRST).saturating_add(1)..);
        names.extend(numbered.take_while(|(entry, _)| room.takes(&entry.name)).map(|(entry, offset)| {
            Named {
                name: entry.name.clone(),
                node: self.nodes.of_inode(View::Now, entry.inode).unwrap_or(entry.number),
                kind: entry.inode.kind().unwrap_or(InodeType::File),
                special_file: entry.inode.special_file(),
                offset,
                entry: None,
            }
        }));
        self.reply_with_names(handle, names)
    }

    /// Returns whichever of `.` and `..` are requested.
    fn dots(&self, directory: NodeId, wanted: Wanted, room: &mut ReplySpace) -> Vec<Named> {
        let dots = (0..FIRST).zip(DOTS).filter(|(number, name)| *number >= wanted.offset && room.takes(name));
        let named = |(number, name)| {
            let name = Bytes::from_static(name);
            let node = self.dot(directory, number);
            let offset = number + 1;
            Named { name, node, kind: InodeType::Directory, special_file: None, offset, entry: None }
        };
        dots.map(named).collect()
    }

    /// Repeats `call` against the directory as it was when it was opened, because it is being removed. `time`
    /// is the current cluster time.
    pub(super) fn list_as_opened(&self, handle: HandleId, call: &Call, time: Time) -> Decision {
        let Call::List { directory, after, first, plus, .. } = call.clone() else { return Err(Errno::IO) };
        let ago = self.now.saturating_sub(self.listings.get(&handle).ok_or(Errno::BADF)?.opened_at);
        if ago > AS_OPENED_FOR {
            return Err(Errno::STALE);
        }
        let view = View::At(Time(time.0.saturating_sub(ago.as_nanos() as u64)));
        Ok(RequestStep::Ask(Call::List { view, directory, after, first, plus }))
    }

    /// Replies with the entries from `number` on, or requests them from the cluster.
    fn list_from(&mut self, handle: HandleId, number: u64, wanted: Wanted) -> Decision {
        let listing = self.listings.get(&handle).ok_or(Errno::BADF)?;
        let (view, directory) = self.directory(listing.node)?;
        let (after, first) = match listing.find(number, wanted.plus) {
            None => listing.before(number),
            Some(at) => {
                let end = listing.first + listing.page.entries.len() as u64;
                let ended = listing.page.ended;
                let names = self.names_from(handle, at, wanted);
                if ended || !names.is_empty() {
                    return self.reply_with_names(handle, names);
                }
                // All remaining entries of the page have been deleted. Fetch the next page, because an empty
                // reply would signal the end of the directory.
                self.listings.get(&handle).ok_or(Errno::BADF)?.before(end)
            }
        };
        Ok(RequestStep::Ask(Call::List { view, directory, after, first, plus: wanted.plus }))
    }

    pub(super) fn have_listed(
        &mut self,
        handle: HandleId,
        wanted: Wanted,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let listing = self.listings.get(&handle).ok_or(Errno::BADF)?;
        if self.directory(listing.node)?.1 != listing.directory {
            return self.list(handle, wanted);
        }
        // Return ESTALE instead of ENOENT, which the C library would treat as the end of the directory.
        let answer = answer.map_err(stale_if_gone)?;
        if let (Call::List { view, first: SEARCHING, .. }, Answer::Page(page)) = (&question.call, &answer) {
            return self.have_searched(handle, wanted, *view, page);
        }
        let wanted = Wanted { offset: listing.requested, ..wanted };
        let (view, first, plus, page) = match (&question.call, answer) {
            (Call::List { view, first, plus, .. }, Answer::Page(page)) => (view, first, plus, page),
            (Call::Stat { .. }, Answer::Found(found)) => {
                return self.have_stamp(handle, wanted, DirChangeStamp::of(&found.attributes));
            }
            (Call::Snapshots, Answer::Snapshots(snapshots)) => {
                self.listings.get_mut(&handle).ok_or(Errno::BADF)?.load_special(snapshots);
                return self.list_from(handle, wanted.offset.max(FIRST), wanted);
            }
            _ => return Err(Errno::IO),
        };
        let known_until = self.now + self.ttl_for(*view);
        let listing = self.listings.get_mut(&handle).ok_or(Errno::BADF)?;
        if *view == View::Now {
            self.walk.have_listed(&page);
        }
        self.small_files.have_listed(listing.directory, *first, &page);
        listing.load(*first, page, *plus);
        // Do not cache a listing from a prefetched page, which may be older than the directory times that
        // would validate it.
        let is_whole = listing.page.ended && *view == View::Now && listing.age.is_zero();
        if let Some(gathered) =
            listing.gathered.take_if(|_| is_whole || *view != View::Now).filter(|_| is_whole)
        {
            self.kept.keep(gathered);
        }
        (listing.known_until, listing.asked) = (known_until.saturating_sub(listing.age), question.asked);
        self.list_from(handle, wanted.offset.max(*first), wanted)
    }

    /// Returns as many entries as fit in the reply: `.` and `..` if requested, then the page's entries from
    /// `at` on.
    fn names_from(&mut self, handle: HandleId, at: usize, wanted: Wanted) -> Vec<Named> {
        let mut names = Vec::new();
        let Some(listing) = self.listings.get_mut(&handle) else { return names };
        // Take the page out of the listing, because building entries mutates the nodes.
        let page = std::mem::take(&mut listing.page);
        let node = listing.node;
        let first = listing.first;
        let asked = listing.asked;
        let mut room = ReplySpace::of(wanted);
        names.extend(self.dots(node, wanted, &mut room));
        for (listed, offset) in page.entries.iter().zip(first + 1..).skip(at) {
            // Skip inodes that have disappeared since, as they have no attributes.
            if wanted.plus && listed.found.is_none() {
                continue;
            }
            if !room.takes(&listed.name) {
                break;
            }
            let past = self.listings.get(&handle).and_then(|listing| listing.snapshots.get(&listed.name));
            names.push(match past.filter(|_| wanted.plus).cloned() {
                Some(past) => self.named_snapshot(listed, past, offset),
                None => self.named(node, listed, offset, wanted.plus, asked),
            });
        }
        if let Some(listing) = self.listings.get_mut(&handle) {
            listing.page = page;
            for entry in names.iter_mut().filter_map(|named| named.entry.as_mut()) {
                entry.believed = entry.believed.saturating_sub(listing.age);
                entry.shown.believed = entry.shown.believed.saturating_sub(listing.age);
            }
        }
        names
    }

    /// Returns the node of `.` or `..`.
    fn dot(&self, directory: NodeId, number: u64) -> NodeId {
        let parent = || {
            let node = self.nodes.get(directory)?;
            self.nodes.of_inode(node.view, node.place.as_ref()?.directory)
        };
        if number == 0 { directory } else { parent().unwrap_or(NodeId::ROOT) }
    }

    fn named_snapshot(&mut self, listed: &Listed, past: Past, offset: u64) -> Named {
        let entry = self.past_root(top(&[b"snapshots", &listed.name]), past);
        let name = listed.name.clone();
        let node = entry.shown.node;
        let kind = InodeType::Directory;
        Named { name, node, kind, special_file: None, offset, entry: Some(entry) }
    }

    fn named(&mut self, directory: NodeId, listed: &Listed, offset: u64, plus: bool, asked: u64) -> Named {
        let name = listed.name.clone();
        let special_file = listed.inode.special_file();
        let (view, inode) = self.directory(directory).unwrap_or((View::Now, InodeId::NULL));
        if let (true, Some(found)) = (plus, listed.found.clone()) {
            let kind = found.attributes.kind;
            let place = (view, NameInDir { directory: inode, name: name.clone() });
            let entry = self.entry(place, found, asked);
            return Named { name, node: entry.shown.node, kind, special_file, offset, entry: Some(entry) };
        }
        let identity = listed.found.as_ref().map_or(0, |found| found.attributes.identity);
        let known = self.nodes.of_inode(view, listed.inode);
        let node = known.unwrap_or_else(|| number(listed.inode, identity));
        let kind = listed.inode.kind().unwrap_or(InodeType::File);
        Named { name, node, kind, special_file, offset, entry: None }
    }
}
