//! Turns pages of directory entries into one page of keys (S3-3).
//!
//! S3 sorts `a-b` before `a/x`, whereas a directory sorts `a` before `a-b`. An entry is therefore held back
//! until the names read so far have passed its key. A later page knows only the last key, and looks up the
//! few directories that may have been held back at that point.

pub mod merge;
pub mod order;
pub mod versions;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::key::{self, KEY_BYTES_MAX, NAME_BYTES_MAX};

/// Maximum number of keys and common prefixes in a page, as in S3.
pub const ITEMS_MAX: usize = 1000;
/// Maximum number of directories that are prefetched before the walk enters them.
const AHEAD_MAX: usize = 8;
/// Page size for a directory that contains subdirectories. The size is small because each subdirectory yields
/// many keys.
const FEW_ENTRIES: usize = 64;

#[derive(Debug, Clone, Default)]
pub struct Query {
    pub prefix: String,
    /// The delimiter, or empty for none.
    pub delimiter: String,
    /// Only keys and common prefixes after this one are listed.
    pub after: String,
    pub items_max: usize,
    /// Whether keys are URL-encoded. If they are not, names that XML cannot carry are omitted.
    pub is_encoded: bool,
}

impl Query {
    /// Returns the common prefix that this key is rolled up into.
    pub fn rolled_up<'a>(&self, key: &'a str) -> Option<&'a str> {
        let rest = key.strip_prefix(&self.prefix).filter(|_| !self.delimiter.is_empty())?;
        Some(&key[..self.prefix.len() + rest.find(&self.delimiter)? + self.delimiter.len()])
    }
}

/// The target of a directory entry. `T` describes an object.
#[derive(Debug, Clone)]
pub enum Node<T> {
    File(T),
    Directory(u64, Shown<T>),
    /// A link, a special file, or an entry that no longer exists.
    Other,
}

/// Whether a directory is an object itself, with a key that ends in a slash.
#[derive(Debug, Clone)]
pub enum Shown<T> {
    Never,
    WhileEmpty(T),
    Always(T),
}

/// A request for entries of a directory, in the order of their names.
#[derive(Debug, Clone, Default)]
pub struct Read {
    pub directory: u64,
    pub prefix: Bytes,
    pub after: Bytes,
    pub limit: usize,
    /// Individual names to look up as well. None of them sorts after `after`.
    pub earlier: Vec<Bytes>,
}

/// The answer to a [`Read`].
#[derive(Debug)]
pub struct Page<T> {
    /// The entries, starting with the names in `earlier` that exist.
    pub entries: Vec<(Bytes, Node<T>)>,
    pub has_more: bool,
    /// Whether the page has no entries other than deleted ones.
    pub is_empty: bool,
}

