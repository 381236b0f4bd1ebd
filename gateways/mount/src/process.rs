//! The life cycle of a mount, from mounting to exit.

pub(crate) mod guard;
pub(crate) mod health;
mod heartbeat;
pub(crate) mod held;
pub(crate) mod manager;
pub(crate) mod mountpoint;
pub(crate) mod pending;
pub(crate) mod record;
pub(crate) mod remount;
pub(crate) mod supervisor;
pub(crate) mod umount;
pub(crate) mod user;

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use eggs_client::internal::{Internal, JournalOptions};
use eggs_client::{Client, ClientError};
use eggs_mount_core::{Names, Settings, View};
use eggs_mount_point::unmount;
use eggs_proto::InodeId;
use eggs_proto::lease::HOLDER_BYTES_MAX;
use futures_util::future::LocalBoxFuture;
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::{MountedCluster, found, is_out_of_reach};
use crate::dispatch::RunningMount;
use crate::dispatch::deadlines::{enforce_deadlines, report_alive};
use crate::dispatch::exported::NfsExport;
use crate::handle_locations::HandleLocationStore;
use crate::kernel::{FuseConnection, RequestReaderGate, Session, SyncListener};
use crate::options::{MoreOptions, Options};
use crate::process::heartbeat::{first_report, heartbeat};
use crate::process::mountpoint::{is_left_behind, prepare_stage};
use crate::process::pending::PendingMount;
use crate::process::record::{STORED, STORING};
use crate::write::WritableFiles;
use crate::write::shared::{SharedWriteState, while_rising};
use crate::write::staging::blocking;
use crate::write::staging::disk::is_disk_error;

/// Maximum number of lost files named in an error message. The log has all of them.
const LOST_FILES_LISTED_MAX: usize = 5;
/// Maximum number of characters in a lease holder's name, chosen so that the name fits even with four-byte
/// characters.
const HOLDER_CHARS_MAX: usize = HOLDER_BYTES_MAX / 4;
/// How often a mount that is shutting down checks whether files are still open or not yet stored.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a process that hands over its mount waits for a moment without open files, and then again for its
/// threads to stop.
const HANDOVER_STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why mounting failed, or why the mount ended with an error.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The cluster does not answer, or has no such directory.
    #[error("{0}")]
    Cluster(#[from] ClientError),
    /// The kernel refused the mount.
    #[error("{0}")]
    Kernel(io::Error),
    /// The staging directory cannot be used.
    #[error("{0}")]
    Stage(io::Error),
    /// The kernel has aborted the connection, and still shows a mount that does not respond. The mount's
    /// supervisor should mount again.
    #[error("the kernel has aborted the connection")]
    CutOff,
    /// The mount has ended, and some written data could not be stored. Contains the names of the affected
    /// files.
    #[error("not stored: {0}")]
    Lost(String),
}

/// Like [`serve_at`], at a mountpoint that was [prepared](crate::prepare), and without a
/// [`ServiceManager`](crate::ServiceManager).
///
/// # Errors
/// See [`ServeError`].
pub fn serve<'a>(
    client: Client,
    mountpoint: &'a Path,
    options: &'a Options,
    stop: &'a CancellationToken,
    ready: &'a dyn Fn(),
) -> LocalBoxFuture<'a, Result<(), ServeError>> {
    let pending = PendingMount::unchecked(mountpoint, manager::ServiceManager::none());
    serve_at(client, pending, (options, MoreOptions::default()), stop, ready)
}

