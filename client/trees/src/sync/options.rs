//! Sync options and exclusion patterns.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::str::FromStr;

use eggs_glob::Pattern;
use eggs_proto::Time;

use crate::options::options;
use crate::placeholders::is_uploads;
use crate::{ClusterPath, Error, Result, TreePath};

options! {
    /// Options of [`Trees::sync`](crate::Trees::sync). All are off by default.
    pub struct SyncOptions {
        /// Removes destination entries that the source does not have, after everything has been copied.
        /// Nothing is removed if part of the source could not be read or copied, or if the source is empty.
        delete: bool,
        /// Compares the checksums of files of the same size, not their modification times. Also reads the
        /// files of a destination in the cluster, to find damage that the cluster does not know yet.
        checksum: bool,
        /// Neither reads nor changes other file systems that are mounted below the local directory.
        one_file_system: bool,
        /// Changes nothing, and reports each difference as [`Event::WouldSync`](crate::Event::WouldSync).
        dry_run: bool,
        /// Copies no faster than this. A rate below [`SyncOptions::BYTES_PER_SECOND_MIN`] is raised to it.
        bytes_per_second: Option<u64>,
        /// Reads the source, which must be in the cluster, as it was at this time. An unset time is the
        /// present.
        at: Time,
    }
    without setters {
        exclude: Vec<SyncPattern>,
        include: Vec<SyncPattern>,
    }
}

impl SyncOptions {
    /// The minimum rate limit for a sync. At a lower rate, sending one span of a large file would take longer
    /// than a writer may stay idle.
    pub const BYTES_PER_SECOND_MIN: u64 = 100 << 10;

    /// Excludes matching entries from both copying and removal. Each call adds a pattern.
    pub fn exclude(mut self, pattern: SyncPattern) -> SyncOptions {
        self.exclude.push(pattern);
        self
    }

    /// Copies matching entries even if they match an exclusion pattern. Excluded directories are not
    /// searched. Each call adds a pattern.
    pub fn include(mut self, pattern: SyncPattern) -> SyncOptions {
        self.include.push(pattern);
        self
    }

    pub(crate) fn leaves_out(&self, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        let any = |rules: &[SyncPattern]| rules.iter().any(|rule| rule.matches(above, name, is_directory));
        is_uploads(name, is_directory) || any(&self.exclude) && !any(&self.include)
    }

    /// Returns whether the directory at this relative path, or one of its ancestors, is excluded.
    pub(crate) fn leaves_out_path(&self, path: &Path) -> bool {
        let mut above = TreePath::from(&ClusterPath::root());
        path.iter().any(|name| {
            let is_left_out = self.leaves_out(&above, name.as_bytes(), true);
            above = above.join(name.as_bytes());
            is_left_out
        })
    }
}

/// A pattern such as `*.tmp`, created with `parse`. A pattern that contains a `/` matches the path relative
/// to the source, and any other pattern matches names. A pattern that ends with a `/` matches only
/// directories.
#[derive(Debug, Clone)]
pub struct SyncPattern {
    pattern: Pattern,
    of_path: bool,
    of_directories: bool,
}

impl FromStr for SyncPattern {
    type Err = Error;

    fn from_str(text: &str) -> Result<SyncPattern> {
        let name = text.trim_end_matches('/');
        let path = name.trim_start_matches('/');
        let of_path = name.contains('/');
        let of_directories = text.ends_with('/');
        Ok(SyncPattern { pattern: Pattern::typed(path).map_err(Error::invalid)?, of_path, of_directories })
    }
}

impl SyncPattern {
    fn matches(&self, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        if self.of_directories && !is_directory {
            return false;
        }
        if self.of_path {
            self.pattern.matches(above.join(name).to_bytes().get(1..).unwrap_or_default())
        } else {
            self.pattern.matches(name)
        }
    }
}
