//! Makes a directory into which a cluster was restored one that `eggsctl up` runs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use eggs_proto::ClusterId;

use crate::copies;
use crate::error::{StartError, refused};
use crate::layout::Layout;
use crate::manifest::{DISKS_MAX, disks_default};
use crate::named::{Named, State};
use crate::plan::absolute;
use crate::survey::{resolve, survey};

/// Writes `cluster.toml` and, last, `FORMAT` for a cluster of one host whose stores and secret are in `data`. A start then serves
/// `disks`, which may be anywhere. Without disks, the start makes the default folders. This call can be repeated, and takes no lock.
///
/// # Errors
/// If one of `disks` is no disk, if they are too many, or if `data` cannot be written.
pub fn write_restored(data: &Path, cluster: ClusterId, disks: &[PathBuf]) -> Result<(), StartError> {
    let data = absolute(data);
    let mut layout = Layout::new(&data, 1);
    layout.is_restored = true;
    let folders = Vec::from_iter((0..DISKS_MAX).map(|n| resolve(&layout.place(n)).1));
    let mut others = Vec::new();
    for site in survey(&Vec::from_iter(disks.iter().map(|disk| absolute(disk)))) {
        let disk = site.disk().ok_or_else(|| refused(&site.path, "it is not a disk of EggsFS"))?;
        // A default folder keeps its number, and the next start finds the gaps as it finds any lost disk.
        match folders.iter().position(|folder| *folder == site.real) {
            Some(n) => layout.disks = layout.disks.max(n + 1),
            None => others.push(Named::found(&site, disk, State::Present)),
        }
    }
    for named in others {
        layout.named.insert(layout.disks, named);
        layout.disks += 1;
    }
    if layout.disks > DISKS_MAX {
        return Err(refused(&data, format!("a cluster in one process has at most {DISKS_MAX} disks")));
    }
    let mut free = BTreeSet::new();
    if disks.is_empty() {
        layout.disks = disks_default(1);
        free.extend(0..layout.disks);
    }
    let io_error = |error| StartError::Io { path: data.clone(), error };
    copies::remove(&data).map_err(io_error)?;
    layout.manifest(free).write(&data).map_err(io_error)?;
    layout.leave_notes();
    Ok(eggs_daemon::directory::label(&data, "embedded", cluster)?)
}
