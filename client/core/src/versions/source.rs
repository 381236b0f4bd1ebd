//! Reads the entries of one name in one directory, newest first.

use std::collections::VecDeque;

use bytes::Bytes;
use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, Time, pb};

use super::stay::behind_link;
use super::{Bookmark, Stay, Versioned, began_at, identity, is_version};

/// Number of entries in the first page. It is small because most requests concern one of the newest versions.
const FIRST_PAGE: u32 = 16;
const PAGE_MAX: u32 = 512;
/// Number of current entries to request for a key. Hosts running 0.3.0 list all names with the prefix, but
/// only names that no key maps to can sort between the two file names of a key.
const LIVING_PAGE: u32 = 4;

#[derive(Debug)]
pub(super) struct VersionSource {
    pub stay: Stay,
    pub name: Bytes,
    /// Versions and dropped versions, newest first.
    pub entries: VecDeque<pb::Entry>,
    /// Entries with a `died_at` before this time have not been read yet. `None` if all entries have been
    /// read.
    pub before: Option<u64>,
    /// The latest `died_at` of any entry that was read.
    pub seen_until: u64,
    /// If the directory is the hidden directory of a hard-linked file (anchor): the hard link whose versions
    /// are being read, and the link's directory.
    pub link: Option<(InodeId, pb::Entry)>,
    /// Whether the name's current entry is read next. That entry is an old version of the key if the
    /// directory was moved away.
    reads_living: bool,
    /// The name's current entry, held back until the first page of deleted entries arrives, because that page
    /// may contain the same entry.
    living: Option<pb::Entry>,
    page: u32,
}

/// Returns a request for the current (not deleted) entries with the given `names`, which must be sorted.
pub(super) fn list_of(directory: InodeId, names: Vec<Bytes>) -> pb::List {
    pb::List {
        directory: directory.0,
        prefix: names.first().cloned().unwrap_or_default(),
        only: Some(pb::NamesWanted { names }),
        want_attributes: true,
        goes_on: true,
        limit: LIVING_PAGE,
        ..pb::List::default()
    }
}

impl VersionSource {
    pub fn new(stay: Stay, name: Bytes) -> VersionSource {
        VersionSource {
            stay,
            name,
            entries: VecDeque::new(),
            before: Some(u64::MAX),
            seen_until: 0,
            link: None,
            reads_living: !stay.time.lasts(),
            living: None,
            page: FIRST_PAGE,
        }
    }

    /// Returns a source of versions for the hidden directory (anchor) of the hard link `link`, or `None` if
    /// the entry is not a hard link.
    pub fn of_link(directory: InodeId, link: &pb::Entry) -> Option<VersionSource> {
        let linked = link.attributes.as_ref()?.linked.filter(|_| InodeId(link.target).is_link())?;
        let stay = Stay { time: link.part.unwrap_or(link.life()), ..Stay::always(InodeId(linked.anchor)) };
        let link = Some((directory, link.clone()));
        Some(VersionSource {
            link,
            reads_living: true,
            ..VersionSource::new(stay, Bytes::from_static(ANCHORED))
        })
    }

    pub fn needs_page(&self) -> bool {
        self.entries.is_empty() && self.before.is_some()
    }

    /// Returns the request for the next page, once the last page is used up.
    pub fn request(&self) -> Option<pb::List> {
        let before = self.before.filter(|_| self.needs_page())?;
        let living = list_of(self.stay.directory, vec![self.name.clone()]);
        if self.reads_living {
            return Some(living);
        }
        Some(pb::List {
            dead: true,
            with_markers: true,
            newest_first: true,
            after_name: self.name.clone(),
            after_died_at: before,
            limit: self.page,
            ..living
        })
    }

    pub fn take(&mut self, mut reply: pb::ListReply, versioned: &Versioned, now: Time, bookmark: &Bookmark) {
        let last = match reply.entries.last() {
            Some(last) if reply.looked_at.is_empty() => last.died_at,
            _ => reply.looked_at_died_at,
        };
        reply.entries.retain(|entry| entry.name == self.name);
        if std::mem::take(&mut self.reads_living) {
            self.living = reply.entries.pop();
            return;
        }
        let oldest = began_at(versioned).0.max(self.stay.time.since);
        let has_more = reply.more && Some(last) < self.before && last > oldest;
        self.before = has_more.then_some(if bookmark.has_read(last) { bookmark.read_from } else { last });
        self.page = (self.page * 4).min(PAGE_MAX);
        self.seen_until = reply.entries.iter().map(|entry| entry.died_at).fold(self.seen_until, u64::max);
        let living = self.living.take();
        if let Some(living) = &living {
            // Entries that were deleted or replaced after the current entry was read are newer than this
            // listing, so skip them.
            reply
                .entries
                .retain(|dead| dead.died_at <= living.created_at && identity(dead) != identity(living));
        }
        let unread = reply.entries.into_iter().filter(|entry| !bookmark.has_read(entry.died_at));
        for entry in living.into_iter().chain(unread) {
            let shown = match &self.link {
                Some((_, link)) => behind_link(link, entry),
                None => self.stay.clip(entry),
            };
            let is_last = self.link.is_some()
                && shown.as_ref().is_some_and(|entry| entry.version_since().0 == self.stay.time.since);
            self.entries
                .extend(shown.filter(|entry| is_version(Some(versioned), entry, now) || entry.is_dropped()));
            if is_last {
                self.before = None;
                break;
            }
        }
    }
}
