//! Turns the keys that a [`Lister`] finds into one page of their versions.
//!
//! A key may have a million versions, and a million names may have none left. The versions of a key are
//! therefore read in batches, and a page ends early after [`ROUNDS_MAX`] rounds of reads. The page's marker
//! records a position, so it stays valid even if that version is deleted.

use std::collections::VecDeque;

use super::{Item, Lister, Node, Page, Query, Read};

/// Maximum number of rounds of reads for one page. This is enough for a full page of keys that each have
/// their own directory, and takes a few seconds.
const ROUNDS_MAX: usize = 512;

/// Some versions of a key, newest first. `V` describes a version.
#[derive(Debug, Clone)]
pub struct KeyVersionBatch<V> {
    /// The versions, each with the version marker that resumes after it.
    pub read: VecDeque<(V, String)>,
    /// The version marker that resumes after everything read so far, if the key may have more versions.
    pub rest: Option<String>,
}

impl<V> Default for KeyVersionBatch<V> {
    fn default() -> KeyVersionBatch<V> {
        KeyVersionBatch { read: VecDeque::new(), rest: None }
    }
}

impl<V> KeyVersionBatch<V> {
    pub fn into_node(self) -> Node<KeyVersionBatch<V>> {
        if self.read.is_empty() && self.rest.is_none() { Node::Other } else { Node::File(self) }
    }
}

/// Where a page begins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Marker {
    pub key: String,
    /// The version marker. If it is empty, the page starts after all versions of the key.
    pub version: String,
}

#[derive(Debug)]
pub enum VersionListStep {
    /// Directory reads, each to be answered with [`VersionLister::take`]. They may run concurrently. A page
    /// must not end between the two possible file names of a key.
    Directories(Vec<Read>),
    /// A read of about `limit` versions of the marker's key, to be answered with
    /// [`VersionLister::take_versions`].
    Key {
        after: Marker,
        limit: usize,
    },
    Done,
}

#[derive(Debug)]
pub struct VersionLister<V> {
    keys: Lister<KeyVersionBatch<V>>,
    /// Keys and common prefixes that are not in `items` yet, or only in part.
    found: VecDeque<Item<KeyVersionBatch<V>>>,
    items: Vec<Item<V>>,
    items_max: usize,
    next: Marker,
    has_more: bool,
    rounds_left: usize,
}

impl<V> VersionLister<V> {
    /// Creates a lister. `query.after` is the key marker, and `top` is as for [`Lister::new`].
    pub fn new(query: Query, version_marker: String, top: Node<KeyVersionBatch<V>>) -> VersionLister<V> {
        let next = Marker { key: query.after.clone(), version: version_marker };
        let is_listed = next.key.starts_with(&query.prefix) && query.rolled_up(&next.key).is_none();
        let mut found = VecDeque::new();
        if is_listed && !next.version.is_empty() && query.items_max > 0 {
            let rest = KeyVersionBatch { rest: Some(next.version.clone()), ..KeyVersionBatch::default() };
            found.push_back(Item::Object(next.key.clone(), rest));
        }
        VersionLister {
            items_max: query.items_max,
            keys: Lister::new(query, top),
            found,
            items: Vec::new(),
            next,
            has_more: false,
            rounds_left: ROUNDS_MAX,
        }
    }

    pub fn step(&mut self) -> VersionListStep {
        let step = self.wanted();
        if self.rounds_left == 0 && !matches!(step, VersionListStep::Done) && self.stop_early(&step) {
            self.has_more = true;
            return VersionListStep::Done;
        }
        self.rounds_left = self.rounds_left.saturating_sub(1);
        step
    }

    pub fn take(&mut self, directory: u64, page: Page<KeyVersionBatch<V>>) {
        self.keys.take(directory, page);
    }

    pub fn take_versions(&mut self, more: KeyVersionBatch<V>) {
        if let Some(Item::Object(_, versions)) = self.found.front_mut() {
            *versions = more;
        }
    }

    /// Returns the page, and the start of the next page if there may be more.
    pub fn finish(self) -> (Vec<Item<V>>, Option<Marker>) {
        (self.items, self.has_more.then_some(self.next))
    }

    fn remaining(&self) -> usize {
        self.items_max - self.items.len()
    }

