//! A count of items together with a few of their paths, which keeps a report small however many items it
//! covers.

use std::fmt;

use crate::names::mount_text;
use crate::pb::CountedPaths;

impl CountedPaths {
    /// Maximum number of paths kept. Further paths are only counted.
    pub const PATHS_MAX: usize = 10;

    /// Counts a path. If the list is not full, also stores the path, shortened by [`mount_text`].
    pub fn insert(&mut self, path: &[u8]) {
        self.count = self.count.saturating_add(1);
        if self.paths.len() < Self::PATHS_MAX {
            self.paths.push(mount_text(path));
            self.paths.sort();
        }
    }

    /// Removes a path that was counted.
    pub fn remove(&mut self, path: &[u8]) {
        self.count = self.count.saturating_sub(1);
        if let Ok(place) = self.paths.binary_search(&mount_text(path)) {
            self.paths.remove(place);
        }
    }

    /// Returns whether the count is non-zero although no paths are stored any more.
    pub fn lacks_paths(&self) -> bool {
        self.count > 0 && self.paths.is_empty()
    }

    /// Counts all of `paths`. Returns `None` if there are no paths.
    pub fn of(paths: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Option<CountedPaths> {
        let mut counted = CountedPaths::default();
        for path in paths {
            counted.insert(path.as_ref());
        }
        (counted.count > 0).then_some(counted)
    }
}

/// Formats the paths like `/a, /b and 3 more`.
impl fmt::Display for CountedPaths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.paths.join(", "))?;
        match self.count.saturating_sub(self.paths.len() as u64) {
            0 => Ok(()),
            all if self.paths.is_empty() => write!(f, "{all} paths"),
            more => write!(f, " and {more} more"),
        }
    }
}
