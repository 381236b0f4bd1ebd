//! Sorts a whole directory, and returns one page of it.
//!
//! The shards list only in byte order of names, so each page reads the directory again. A cursor is the sort
//! key of the last entry, not its index, so that a change between two pages does not cause other entries to
//! be repeated or skipped.

use std::cmp::Ordering;

use bytes::Bytes;
use eggs_client::Entry;
use serde::Deserialize;

use super::Found;
use crate::error::{ApiErrorCode, Result};
use crate::text::sort_key;

/// Maximum number of names that are sorted. Larger directories are listed by name.
pub(super) const NAMES_MAX: usize = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Sort {
    Name,
    Size,
    Modified,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ListingOrder {
    pub by: Sort,
    pub descending: bool,
}

/// The sort key of an entry.
#[derive(Debug)]
struct EntrySortKey {
    is_file: bool,
    number: i64,
    name_key: Vec<u8>,
    name: Bytes,
}

/// Returns whether `after` is the cursor of a sorted listing. A cursor starts with a slash, which no name
/// does.
pub(super) fn is_cursor(after: &[u8]) -> bool {
    after.starts_with(b"/")
}

impl EntrySortKey {
    fn new(is_file: bool, number: i64, name: Bytes) -> EntrySortKey {
        EntrySortKey { is_file, number, name_key: sort_key(&name), name }
    }

    fn to_cursor(&self) -> Bytes {
        [format!("/{}/{}/", self.is_file, self.number).as_bytes(), &self.name].concat().into()
    }

    fn from_cursor(cursor: &[u8]) -> Option<EntrySortKey> {
        let mut parts = cursor.splitn(4, |&byte| byte == b'/').skip(1);
        let is_file = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        let number = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        Some(EntrySortKey::new(is_file, number, Bytes::copy_from_slice(parts.next()?)))
    }
}

impl ListingOrder {
    fn key(self, entry: &Entry) -> EntrySortKey {
        let number = match (self.by, &entry.metadata) {
            (Sort::Size, Some(metadata)) => metadata.size,
            (Sort::Modified, Some(metadata)) => metadata.mtime.0,
            _ => 0,
        };
        EntrySortKey::new(!entry.target.is_directory(), number.cast_signed(), entry.name.clone())
    }

    /// Compares two sort keys. Directories come before files, in both ascending and descending order.
    fn compare(self, one: &EntrySortKey, other: &EntrySortKey) -> Ordering {
        let within =
            (one.number, &one.name_key, &one.name).cmp(&(other.number, &other.name_key, &other.name));
        one.is_file.cmp(&other.is_file).then(if self.descending { within.reverse() } else { within })
    }

    /// Returns a page of the entries after the cursor `after`, and the cursor of the next page.
    pub fn page(self, all: Vec<Found>, after: &[u8], limit: usize) -> Result<(Vec<Found>, Option<Bytes>)> {
        let mut all = all.into_iter().map(|found| (self.key(&found.0), found)).collect::<Vec<_>>();
        if !after.is_empty() {
            let last = EntrySortKey::from_cursor(after)
                .ok_or_else(|| ApiErrorCode::Invalid.with("`after` is not valid"))?;
            all.retain(|(key, _)| self.compare(key, &last).is_gt());
        }
        all.sort_unstable_by(|(one, _), (other, _)| self.compare(one, other));
        let has_more = all.len() > limit;
        all.truncate(limit);
        let next = all.last().filter(|_| has_more).map(|(key, _)| key.to_cursor());
        Ok((all.into_iter().map(|(_, found)| found).collect(), next))
    }
}
