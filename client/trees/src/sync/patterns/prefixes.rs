//! Patterns that begin with the path of the synced directory. rsync matches paths that include the source's
//! name, and restic matches absolute paths.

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
    /// A normalized path with a trailing slash.
    path: String,
    kind: PrefixKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PrefixKind {
    AbsoluteSource,
    /// A prefix that a pattern can begin with by chance, as `build/*` does if the source is named `build`.
    Ambiguous,
}

impl TopPrefixes {
    pub(crate) fn source(mut self, source: &Location) -> TopPrefixes {
        if let Location::Local(path) = source {
            self.add(path, PrefixKind::Ambiguous);
        }
        self.add_absolute(source, PrefixKind::AbsoluteSource);
        let name = source.name().unwrap_or_default();
        self.source_name(&String::from_utf8_lossy(&name))
    }

    pub(crate) fn source_name(mut self, name: &str) -> TopPrefixes {
        self.add(Path::new(name), PrefixKind::Ambiguous);
        self.add(&Path::new("/").join(name), PrefixKind::Ambiguous);
        self
    }

    pub(crate) fn destination(mut self, destination: &Location) -> TopPrefixes {
        self.add_absolute(destination, PrefixKind::Ambiguous);
        self
    }

    fn add_absolute(&mut self, end: &Location, kind: PrefixKind) {
        match end {
            Location::Local(path) => {
                let paths = [std::path::absolute(path), path.canonicalize()];
                paths.into_iter().flatten().for_each(|path| self.add(&path, kind));
            }
            Location::Cluster(path) => self.add(Path::new(&*String::from_utf8_lossy(path.as_bytes())), kind),
        }
    }

    fn add(&mut self, path: &Path, kind: PrefixKind) {
        let path = normalized(&path.to_string_lossy());
        if !path.trim_start_matches('/').is_empty() {
            self.0.push(TopPrefix { path: path + "/", kind });
        }
    }

    /// Returns the meaning that a pattern has without the longest prefix that it begins with. An ambiguous
    /// prefix is not removed if only wildcards would remain, because they would match the whole source.
    fn strip(&self, meaning: &PatternMeaning) -> Option<PatternMeaning> {
        let rests = self.0.iter().filter_map(|prefix| {
            let rest = meaning.path.strip_prefix(&prefix.path)?;
            let is_only_wildcards = rest.chars().all(|letter| matches!(letter, '*' | '?' | '/'));
            (prefix.kind == PrefixKind::AbsoluteSource || !is_only_wildcards).then_some(rest)
        });
        let below = PatternMeaning::parse(&format!("/{}", rests.min_by_key(|rest| rest.len())?)).ok()?;
        Some(PatternMeaning { of_directories: meaning.of_directories, ..below })
    }

    /// Prepares patterns for one sync. `either_has` returns whether the top of the source or the destination
    /// has an entry with a given name. If one has a pattern's first name, the pattern refers to that entry.
    pub(crate) async fn prepare<F>(
        &self,
        patterns: &mut [SyncPattern],
        either_has: &impl Fn(String) -> F,
    ) -> Result
    where
        F: Future<Output = Result<bool>>,
    {
        let mut is_entry = BTreeMap::from([("..".to_owned(), false)]);
        for pattern in patterns {
            pattern.has_matched = Arc::default();
            let mut added = Vec::new();
            for meaning in &pattern.meanings {
                let Some(below) = self.strip(meaning) else { continue };
                let first = meaning.path.split('/').find(|name| !name.is_empty()).unwrap_or_default();
                if !is_entry.contains_key(first) {
                    is_entry.insert(first.to_owned(), either_has(first.to_owned()).await?);
                }
                if !is_entry[first] {
                    added.push(below);
                }
            }
            pattern.meanings.append(&mut added);
        }
        Ok(())
    }
}