/// Mounts a directory of a cluster, or takes over its mount from an earlier process, and serves it until the
/// mount and all its copies are unmounted. When `stop` is cancelled, the mount is detached, and programs that
/// use it may continue for another `options.grace`. Under [`keep_mounted`](crate::keep_mounted), the mount
/// stays for the next process instead. `ready` is called once the directory is mounted.
///
/// # Errors
/// See [`ServeError`]. After `ready` was called, only its last two variants can occur.
pub fn serve_at<'a>(
    client: Client,
    pending: PendingMount,
    (options, more): (&'a Options, MoreOptions),
    stop: &'a CancellationToken,
    ready: &'a dyn Fn(),
) -> LocalBoxFuture<'a, Result<(), ServeError>> {
    Box::pin(async move {
        let mountpoint = &pending.mountpoint().to_owned();
        let manager = Arc::clone(&pending.manager);
        let keeps_mounted = manager.keeps_mounted;
        let health = pending.health();
        Internal(&client).make_calls_on(calls_threads().map_err(ServeError::Kernel)?);
        let mount = Arc::new(find(client, &pending, options, more).await?);
        let beginning = Arc::clone(&mount);
        let said = options.clone();
        let session = blocking(move || pending.begin(&beginning, &said)).await.map_err(ServeError::Kernel)?;
        let Some(session) = session else { return Ok(()) };
        let connection = Arc::clone(&session.connection);
        mount.notices.begin(&session);
        let sync_listener = listen_for_sync(&mount, &connection).await;
        let watching = AbortOnDropHandle::new(tokio::spawn(enforce_deadlines(Arc::downgrade(&mount))));
        let reporting = report_alive(Arc::clone(&mount), Arc::clone(&connection), manager);
        let _reporting = AbortOnDropHandle::new(tokio::spawn(reporting));
        let first = first_report(&mount, mountpoint, options);
        let unmounted = CancellationToken::new();
        mount.spawn(heartbeat(Arc::clone(&mount), first, unmounted.clone()));
        let answering = answer_umount(&mount, &connection, options.grace);
        health.begin(&mount, &connection);
        ready();
        tokio::select! {
            () = session.ended.cancelled() => {}
            () = stop.cancelled() => {}
            () = answering => {}
        }
        match (session.ended.is_cancelled(), keeps_mounted) {
            (true, _) => {}
            (false, true) => leave(&mount, mountpoint, &session, options.grace).await,
            (false, false) => detach(&mount, mountpoint, &session, options.grace).await,
        }
        // Stop the deadline task first, because it also records the mount's state.
        watching.abort();
        let _ = watching.await;
        unmounted.cancel();
        mount.note_state(STORING);
        let lost = end(&mount, options.grace).await;
        let ended = if lost.is_empty() { Ok(()) } else { Err(ServeError::Lost(named(&lost))) };
        mount.note_state(&ended.as_ref().err().map_or_else(|| STORED.to_owned(), ToString::to_string));
        let _ = tokio::task::spawn_blocking(|| drop(sync_listener)).await;
        let has_ended = session.ended.is_cancelled();
        let place = mountpoint.to_owned();
        if let Err(error) = blocking(move || session.join()).await {
            tracing::warn!(%error, "the connection with the kernel ended with an error");
        }
        let is_cut_off =
            move || has_ended && connection.is_at(&place) && is_left_behind(&place).unwrap_or(false);
        if blocking(move || Ok(is_cut_off())).await.unwrap_or(false) {
            Err(ServeError::CutOff)
        } else {
            ended
        }
    })
}

/// Makes sync(2) wait for a writable mount, if the kernel needs help with that and allows it.
async fn listen_for_sync(mount: &Arc<RunningMount>, connection: &FuseConnection) -> Option<SyncListener> {
    if mount.names().is_read_only() || !connection.offer.syncs_only_block_devices() {
        return None;
    }
    let mount = Arc::clone(mount);
    let started = blocking(move || SyncListener::start(mount)).await;
    started.inspect_err(|error| tracing::debug!(%error, "plain `sync` will not wait for this mount")).ok()
}

/// Answers each `eggsctl umount` that has left copies of the mount behind, so that this process keeps
/// running. The answer is sent once the files that programs have closed are stored. Never returns.
fn answer_umount(
    mount: &RunningMount,
    connection: &FuseConnection,
    grace: Duration,
) -> impl Future<Output = ()> {
    let listener = mount.record.get().and_then(|record| record.listen().ok());
    async move {
        while let Some(listener) = &listener
            && let Ok((mut asker, _)) = listener.accept().await
        {
            // If the connection is gone, the process exits, and its status file reports the outcome instead.
            if connection.is_alive() {
                let late = store_closed(mount, connection, grace).await;
                let answer = if late.is_empty() {
                    STORED.to_owned()
                } else {
                    ServeError::Lost(named(&late)).to_string()
                };
                let _ = asker.write_all(answer.as_bytes()).await;
            }
        }
        std::future::pending::<()>().await;
    }
}

