//! Opens all disks of a process concurrently, so that a slow disk does not delay the others (BL-9).

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use eggs_blockd_core::{DiskOwner, Identity};
use eggs_daemon::descriptors;
use eggs_proto::{ClusterId, pb};

use crate::disk::{Disk, DiskConfig, Ids};
use crate::limits::{CHECK_MAX, OPEN_MAX, blocks_max, open_segments_max};
use crate::store::{OpenError, OpenProblem, check_owner, owned_identity};

/// The identity and owner found at each path, or `None` where there is no disk or the disk is unresponsive.
type Identities = Vec<Option<(Identity, DiskOwner)>>;

/// The action to take if all formatted disks belong to other clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ForeignDiskAction {
    Refuse,
    /// Do not open or format any disk until this cluster has reported whether it was restored from the disks'
    /// cluster.
    Wait,
}

/// Whether the disks were opened, or wait for [`take_over_and_open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenOutcome {
    Now,
    Later,
}

/// Returns the cluster that the formatted disks belong to, or `None` if no disk is formatted or they belong
/// to several clusters. Changes nothing.
pub fn known_cluster(disks: &[DiskConfig]) -> Option<ClusterId> {
    let identities = identities(&paths(disks));
    let mut known = identities.iter().flatten().map(|(_, owner)| owner.cluster);
    let first = known.next()?;
    known.all(|other| other == first).then_some(first)
}

/// Fails if there are disks of another cluster and none of this cluster. In that case the process was pointed
/// at the wrong cluster, and no disk should be formatted for it. Changes nothing.
///
/// # Errors
/// The error for the first disk of another cluster.
pub fn refuse_other_cluster(disks: &[DiskConfig], ours: ClusterId) -> Result<(), OpenError> {
    let paths = paths(disks);
    refuse_foreign(&paths, &identities(&paths), ours)
}

fn refuse_foreign(paths: &[Arc<Path>], identities: &Identities, ours: ClusterId) -> Result<(), OpenError> {
    if identities.iter().flatten().any(|(_, owner)| owner.cluster == ours) {
        return Ok(());
    }
    for (path, found) in paths.iter().zip(identities) {
        if let Some((_, owner)) = found {
            check_owner(*owner, ours).map_err(|problem| OpenError { path: path.to_path_buf(), problem })?;
        }
    }
    Ok(())
}

fn refuse_same_paths(disks: &[DiskConfig]) -> Result<(), OpenError> {
    let mut paths: Vec<PathBuf> = Vec::with_capacity(disks.len());
    for disk in disks {
        let path = std::fs::canonicalize(&disk.path).or_else(|_| std::path::absolute(&disk.path));
        let path = path.unwrap_or_else(|_| disk.path.clone());
        if paths.contains(&path) {
            let problem = OpenProblem::Mismatch("it is given twice".to_owned());
            return Err(OpenError { path: disk.path.clone(), problem });
        }
        paths.push(path);
    }
    Ok(())
}

/// Creates the disks of a process without opening them.
///
/// # Errors
/// Fails if a path is given twice.
pub(crate) fn prepare(disks: Vec<DiskConfig>, cluster: ClusterId) -> Result<Vec<Arc<Disk>>, OpenError> {
    refuse_same_paths(&disks)?;
    let ids = Ids::default();
    let open_segments = open_segments_max(disks.len(), descriptors::limit());
    let blocks = blocks_max(None, disks.len());
    let disk = |mut disk: DiskConfig| {
        disk.options.blocks_max.get_or_insert(blocks);
        disk.options.open_segments_max.get_or_insert(open_segments);
        disk.path = std::path::absolute(&disk.path).unwrap_or(disk.path);
        Arc::new(Disk::new(disk, cluster, Arc::clone(&ids)))
    };
    Ok(disks.into_iter().map(disk).collect())
}

