//! Reports the mount to the registry, which lists the mounts of all hosts.
//!
//! Requests of programs never wait for a report. A registry of an earlier version refuses the reports, and
//! one that is offline learns of the mount when it is back.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use eggs_client::internal::Internal;
use eggs_client::{Client, MountReport, MountRoot, MountWarnings, Program};
use eggs_proto::limits::MOUNT_HEARTBEAT;
use eggs_proto::names::mount_text;
use tokio_util::sync::CancellationToken;

use crate::dispatch::RunningMount;
use crate::options::Options;

/// Returns the report for a mount that has just started.
pub(crate) fn first_report(mount: &RunningMount, mountpoint: &Path, options: &Options) -> MountReport {
    MountReport {
        started_at: mount.cluster.client.now(),
        host: options.host.clone(),
        mountpoint: mount_text(mountpoint.as_os_str().as_bytes()),
        source: mount_text(options.source.as_bytes()),
        read_only: options.read_only,
        process: std::process::id(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..MountReport::default()
    }
}

/// Returns the mounted directory that was last reported to the registry for this mountpoint, if the registry
/// has such a report.
pub(crate) async fn reported_root(
    client: &Client,
    mountpoint: &Path,
    options: &Options,
) -> Option<MountRoot> {
    let (known, warnings) = client.mounts_with_warnings().await.ok()?;
    let mountpoint = mount_text(mountpoint.as_os_str().as_bytes());
    let source = mount_text(options.source.as_bytes());
    let is_ours = |report: &MountReport| {
        report.host == options.host && report.mountpoint == mountpoint && report.source == source
    };
    known
        .mounts
        .iter()
        .zip(warnings)
        .find_map(|(mount, warnings)| is_ours(&mount.report).then_some(warnings.root))
}

/// Reports the mount at intervals until it is `unmounted`, and then that it has ended.
pub(crate) async fn heartbeat(mount: Arc<RunningMount>, first: MountReport, unmounted: CancellationToken) {
    mount.cluster.client.report_activity(&first.host, Program::Mount(first.mountpoint.clone()));
    tokio::select! {
        () = at_intervals(&mount, &first) => {}
        () = record_warnings(&mount) => {}
        () = record_login(&mount) => {}
        () = watch_root(&mount) => {}
        () = unmounted.cancelled() => {}
    }
    if let Err(error) = mount.cluster.client.report_mount_with(first, MountWarnings::default(), true).await {
        tracing::debug!(%error, "cannot report the unmount to the registry");
    }
}

/// Keeps the mounted directory in the reports to the registry up to date while no program uses the mount.
/// Never returns.
async fn watch_root(mount: &RunningMount) {
    loop {
        tokio::time::sleep(MOUNT_HEARTBEAT).await;
        if let Err(error) = mount.cluster.notice_removal().await {
            tracing::debug!(%error, "cannot find the mounted directory");
        }
    }
}

/// Copies the mount's warnings to its status file, where they can be read without the registry. Never
/// returns.
async fn record_warnings(mount: &RunningMount) {
    let mut changes = mount.writable.shared.warnings.subscribe();
    changes.mark_changed();
    while let Some(record) = mount.record.get()
        && changes.changed().await.is_ok()
    {
        let warnings = changes.borrow_and_update().clone();
        if let Err(error) = record.warn(&warnings) {
            tracing::debug!(%error, "cannot write the warnings of the mount");
        }
    }
    std::future::pending::<()>().await;
}

/// Records in the mount's status file whether the cluster rejects its login. Never returns. If the mount is
/// idle, its reports to the registry still test the login.
async fn record_login(mount: &RunningMount) {
    if let Some((record, mut changes)) =
        mount.record.get().zip(Internal(&mount.cluster.client).login_rejection())
    {
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            let rejection = changes.borrow_and_update().clone();
            if let Err(error) = record.note_login(mount.cluster.client.cluster_id(), rejection.as_deref()) {
                tracing::debug!(%error, "cannot record the state of the login");
            }
        }
    }
    std::future::pending::<()>().await;
}

async fn at_intervals(mount: &RunningMount, first: &MountReport) {
    let mut is_listed = true;
    let mut changes = mount.writable.shared.warnings.subscribe();
    let mut roots = mount.cluster.shown.subscribe();
    loop {
        let mut warnings = changes.borrow_and_update().clone();
        warnings.root = *roots.borrow_and_update();
        let (errors, last_error) = mount.error_log.so_far();
        let report = MountReport {
            waiting: mount.waiting.len() as u64,
            errors,
            last_error: mount_text(last_error.unwrap_or_default().as_bytes()),
            ..first.clone()
        };
        let reported = mount.cluster.client.report_mount_with(report, warnings, false).await;
        if let (true, Err(error)) = (is_listed, &reported) {
            tracing::info!(%error, "cannot report this mount to the registry");
        }
        is_listed = reported.is_ok();
        tokio::select! {
            () = tokio::time::sleep(MOUNT_HEARTBEAT) => {}
            Ok(()) = changes.changed() => {}
            Ok(()) = roots.changed() => {}
        }
    }
}
