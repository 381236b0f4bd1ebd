//! Merges pages of several directory listings by key. A key's entries can be under two file names, among both
//! the current and the deleted entries, and in removed directories along its path.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::names::BESIDE;

/// A page of a directory's current or deleted entries, in name order. The page may end partway through the
/// deleted entries of a name.
#[derive(Debug)]
pub struct MapPage<E> {
    /// The page's entries. Never empty if more entries follow.
    pub entries: Vec<(Bytes, E)>,
    pub has_more: bool,
}

/// The point at which a merge stops: the first key for which some listing may have more entries.
#[derive(Debug, PartialEq, Eq)]
pub struct MergeBoundary {
    /// The first of the key's two possible file names. The caller reads this key separately.
    pub name: Bytes,
    /// The next pages begin after this name.
    pub after: Bytes,
}

#[derive(Debug)]
pub struct Merged<E> {
    /// All entries of the keys before the merge boundary (`cut`), keyed by the first of each key's two
    /// possible file names.
    pub whole: BTreeMap<Bytes, Vec<E>>,
    /// Where the merge stopped, or `None` if all listings have ended.
    pub cut: Option<MergeBoundary>,
}

/// Merges pages that all start after the same name.
pub fn by_key<E>(pages: Vec<MapPage<E>>) -> Merged<E> {
    let ends = pages.iter().filter(|page| page.has_more).filter_map(|page| page.entries.last());
    let cut = ends.map(|(name, _)| name).min().map(cut_at);
    let mut whole = BTreeMap::<Bytes, Vec<E>>::new();
    for (name, entry) in pages.into_iter().flat_map(|page| page.entries) {
        if cut.as_ref().is_none_or(|cut| name < cut.name) {
            let first = name.strip_suffix(BESIDE).map_or(name.len(), <[u8]>::len);
            whole.entry(name.slice(..first)).or_default().push(entry);
        }
    }
    Merged { whole, cut }
}

fn cut_at(last: &Bytes) -> MergeBoundary {
    // Any name that sorts between a key's two possible file names contains the byte 1, so no key maps to such
    // a name.
    let name = last.slice(..last.iter().position(|&byte| byte == BESIDE[0]).unwrap_or(last.len()));
    let second = Bytes::from([&name[..], BESIDE].concat());
    MergeBoundary { name, after: second.max(last.clone()) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::key;

    const NAMES: [&[u8]; 8] =
        [b"a", b"a\x01\x02", b"a\x01\xff", b"a\x01\xff\xff", b"a-", b"a-\x01\xff", b"b\x01\xff", b"c"];

    proptest! {
        #[test]
        fn merged_pages_return_each_key_once_and_only_the_last_may_be_incomplete(
            maps in prop::collection::vec(prop::collection::btree_set((0..NAMES.len(), 0..4), 0..12), 1..4),
            limit in 1..6usize,
        ) {
            let mut expected = BTreeMap::<&str, usize>::new();
            for key in maps.iter().flatten().filter_map(|(name, _)| key::of_name(NAMES[*name], true)) {
                *expected.entry(key).or_default() += 1;
            }
            let mut after = Bytes::new();
            loop {
                let pages = maps.iter().map(|map| {
                    let all = map.iter().map(|(name, _)| (Bytes::from_static(NAMES[*name]), ()));
                    let mut later = all.filter(|(name, ())| *name > after);
                    let entries = later.by_ref().take(limit).collect();
                    MapPage { entries, has_more: later.next().is_some() }
                });
                let Merged { whole, cut } = by_key(pages.collect());
                for (name, entries) in &whole {
                    if let Some(key) = key::of_name(name, false) {
                        prop_assert_eq!(expected.remove(key), Some(entries.len()));
                    }
                }
                let Some(cut) = cut else { break };
                prop_assert!(cut.after > after);
                expected.remove(key::of_name(&cut.name, false).unwrap());
                after = cut.after;
            }
            prop_assert!(expected.is_empty());
        }
    }
}
