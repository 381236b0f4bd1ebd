//! Reads the versions of one key, newest first, keeping one page in memory for each of its names and
//! directories.
//!
//! A directory's current entries (living map) and deleted entries (dead map) need separate requests, and a
//! file moves between them when it is replaced or restored. The current entries are therefore read before and
//! after the first pages of deleted entries, and again after each later page with an entry whose file has
//! since been restored or moved.

use std::cmp::Reverse;
use std::collections::VecDeque;

use bytes::Bytes;
use eggs_proto::names::other_of_key;
use eggs_proto::{InodeId, Time, pb};

use super::source::{VersionSource, list_of};
use super::{
    Bookmark, KeyVersion, Kind, Place, Stack, Stay, Step, VersionId, identity, is_version, number, rank,
};

/// Maximum number of times that the first pages are read again because the key changed in the meantime. A key
/// that changes constantly must still be readable.
const REREADS_MAX: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VersionReadPhase {
    Living,
    FirstPages,
    LivingAgain,
    Streaming,
    /// The current entries are read again, because a file in the last page of deleted entries may have been
    /// restored since the listing began.
    Revived,
}

/// Which versions the caller wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WantedVersions {
    All,
    After(VersionId),
    /// The versions older than the implied delete marker with this id number. The marker may no longer exist.
    From(InodeId),
    /// The stored versions that began before this instant.
    Before(Time),
}

/// State machine that reads the versions of one key. Call [`Reader::step`] until it ends, and answer each
/// [`Step::Read`] with [`Reader::take`].
#[derive(Debug)]
pub struct Reader {
    place: Place,
    /// The file names under which the key can be stored: its first name, and its second name unless that is
    /// too long.
    names: Vec<Bytes>,
    now: Time,
    phase: VersionReadPhase,
    rereads: usize,
    /// The current (not deleted) directory entries under the key's file names.
    living: Vec<pb::Entry>,
    stays: Vec<Stay>,
    sources: Vec<VersionSource>,
    /// Entries to process before the entries of `sources`.
    next: VecDeque<(InodeId, pb::Entry)>,
    /// Reads the successive contents of a hard-linked file from its hidden directory (anchor). They are
    /// processed before any other entry.
    anchor: Option<VersionSource>,
    stack: Stack,
    wanted: WantedVersions,
    /// The version that the caller is looking for. Versions between the newest and this one may be skipped.
    sought: Option<InodeId>,
    /// The position in a listing. Only [`Reader::step_in_list`] advances it.
    bookmark: Bookmark,
    /// When the oldest version seen so far began.
    oldest: Time,
    has_met_departed: bool,
}

impl Reader {
    /// Creates a reader for the key whose first name is `name`.
    pub fn new(place: Place, name: Bytes, now: Time) -> Reader {
        let second = other_of_key(&name).map(Bytes::from);
        let mut names = second.into_iter().chain([name]).collect::<Vec<_>>();
        names.sort();
        let mut reader = Reader {
            phase: if place.living.is_some() {
                VersionReadPhase::Living
            } else {
                VersionReadPhase::Streaming
            },
            stays: place.stays(),
            next: VecDeque::new(),
            anchor: None,
            place,
            names,
            now,
            rereads: 0,
            living: Vec::new(),
            sources: Vec::new(),
            stack: Stack::default(),
            wanted: WantedVersions::All,
            sought: None,
            bookmark: Bookmark::default(),
            oldest: Time::MAX,
            has_met_departed: false,
        };
        reader.rewind_sources();
        reader
    }

    /// Sets the periods (stays) during which each directory was at the path, for a path whose directories may
    /// have been moved.
    #[must_use]
    pub fn with_stays(mut self, stays: Vec<Stay>) -> Reader {
        self.stays = stays;
        self.rewind_sources();
        self
    }

    /// Starts with the versions older than `id`, even if `id` has been dropped since. If no trace of it is
    /// left, starts at the newest version.
    #[must_use]
    pub fn after(self, id: VersionId) -> Reader {
        match id {
            VersionId::Implied(file) => Reader { wanted: WantedVersions::From(file), ..self },
            _ => Reader { wanted: WantedVersions::After(id), ..self.seeking(id) },
        }
    }

    /// Allows the reader to skip the versions between the newest one and `id`. See [`Reader::take_sought`].
    #[must_use]
    pub fn seeking(self, id: VersionId) -> Reader {
        match id {
            VersionId::Inode(inode) => Reader { sought: Some(inode), ..self },
            VersionId::Null | VersionId::Implied(_) => self,
        }
    }

