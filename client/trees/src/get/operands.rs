//! Detects sources of one `get` that would be copied to the same local name.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use bytes::Bytes;
use eggs_client::Metadata;

use super::files::Downloader;
use crate::local::names::{LocalNames, SourceEntry};
use crate::run::OperationRun;
use crate::{ClusterPath, Error, Event, Result};

/// A source that exists.
pub(super) struct Operand<'a> {
    pub(super) source: &'a ClusterPath,
    pub(super) found: Metadata,
}

/// The last name of a source's path.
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
pub(super) fn without_collisions<'a>(
    downloader: &Downloader,
    operands: Vec<Operand<'a>>,
    destination: &Path,
) -> Result<Vec<Operand<'a>>> {
    if operands.len() < 2 {
        return Ok(operands);
    }
    let run = &downloader.transfer.run;
    let mut firsts = HashMap::new();
    let mut distinct = Vec::new();
    let mut copied = Vec::new();
    for operand in operands {
        if let Some(name) = operand.source.name() {
            let first = *firsts.entry(name).or_insert_with(|| {
                distinct.push(OperandName(Bytes::copy_from_slice(name)));
                copied.len()
            });
            if let Some(first) = copied.get(first)
                && !may_share_name(run, first, &operand)?
            {
                continue;
            }
        }
        copied.push(operand);
    }
    let mut names = LocalNames::new(run, destination, downloader.write_mode());
    let admitted = names.admit(distinct)?;
    let released = names.settle(|_| false)?.released.into_iter().map(|(name, _)| name);
    let usable: HashSet<Bytes> = admitted.into_iter().chain(released).map(|name| name.0).collect();
    copied.retain(|operand| operand.source.name().is_none_or(|name| usable.contains(name)));
    Ok(copied)
}

/// Returns whether `later` can be copied although `first` has the same name, and reports the conflict.
fn may_share_name(run: &OperationRun, first: &Operand<'_>, later: &Operand<'_>) -> Result<bool> {
    if first.found.inode == later.found.inode {
        return Ok(true);
    }
    if first.found.is_directory() && later.found.is_directory() {
        let why = format!("merged with {}, which has the same name", first.source);
        run.report(Event::Warning(&Error::refused(later.source, why)))?;
        return Ok(true);
    }
    run.tolerate(Error::refused(later.source, format!("not copied: {} has the same name", first.source)))?;
    Ok(false)
}
