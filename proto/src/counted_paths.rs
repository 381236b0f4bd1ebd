//! A count of things with the paths of a few, so that a report about any number of them has a bounded size.

use std::fmt;

use crate::names::mount_text;
use crate::pb::CountedPaths;

impl CountedPaths {
    /// Further paths are only counted.
    pub const PATHS_MAX: usize = 10;

    /// Counts a path. It is kept as [`mount_text`] shortens it, if there is room.
    pub fn insert(&mut self, path: &[u8]) {
        self.count = self.count.saturating_add(1);
        if self.paths.len() < Self::PATHS_MAX {
            self.paths.push(mount_text(path));
            self.paths.sort();
        }
    }

    /// Takes back a path that was counted.
    pub fn remove(&mut self, path: &[u8]) {
        self.count = self.count.saturating_sub(1);
        if let Ok(place) = self.paths.binary_search(&mount_text(path)) {
            self.paths.remove(place);
        }
    }

    /// Whether it counts things, but names none of them any more.
    pub fn lacks_paths(&self) -> bool {
        self.count > 0 && self.paths.is_empty()
    }

    /// `None` if there are no paths.
    pub fn of(paths: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Option<CountedPaths> {
        let mut counted = CountedPaths::default();
        for path in paths {
            counted.insert(path.as_ref());
        }
        (counted.count > 0).then_some(counted)
    }
}

/// As in `/a, /b and 3 more`.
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
