//! Matches an entry against many patterns. A list can have a hundred thousand names, so literal patterns are
//! looked up in a map, and only the patterns with wildcards are tried one by one.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;

use super::{PatternMatcher, PatternMeaning, SyncPattern};
use crate::TreePath;

/// An ordered list of patterns.
#[derive(Debug, Clone, Default)]
pub(crate) struct PatternSet {
    patterns: Vec<SyncPattern>,
    /// Built at the first match.
    index: OnceLock<PatternIndex>,
}

/// The positions of the patterns that can match an entry.
#[derive(Debug, Clone, Default)]
struct PatternIndex {
    names: HashMap<Vec<u8>, Vec<usize>>,
    paths: HashMap<Vec<u8>, Vec<usize>>,
    globs: Vec<usize>,
}

impl PatternIndex {
    fn new(patterns: &[SyncPattern]) -> PatternIndex {
        let mut index = PatternIndex::default();
        for (position, pattern) in patterns.iter().enumerate() {
            for meaning in &pattern.meanings {
                let literals = if meaning.of_path { &mut index.paths } else { &mut index.names };
                match &meaning.matcher {
                    PatternMatcher::Literal(text) => {
                        literals.entry(text.as_bytes().to_vec()).or_default().push(position);
                    }
                    PatternMatcher::Glob(_) => index.globs.push(position),
                }
            }
        }
        index.globs.dedup();
        index
    }
}

impl PatternSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    pub(crate) fn patterns(&self) -> &[SyncPattern] {
        &self.patterns
    }

    pub(crate) fn patterns_mut(&mut self) -> &mut Vec<SyncPattern> {
        self.index = OnceLock::new();
        &mut self.patterns
    }

    /// Returns whether the patterns select the entry `name` of the directory `above`. The last matching
    /// pattern decides.
    pub(crate) fn selects(&self, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        let index = self.index.get_or_init(|| PatternIndex::new(&self.patterns));
        let absolute = LazyCell::new(|| above.join(name).to_bytes());
        let path = || absolute.get(1..).unwrap_or_default();
        let matches = |meaning: &PatternMeaning| {
            let subject = if meaning.of_path { path() } else { name };
            (is_directory || !meaning.of_directories)
                && match &meaning.matcher {
                    PatternMatcher::Literal(text) => text.as_bytes() == subject,
                    PatternMatcher::Glob(glob) => glob.matches(subject),
                }
        };
        let by_name = index.names.get(name);
        let by_path = if index.paths.is_empty() { None } else { index.paths.get(path()) };
        // Every candidate is tried, so that each pattern knows whether it has matched.
        let mut last = None;
        for &position in by_name.into_iter().chain(by_path).flatten().chain(&index.globs) {
            let pattern = &self.patterns[position];
            if pattern.meanings.iter().any(matches) {
                pattern.has_matched.store(true, Relaxed);
                last = last.max(Some(position));
            }
        }
        last.is_some_and(|position| !self.patterns[position].is_exception)
    }
}