    /// Resumes where a page of a listing ended. Call [`Reader::step_in_list`] instead of [`Reader::step`].
    #[must_use]
    pub fn resume(mut self, bookmark: Bookmark) -> Reader {
        self.stack.has_null = bookmark.has_null;
        Reader { bookmark, ..self }
    }

    /// Like [`Reader::step`], but returns versions that were already listed as `Step::Passed`.
    pub fn step_in_list(&mut self) -> Step {
        match self.advance() {
            Step::Version(version) if self.bookmark.has_listed(&version) => {
                self.bookmark.has_null |= version.id == VersionId::Null;
                Step::Passed(version)
            }
            Step::Version(version) => {
                self.bookmark = self.bookmark.after(&version, self.now);
                Step::Version(version)
            }
            step => step,
        }
    }

    /// Returns the position at which another reader can resume after the steps so far.
    pub fn bookmark(&self) -> Bookmark {
        let ready = self.stack.ready.iter().filter_map(|step| match step {
            Step::Version(version) | Step::Passed(version) => Some(&version.entry),
            _ => None,
        });
        let link = self.anchor.iter().flat_map(|anchor| &anchor.link).map(|(_, link)| link);
        let stand_ins = self.stack.stand_ins.iter().map(|copy| &copy.entry);
        let waiting = self
            .sources
            .iter()
            .flat_map(|source| source.entries.iter().take(2))
            .chain(ready)
            .chain(link)
            .chain(stand_ins);
        let unread = self.sources.iter().filter_map(|source| source.before);
        let mut bookmark = self.bookmark;
        bookmark.read_from =
            waiting.map(|entry| entry.died_at.saturating_add(1)).chain(unread).max().unwrap_or(0);
        bookmark.read_until = self.sources.iter().map(|source| source.seen_until).max().unwrap_or(0);
        bookmark
    }

    pub fn step(&mut self) -> Step {
        loop {
            match (self.advance(), self.wanted) {
                (Step::Version(version), WantedVersions::After(id)) if version.id == id => {
                    self.wanted = WantedVersions::All;
                }
                // Older versions may have been restored since, so they do not all follow this version in the
                // list of deleted entries.
                (Step::Passed(version), WantedVersions::After(id))
                    if version.id == id && version.entry.at_key().stands_for == 0 =>
                {
                    self.restart(WantedVersions::Before(version.since()));
                }
                (Step::Version(version) | Step::Passed(version), WantedVersions::From(file)) => {
                    if number(&version.entry) == file {
                        self.restart(WantedVersions::Before(version.entry.version_since().next()));
                    }
                }
                (Step::End, WantedVersions::From(_)) => self.restart(WantedVersions::Before(Time::MAX)),
                (Step::End, WantedVersions::After(_)) => self.restart(WantedVersions::All),
                (Step::Version(_) | Step::Passed(_), WantedVersions::After(_)) => {}
                (Step::Version(version), WantedVersions::Before(instant))
                    if (version.kind == Kind::ImpliedMarker && version.is_latest)
                        || version.since() >= instant => {}
                (step, _) => return step,
            }
        }
    }

    /// Handles the replies to the last [`Step::Read`], in the order of its requests. For a directory that no
    /// longer exists, pass an empty reply.
    pub fn take(&mut self, replies: Vec<pb::ListReply>) {
        if self.reads_living() {
            let entries = replies.into_iter().flat_map(|reply| reply.entries);
            let entries = entries.filter(|entry| self.names.contains(&entry.name));
            let stay = self.living_stay();
            return self.take_living(entries.filter_map(|entry| stay.clip(entry)).collect());
        }
        let Some(versioned) = &self.place.versioned else { return };
        if let Some(anchor) = &mut self.anchor {
            let reply = replies.into_iter().next().unwrap_or_default();
            return anchor.take(reply, versioned, self.now, &Bookmark::default());
        }
        let mut entries = replies.iter().flat_map(|reply| &reply.entries);
        let has_departed = entries.any(|entry| {
            entry.died_at != 0 && !entry.owned && !entry.at_key().has_left && InodeId(entry.target).is_file()
        });
        self.has_met_departed |= has_departed;
        let asked = self.sources.iter_mut().filter(|source| source.needs_page());
        for (source, reply) in asked.zip(replies) {
            source.take(reply, versioned, self.now, &self.bookmark);
        }
        if self.phase == VersionReadPhase::FirstPages {
            self.phase = VersionReadPhase::LivingAgain;
        } else if has_departed && self.place.living.is_some() {
            self.phase = VersionReadPhase::Revived;
        }
    }

