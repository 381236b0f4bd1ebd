//! What changes have replaced, and how far each client has seen them.
//!
//! The present is never kept: the backing has it. A client that has not seen a change gets what that change
//! replaced, so every answer was true once (CH-2). A client sees the changes of one subject in their order,
//! and never goes back.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::time::Duration;

use crate::{Attributes, ClientId, Entry, FileId, Op};

/// What a change takes besides its bytes. It counts too, or empty changes would have no bound.
const CHANGE_BYTES: usize = 512;
/// With more subjects than this, clients lose what they have cached of those that have not changed.
const SUBJECTS_MAX: usize = 500_000;
/// Subjects are swept when their number has doubled, but not below this.
const SWEEP_FROM: usize = 1024;

/// What is cached as one. The names of a directory sort after its other parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// Attributes and contents.
    File,
    /// It has no changes of its own: those are in the names.
    Listing,
    Name(OsString),
}

pub(crate) type Subject = (FileId, Part);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Former {
    Name(Option<Entry>),
    File(Attributes),
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Change {
    pub by: ClientId,
    pub op: Op,
    /// The file that was changed, made, moved or removed.
    pub file: FileId,
    pub at: Duration,
    /// From then on, a client that asks the server sees it.
    pub visible: Duration,
    pub former: Former,
}

/// The bytes that a change has overwritten or cut off.
#[derive(Debug, Clone, Default)]
pub struct Overwritten {
    pub offset: u64,
    pub bytes: Vec<u8>,
}

#[derive(Debug, Clone, Copy, Default)]
struct View {
    /// The client has seen the changes with lower numbers.
    seen: u64,
    /// It does not ask the server before this.
    until: Duration,
}

/// The changes of one subject that some client may not have seen.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The number of the first in `changes`.
    first: u64,
    changes: VecDeque<Change>,
    /// By the number of the change. They are apart, so that a read does not pass over all appends.
    overwritten: VecDeque<(u64, Overwritten)>,
    views: BTreeMap<ClientId, View>,
}

impl History {
    fn end(&self) -> u64 {
        self.first + self.changes.len() as u64
    }

    fn seen(&self, client: ClientId) -> u64 {
        self.views.get(&client).map_or(0, |view| view.seen).max(self.first)
    }

    /// The first change that the client has not seen.
    pub fn unseen(&self, client: ClientId) -> Option<Change> {
        self.changes.get((self.seen(client) - self.first) as usize).copied()
    }

    /// How much longer the client keeps what it has.
    pub fn cached_for(&self, client: ClientId, now: Duration) -> Duration {
        self.views.get(&client).map_or(Duration::ZERO, |view| view.until.saturating_sub(now))
    }

    pub fn cache(&mut self, client: ClientId, until: Duration) {
        self.views.entry(client).or_default().until = until;
    }

    /// The client asks the server, and sees what is visible. Returns whether that was new to it.
    pub fn fetch(&mut self, client: ClientId, now: Duration) -> bool {
        let visible = self.first + self.changes.partition_point(|change| change.visible <= now) as u64;
        let is_new = visible > self.seen(client);
        if is_new {
            self.views.entry(client).or_default().seen = visible;
        }
        is_new
    }

    /// The client sees all changes, visible or not.
    pub fn catch_up(&mut self, client: ClientId) {
        self.views.entry(client).or_default().seen = self.end();
    }

    /// Makes the client's changes visible, and those before them.
    pub fn flush(&mut self, client: ClientId, now: Duration) {
        let hidden = self.changes.iter_mut().rev().take_while(|change| change.visible > now);
        hidden.skip_while(|change| change.by != client).for_each(|change| change.visible = now);
    }

    /// Turns present bytes from `offset` on into those that the client sees.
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

    /// Whether every client, also one that joins now, sees the first change when it looks.
    fn is_first_over(&self, now: Duration) -> bool {
        let has_it = |view: &View| view.seen > self.first || view.until <= now;
        self.changes.front().is_none_or(|first| first.visible <= now && self.views.values().all(has_it))
    }
}

/// The histories of all subjects.
#[derive(Debug, Default)]
pub(crate) struct Past {
    histories: BTreeMap<Subject, History>,
    /// The subject of each change, oldest first.
    order: VecDeque<Subject>,
    bytes: usize,
    subjects_after_sweep: usize,
}

impl Past {
    pub fn of(&mut self, subject: Subject) -> &mut History {
        self.histories.entry(subject).or_default()
    }

    /// The histories of the names in a directory.
    pub fn names(&mut self, directory: FileId) -> impl Iterator<Item = (&OsString, &mut History)> {
        let from_first = self.histories.range_mut((directory, Part::Name(OsString::new()))..);
        from_first.map_while(move |((file, part), history)| match part {
            Part::Name(name) if *file == directory => Some((name, history)),
            _ => None,
        })
    }

    pub fn all(&mut self) -> impl Iterator<Item = &mut History> {
        self.histories.values_mut()
    }

    /// Whether a change that is visible at once must be kept: another client has the subject cached, or is
    /// behind already.
    pub fn is_watched(&self, subject: &Subject, by: ClientId, now: Duration) -> bool {
        self.histories.get(subject).is_some_and(|history| {
            !history.changes.is_empty()
                || history.views.iter().any(|(client, view)| *client != by && view.until > now)
        })
    }

    /// Keeps a change, which its author sees at once (CH-2).
    pub fn record(&mut self, subject: Subject, mut change: Change, overwritten: Overwritten) {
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

    /// Shows all changes of a subject to all clients.
    pub fn reveal(&mut self, subject: Subject, clients: impl Iterator<Item = ClientId>) {
        let history = self.of(subject);
        clients.for_each(|client| history.catch_up(client));
        history.changes.iter_mut().for_each(|change| change.visible = Duration::ZERO);
    }

    /// The memory that changes take.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the oldest change was made.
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

    /// Forgets what no answer depends on any more.
    pub fn expire(&mut self, now: Duration) {
        while self.order.front().is_some_and(|oldest| self.is_over(oldest, now)) {
            self.drop_oldest();
        }
        if self.histories.len() > SWEEP_FROM.max(2 * self.subjects_after_sweep) {
            let has_room = self.histories.len() < SUBJECTS_MAX;
            let is_cached = |history: &History| history.views.values().any(|view| view.until > now);
            self.histories
                .retain(|_, history| !history.changes.is_empty() || (has_room && is_cached(history)));
            self.subjects_after_sweep = self.histories.len();
        }
    }

    fn is_over(&self, subject: &Subject, now: Duration) -> bool {
        let Some(history) = self.histories.get(subject) else { return true };
        // A cached listing shows a name as its client has last seen it.
        let listing = self.histories.get(&(subject.0, Part::Listing)).filter(|_| subject.1 != Part::File);
        let mut listers = listing.into_iter().flat_map(|listing| &listing.views);
        history.is_first_over(now)
            && listers.all(|(client, view)| view.until <= now || history.seen(*client) > history.first)
    }
}
