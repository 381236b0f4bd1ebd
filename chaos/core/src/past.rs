//! Records what each change replaced, and which changes each client has seen.
//!
//! The current state is never stored here, because the backing directory has it. A client that has not seen a
//! change gets what that change replaced, so every answer was true at some point (CH-2). A *subject* is a
//! cached item: a file, a directory listing or a name. A client sees the changes of one subject in order, and
//! never goes back to an older state.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::time::Duration;

use crate::{Attributes, ClientId, Entry, FileId, Op};

/// The memory charged per change in addition to its bytes. Without it, the number of empty changes would be
/// unbounded.
const CHANGE_BYTES: usize = 512;
/// Limit on the number of cached items (subjects) whose history is tracked. Above the limit, clients lose
/// their cache entries for unchanged items.
const SUBJECTS_MAX: usize = 500_000;
/// Unused histories of cached items (subjects) are removed whenever their number has doubled, but only if the
/// number exceeds this minimum.
const SWEEP_FROM: usize = 1024;

/// The part of a file or directory that a client caches as a unit. The `Name` parts of a directory sort after
/// its other parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CachedPart {
    /// Attributes and contents.
    File,
    /// A directory listing. Its changes are recorded under the individual names.
    Listing,
    Name(OsString),
}

pub(crate) type Subject = (FileId, CachedPart);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Former {
    Name(Option<Entry>),
    File(Attributes),
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordedChange {
    pub by: ClientId,
    pub op: Op,
    /// The file that was changed, made, moved or removed.
    pub file: FileId,
    pub at: Duration,
    /// The time from which a client sees the change, provided that the client asks the server instead of
    /// using its cache.
    pub visible: Duration,
    pub former: Former,
}

/// The bytes that a write has overwritten or a truncation has removed.
#[derive(Debug, Clone, Default)]
pub struct Overwritten {
    pub offset: u64,
    pub bytes: Vec<u8>,
}

#[derive(Debug, Clone, Copy, Default)]
struct ClientCacheView {
    /// The sequence number of the first change that the client has not seen. The client has seen all earlier
    /// changes.
    seen: u64,
    /// The time until which the client uses its cache instead of asking the server.
    until: Duration,
}

/// The changes to one cached item (a file, directory listing or name) that some client may not have seen.
#[derive(Debug, Default)]
pub(crate) struct SubjectHistory {
    /// The sequence number of the first element of `changes`.
    first: u64,
    changes: VecDeque<RecordedChange>,
    /// Overwritten bytes, with the number of their change. They are stored separately so that a read does not
    /// have to scan all appends.
    overwritten: VecDeque<(u64, Overwritten)>,
    views: BTreeMap<ClientId, ClientCacheView>,
}

impl SubjectHistory {
    fn end(&self) -> u64 {
        self.first + self.changes.len() as u64
    }

    fn seen(&self, client: ClientId) -> u64 {
        self.views.get(&client).map_or(0, |view| view.seen).max(self.first)
    }

    /// The first change that the client has not seen.
    pub fn unseen(&self, client: ClientId) -> Option<RecordedChange> {
        self.changes.get((self.seen(client) - self.first) as usize).copied()
    }

    /// Returns how much longer the client's cached copy is valid.
    pub fn cached_for(&self, client: ClientId, now: Duration) -> Duration {
        self.views.get(&client).map_or(Duration::ZERO, |view| view.until.saturating_sub(now))
    }

    pub fn cache(&mut self, client: ClientId, until: Duration) {
        self.views.entry(client).or_default().until = until;
    }

    /// Simulates the client asking the server, so that the client sees all changes whose delay has passed.
    /// Returns whether any of those changes were new to the client.
    pub fn fetch(&mut self, client: ClientId, now: Duration) -> bool {
        let visible = self.first + self.changes.partition_point(|change| change.visible <= now) as u64;
        let is_new = visible > self.seen(client);
        if is_new {
            self.views.entry(client).or_default().seen = visible;
        }
        is_new
    }

    /// Makes the client see all changes, including those whose delay has not passed.
    pub fn catch_up(&mut self, client: ClientId) {
        self.views.entry(client).or_default().seen = self.end();
    }

    /// Makes this client's delayed changes, and all earlier changes, visible to the other clients now.
    pub fn flush(&mut self, client: ClientId, now: Duration) {
        let hidden = self.changes.iter_mut().rev().take_while(|change| change.visible > now);
        hidden.skip_while(|change| change.by != client).for_each(|change| change.visible = now);
    }

    /// Reverts the current bytes starting at `offset` to the bytes that the client sees.
    pub fn undo(&self, client: ClientId, offset: u64, bytes: &mut [u8]) {
        let seen = self.seen(client);
        for (_, former) in self.overwritten.iter().rev().take_while(|(number, _)| *number >= seen) {
            let from = former.offset.max(offset);
            let to = (former.offset + former.bytes.len() as u64).min(offset + bytes.len() as u64);
            if from < to {
                let within = |start: u64| (from - start) as usize..(to - start) as usize;
                bytes[within(offset)].copy_from_slice(&former.bytes[within(former.offset)]);
            }
        }
    }

    /// Returns whether every client, including one that joins now, would see the oldest recorded change on
    /// its next access.
    fn is_first_expired(&self, now: Duration) -> bool {
        let has_it = |view: &ClientCacheView| view.seen > self.first || view.until <= now;
        self.changes.front().is_none_or(|first| first.visible <= now && self.views.values().all(has_it))
    }
}

/// The change histories of all cached items (subjects): files, directory listings and names.
#[derive(Debug, Default)]
pub(crate) struct ChangeHistories {
    histories: BTreeMap<Subject, SubjectHistory>,
    /// The cached item (subject) that each recorded change applies to, oldest change first.
    order: VecDeque<Subject>,
    bytes: usize,
    subjects_after_sweep: usize,
}

impl ChangeHistories {
    pub fn of(&mut self, subject: Subject) -> &mut SubjectHistory {
        self.histories.entry(subject).or_default()
    }

    /// Returns the change history of each name in a directory.
    pub fn names(&mut self, directory: FileId) -> impl Iterator<Item = (&OsString, &mut SubjectHistory)> {
        let from_first = self.histories.range_mut((directory, CachedPart::Name(OsString::new()))..);
        from_first.map_while(move |((file, part), history)| match part {
            CachedPart::Name(name) if *file == directory => Some((name, history)),
            _ => None,
        })
    }

    pub fn all(&mut self) -> impl Iterator<Item = &mut SubjectHistory> {
        self.histories.values_mut()
    }

    /// Returns whether a change must be recorded even though it has no delay. This is the case if another
    /// client has the item (`subject`) cached, or may have missed earlier changes to it.
    pub fn is_watched(&self, subject: &Subject, by: ClientId, now: Duration) -> bool {
        self.histories.get(subject).is_some_and(|history| {
            !history.changes.is_empty()
                || history.views.iter().any(|(client, view)| *client != by && view.until > now)
        })
    }

    /// Records a change, which its author sees immediately (CH-2).
    pub fn record(&mut self, subject: Subject, mut change: RecordedChange, overwritten: Overwritten) {
        self.bytes += CHANGE_BYTES + overwritten.bytes.len();
        self.order.push_back(subject.clone());
        let history = self.of(subject);
        change.visible =
            change.visible.max(history.changes.back().map_or(Duration::ZERO, |last| last.visible));
        if !overwritten.bytes.is_empty() {
            history.overwritten.push_back((history.end(), overwritten));
        }
        history.changes.push_back(change);
        history.catch_up(change.by);
    }

    /// Makes all clients see all changes to one cached item (`subject`) immediately.
    pub fn reveal(&mut self, subject: Subject, clients: impl Iterator<Item = ClientId>) {
        let history = self.of(subject);
        clients.for_each(|client| history.catch_up(client));
        history.changes.iter_mut().for_each(|change| change.visible = Duration::ZERO);
    }

    /// Returns the memory that the recorded changes use, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the time at which the oldest recorded change was made.
    pub fn oldest(&self) -> Option<Duration> {
        Some(self.histories.get(self.order.front()?)?.changes.front()?.at)
    }

    /// Forgets the oldest change, which all clients see from now on.
    pub fn drop_oldest(&mut self) {
        let Some(history) = self.order.pop_front().and_then(|subject| self.histories.get_mut(&subject))
        else {
            return;
        };
        let overwritten = history.overwritten.pop_front_if(|(number, _)| *number == history.first);
        self.bytes -= CHANGE_BYTES + overwritten.map_or(0, |(_, former)| former.bytes.len());
        history.changes.pop_front();
        history.first += 1;
    }

    /// Drops the recorded changes that can no longer affect what any client sees.
    pub fn expire(&mut self, now: Duration) {
        while self.order.front().is_some_and(|oldest| self.is_over(oldest, now)) {
            self.drop_oldest();
        }
        if self.histories.len() > SWEEP_FROM.max(2 * self.subjects_after_sweep) {
            let is_below_limit = self.histories.len() < SUBJECTS_MAX;
            let is_cached = |history: &SubjectHistory| history.views.values().any(|view| view.until > now);
            self.histories
                .retain(|_, history| !history.changes.is_empty() || (is_below_limit && is_cached(history)));
            self.subjects_after_sweep = self.histories.len();
        }
    }

    fn is_over(&self, subject: &Subject, now: Duration) -> bool {
        let Some(history) = self.histories.get(subject) else { return true };
        // A client with a cached directory listing still sees this name in the state that it last saw, so the
        // change must be kept for that client too.
        let listing =
            self.histories.get(&(subject.0, CachedPart::Listing)).filter(|_| subject.1 != CachedPart::File);
        let mut listers = listing.into_iter().flat_map(|listing| &listing.views);
        history.is_first_expired(now)
            && listers.all(|(client, view)| view.until <= now || history.seen(*client) > history.first)
    }
}