    /// Returns the sought version, once, if the first pages did not contain it. Instead of answering a
    /// [`Step::Read`], the caller may then find its entry in another way, and call [`Reader::skip_to`] or
    /// [`Reader::skip_all`].
    pub fn take_sought(&mut self) -> Option<InodeId> {
        // If directories have moved, the order of `died_at` is not the order of the versions.
        let is_plain = self.anchor.is_none() && self.stays.iter().all(|stay| stay.time.lasts());
        self.sought.take_if(|_| self.stack.has_top && is_plain)
    }

    /// Skips ahead to the deleted entry `entry`, unless there may be a newer `null` version, which would hide
    /// the older `null` versions.
    pub fn skip_to(&mut self, entry: &pb::Entry) {
        let Some(versioning) = self.place.versioned.as_ref().map(|versioned| &versioned.versioning) else {
            return;
        };
        // A version in a removed directory may be represented by newer copies (stand-ins), which must not be
        // skipped.
        if self.stays.len() > 1
            || !versioning.is_on()
            || versioning.changes.last() > Some(&entry.version_since().0)
        {
            return;
        }
        for source in &mut self.sources {
            source.entries.retain(|other| other.died_at <= entry.died_at);
            source.before = source.before.map(|before| before.min(entry.died_at.saturating_add(1)));
        }
    }

    /// Skips all remaining entries, because the sought version does not exist.
    pub fn skip_all(&mut self) {
        self.sources.clear();
    }

    /// Returns whether the reader saw a deleted entry whose file is no longer there. That file may have been
    /// restored and deleted again in the part already read, or restored together with its directory.
    pub fn has_met_departed(&self) -> bool {
        self.has_met_departed
    }

    pub fn place(&self) -> &Place {
        &self.place
    }

    /// Returns the file names under which the key can be stored: its first name, and its second name if it
    /// has one.
    pub fn names(&self) -> &[Bytes] {
        &self.names
    }

    /// Returns a `DropVersion` for `directory` that only records up to which `died_at` its deleted entries
    /// were read.
    pub(super) fn seen_in(&self, directory: InodeId) -> pb::DropVersion {
        let seen_until = |name: Option<&Bytes>| {
            let mut sources = self.sources.iter().filter(|source| source.stay.directory == directory);
            sources.find(|source| Some(&source.name) == name).map_or(0, |source| source.seen_until)
        };
        pb::DropVersion {
            directory: directory.0,
            seen_until: seen_until(self.names.first()),
            second_seen_until: seen_until(self.names.get(1)),
            ..Default::default()
        }
    }

    /// Returns the name under which a file can be restored once `unlinked` is removed. The key's second file
    /// name is only used while a directory occupies the first.
    pub(super) fn free_name(&self, unlinked: Option<&pb::VersionEntry>) -> Option<Bytes> {
        let staying =
            self.living.iter().filter(|entry| unlinked.is_none_or(|unlinked| unlinked.name != entry.name));
        match staying.collect::<Vec<_>>()[..] {
            [] => self.names.first().cloned(),
            [entry] if InodeId(entry.target).is_directory() => {
                self.names.get(1).filter(|second| **second != entry.name).cloned()
            }
            _ => None,
        }
    }

    /// Returns the interval of an entry's lifetime that dropping this version covers, or `None` for the whole
    /// entry.
    pub(super) fn dropped_part(&self, version: &KeyVersion) -> Option<pb::Interval> {
        let since = version.since().0;
        if version.kind == Kind::ImpliedMarker {
            return Some(pb::Interval { since, until: since });
        }
        let part = version.entry.part?;
        let life = version.entry.life();
        let stay = self
            .stays
            .iter()
            .find(|stay| stay.directory == version.directory && stay.time.within(part) == part);
        Some(stay.map_or(part, |stay| stay.widen(part, life))).filter(|&part| part != life)
    }

    /// Returns whether the entry of an old version can be restored in place.
    pub(super) fn can_revive(&self, version: &KeyVersion) -> bool {
        let stay = self.living_stay();
        let entry = &version.entry;
        let is_here = version.directory == stay.directory && stay.time.since <= version.since().0;
        is_here && entry.owned && entry.version_until().0 == entry.died_at
    }

    fn living_stay(&self) -> Stay {
        let living = self.place.living.unwrap_or_default();
        let stay = self.stays.iter().find(|stay| stay.directory == living && stay.time.lasts());
        stay.copied().unwrap_or(Stay::always(living))
    }

    fn reads_living(&self) -> bool {
        matches!(
            self.phase,
            VersionReadPhase::Living | VersionReadPhase::LivingAgain | VersionReadPhase::Revived
        )
    }

