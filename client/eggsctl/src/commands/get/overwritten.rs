//! Says which local files `get -r` overwrites. Unlike files of the cluster, they cannot be brought back.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_client::{Metadata, file_time};

use crate::failure::Failure;
use crate::output::complain;

/// Counts files with the size and time of their originals. They are not named, since a second run finds all that the first has copied.
#[derive(Debug, Default)]
pub struct Overwritten(AtomicU64);

impl Overwritten {
    /// Called before a file is copied to `local`. `shown` is the same path, for people.
    pub fn look_at(&self, local: &Path, shown: &Path, original: Option<&Metadata>, command: &str) {
        // A directory is not overwritten.
        let Some(found) = local.symlink_metadata().ok().filter(|found| !found.is_dir()) else { return };
        let there = (found.len(), found.modified().ok().map(file_time));
        if original.is_some_and(|original| (original.size, Some(original.mtime)) == there) {
            self.0.fetch_add(1, Relaxed);
        } else {
            Failure::refused(shown.display(), "overwriting it").print(command);
        }
    }

    /// Prints how many files were not named, if any.
    pub fn say(&self, command: &str) {
        let files = match self.0.load(Relaxed) {
            0 => return,
            1 => "1 file".to_owned(),
            files => format!("{files} files"),
        };
        complain(&format!("eggsctl: {command}: overwritten: {files} with the same size and time"));
    }
}
