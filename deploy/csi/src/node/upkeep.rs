//! The node plugin's background maintenance. It exchanges the mounts' FUSE connections with the mounter,
//! replaces dead bind mounts, and cleans up after interrupted calls or a reboot.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use eggs_daemon::CancellationToken;
use eggs_mount::Mounted;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use super::volume::{NodeVolume, blocking};
use super::{NodePlugin, binds};
use crate::mounter::HANDOVER_TIMEOUT;
use crate::mounter::link::VolumeMountStatus;

/// Interval between maintenance rounds. A new mounter waits at most this long to receive the FUSE
/// connections.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// When no mounter has responded for this long, programs' filesystem calls fail instead of waiting.
const ABSENCE_MAX: Duration = Duration::from_secs(600);

/// Runs background maintenance until `stop` is cancelled and all FUSE connections are held by a mounter that
/// is not exiting.
pub(super) async fn run(node: &NodePlugin, stop: &CancellationToken) {
    let mut repairs = JoinSet::new();
    let mut handed_at = Instant::now();
    let mut deadline = None;
    loop {
        if stop.is_cancelled() {
            deadline.get_or_insert_with(|| Instant::now() + HANDOVER_TIMEOUT);
        }
        while repairs.try_join_next().is_some() {}
        let only_here = round(node, &mut repairs).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the volumes of this node");
            Vec::new()
        });
        if only_here.is_empty() {
            handed_at = Instant::now();
        } else if handed_at.elapsed() >= ABSENCE_MAX {
            only_here.iter().for_each(|volume| volume.held.refuse_unread());
        }
        match deadline {
            Some(_) if only_here.is_empty() => return,
            Some(deadline) if Instant::now() >= deadline => {
                return tracing::error!(
                    "no mounter took over the connections, so pods will lose their mounts"
                );
            }
            Some(_) => tokio::time::sleep(ROUND_INTERVAL).await,
            None => drop(stop.run_until_cancelled(tokio::time::sleep(ROUND_INTERVAL)).await),
        }
    }
}

/// Runs one maintenance round. Returns the volumes whose FUSE connections would be lost if this process
/// exited.
async fn round(node: &NodePlugin, repairs: &mut JoinSet<()>) -> io::Result<Vec<Arc<NodeVolume>>> {
    let volumes = node.volumes()?;
    let table = if volumes.is_empty() { Vec::new() } else { Mounted::all()? };
    let mut only_here = Vec::new();
    for volume in volumes {
        let progress = volume.exchange().await;
        let is_served = matches!(progress, Ok(VolumeMountStatus::Serving));
        if matches!(progress, Ok(VolumeMountStatus::Leaving) | Err(_)) && volume.held.is_alive() {
            only_here.push(Arc::clone(&volume));
        }
        if needs_repair(&volume, &table, is_served) {
            // Repair in a separate task, because a repair may block and the exchanges with the mounter must
            // not.
            repairs.spawn(async move {
                if let Err(error) = repair(&volume).await {
                    tracing::warn!(
                        key = volume.folder.key,
                        error = error.message(),
                        "cannot repair a volume"
                    );
                }
            });
        }
    }
    Ok(only_here)
}

fn device_at<'a>(table: &'a [Mounted], place: &Path) -> Option<&'a str> {
    table.iter().rfind(|mounted| mounted.mountpoint == place).map(Mounted::device)
}

/// Returns whether a path does not exist. Use this only for paths without a mount.
fn is_missing(place: &Path) -> bool {
    place.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

fn needs_repair(volume: &NodeVolume, table: &[Mounted], is_served: bool) -> bool {
    let Ok(record) = volume.record() else { return false };
    let device = device_at(table, &volume.folder.mountpoint());
    record.is_none_or(|record| {
        let is_wrong = |target: &Path| device_at(table, target) != device;
        is_missing(&record.staging) || (is_served && record.targets.keys().any(|target| is_wrong(target)))
    })
}

/// Repairs a volume's mounts. Does nothing while a call is working on the volume.
async fn repair(volume: &NodeVolume) -> Result<(), Status> {
    let Ok(_turn) = volume.turn.try_lock() else { return Ok(()) };
    let Some(mut record) = volume.record()? else { return volume.dismantle().await };
    let is_served = matches!(volume.exchange().await, Ok(VolumeMountStatus::Serving));
    let table = blocking(Mounted::all).await?;
    let before = record.clone();
    record.targets.retain(|target, _| device_at(&table, target).is_some() || !is_missing(target));
    if record.targets.is_empty() && is_missing(&record.staging) {
        tracing::info!(volume = record.id, "the kubelet no longer tracks the volume; unmounting it");
        return volume.dismantle().await;
    }
    let mountpoint = volume.folder.mountpoint();
    let mount = table.iter().rfind(|mounted| mounted.mountpoint == mountpoint).filter(|_| is_served);
    let Some(mount) = mount else { return Ok(()) };
    let mut wrong = Vec::new();
    for (place, target) in &mut record.targets {
        let found = device_at(&table, place);
        if found != Some(mount.device()) {
            // The mount counts as lost only if a dead mount is still at the target. After a reboot nothing is
            // mounted there, so no container can be using a dead mount.
            target.was_lost = found.is_some();
            wrong.push((place.clone(), target.is_read_only));
        }
    }
    if record != before {
        volume.write(record).await?;
    }
    for (place, is_read_only) in wrong {
        tracing::warn!(volume = before.id, place = %place.display(), "remounting a target");
        let source = mount.clone();
        blocking(move || binds::bind(&source, &place, is_read_only)).await?;
    }
    Ok(())
}