    fn advance(&mut self) -> Step {
        if let Some(directory) = self.place.living.filter(|_| self.reads_living()) {
            return Step::Read(vec![list_of(directory, self.names.clone())]);
        }
        loop {
            if let Some(step) = self.stack.ready.pop_front() {
                return step;
            }
            if let Some(request) = self.anchor.as_ref().and_then(VersionSource::request) {
                return Step::Read(vec![request]);
            }
            if self.push_next() {
                continue;
            }
            let requests = self.sources.iter().filter_map(VersionSource::request).collect::<Vec<_>>();
            if !requests.is_empty() {
                return Step::Read(requests);
            }
            let newest = self.sources.iter_mut().max_by_key(|source| source.entries.front().map(rank));
            match newest.and_then(|source| Some((source.stay.directory, source.entries.pop_front()?))) {
                Some((_, entry)) if self.living.iter().any(|living| identity(living) == identity(&entry)) => {
                }
                Some(next) => self.next.push_back(next),
                None if self.stack.stand_ins.is_empty() => return Step::End,
                None => self.stack.flush(),
            }
        }
    }

    /// Processes the next waiting entry, or the next contents of a hard link. Returns false if there is
    /// neither.
    fn push_next(&mut self) -> bool {
        if let Some(anchor) = &mut self.anchor {
            match anchor.link.as_ref().zip(anchor.entries.pop_front()) {
                Some((&(directory, _), entry)) => self.push(directory, entry),
                None => self.anchor = None,
            }
            return true;
        }
        let Some((directory, entry)) = self.next.pop_front() else { return false };
        self.anchor = VersionSource::of_link(directory, &entry)
            .filter(|_| self.place.versioned.is_some() && !entry.is_dropped());
        if self.anchor.is_none() {
            self.push(directory, entry);
        }
        true
    }

    fn take_living(&mut self, entries: Vec<pb::Entry>) {
        if self.phase == VersionReadPhase::Revived {
            return self.take_revived(entries);
        }
        let identity = |entry: &pb::Entry| (entry.target, entry.created_at);
        let has_changed = !entries.iter().map(identity).eq(self.living.iter().map(identity));
        let before = std::mem::replace(&mut self.living, entries);
        if self.phase == VersionReadPhase::Living && !self.sources.is_empty() {
            self.phase = VersionReadPhase::FirstPages;
        } else if self.phase == VersionReadPhase::LivingAgain && has_changed && self.rereads < REREADS_MAX {
            self.rereads += 1;
            self.rewind_sources();
            self.phase = VersionReadPhase::FirstPages;
        } else {
            self.begin_stream(before);
        }
    }

    /// Queues a file that has been restored as the next version, since all newer versions were dropped.
    fn take_revived(&mut self, entries: Vec<pb::Entry>) {
        self.phase = VersionReadPhase::Streaming;
        let is_ahead =
            |entry: &pb::Entry| is_version(None, entry, self.now) && entry.version_since() < self.oldest;
        if let Some((directory, entry)) = self.place.living.zip(entries.into_iter().find(is_ahead)) {
            self.living.push(entry.clone());
            self.next.push_back((directory, entry));
        }
    }

    /// Starts streaming versions. `before` is the second-to-last listing of the current entries. An entry
    /// that was deleted or replaced after the first pages were read appears only in `before`.
    fn begin_stream(&mut self, mut before: Vec<pb::Entry>) {
        self.phase = VersionReadPhase::Streaming;
        let Some(directory) = self.place.living else { return };
        let dead = self.sources.iter().flat_map(|source| &source.entries);
        before.retain(|old| dead.clone().chain(&self.living).all(|entry| identity(entry) != identity(old)));
        let mut files = self.living.clone();
        files.sort_by_key(|entry| Reverse(rank(entry)));
        files.append(&mut before);
        files.retain(|entry| is_version(None, entry, self.now));
        self.next.extend(files.into_iter().map(|entry| (directory, entry)));
    }

    fn push(&mut self, directory: InodeId, entry: pb::Entry) {
        self.sought.take_if(|sought| *sought == number(&entry));
        if !entry.is_dropped() {
            self.oldest = self.oldest.min(entry.version_since());
        }
        self.stack.has_top |= entry.version_until() != Time::MAX && self.bookmark.is_below_top();
        self.stack.push(KeyVersion::of(self.place.versioned.as_ref(), directory, entry));
    }

    fn rewind_sources(&mut self) {
        self.sources.clear();
        for &stay in &self.stays {
            self.sources.extend(self.names.iter().map(|name| VersionSource::new(stay, name.clone())));
        }
    }

    fn restart(&mut self, wanted: WantedVersions) {
        let name = self.names[0].clone();
        let reader = Reader::new(std::mem::take(&mut self.place), name, self.now);
        *self = Reader { wanted, ..reader.with_stays(std::mem::take(&mut self.stays)) };
    }
}
