//! Patterns that begin with the path of the synced directory. rsync matches paths that include the source's
//! name, and restic matches absolute paths.

use std::path::Path;
use std::sync::Arc;

use super::{PatternMeaning, SyncPattern, normalized};
use crate::{ClusterPath, Location};

/// The ways in which a pattern can name the top of a sync, before the path below it.
#[derive(Debug, Default)]
pub(crate) struct TopPrefixes(Vec<String>);

impl TopPrefixes {
    pub(crate) fn source(mut self, source: &Location) -> TopPrefixes {
        if let Location::Local(path) = source {
            self.add(path);
        }
        let name = source.name().unwrap_or_default();
        self.source_name(&String::from_utf8_lossy(&name)).absolute(source)
    }

    pub(crate) fn source_name(mut self, name: &str) -> TopPrefixes {
        self.add(Path::new(name));
        self.add(&Path::new("/").join(name));
        self
    }

    /// Adds the absolute path of the source or the destination.
    pub(crate) fn absolute(mut self, end: &Location) -> TopPrefixes {
        match end {
            Location::Local(path) => {
                let paths = [std::path::absolute(path), path.canonicalize()];
                paths.into_iter().flatten().for_each(|path| self.add(&path));
                self
            }
            Location::Cluster(path) => self.in_cluster(path),
        }
    }

    pub(crate) fn in_cluster(mut self, path: &ClusterPath) -> TopPrefixes {
        self.add(Path::new(&*String::from_utf8_lossy(path.as_bytes())));
        self
    }

    fn add(&mut self, path: &Path) {
        let path = normalized(&path.to_string_lossy());
        if !path.trim_start_matches('/').is_empty() {
            self.0.push(path + "/");
        }
    }

    /// Returns the meaning that a pattern has without the longest prefix that it begins with.
    fn strip(&self, meaning: &PatternMeaning) -> Option<PatternMeaning> {
        let rests = self.0.iter().filter_map(|prefix| meaning.path.strip_prefix(prefix));
        let below = PatternMeaning::parse(&format!("/{}", rests.min_by_key(|rest| rest.len())?)).ok()?;
        Some(PatternMeaning { of_directories: meaning.of_directories, ..below })
    }
}

impl SyncPattern {
    /// Prepares a pattern for one sync. `source_has` returns whether the top of the source has an entry with
    /// a given name. If it has the pattern's first name, the pattern refers to that entry.
    pub(crate) async fn prepare<F>(&mut self, prefixes: &TopPrefixes, source_has: &impl Fn(String) -> F)
    where
        F: Future<Output = bool>,
    {
        self.has_matched = Arc::default();
        let mut added = Vec::new();
        for meaning in &self.meanings {
            let Some(below) = prefixes.strip(meaning) else { continue };
            let first = meaning.path.split('/').find(|name| !name.is_empty()).unwrap_or_default();
            if first == ".." || !source_has(first.to_owned()).await {
                added.push(below);
            }
        }
        self.meanings.append(&mut added);
    }
}
