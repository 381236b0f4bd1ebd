//! Detects sources of one `get` that would be copied to the same local name.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use bytes::Bytes;

use super::files::Downloader;
use crate::local::names::{LocalNames, SourceEntry};
use crate::{ClusterPath, Error, Event, Result};

/// The name of a source, which has not been looked up yet.
struct OperandName(Bytes);

impl SourceEntry for OperandName {
    fn name(&self) -> &Bytes {
        &self.0
    }

    /// Returns false, so that no directory is created for a source that may be refused.
    fn is_directory(&self) -> bool {
        false
    }
}

/// Returns the sources that can be copied into the directory `destination`, and reports the others.
/// Directories with exactly the same name are merged, as `cp -r` does, with a warning.
pub(super) async fn without_collisions<'a>(
    downloader: &Downloader,
    sources: &'a [ClusterPath],
    destination: &Path,
) -> Result<Vec<&'a ClusterPath>> {
    if sources.len() < 2 {
        return Ok(sources.iter().collect());
    }
    let run = &downloader.transfer.run;
    let mut firsts = HashMap::new();
    let mut distinct = Vec::new();
    let mut copied = Vec::new();
    for source in sources {
        if let Some(name) = source.name() {
            let first: &ClusterPath = firsts.entry(name).or_insert_with(|| {
                distinct.push(OperandName(Bytes::copy_from_slice(name)));
                source
            });
            if first != source && !may_share_name(downloader, first, source).await? {
                continue;
            }
        }
        copied.push(source);
    }
    let mut names = LocalNames::new(run, destination, downloader.write_mode());
    let admitted = names.admit(distinct)?;
    let released = names.settle(|_| false)?.released.into_iter().map(|(name, _)| name);
    let usable: HashSet<Bytes> = admitted.into_iter().chain(released).map(|name| name.0).collect();
    copied.retain(|source| source.name().is_none_or(|name| usable.contains(name)));
    Ok(copied)
}

/// Returns whether `source` can be copied although `first` has the same name, and reports the conflict.
async fn may_share_name(downloader: &Downloader, first: &ClusterPath, source: &ClusterPath) -> Result<bool> {
    let Downloader { view, transfer, .. } = downloader;
    // A source that cannot be found is reported when it is copied.
    let Ok(earlier) = view.stat(first).await else { return Ok(true) };
    let Ok(later) = view.stat(source).await else { return Ok(true) };
    if earlier.inode == later.inode {
        return Ok(true);
    }
    if earlier.is_directory() && later.is_directory() {
        let why = format!("merged with {first}, which has the same name");
        transfer.run.report(Event::Warning(&Error::refused(source, why)))?;
        return Ok(true);
    }
    transfer.run.tolerate(Error::refused(source, format!("not copied: {first} has the same name")))?;
    Ok(false)
}
