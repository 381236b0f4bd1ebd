//! Sync options.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use eggs_proto::Time;

use super::patterns::prefixes::TopPrefixes;
use super::patterns::set::PatternSet;
use super::patterns::{self, SyncPattern};
use crate::options::options;
use crate::placeholders::is_uploads;
use crate::run::OperationRun;
use crate::{ClusterPath, Error, Event, Hint, Result, TreePath};

options! {
    /// Options of [`Trees::sync`](crate::Trees::sync). All are off by default.
    pub struct SyncOptions {
        /// Removes destination entries that the source does not have, after everything has been copied.
        /// Nothing is removed if part of the source could not be read or copied, or if the source is empty.
        delete: bool,
        /// Lets [`delete`](Self::delete) remove everything if the source is empty.
        allow_empty_source: bool,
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
        exclude: PatternSet,
        include: PatternSet,
        protect: PatternSet,
    }
}

impl SyncOptions {
    /// The minimum rate limit for a sync. At a lower rate, sending one span of a large file would take longer
    /// than a writer may stay idle.
    pub const BYTES_PER_SECOND_MIN: u64 = 100 << 10;

    /// Excludes matching entries from both copying and removal. Each call adds a pattern. A pattern that
    /// matches nothing is reported as [`Event::Warning`].
    pub fn exclude(mut self, pattern: SyncPattern) -> SyncOptions {
        self.exclude.patterns_mut().push(pattern);
        self
    }

    /// Adds the exclusions in `contents`, which has one pattern on each line. `name` is used in messages.
    ///
    /// Lines that begin with `#` or `;` are comments. As in `.gitignore`, `!PATTERN` makes an exception to the
    /// exclusions before it. As in rsync, `- PATTERN` is an exclusion, and `+ PATTERN` makes an exception to
    /// the exclusions after it.
    ///
    /// # Errors
    /// Fails with the number of the first invalid line.
    pub fn exclude_from(mut self, name: &str, contents: &[u8]) -> Result<SyncOptions> {
        self.exclude.patterns_mut().extend(patterns::list::parse(name, contents)?);
        Ok(self)
    }

    /// Copies matching entries even if they match an exclusion pattern. Excluded directories are not
    /// searched. Each call adds a pattern. Without an exclusion, the patterns have no effect, which is reported
    /// as [`Event::Warning`].
    pub fn include(mut self, pattern: SyncPattern) -> SyncOptions {
        self.include.patterns_mut().push(pattern);
        self
    }

    pub(crate) fn leaves_out(&self, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        if is_uploads(name, is_directory) {
            return true;
        }
        // Both sets are tried, so that each pattern knows whether it has matched.
        let is_excluded = self.exclude.selects(above, name, is_directory);
        let is_included = self.include.selects(above, name, is_directory);
        is_excluded && !is_included
    }

    /// Returns whether an entry of the destination must not be removed, because an exclusion may refer to it
    /// or to one of its ancestors ([`patterns::prefixes`]).
    pub(crate) fn protects(&self, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        !self.protect.is_empty()
            && (self.protect.selects(above, name, is_directory)
                || any_directory(&above.to_bytes(), |above, name| self.protect.selects(above, name, true)))
    }

    /// Returns the options for one sync, whose patterns know its paths and have not matched yet. `either_has`
    /// returns whether the source or the destination has an entry at a relative path.
    pub(crate) async fn prepared<F>(
        &self,
        prefixes: &TopPrefixes,
        either_has: impl Fn(String) -> F,
    ) -> Result<SyncOptions>
    where
        F: Future<Output = Result<bool>>,
    {
        let mut options = self.clone();
        let protecting = prefixes.prepare(options.exclude.patterns_mut(), &either_has).await?;
        *options.protect.patterns_mut() = protecting;
        prefixes.prepare(options.include.patterns_mut(), &either_has).await?;
        Ok(options)
    }

    /// Warns if the include patterns have no effect.
    pub(crate) fn check_includes(&self, run: &OperationRun) -> Result {
        if self.include.is_empty() || !self.exclude.is_empty() {
            return Ok(());
        }
        let why = "everything is copied, because an include pattern only makes exceptions to exclusions";
        run.report(Event::Warning(&Error::refused("", why).with_hint(Hint::ExcludeTheRest)))
    }

    /// Warns about the patterns that have matched nothing in a sync that has read its whole source.
    pub(crate) fn report_unmatched(&self, run: &OperationRun) -> Result {
        let warnings = patterns::unmatched(self.exclude.patterns().iter().chain(self.include.patterns()));
        warnings.iter().try_for_each(|warning| run.report(Event::Warning(warning)))
    }

    /// Returns whether the directory at this relative path, or one of its ancestors, is excluded.
    pub(crate) fn leaves_out_path(&self, path: &Path) -> bool {
        any_directory(path.as_os_str().as_bytes(), |above, name| self.leaves_out(above, name, true))
    }
}

/// Returns whether `test` holds for any component of `path`. It is called with the parent and the name.
fn any_directory(path: &[u8], test: impl Fn(&TreePath, &[u8]) -> bool) -> bool {
    let mut above = TreePath::from(&ClusterPath::root());
    path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()).any(|name| {
        let holds = test(&above, name);
        above = above.join(name);
        holds
    })
}