    /// Advances as far as the replies so far allow, and returns the next step.
    fn wanted(&mut self) -> VersionListStep {
        while !self.has_more {
            match self.found.pop_front() {
                Some(Item::Prefix(prefix)) => self.add(Item::Prefix(prefix), String::new()),
                Some(Item::Object(key, mut versions)) => {
                    for (version, marker) in versions.read.drain(..) {
                        self.add(Item::Object(key.clone(), version), marker);
                    }
                    if let Some(version) = versions.rest.filter(|_| !self.has_more) {
                        self.found.push_front(Item::Object(key.clone(), KeyVersionBatch::default()));
                        return VersionListStep::Key {
                            after: Marker { key, version },
                            limit: self.remaining() + 1,
                        };
                    }
                }
                None => {
                    self.keys.query.items_max = self.remaining();
                    let reads = self.keys.reads();
                    if self.keys.items.is_empty() {
                        return if reads.is_empty() {
                            VersionListStep::Done
                        } else {
                            VersionListStep::Directories(reads)
                        };
                    }
                    self.found.extend(self.keys.items.drain(..));
                }
            }
        }
        VersionListStep::Done
    }

    fn add(&mut self, item: Item<V>, version: String) {
        self.has_more = self.remaining() == 0;
        if !self.has_more {
            self.next = Marker { key: item.key().to_owned(), version };
            self.items.push(item);
        }
    }

