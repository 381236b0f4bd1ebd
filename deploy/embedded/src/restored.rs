//! Turns a directory into which a cluster was restored into one that `eggsctl up` can run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use eggs_proto::{BlockServiceId, ClusterId};

use crate::error::{StartError, refused};
use crate::layout::ClusterLayout;
use crate::manifest::{DISKS_MAX, disks_default};
use crate::named::{NamedDisk, NamedDiskState};
use crate::plan::absolute;
use crate::survey::{resolve, survey};
use crate::{copies, grown};

/// Writes `cluster.toml` and then `FORMAT` for a single-host cluster whose stores and secret are in `data`.
/// The next start serves `disks`, which may be anywhere. If `disks` is empty, the start creates the default
/// folders. This call is idempotent, and takes no lock.
///
/// # Errors
/// Fails if one of `disks` is not a disk, if there are too many, or if `data` cannot be written.
pub fn write_restored(data: &Path, cluster: ClusterId, disks: &[PathBuf]) -> Result<(), StartError> {
    write(ClusterLayout::new(&absolute(data), 1), cluster, disks)
}

/// Like `write_restored`, but for a cluster that only reads `disks`.
///
/// # Errors
/// See [`write_restored`].
pub fn write_read_only(data: &Path, cluster: ClusterId, disks: &[PathBuf]) -> Result<(), StartError> {
    let mut layout = ClusterLayout::new(&absolute(data), 1);
    layout.is_read_only = true;
    write(layout, cluster, disks)
}

fn write(mut layout: ClusterLayout, cluster: ClusterId, disks: &[PathBuf]) -> Result<(), StartError> {
    let data = layout.data.clone();
    layout.is_restored = true;
    let folders = (0..DISKS_MAX).map(|n| resolve(&layout.place(n)).1).collect::<Vec<_>>();
    let mut others = Vec::new();
    for site in survey(&disks.iter().map(|disk| absolute(disk)).collect::<Vec<_>>()) {
        let disk = site.disk().ok_or_else(|| refused(&site.path, "it is not an EggsFS disk"))?;
        // A disk in a default folder keeps its number. The next start treats each gap in the numbering as a
        // lost disk.
        match folders.iter().position(|folder| *folder == site.real) {
            Some(n) => layout.disks = layout.disks.max(n + 1),
            None => {
                let number = (0..DISKS_MAX).find(|&n| layout.domain(n) == disk.domain);
                others.push((number, NamedDisk::found(&site, disk, NamedDiskState::Present)));
            }
        }
    }
    add_named(&mut layout, others);
    if layout.disks > DISKS_MAX {
        return Err(refused(&data, format!("a single-process cluster can have at most {DISKS_MAX} disks")));
    }
    let mut free = BTreeSet::new();
    if disks.is_empty() {
        layout.disks = disks_default(1);
        free.extend(0..layout.disks);
    }
    let io_error = |error| StartError::Io { path: data.clone(), error };
    copies::remove(&data).map_err(io_error)?;
    grown::remove(&data).map_err(io_error)?;
    layout.manifest(free).write(&data).map_err(io_error)?;
    layout.leave_notes();
    Ok(eggs_daemon::directory::label(&data, "embedded", cluster)?)
}

/// Gives each disk the number with which it was formatted, if it has one and that number is unused. Otherwise
/// a surviving disk would get the name of a dead disk that the cluster still lists.
fn add_named(layout: &mut ClusterLayout, mut disks: Vec<(Option<usize>, NamedDisk)>) {
    disks.sort_by_key(|(number, _)| *number);
    let mut unnumbered = Vec::new();
    for (number, named) in disks {
        let Some(number) = number.filter(|&number| number >= layout.disks) else {
            unnumbered.push(named);
            continue;
        };
        // Fill gaps in the numbering with retired entries, because a disk number without a manifest row would
        // mean a default folder.
        for gap in layout.disks..number {
            let retired = NamedDisk {
                path: layout.place(gap),
                id: BlockServiceId(0),
                state: NamedDiskState::Retired,
                ..named.clone()
            };
            layout.named.insert(gap, retired);
        }
        layout.named.insert(number, named);
        layout.disks = number + 1;
    }
    for named in unnumbered {
        layout.named.insert(layout.disks, named);
        layout.disks += 1;
    }
}
