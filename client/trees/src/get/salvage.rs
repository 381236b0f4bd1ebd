//! Copies the readable parts of damaged files out of the cluster.
//!
//! An incomplete copy does not get the modification time of its original. Otherwise a later sync would
//! mistake it for an intact copy.

use std::fs::File;
use std::ops::Range;
use std::path::Path;

use eggs_client::FileReader;
use eggs_proto::Time;

use super::files::Downloader;
use super::large::fetch_error;
use super::looks_like;
use crate::local::partial::Partial;
use crate::local::write::LocalFileAttributes;
use crate::{About, ClusterPath, Error, Event, Result};

impl Downloader {
    /// Writes the file under a temporary name, and renames it even if some ranges are missing.
    pub(super) async fn salvage_to_file(
        &self,
        path: &ClusterPath,
        file: &FileReader,
        local: &Path,
    ) -> Result {
        let (partial, output) = Partial::create(local).about(local.display())?;
        let missing =
            self.write_readable(path, file, local, output.try_clone().about(local.display())?).await?;
        let mut attributes = LocalFileAttributes::of(file.metadata());
        if !missing.is_empty() {
            if local.symlink_metadata().is_ok_and(|found| looks_like(&found, file.metadata())) {
                let why = "not replaced by an incomplete copy, because it has the size and time of the original and may be intact";
                return Err(Error::refused(local.display(), why));
            }
            attributes.mtime = Time::ZERO;
        }
        self.transfer.note_not_kept(path, attributes.give_to(&output).about(local.display())?);
        partial.rename(local, self.no_clobber).about(local.display())?;
        self.finish_salvage(path, file, local, &missing)
    }

    pub(super) async fn salvage_to_device(
        &self,
        path: &ClusterPath,
        file: &FileReader,
        local: &Path,
        output: File,
    ) -> Result {
        let missing = self.write_readable(path, file, local, output).await?;
        self.finish_salvage(path, file, local, &missing)
    }

    /// Writes the readable parts of the file and returns the missing ranges.
    async fn write_readable(
        &self,
        path: &ClusterPath,
        file: &FileReader,
        local: &Path,
        output: File,
    ) -> Result<Vec<Range<u64>>> {
        match file.salvage_to_file(output, &mut self.transfer.progress.counter(0, 1.0)).await {
            Ok(missing) => Ok(missing),
            Err(error) => Err(fetch_error(&self.transfer, path, file, local, error).await),
        }
    }

    /// Counts a complete copy, or reports an incomplete one and fails.
    fn finish_salvage(
        &self,
        path: &ClusterPath,
        file: &FileReader,
        local: &Path,
        missing: &[Range<u64>],
    ) -> Result {
        let size = file.size();
        if missing.is_empty() {
            self.transfer.copied(local.display(), size);
            return Ok(());
        }
        self.transfer.run.report(Event::Salvaged { path, local, size, missing })?;
        let bytes: u64 = missing.iter().map(|range| range.end - range.start).sum();
        Err(Error::refused(
            path,
            format!("{bytes} of {size} bytes are unreadable; the copy has zeros in their place"),
        ))
    }
}