    /// Moves the marker to the position that the reads have reached. Returns false if the next page would
    /// start at the same position as this one.
    fn stop_early(&mut self, step: &VersionListStep) -> bool {
        if let VersionListStep::Key { after, .. } = step {
            let has_advanced = *after != self.next;
            self.next = after.clone();
            return has_advanced || !self.items.is_empty();
        }
        let Lister { query, passed, .. } = &self.keys;
        if *passed <= query.after {
            return !self.items.is_empty();
        }
        let passed = passed.clone();
        // The next page skips a common prefix that contains its marker, so this page shows the prefix even
        // though it may have no versions.
        let doubtful = query.rolled_up(&passed).filter(|prefix| *prefix > query.after.as_str());
        if let Some(prefix) = doubtful.map(str::to_owned) {
            self.add(Item::Prefix(prefix), String::new());
        }
        if !self.has_more {
            self.next = Marker { key: passed, version: String::new() };
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::list::Shown;
    use crate::list::tests::ModelDirectoryTree;

    /// A model store that records, for each entry of a key, whether it is a version. An entry is identified
    /// by its index.
    struct ModelVersionStore {
        entries: BTreeMap<String, Vec<bool>>,
        tree: ModelDirectoryTree,
        page_max: usize,
    }

    impl ModelVersionStore {
        fn new(entries: BTreeMap<String, Vec<bool>>, page_max: usize) -> ModelVersionStore {
            ModelVersionStore {
                tree: ModelDirectoryTree::of(&entries.keys().cloned().collect()),
                entries,
                page_max,
            }
        }

        fn versions(&self, key: &str, from: usize) -> KeyVersionBatch<usize> {
            let all = &self.entries[key];
            let end = all.len().min(from + self.page_max);
            let read = (from..end).filter(|&index| all[index]).map(|index| (index, (index + 1).to_string()));
            KeyVersionBatch { read: read.collect(), rest: (end < all.len()).then(|| end.to_string()) }
        }

        fn node(&self, node: Node<String>) -> Node<KeyVersionBatch<usize>> {
            match node {
                Node::File(key) => self.versions(&key, 0).into_node(),
                Node::Directory(id, Shown::Always(key)) => {
                    Node::Directory(id, Shown::Always(self.versions(&key, 0)))
                }
                Node::Directory(id, _) => Node::Directory(id, Shown::Never),
                Node::Other => Node::Other,
            }
        }

        /// Lists one page, and also returns the number of read rounds.
        fn list(
            &self,
            query: &Query,
            marker: Marker,
            rounds: usize,
        ) -> (Vec<Item<usize>>, Option<Marker>, usize) {
            let top = self.node(self.tree.top(&query.prefix));
            let query = Query { after: marker.key, ..query.clone() };
            let mut lister =
                VersionLister { rounds_left: rounds, ..VersionLister::new(query, marker.version, top) };
            for round in 0.. {
                match lister.step() {
                    VersionListStep::Directories(reads) => {
                        for read in reads {
                            let page = self.tree.page(&read, self.page_max);
                            let entries =
                                page.entries.into_iter().map(|(name, node)| (name, self.node(node)));
                            lister.take(read.directory, Page::new(entries.collect(), page.has_more));
                        }
                    }
                    VersionListStep::Key { after, .. } => {
                        lister.take_versions(self.versions(&after.key, after.version.parse().unwrap()));
                    }
                    VersionListStep::Done => {
                        let (items, next) = lister.finish();
                        return (items, next, round);
                    }
                }
            }
            unreachable!()
        }

        fn expected(&self, query: &Query) -> Vec<Item<usize>> {
            let mut expected = Vec::new();
            for (key, all) in &self.entries {
                let Some(rest) = key.strip_prefix(&query.prefix) else { continue };
                let cut = rest.split_once(&query.delimiter).filter(|_| !query.delimiter.is_empty());
                expected.extend((0..all.len()).filter(|&index| all[index]).map(|index| match cut {
                    Some((before, _)) => Item::Prefix([&query.prefix, before, &query.delimiter].concat()),
                    None => Item::Object(key.clone(), index),
                }));
            }
            expected.dedup();
            expected.retain(|item| item.key() > query.after.as_str());
            expected
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(3000) })]

        /// S3-3. The characters sort before and after the slash.
        #[test]
        #[ignore = "in the full suite"]
        fn pages_match_a_sorted_map_model(
            mut entries in prop::collection::btree_map(
                "([ab-][-.0a]{0,2}/){0,3}([ab-][-.0a]{0,2})?",
                prop::collection::vec(any::<bool>(), 0..6),
                0..30,
            ),
            prefix in "[-.ab/]{0,3}|",
            delimiter in "|/|-|a/|/a|\\.",
            after in "[-.0ab/\0\x01]{0,5}|",
            items_max in 1..12usize,
            page_max in 1..6usize,
            rounds in prop_oneof![1..6usize, Just(usize::MAX)],
            deletes_pages in any::<bool>(),
        ) {
            entries.remove("");
            let mut store = ModelVersionStore::new(entries, page_max);
            let query = Query { prefix, delimiter, after, items_max, is_encoded: true };
            let expected = store.expected(&query);
            let mut listed = Vec::new();
            let mut next = Some(Marker { key: query.after.clone(), version: String::new() });
            while let Some(marker) = next {
                let (items, following, _) = store.list(&query, marker.clone(), rounds);
                prop_assert_ne!(following.as_ref(), Some(&marker));
                prop_assert!(items.len() <= items_max);
                if rounds == usize::MAX {
                    prop_assert!(following.is_none() || items.len() == items_max);
                    prop_assert!(listed.is_empty() || !items.is_empty());
                }
                for item in items.iter().filter(|_| deletes_pages) {
                    if let Item::Object(key, index) = item {
                        store.entries.get_mut(key).unwrap()[*index] = false;
                    }
                }
                listed.extend(items);
                next = following;
            }
            // The gateway searches directories for versions, and this store does not.
            let empty = store.entries.iter().filter(|(_, all)| !all.contains(&true));
            let doubtful = empty.filter_map(|(key, _)| query.rolled_up(key)).collect::<BTreeSet<_>>();
            listed.retain(|item| expected.contains(item) || !doubtful.contains(item.key()));
            prop_assert_eq!(listed, expected);
        }
    }

    #[test]
    fn page_ends_early_when_scanning_entries_without_versions() {
        let in_directories = (0..100).map(|n| (format!("a/{n:03}/x"), vec![false]));
        let side_by_side = (0..100).map(|n| (format!("b{n:03}"), vec![false]));
        let of_one_key = [("c".to_owned(), (0..=100).map(|n| n == 100).collect::<Vec<_>>())];
        let store = ModelVersionStore::new(in_directories.chain(side_by_side).chain(of_one_key).collect(), 2);
        let query = Query { items_max: 9, ..Query::default() };
        let mut listed = Vec::new();
        let mut next = Some(Marker::default());
        while let Some(marker) = next {
            let (items, following, rounds) = store.list(&query, marker, 10);
            assert!(rounds <= 10, "{rounds} rounds until {following:?}");
            listed.extend(items);
            next = following;
        }
        assert_eq!(listed, [Item::Object("c".to_owned(), 100)]);
    }
}
