//! Patterns that begin with the path of the synced directory. rsync matches paths that include the source's
//! name, and restic matches absolute paths.
//!
//! `src/cache` can name an entry of the subdirectory `src`, or `cache` at the top of a source named `src`.
//! The first meaning always applies. The second always prevents removal, but prevents copying only if the
//! first cannot have been intended. In case of doubt, an entry is therefore copied and not removed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::{PatternMeaning, SyncPattern, normalized};
use crate::{Location, Result};

/// The ways in which a pattern can name the top of a sync, before the path below it.
#[derive(Debug, Default)]
pub(crate) struct TopPrefixes(Vec<TopPrefix>);

#[derive(Debug)]
struct TopPrefix {
    /// A normalized path.
    path: String,
    kind: PrefixKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PrefixKind {
    /// A single name, with or without a leading slash. A pattern can begin with it by chance, as `/app/*`
    /// does if the source is named `app`.
    SourceName,
    DestinationName,
    AbsoluteSource,
    OtherPath,
}

impl PrefixKind {
    fn is_name(self) -> bool {
        matches!(self, PrefixKind::SourceName | PrefixKind::DestinationName)
    }
}

/// The meaning that a pattern has without a prefix.
struct StrippedMeaning<'a> {
    prefix: &'a TopPrefix,
    meaning: PatternMeaning,
    /// Whether only wildcards remain, which match the whole source.
    is_everything: bool,
}

impl StrippedMeaning<'_> {
    /// Returns whether the pattern's text allows this meaning to decide what is copied.
    fn may_select(&self, is_from_list: bool) -> bool {
        match self.prefix.kind {
            // The paths in a `.gitignore` never begin with the name of its directory.
            PrefixKind::SourceName => !is_from_list,
            PrefixKind::DestinationName => false,
            PrefixKind::AbsoluteSource => true,
            PrefixKind::OtherPath => !self.is_everything,
        }
    }
}

impl TopPrefixes {
    pub(crate) fn source(self, source: &Location) -> TopPrefixes {
        self.location(source, PrefixKind::AbsoluteSource, PrefixKind::SourceName)
    }

    pub(crate) fn destination(self, destination: &Location) -> TopPrefixes {
        self.location(destination, PrefixKind::OtherPath, PrefixKind::DestinationName)
    }

    pub(crate) fn source_name(self, name: &str) -> TopPrefixes {
        self.name(name, PrefixKind::SourceName)
    }

    pub(crate) fn destination_name(self, name: &str) -> TopPrefixes {
        self.name(name, PrefixKind::DestinationName)
    }

    fn name(mut self, name: &str, kind: PrefixKind) -> TopPrefixes {
        self.add(Path::new(name), kind, kind);
        self.add(&Path::new("/").join(name), kind, kind);
        self
    }

    fn location(mut self, end: &Location, absolute: PrefixKind, of_name: PrefixKind) -> TopPrefixes {
        match end {
            Location::Local(path) => {
                let paths = [std::path::absolute(path), path.canonicalize()];
                paths.into_iter().flatten().for_each(|path| self.add(&path, absolute, of_name));
                self.add(path, PrefixKind::OtherPath, of_name);
            }
            Location::Cluster(path) => {
                self.add(Path::new(&*String::from_utf8_lossy(path.as_bytes())), absolute, of_name);
            }
        }
        self.name(&String::from_utf8_lossy(&end.name().unwrap_or_default()), of_name)
    }

    /// Adds a prefix, whose kind is `of_name` if the path is a single name.
    fn add(&mut self, path: &Path, of_path: PrefixKind, of_name: PrefixKind) {
        let path = normalized(&path.to_string_lossy());
        let names = path.trim_start_matches('/');
        let kind = if names.contains('/') { of_path } else { of_name };
        if !names.is_empty() && self.0.iter().all(|known| known.path != path) {
            self.0.push(TopPrefix { path, kind });
        }
    }

    /// Returns a meaning for each prefix that a pattern begins with, the longest prefix first.
    fn strip(&self, meaning: &PatternMeaning) -> Vec<StrippedMeaning<'_>> {
        let stripped = self.0.iter().filter_map(|prefix| {
            let rest = meaning.path.strip_prefix(&prefix.path).filter(|rest| rest.starts_with('/'))?;
            let is_everything = rest.chars().all(|letter| matches!(letter, '*' | '?' | '/'));
            if is_everything && prefix.kind.is_name() {
                return None;
            }
            let below = PatternMeaning::parse(rest).ok()?;
            let meaning = PatternMeaning { of_directories: meaning.of_directories, ..below };
            Some(StrippedMeaning { prefix, meaning, is_everything })
        });
        let mut stripped: Vec<_> = stripped.collect();
        stripped.sort_by_key(|stripped| stripped.meaning.path.len());
        stripped
    }

    /// Prepares patterns for one sync. `either_has` returns whether the source or the destination has an
    /// entry at a relative path. Returns patterns for the meanings that may only prevent removal.
    pub(crate) async fn prepare<F>(
        &self,
        patterns: &mut [SyncPattern],
        either_has: &impl Fn(String) -> F,
    ) -> Result<Vec<SyncPattern>>
    where
        F: Future<Output = Result<bool>>,
    {
        let mut is_entry = BTreeMap::new();
        let mut protecting = Vec::new();
        for pattern in patterns {
            pattern.has_matched = Arc::default();
            let mut selecting = Vec::new();
            let mut doubtful = Vec::new();
            for meaning in &pattern.meanings {
                for (rank, stripped) in self.strip(meaning).into_iter().enumerate() {
                    let path = stripped.prefix.path.trim_start_matches('/');
                    let may_select = rank == 0 && stripped.may_select(pattern.list.is_some());
                    if may_select && !is_entry.contains_key(path) {
                        let is_below = path.split('/').all(|name| name != "..");
                        is_entry.insert(path, is_below && either_has(path.to_owned()).await?);
                    }
                    let meanings = if may_select && !is_entry[path] { &mut selecting } else { &mut doubtful };
                    meanings.push(stripped.meaning);
                }
            }
            if !doubtful.is_empty() && !pattern.is_exception {
                protecting.push(SyncPattern { meanings: doubtful, ..pattern.clone() });
            }
            pattern.meanings.append(&mut selecting);
        }
        Ok(protecting)
    }
}