impl<T> Page<T> {
    /// Creates a page of current, undeleted entries.
    pub fn new(entries: Vec<(Bytes, Node<T>)>, has_more: bool) -> Page<T> {
        Page { is_empty: entries.is_empty(), entries, has_more }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Item<T> {
    Object(String, T),
    Prefix(String),
}

impl<T> Item<T> {
    pub fn key(&self) -> &str {
        let (Item::Object(key, _) | Item::Prefix(key)) = self;
        key
    }
}

/// A directory that the walk is in.
#[derive(Debug)]
struct Level<T> {
    /// The common prefix of the directory's keys.
    key: String,
    /// Whether the directory is an object itself. This is `None` once its first page has arrived.
    shown: Option<Shown<T>>,
    next: Read,
    has_more: bool,
    has_directories: bool,
    /// Entries that were read but wait for their turn in key order, keyed by the text that they add to `key`.
    waiting: BTreeMap<String, Node<T>>,
}

impl<T> Level<T> {
    /// Returns an XML-safe string up to which all of the directory's keys have been read, or `None` before
    /// its first page.
    fn read_until(&self) -> Option<String> {
        let text = self.next.after.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        let end = text.find(|c: char| !key::fits_xml(c.encode_utf8(&mut [0; 4]))).unwrap_or(text.len());
        self.shown.is_none().then(|| [self.key.as_str(), &text[..end]].concat())
    }
}

/// Walks depth first. Call [`Lister::reads`] and answer each with [`Lister::take`], until `reads` returns an
/// empty list.
#[derive(Debug)]
pub struct Lister<T> {
    /// The query, whose `after` is updated to the last item so far.
    query: Query,
    levels: Vec<Level<T>>,
    /// The pages that were received but not used yet, by directory.
    pages: BTreeMap<u64, Page<T>>,
    /// The items so far. If more items follow the page, this has one more than the query asks for.
    items: Vec<Item<T>>,
    /// Number of directories that the walk has finished.
    finished: usize,
    /// All keys up to this string have been handled. Unlike the last item, it also advances over names
    /// without objects.
    passed: String,
}

impl<T> Lister<T> {
    /// Creates a lister. `top` is the node that the prefix resolves to, up to its last slash.
    pub fn new(query: Query, top: Node<T>) -> Lister<T> {
        let prefix = query.prefix.clone();
        let (key, name) = prefix.split_at(prefix.rfind('/').map_or(0, |slash| slash + 1));
        let is_possible =
            query.items_max > 0 && name.len() <= NAME_BYTES_MAX && !name.contains(['\0', '\x01']);
        let mut lister = Lister {
            query,
            levels: Vec::new(),
            pages: BTreeMap::new(),
            items: Vec::new(),
            finished: 0,
            passed: String::new(),
        };
        if let (Node::Directory(directory, shown), true) = (top, is_possible) {
            let is_object = !key.is_empty() && name.is_empty();
            lister.enter(directory, key.to_owned(), name, if is_object { shown } else { Shown::Never });
        }
        lister
    }

    /// Advances as far as the received pages allow, and returns the reads that are needed next. They may run
    /// concurrently.
    pub fn reads(&mut self) -> Vec<Read> {
        while self.wanted() > 0 {
            let Some(level) = self.levels.last_mut() else { break };
            let first = level.waiting.first_entry();
            if let Some(first) =
                first.filter(|first| !level.has_more || first.key().as_bytes() <= &level.next.after[..])
            {
                let (name, node) = first.remove_entry();
                let key = [level.key.as_str(), &name].concat();
                self.visit(key, node);
            } else if !level.has_more {
                self.note_passed();
                self.levels.pop();
                self.finished += 1;
            } else if let Some(page) = self.pages.remove(&level.next.directory) {
                self.use_page(page);
            } else {
                self.note_passed();
                return self.next_reads();
            }
        }
        Vec::new()
    }

    pub fn take(&mut self, directory: u64, page: Page<T>) {
        self.pages.insert(directory, page);
    }

    /// Returns the page, and whether more items follow it.
    pub fn finish(mut self) -> (Vec<Item<T>>, bool) {
        let has_more = self.wanted() == 0;
        self.items.truncate(self.query.items_max);
        (self.items, has_more)
    }

    fn wanted(&self) -> usize {
        self.query.items_max + 1 - self.items.len()
    }

    /// Advances `passed`, the key up to which the listing is complete. Call this only while no waiting entry
    /// of the innermost directory is due to be listed.
    fn note_passed(&mut self) {
        if let Some(passed) = self.levels.last().and_then(Level::read_until).filter(|new| *new > self.passed)
        {
            self.passed = passed;
        }
    }

    fn visit(&mut self, key: String, node: Node<T>) {
        if let Some(prefix) = self.query.rolled_up(&key) {
            return self.add(Item::Prefix(prefix.to_owned()));
        }
        match node {
            Node::File(object) => self.add(Item::Object(key, object)),
            Node::Directory(directory, shown) => self.enter(directory, key, "", shown),
            Node::Other => {}
        }
    }

    fn add(&mut self, item: Item<T>) {
        if item.key() > self.query.after.as_str() {
            item.key().clone_into(&mut self.query.after);
            self.items.push(item);
        }
    }

    /// Enters a directory, starting with the names that have this prefix and follow the last item.
    fn enter(&mut self, directory: u64, key: String, prefix: &str, shown: Shown<T>) {
        let rest = match self.query.after.strip_prefix(&key) {
            Some(rest) => rest,
            None if self.query.after < key => "",
            None => return,
        };
        let rest = &rest[..rest.floor_char_boundary(NAME_BYTES_MAX + 1)];
        let rest = rest.split('\0').next().unwrap_or_default();
        let (name, is_inside) = rest.split_once('/').map_or((rest, false), |(name, _)| (name, true));
        // Look up the directories whose names sort earlier too: the keys in directory `a` sort after the key
        // `a-b`, but the name `a` sorts before it.
        let ends = (1..=name.len()).filter(|&end| name.as_bytes().get(end).is_none_or(|&byte| byte < b'/'));
        let earlier = ends.map(|end| &name[..end]).filter(|name| name.starts_with(prefix));
        let earlier = earlier.filter(|name| key::of_name(name.as_bytes(), false).is_some());
        // If the last item is inside `a/`, all names up to those that start with `a.` have been listed.
        let after = [name.as_bytes(), if is_inside { b".\xff" } else { b"" }].concat();
        let next = Read {
            directory,
            prefix: Bytes::copy_from_slice(prefix.as_bytes()),
            after: after.into(),
            limit: 0,
            earlier: earlier.map(|name| Bytes::copy_from_slice(name.as_bytes())).collect(),
        };
        let shown = Some(shown);
        let waiting = BTreeMap::new();
        self.levels.push(Level { key, shown, next, has_more: true, has_directories: is_inside, waiting });
    }

    fn use_page(&mut self, page: Page<T>) {
        let Some(level) = self.levels.last_mut() else { return };
        let own = match level.shown.take() {
            Some(Shown::Always(object)) => Some(object),
            Some(Shown::WhileEmpty(object)) if page.is_empty => Some(object),
            _ => None,
        };
        level.next.earlier.clear();
        level.has_more = page.has_more;
        let directories = page.entries.iter().filter(|(_, node)| matches!(node, Node::Directory(..)));
        level.has_directories = directories.count() * 2 > page.entries.len();
        for (name, node) in page.entries {
            let is_file = matches!(node, Node::File(_));
            if let Some(text) = key::of_name(&name, is_file)
                && !matches!(node, Node::Other)
                && (self.query.is_encoded || key::fits_xml(text))
                && level.key.len() + text.len() + usize::from(!is_file) <= KEY_BYTES_MAX
            {
                // If two files map to one key, the file with the plain name comes first and wins.
                level.waiting.entry([text, if is_file { "" } else { "/" }].concat()).or_insert(node);
            }
            if name > level.next.after {
                level.next.after = name;
            }
        }
        if let Some(object) = own {
            let key = level.key.clone();
            self.add(Item::Object(key, object));
        }
    }

    /// Returns reads for the next page of the innermost directory, and for the first pages of as many
    /// following directories as are likely to be needed, judging by the keys so far.
    fn next_reads(&self) -> Vec<Read> {
        let Some((level, outer)) = self.levels.split_last() else { return Vec::new() };
        let is_few = level.has_directories && self.query.delimiter != "/";
        let limit = if is_few { FEW_ENTRIES } else { self.wanted().max(2) };
        let mut reads = vec![Read { limit, ..level.next.clone() }];
        if let Some(parent) = outer.last().filter(|_| level.shown.is_some()) {
            let likely = self.wanted() * self.finished / self.items.len().max(1);
            let next = parent.waiting.iter().take(FEW_ENTRIES).filter_map(|(name, node)| match node {
                Node::Directory(directory, _) if !self.pages.contains_key(directory) => self
                    .query
                    .rolled_up(&[parent.key.as_str(), name].concat())
                    .is_none()
                    .then_some(*directory),
                _ => None,
            });
            let next = next.take(likely.min(AHEAD_MAX.saturating_sub(self.pages.len())));
            reads.extend(next.map(|directory| Read { directory, limit: self.wanted(), ..Read::default() }));
        }
        reads
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// The directories that the gateway would create for a set of keys. Each object is described by its key.
    pub(super) struct ModelDirectoryTree(Vec<BTreeMap<Bytes, Node<String>>>);

    impl ModelDirectoryTree {
        pub(super) fn of(keys: &BTreeSet<String>) -> ModelDirectoryTree {
            let mut tree = ModelDirectoryTree(vec![BTreeMap::new()]);
            let homes = keys.iter().map(|key| tree.make(key, keys)).collect::<Vec<_>>();
            for (key, home) in keys.iter().zip(homes) {
                let Some(name) = key::Key::parse(key).unwrap().file else { continue };
                let name = if tree.0[home].contains_key(&name) { key::beside(&name).unwrap() } else { name };
                tree.0[home].insert(name, Node::File(key.clone()));
            }
            tree
        }

        fn make(&mut self, key: &str, keys: &BTreeSet<String>) -> usize {
            key.match_indices('/').zip(key::split(key).unwrap().0).fold(0, |here, ((slash, _), name)| {
                let shown = keys.get(&key[..=slash]).cloned().map_or(Shown::Never, Shown::Always);
                let new = Node::Directory(self.0.len() as u64, shown);
                self.0.push(BTreeMap::new());
                let Node::Directory(next, _) = self.0[here].entry(name).or_insert(new) else {
                    unreachable!()
                };
                *next as usize
            })
        }

        pub(super) fn top(&self, prefix: &str) -> Node<String> {
            let below = |node, name: Bytes| match node {
                Node::Directory(here, _) => self.0[here as usize].get(&name).cloned().unwrap_or(Node::Other),
                _ => Node::Other,
            };
            let names = key::split(prefix).map(|(names, _)| names);
            names.map_or(Node::Other, |names| names.into_iter().fold(Node::Directory(0, Shown::Never), below))
        }

        pub(super) fn page(&self, read: &Read, page_max: usize) -> Page<String> {
            let all = self.0[read.directory as usize].iter().map(|(name, node)| (name.clone(), node.clone()));
            let mut entries = all.clone().filter(|(name, _)| read.earlier.contains(name)).collect::<Vec<_>>();
            let mut later =
                all.filter(|(name, _)| *name > read.after && name.starts_with(&read.prefix)).peekable();
            entries.extend(later.by_ref().take(read.limit.min(page_max)));
            // A page does not end between the two names of a key.
            entries.extend(later.next_if(|(name, _)| key::is_beside(name)));
            Page::new(entries, later.next().is_some())
        }

        /// Lists one page, and also returns the number of read rounds.
        fn list(&self, query: Query, page_max: usize) -> (Vec<Item<String>>, bool, usize) {
            let top = self.top(&query.prefix);
            let mut lister = Lister::new(query, top);
            for round in 0.. {
                let reads = lister.reads();
                if reads.is_empty() {
                    let (items, has_more) = lister.finish();
                    return (items, has_more, round);
                }
                for read in reads {
                    lister.take(read.directory, self.page(&read, page_max));
                }
            }
            unreachable!()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(3000))]

        /// S3-3. The characters sort before and after the slash.
        #[test]
        #[ignore = "in the full suite"]
        fn pages_match_a_sorted_map_model(
            keys in prop::collection::btree_set("([ab-][-.0a]{0,2}/){0,3}([ab-][-.0a]{0,2})?", 0..40),
            prefix in "[-.ab/]{0,3}|",
            delimiter in "|/|-|a/|/a|\\.",
            after in "[-.0ab/\0\x01]{0,5}|",
            items_max in 1..12usize,
            page_max in 1..6usize,
        ) {
            let keys = keys.into_iter().filter(|key| !key.is_empty()).collect::<BTreeSet<_>>();
            let mut expected = BTreeMap::new();
            for key in &keys {
                let Some(rest) = key.strip_prefix(&prefix) else { continue };
                let item = match rest.split_once(&delimiter).filter(|_| !delimiter.is_empty()) {
                    Some((before, _)) => Item::Prefix(format!("{prefix}{before}{delimiter}")),
                    None => Item::Object(key.clone(), key.clone()),
                };
                expected.insert(item.key().to_owned(), item);
            }
            let expected = expected.into_values().filter(|item| item.key() > after.as_str()).collect::<Vec<_>>();
            let tree = ModelDirectoryTree::of(&keys);
            let mut rest = &expected[..];
            let mut query = Query { prefix, delimiter, after, items_max, is_encoded: true };
            loop {
                let (items, has_more, _) = tree.list(query.clone(), page_max);
                prop_assert_eq!(&items[..], &rest[..items_max.min(rest.len())]);
                rest = &rest[items.len()..];
                prop_assert_eq!(has_more, !rest.is_empty());
                let Some(last) = items.last() else { break };
                query.after = last.key().to_owned();
            }
        }
    }

    #[test]
    fn page_needs_few_read_rounds() {
        let tree = ModelDirectoryTree::of(&(0..3000).map(|n| format!("{:02}/{n:04}", n / 100)).collect());
        let rounds = |delimiter: &str, after: &str| {
            let delimiter = delimiter.to_owned();
            let after = after.to_owned();
            tree.list(Query { delimiter, after, items_max: ITEMS_MAX, ..Query::default() }, usize::MAX).2
        };
        assert_eq!((rounds("/", ""), rounds("", ""), rounds("", "09/0950")), (1, 4, 4));
    }

    #[test]
    fn entries_without_a_valid_key_are_omitted() {
        let file = || Node::File(String::new());
        let empty = Node::Directory(1, Shown::WhileEmpty(String::new()));
        let names: [&[u8]; 5] = [b".eggs-uploads", b"bell\x07", b"empty", b"latin\xe9", b"link"];
        let top = names.map(Bytes::from_static).into_iter().zip([file(), file(), empty, file(), Node::Other]);
        let tree = ModelDirectoryTree(vec![top.collect(), BTreeMap::new()]);
        let keys = |is_encoded| {
            let (items, ..) = tree.list(Query { items_max: 9, is_encoded, ..Query::default() }, 1);
            items.iter().map(Item::key).collect::<Vec<_>>().join(" ")
        };
        assert_eq!([keys(false), keys(true)], ["empty/", "bell\x07 empty/"]);
    }
}