/// Opens the disks, and formats new ones where the settings allow it. Slow disks are served later, once they
/// are open.
///
/// # Errors
/// Fails if no disk can be served and at least one disk needs an administrator.
pub(crate) fn open_all(
    disks: &[Arc<Disk>],
    cluster: ClusterId,
    foreign: ForeignDiskAction,
) -> Result<OpenOutcome, OpenError> {
    let paths = paths(disks.iter().map(|disk| disk.config()));
    let identities = identities(&paths);
    let is_borrowing = disks.iter().any(|disk| disk.config().options.is_borrowed);
    if !is_borrowing && let Err(error) = refuse_foreign(&paths, &identities, cluster) {
        // Disks that this cluster formatted are not worth waiting for, because a cluster never gets back a
        // disk that a restored cluster has taken from it.
        let may_be_restored = identities.iter().flatten().any(|(identity, _)| identity.cluster != cluster);
        return if foreign == ForeignDiskAction::Wait && may_be_restored {
            Ok(OpenOutcome::Later)
        } else {
            Err(error)
        };
    }
    // If two disks are copies of each other, serve the first one in the settings, regardless of which opens
    // sooner.
    for (disk, found) in disks.iter().zip(&identities) {
        if let Some((identity, _)) = found.as_ref().filter(|(_, owner)| owner.cluster == cluster) {
            // Ignore a failure to register the disk's id here, because opening the disk reports the reason.
            let _ = disk.claim(identity);
        }
    }
    let max = disks.iter().filter_map(|disk| disk.config().options.open_max).min().unwrap_or(OPEN_MAX);
    let mut refusal = None;
    for (disk, opened) in disks.iter().zip(run_concurrently(disks, max, Disk::open)) {
        match opened {
            Some(error) => {
                refusal = refusal.or(error.filter(|error| !disk.is_waited_for(&error.problem)));
            }
            None => {
                tracing::warn!(path = %disk.path().display(), "disk is slow to open: it will be served later than the others");
            }
        }
    }
    match refusal {
        Some(error) if disks.iter().all(|disk| disk.is_missing() && !disk.is_looked_at()) => Err(error),
        _ => Ok(OpenOutcome::Now),
    }
}

/// Takes over the disks that `map` allows the cluster to take over, and then opens all disks.
///
/// # Errors
/// Same as [`open_all`].
pub(crate) fn take_over_and_open(
    disks: &[Arc<Disk>],
    cluster: ClusterId,
    map: pb::ClusterMapReply,
) -> Result<(), OpenError> {
    let map = Arc::new(map);
    run_concurrently(disks, OPEN_MAX, move |disk: &Disk| disk.take_over(&map));
    let not_taken_over = |disk: &Arc<Disk>| {
        let problem = OpenProblem::Mismatch(format!("it cannot be taken over: {}", disk.not_taken_over()?));
        Some(OpenError { path: disk.path().to_owned(), problem })
    };
    match open_all(disks, cluster, ForeignDiskAction::Refuse) {
        Ok(_) => Ok(()),
        Err(error) => Err(disks.iter().find_map(not_taken_over).unwrap_or(error)),
    }
}

fn paths<'a>(disks: impl IntoIterator<Item = &'a DiskConfig>) -> Vec<Arc<Path>> {
    disks.into_iter().map(|disk| Arc::from(disk.path.as_path())).collect()
}

fn identities(paths: &[Arc<Path>]) -> Identities {
    run_concurrently(paths, CHECK_MAX, owned_identity).into_iter().map(Option::flatten).collect()
}

/// Runs `work` on all disks concurrently. Work that takes longer than `max` continues in the background, and
/// its result is returned as `None`.
fn run_concurrently<D, T>(
    disks: &[Arc<D>],
    max: Duration,
    work: impl Fn(&D) -> T + Clone + Send + 'static,
) -> Vec<Option<T>>
where
    D: Send + Sync + ?Sized + 'static,
    T: Send + 'static,
{
    let deadline = Instant::now() + max;
    let begin = |disk: &Arc<D>| {
        let (sender, receiver) = mpsc::channel();
        let thread_disk = Arc::clone(disk);
        let thread_sender = sender.clone();
        let in_thread = work.clone();
        let begun = std::thread::Builder::new().name("open-disk".to_owned()).spawn(move || {
            // Ignore a failed send, because the receiver is dropped after the deadline.
            let _ = thread_sender.send(in_thread(&thread_disk));
        });
        if begun.is_err() {
            let _ = sender.send(work(disk));
        }
        receiver
    };
    let begun: Vec<_> = disks.iter().map(begin).collect();
    let left = || deadline.saturating_duration_since(Instant::now());
    begun.into_iter().map(|receiver| receiver.recv_timeout(left()).ok()).collect()
}
