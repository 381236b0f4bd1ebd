//! `eggs-csi mounter`: runs one mount process for each staged volume on this machine (ADR 0072).
//!
//! The mounter starts a mount only when the node plugin asks about the volume, because the plugin may still
//! hold the FUSE connection of a previous mounter. The mounter never unmounts. On SIGTERM its processes store
//! the data that programs have written, and later filesystem calls wait for the next mounter.

pub(crate) mod link;
mod volume;

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use eggs_daemon::CancellationToken;
use eggs_mount::HeldConnection;
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::link::{EXCHANGE_TIMEOUT, VolumeMountStatus};
use self::volume::MountedVolume;
use crate::node::state::{Folder, StateArgs, StateDir};

/// How long a mounter or node plugin that is shutting down waits for the other of the two to take over the
/// FUSE connections.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a mounter that is starting or stopping checks whether it can proceed.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    #[command(flatten)]
    state: StateArgs,
    /// The cache directory for all mounts, which also buffers written data
    #[arg(long, value_name = "DIR", default_value = "/var/cache/eggsfs")]
    cache_dir: PathBuf,
    /// The total cache size for all volumes [default: same as `eggsctl mount`]
    #[arg(long, value_name = "SIZE", value_parser = eggs_trees::sizes::typed)]
    cache_size: Option<u64>,
    /// The program used for mounting
    #[arg(long, value_name = "PROGRAM", default_value = "eggsctl")]
    eggsctl: PathBuf,
    /// A flag for every `eggsctl mount`, as in --mount-arg=--meta-ttl=5s. The mount options of a volume
    /// override it
    #[arg(long = "mount-arg", value_name = "FLAG", allow_hyphen_values = true)]
    mount_args: Vec<String>,
}

struct Mounter {
    args: Arc<Args>,
    state: StateDir,
    stop: CancellationToken,
    running: BTreeMap<String, RunningVolumeMount>,
}

struct RunningVolumeMount {
    volume: Arc<MountedVolume>,
    task: JoinHandle<()>,
    /// Whether a node plugin has received the mount's FUSE connection and knows that this mounter is exiting.
    is_handed_over: bool,
}

pub async fn run(args: Args, stop: CancellationToken) -> anyhow::Result<()> {
    let state = StateDir::open(&args.state)?;
    let Some(lock) = stop.run_until_cancelled(lock(&state)).await else { return Ok(()) };
    let _lock = lock.with_context(|| format!("cannot lock {}", state.lock().display()))?;
    let listener = crate::grpc::bind(&state.socket())?;
    tracing::info!("ready to mount");
    let mut mounter = Mounter { args: Arc::new(args), state, stop: stop.clone(), running: BTreeMap::new() };
    let mut deadline = None;
    while !deadline.is_some_and(|deadline| mounter.can_exit(deadline)) {
        tokio::select! {
            accepted = listener.accept() => {
                if let Err(error) = async { mounter.answer(&accepted?.0).await }.await {
                    tracing::warn!(%error, "cannot reply to the node plugin");
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
            () = stop.cancelled(), if deadline.is_none() => deadline = Some(Instant::now() + HANDOVER_TIMEOUT),
            () = tokio::time::sleep(CHECK_INTERVAL), if deadline.is_some() => {}
        }
    }
    if mounter.running.values().any(RunningVolumeMount::is_only_holder) {
        tracing::error!("no node plugin took over the connections, so pods will lose their mounts");
    }
    Ok(())
}

/// Acquires the mounter lock, waiting for the previous mounter to exit.
async fn lock(state: &StateDir) -> io::Result<File> {
    let file = File::create(state.lock())?;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(CHECK_INTERVAL).await,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

impl RunningVolumeMount {
    fn is_only_holder(&self) -> bool {
        !self.is_handed_over && self.volume.held.is_alive()
    }
}

impl Mounter {
    fn can_exit(&self, deadline: Instant) -> bool {
        let has_stored = self.running.values().all(|running| running.task.is_finished());
        has_stored
            && (Instant::now() >= deadline || !self.running.values().any(RunningVolumeMount::is_only_holder))
    }

    async fn answer(&mut self, stream: &UnixStream) -> io::Result<()> {
        let (key, descriptors) = tokio::time::timeout(EXCHANGE_TIMEOUT, link::receive(stream)).await??;
        let folder =
            self.state.of_key(&key).ok_or_else(|| io::Error::other("the request does not name a volume"))?;
        let progress = if self.stop.is_cancelled() {
            VolumeMountStatus::Leaving
        } else {
            self.follow(folder, descriptors)
        };
        let answer = serde_json::to_string(&progress)?;
        let Some(running) = self.running.get_mut(&key) else {
            return link::send(stream, &answer, &HeldConnection::default());
        };
        link::send(stream, &answer, &running.volume.held)?;
        running.is_handed_over = progress == VolumeMountStatus::Leaving;
        Ok(())
    }

    /// Starts or stops the mount of a volume, as its record demands.
    fn follow(&mut self, folder: Folder, descriptors: Vec<OwnedFd>) -> VolumeMountStatus {
        // Keep tasks that finished because the mounter is stopping, since they still hold a FUSE connection.
        self.running.retain(|_, running| !running.task.is_finished() || self.stop.is_cancelled());
        // An unreadable record must not cause the mount to be removed.
        let is_staged = !matches!(folder.read(), Ok(None));
        let Some(RunningVolumeMount { volume, .. }) = self.running.get(&folder.key) else {
            if !is_staged {
                return VolumeMountStatus::Gone;
            }
            self.start(folder, descriptors);
            return VolumeMountStatus::Starting(String::new());
        };
        if !is_staged {
            volume.stop.cancel();
        }
        if volume.stop.is_cancelled() {
            VolumeMountStatus::Storing
        } else if volume.held.is_served() {
            volume.reason.lock().clear();
            VolumeMountStatus::Serving
        } else {
            VolumeMountStatus::Starting(volume.reason.lock().clone())
        }
    }

    fn start(&mut self, folder: Folder, descriptors: Vec<OwnedFd>) {
        let key = folder.key.clone();
        let held = HeldConnection::default();
        held.adopt(descriptors, &folder.mountpoint());
        let volume =
            Arc::new(MountedVolume { folder, held, stop: self.stop.child_token(), reason: Arc::default() });
        let task = tokio::spawn(Arc::clone(&volume).run(Arc::clone(&self.args)));
        self.running.insert(key, RunningVolumeMount { volume, task, is_handed_over: false });
    }
}