/// Waits until the files that no program has open for writing any more are stored, as long as they make
/// progress. Returns the paths that are not stored.
async fn store_closed(mount: &RunningMount, connection: &FuseConnection, grace: Duration) -> Vec<String> {
    let shared = &mount.writable.shared;
    shared.note_losses();
    let lost_before = shared.lost().len();
    // The kernel reports the last close of a file asynchronously.
    let _ = tokio::time::timeout(POLL_INTERVAL * 5, until(|| !connection.has_unread())).await;
    tokio::time::sleep(POLL_INTERVAL).await;
    let closed = || {
        let written = mount.writable.nodes();
        mount.names().being_stored(written)
    };
    let waited_for = closed();
    let left = || closed().into_iter().filter(|node| waited_for.contains(node));
    while_rising(&shared.moved, grace, until(|| left().next().is_none())).await;
    // Changes that are still queued after an error are reported below.
    let _ = mount.cluster.client.sync().await;
    let lost = shared.lost().into_iter().skip(lost_before).map(|file| mount.names().path_at(&file));
    left()
        .map(|node| mount.path(node))
        .chain(lost)
        .chain(mount.unstored())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// Returns the runtimes for metadata connections. Their threads last as long as the process, because clones
/// of the client may outlive the mount.
fn calls_threads() -> io::Result<Vec<Handle>> {
    const THREADS_MAX: usize = 8;
    static STARTED: OnceLock<Vec<Handle>> = OnceLock::new();
    if let Some(handles) = STARTED.get() {
        return Ok(handles.clone());
    }
    let count = (Handle::current().metrics().num_workers() / 2).clamp(1, THREADS_MAX);
    let handles = (0..count).map(|_| calls_thread()).collect::<io::Result<_>>()?;
    Ok(STARTED.get_or_init(|| handles).clone())
}

fn calls_thread() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("eggs-calls".to_owned())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

async fn until(is_true: impl Fn() -> bool) {
    while !is_true() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn named(files: &[String]) -> String {
    let first = files[..files.len().min(LOST_FILES_LISTED_MAX)].join(", ");
    match files.len().saturating_sub(LOST_FILES_LISTED_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Finds the directory to mount, and builds the mount's state. After a restart the directory may be missing,
/// in which case the process still takes over the mount.
async fn find(
    client: Client,
    pending: &PendingMount,
    options: &Options,
    more: MoreOptions,
) -> Result<RunningMount, ServeError> {
    let view = if options.at.is_unset() { View::Now } else { View::At(options.at) };
    let tree = client.at(options.at);
    let can_lack_root = view == View::Now && pending.is_awaited(client.cluster_id(), options, more);
    let cluster = MountedCluster {
        client: client.clone(),
        root: options.path.clone(),
        shown: Default::default(),
        moved_to: Default::default(),
        read_time: options.read_time,
        past: Default::default(),
    };
    let inode = match tree.directory(&options.path).await {
        Err(error) if can_lack_root && is_out_of_reach(&error) => {
            find_moved(&cluster, pending.mountpoint(), options).await
        }
        directory => Some(directory?.inode()),
    };
    if view == View::Now && inode.is_some() {
        cluster.shown.send_modify(|shown| shown.directory = inode);
    }
    let root = found(tree.stat_inode(inode.unwrap_or(InodeId::ROOT)).await?);
    let owner = more.personal_owner(options, &client);
    let settings = Settings {
        view,
        read_only: options.read_only,
        uid: options.uid.or(owner.map(|_| rustix::process::geteuid().as_raw())),
        gid: options.gid.or(owner.map(|_| rustix::process::getegid().as_raw())),
        owner,
        believed: options.believed,
    };
    let stage = if options.read_only || view != View::Now {
        None
    } else {
        Some(stage_directory(pending.mountpoint(), options).await.map_err(ServeError::Stage)?)
    };
    if let Some(stage) = stage.as_ref().filter(|_| !more.no_holds) {
        client
            .hold_directories(&options.host.chars().take(HOLDER_CHARS_MAX).collect::<String>(), more.durable);
        client.set_top_of_holds(inode.unwrap_or(InodeId::ROOT));
        let journal = JournalOptions {
            directory: stage.with_file_name("journal"),
            mountpoint: pending.mountpoint(),
            path: &options.path,
            read_timeout: options.grace / 4,
            wake: |wake| crate::eager::scope(wake),
        };
        Internal(&client).keep_journal(journal).await?;
    }
    if view == View::Now && !more.no_holds {
        client.share_directories(&options.host.chars().take(HOLDER_CHARS_MAX).collect::<String>());
    }
    let shared = SharedWriteState::new(client.clone(), cluster.shown.subscribe(), stage, options, more);
    let mut names = Names::new(settings, root, Duration::ZERO);
    names.scale_memory(eggs_daemon::memory::scaled);
    if shared.locks.is_on {
        names.keep_locks();
    }
    if inode.is_none() {
        names.begin_without_root();
    }
    names.skip_own_numbers(RandomState::new().hash_one(()) as u32);
    let export = more.nfs.then(|| export(&client, &mut names, pending.mountpoint(), options));
    let export = export.transpose().map_err(ServeError::Stage)?;
    Ok(RunningMount::new(cluster, names, WritableFiles::new(shared), options.grace, more, export))
}

fn export(
    client: &Client,
    names: &mut Names,
    mountpoint: &Path,
    options: &Options,
) -> io::Result<Arc<NfsExport>> {
    let cluster = client.cluster_id();
    names.export(u16::from_le_bytes([cluster.0[0], cluster.0[1]]));
    let directory = prepare_stage(&options.stage.directory.with_file_name("handles"), mountpoint)?;
    Ok(Arc::new(NfsExport::new(HandleLocationStore::open(&directory.join(cluster.to_string()))?)))
}

/// Returns the directory that this mount's previous process showed, if it was only moved.
async fn find_moved(cluster: &MountedCluster, mountpoint: &Path, options: &Options) -> Option<InodeId> {
    let former = heartbeat::reported_root(&cluster.client, mountpoint, options).await;
    cluster.shown.send_replace(former.unwrap_or_default());
    cluster.mounted().await.ok().map(|moved| moved.inode)
}

async fn stage_directory(mountpoint: &Path, options: &Options) -> io::Result<PathBuf> {
    let directory = options.stage.directory.clone();
    let place = mountpoint.to_owned();
    let prepared = blocking(move || prepare_stage(&directory, &place));
    match tokio::time::timeout(options.grace / 2, prepared).await.unwrap_or_else(|late| Err(late.into())) {
        Err(error) if is_disk_error(&error) => {
            tracing::warn!(%error, "the disk of --cache-dir is failing; mounting without it");
            std::path::absolute(&options.stage.directory)
        }
        prepared => prepared,
    }
}

/// Publishes what programs have written, as long as that makes progress. Returns the files that have lost
/// data.
async fn end(mount: &Arc<RunningMount>, grace: Duration) -> Vec<String> {
    let mut lost = Vec::new();
    if while_rising(&mount.writable.shared.moved, grace, mount.end()).await.is_none() {
        let paths = mount.writable.nodes().into_iter().map(|node| mount.path(node));
        // A file that no longer has a name is shown as `/`, and has nothing to store.
        lost = paths.filter(|path| path != "/").collect();
        tracing::warn!("exiting with unfinished calls to the cluster");
    }
    lost.extend(mount.writable.shared.lost().iter().map(|file| mount.names().path_at(file)));
    lost.extend(mount.unstored());
    lost.sort_unstable();
    lost.dedup();
    for path in &lost {
        tracing::error!(%path, "written data was not published and is lost");
    }
    lost
}

/// Detaches the mount so that no new program can enter it, and waits for the programs that use it. Copies of
/// the mount may stay mounted forever, so wait only for their open files.
async fn detach(mount: &RunningMount, mountpoint: &Path, session: &Session, grace: Duration) {
    let place = mountpoint.to_owned();
    let connection = Arc::clone(&session.connection);
    let is_used = blocking(move || match connection.is_at(&place).then(|| unmount(&place, false)) {
        Some(Err(_)) => unmount(&place, true).map(|()| true),
        _ => Ok(false),
    });
    let is_used = match is_used.await {
        Ok(is_used) => is_used,
        Err(error) => return tracing::error!(%error, mountpoint = %mountpoint.display(), "cannot unmount"),
    };
    let idle = until(|| !is_used && session.connection.is_alive() && mount.is_unused());
    if tokio::time::timeout(grace, session.ended.run_until_cancelled(idle)).await.is_ok() {
        return;
    }
    if mount.export.is_some() {
        // An NFS server never closes all its files. If this is a restart, it continues with the next process.
        mount.gate.close_when_unused();
        stop_answering(mount, mountpoint, session, grace).await;
    } else {
        tracing::warn!("the grace period has expired; disconnecting programs that still use the mount");
    }
}

/// Stops reading requests, and answers those that were read. The mount stays, and later requests wait for the
/// next process.
async fn leave(mount: &RunningMount, mountpoint: &Path, session: &Session, grace: Duration) {
    mount.gate.close_when_unused();
    let unused = until(|| mount.gate.is_closed() || mount.is_unused());
    if tokio::time::timeout(HANDOVER_STEP_TIMEOUT, unused).await.is_err() && mount.export.is_none() {
        tracing::warn!("programs still use the mount; their open files will fail");
    }
    stop_answering(mount, mountpoint, session, grace).await;
}

/// Closes the gate, and finishes the requests that were read.
async fn stop_answering(mount: &RunningMount, mountpoint: &Path, session: &Session, grace: Duration) {
    mount.gate.close();
    if session.connection.is_at(mountpoint) {
        RequestReaderGate::wake_readers(mountpoint);
        let _ = tokio::time::timeout(HANDOVER_STEP_TIMEOUT, until(|| mount.gate.has_stopped_all())).await;
    }
    while_rising(&mount.writable.shared.moved, grace, until(|| mount.waiting.len() == 0)).await;
    mount.sync_for_next_process().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_about_lost_files_lists_only_the_first_five() {
        let files: Vec<String> = (0..7).map(|n| format!("/{n}")).collect();
        assert_eq!(named(&files[..2]), "/0, /1");
        assert_eq!(named(&files), "/0, /1, /2, /3, /4 and 2 more");
    }
}
