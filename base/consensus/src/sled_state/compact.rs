//! Reclaims the space of replaced pages by copying the live pages to a new file.
//!
//! Each page is moved by a single change in sled, and both files are kept until all pages have moved. So
//! readers can continue, and a crash loses nothing.

use std::ops::Bound;
use std::sync::atomic::Ordering::Relaxed;

use eggs_consensus_core::StorageError;

use super::page_files::{Appender, PageLocation};
use super::stored::{SledChange, SledKeyKind, StoredGroup};

/// Minimum amount of garbage for which compaction is worthwhile, unless the disk is nearly full.
const GARBAGE_BYTES_MIN: u64 = 256 << 10;
/// On a nearly full disk, a group's page file is compacted when its garbage exceeds `1 / TIGHT_SHARE` of its
/// live pages.
const TIGHT_SHARE: u64 = 8;
/// Number of pages that are copied before their new locations are recorded in sled.
const PAGES_AT_ONCE: usize = 1024;

pub(super) fn compact_if_worth(stored: &StoredGroup, is_tight: bool) -> Result<(), StorageError> {
    let needed = stored.page_bytes.load(Relaxed);
    let garbage = stored.files.read().bytes().map_err(|error| stored.failed(error))?.saturating_sub(needed);
    let tolerated = if is_tight { needed / TIGHT_SHARE } else { needed.max(GARBAGE_BYTES_MIN) };
    let has_room = |bytes: u64| stored.common.space.check().has_room(bytes, true);
    if garbage <= tolerated || !has_room(needed) {
        return Ok(());
    }
    let old: Vec<u32> = stored.files.read().0.keys().copied().collect();
    if needed > 0 {
        let mut appender = stored.appender(true, &has_room).map_err(|error| stored.failed(error))?;
        let mut from = Bound::Included(stored.key(SledKeyKind::Leaf, &[]));
        while let Some(last) = move_pages(stored, from, &mut appender)? {
            if stored.common.is_closing() {
                return Ok(());
            }
            from = Bound::Excluded(last);
        }
    }
    stored.database.flush()?;
    old.into_iter().try_for_each(|number| stored.remove_file(number))
}

/// Moves the next batch of pages. Returns the sled key of the last page moved, or `None` if none were left.
fn move_pages(
    stored: &StoredGroup,
    from: Bound<Vec<u8>>,
    appender: &mut Appender<'_>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let range = (from, Bound::Excluded(stored.key(SledKeyKind::Loose, &[])));
    let leaves: Vec<_> = stored.database.read(|tree| tree.range(range).take(PAGES_AT_ONCE).collect())?;
    let mut changes = Vec::new();
    for (key, place) in leaves {
        let place = PageLocation::from_bytes(&place).ok_or_else(|| stored.failed("a leaf has no page"))?;
        let page = stored.files.read().read_page(place);
        let moved =
            page.and_then(|page| appender.add(&page, place.rows)).map_err(|error| stored.failed(error))?;
        changes.push(SledChange { key: key.to_vec(), value: Some(moved.to_bytes()) });
    }
    appender.keep(0).map_err(|error| stored.failed(error))?;
    changes.iter().try_for_each(|change| stored.change(change))?;
    Ok(changes.pop().map(|change| change.key))
}
