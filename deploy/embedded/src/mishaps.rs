//! Refuses startups that would harm data: a copy of a cluster that uses its original's disks, and metadata
//! that is older than its disks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use eggs_backup_core::place;
use eggs_blockd::offline::OfflineDisk;
use eggs_consensus::{Options, last_running, survivors};
use eggs_daemon::DataDirectory;
use eggs_proto::text::utc_minute;
use eggs_proto::{ClusterId, GroupId, Time, pb};
use eggs_rules::clock::STEP_MAX;
use futures_util::FutureExt as _;

use crate::error::{StartError, refused};
use crate::layout::ClusterLayout;
use crate::loss::word;
use crate::named::Given;
use crate::survey::{Site, SiteContents, for_each_path_concurrently, resolve};
use crate::{copies, grown, locate};

/// A log longer than this is read to check whether it is older than the backup only if its metadata store
/// clearly stopped before that backup. The janitor detects the other cases.
const QUICK_LOG_BYTES: u64 = 16 << 20;

/// Prevents a copy of a data directory from using the original directory's disks. For each such disk in
/// `sites`, `given` must contain a copy of that disk, and the slot of the original disk then counts as empty.
pub(crate) fn leave_original(
    data: &Path,
    cluster: ClusterId,
    sites: &mut [Site],
    given: &[Given],
) -> Result<(), StartError> {
    for Given { site, .. } in given {
        if let Some(original) = original_of(site, data, cluster) {
            return Err(shares_disk(data, &site.path, &original));
        }
    }
    for site in sites {
        let Some(original) = original_of(site, data, cluster) else { continue };
        if !given.iter().any(|copy| copy.site.id() == site.id()) {
            return Err(shares_disk(data, &site.path, &original));
        }
        site.found = SiteContents::Vacant;
    }
    Ok(())
}

/// Returns the other data directory of the same cluster that uses the disk at `site`, if there is one.
fn original_of(site: &Site, data: &Path, cluster: ClusterId) -> Option<PathBuf> {
    site.disk()?;
    let other = locate::data_of_disk(&site.real, cluster)?;
    let layout = ClusterLayout::remembered(&other, &copies::manifest(&other)?);
    let uses_it = (0..layout.disks).any(|n| resolve(&layout.place(n)).1 == site.real);
    (uses_it && !is_same_directory(&other, data)).then_some(other)
}

/// Returns whether two paths are the same directory, even if it is mounted in two places.
fn is_same_directory(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| rustix::fs::stat(path).ok().map(|found| (found.st_dev, found.st_ino));
    id(one) == id(other)
}

fn shares_disk(data: &Path, disk: &Path, original: &Path) -> StartError {
    let why = format!(
        "it is a copy of {0}, and would modify that cluster's disks, such as {1}. Copy all disks too, and specify each copy with --disk. If this directory replaces {0}, delete or rename the original",
        original.display(),
        disk.display()
    );
    refused(data, why)
}

/// Refuses metadata that is missing changes contained in the backup on its disks. New blocks would reuse the
/// IDs of that backup's blocks (BK-8).
pub(crate) fn refuse_older(layout: &ClusterLayout, cluster: ClusterId) -> Result<(), StartError> {
    let disks =
        (0..layout.disks).filter(|&n| !layout.is_retired(n)).map(|n| layout.place(n)).collect::<Vec<_>>();
    let read = |disk: &Path| place::newest(&OfflineDisk::borrow(disk).ok()?).now_or_never()?.ok()?;
    let manifests = for_each_path_concurrently(&disks, read).into_iter().flatten().flatten();
    let newest = manifests
        .filter(|manifest| manifest.cluster_id[..] == cluster.0[..])
        .max_by_key(|manifest| manifest.cut);
    // Skip the check if other hosts have joined the cluster, because they may have the changes that this host
    // lacks.
    let Some(newest) = newest.filter(|_| !grown::is_grown(&layout.data)) else { return Ok(()) };
    let hosts = (0..layout.hosts).map(|host| layout.folder(host)).collect::<Vec<_>>();
    if !lacks(&hosts, &newest, |store| may_be_older(store, Time(newest.cut))) {
        return Ok(());
    }
    let why = format!(
        "its metadata is older than its disks, whose backup from {} contains later changes. It was not started. If this is an old copy, start the newer directory. To discard those changes, move the `backup` directories off the disks. Otherwise, restore that backup: eggsctl restore {} --data {}",
        utc_minute(Time(newest.cut)),
        disks.iter().map(|disk| word(disk)).collect::<Vec<_>>().join(" "),
        word(&layout.data)
    );
    Err(refused(&layout.data, why))
}

/// Returns whether the stopped metadata stores of these hosts lack log entries that a backup of their cluster
/// contains. Returns false if a store cannot be read.
pub fn is_older_than(hosts: &[PathBuf], backup: &pb::BackupManifest) -> bool {
    lacks(hosts, backup, |_| true)
}

fn lacks(hosts: &[PathBuf], backup: &pb::BackupManifest, is_suspect: impl Fn(&Path) -> bool) -> bool {
    ["shard", "crossdir"].into_iter().any(|kind| {
        let stores = hosts.iter().map(|host| host.join(kind)).collect::<Vec<_>>();
        if !stores.iter().all(|store| is_suspect(store)) {
            return false;
        }
        let ends = log_ends(&stores, kind, backup).unwrap_or_default();
        let is_later = |stored: &pb::BackupGroup| {
            ends.get(&GroupId(stored.group as u16)).is_some_and(|&end| end < (stored.term, stored.index))
        };
        backup.groups.iter().any(is_later)
    })
}

fn may_be_older(store: &Path, cut: Time) -> bool {
    let files = store.join("log").read_dir().into_iter().flatten().flatten();
    let log_bytes: u64 = files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
    last_running(store)
        .is_none_or(|last| last < cut && (log_bytes <= QUICK_LOG_BYTES || cut.since(last) > STEP_MAX))
}

/// Returns the term and index of each replicated group's last log entry in any of these metadata stores.
fn log_ends(
    stores: &[PathBuf],
    name: &'static str,
    backup: &pb::BackupManifest,
) -> Option<BTreeMap<GroupId, (u64, u64)>> {
    let mut ends = BTreeMap::new();
    for directory in stores.iter().cloned() {
        let cluster = DataDirectory::peek(&directory, name).ok()??;
        if backup.cluster_id[..] != cluster.0[..] || !directory.join("log").is_dir() {
            return None;
        }
        let locked = DataDirectory::open(&directory, name).ok()?;
        let options =
            Options { name, directory, store: locked.store(), lease: false, snapshot_bytes_per_second: 0 };
        for group in survivors(&options, None).ok()? {
            let end: &mut (u64, u64) = ends.entry(group.group).or_default();
            *end = (group.term, group.index).max(*end);
        }
    }
    Some(ends)
}
