//! The position at which a listing of a key's versions resumes. A version id would not be enough, because the
//! version may have been dropped in the meantime, and finding it requires a search.

use std::fmt;

use eggs_proto::Time;

use super::stack::TICK_NS;
use super::{KeyVersion, Kind, VersionId, number};

/// Records which versions have been listed, and which entries need not be read again. The default is the
/// position before the key's newest version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bookmark {
    /// All versions that began at or after this instant have been listed.
    before: u64,
    /// The id number of the current (not deleted) version that was listed, or 0. That version may be older
    /// than deleted versions, if its directory was moved to this path.
    top: u64,
    pub(super) has_null: bool,
    /// Start of the range of `died_at` times that has been read, which ends at `read_until`. A version that
    /// is restored and deleted again gets a later time.
    pub(super) read_from: u64,
    pub(super) read_until: u64,
}

impl Default for Bookmark {
    fn default() -> Bookmark {
        Bookmark { before: u64::MAX, top: 0, has_null: false, read_from: 0, read_until: 0 }
    }
}

impl Bookmark {
    /// Returns a bookmark that starts at `version`.
    pub fn at(version: &KeyVersion) -> Bookmark {
        let before = if version.is_latest { u64::MAX } else { version.since().0.saturating_add(1) };
        Bookmark { before, ..Bookmark::default() }
    }

    /// Advances the bookmark past `version`, which must be the next version.
    #[must_use]
    pub fn after(mut self, version: &KeyVersion, now: Time) -> Bookmark {
        let mut before = version.since();
        if version.is_living() && version.is_latest {
            self.top = number(&version.entry).0;
            before = before.max(now);
        }
        self.before = self.before.min(before.0);
        self.has_null |= version.id == VersionId::Null;
        self
    }

    /// Parses a bookmark. Accepts only the exact form that `Display` writes.
    pub fn parse(text: &str) -> Option<Bookmark> {
        let mut numbers = text.split('.').map(|digits| u64::from_str_radix(digits, 16).ok());
        let mut next = || numbers.next().flatten();
        let bookmark = Bookmark {
            before: next()?,
            top: next()?,
            has_null: next()? == 1,
            read_from: next()?,
            read_until: next()?,
        };
        (bookmark.to_string() == text).then_some(bookmark)
    }

    pub(super) fn is_below_top(&self) -> bool {
        self.before != u64::MAX
    }

    pub(super) fn has_listed(&self, version: &KeyVersion) -> bool {
        let since = version.since().0;
        // The reader has not seen the newer version that ends this gap between versions. A bookmark from
        // `Bookmark::at` is an exception, because it lies one nanosecond after its delete marker.
        let is_short_gap = version.kind == Kind::ImpliedMarker
            && since / TICK_NS == self.before / TICK_NS
            && since.saturating_add(1) != self.before;
        is_short_gap || since >= self.before || number(&version.entry).0 == self.top
    }

    pub(super) fn has_read(&self, died_at: u64) -> bool {
        (self.read_from..=self.read_until).contains(&died_at)
    }
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bookmark { before, top, has_null, read_from, read_until } = *self;
        write!(f, "{before:x}.{top:x}.{}.{read_from:x}.{read_until:x}", u8::from(has_null))
    }
}
