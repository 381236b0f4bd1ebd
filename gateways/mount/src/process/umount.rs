//! Unmounts from another process, and waits until the data that programs have written is stored.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use eggs_mount_point::{Mounted, full, unmount, users};

use super::POLL_INTERVAL;
use super::record::{Progress, Running};

/// Why [`umount`] has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UmountError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("no EggsFS directory is mounted there")]
    NotMounted,
    /// The mount is in use. Lists the programs that use the mount, as far as they are visible, in the format
    /// of [`users`].
    #[error("in use by {}", if .0.is_empty() { "other programs".to_owned() } else { .0.join(", ") })]
    Busy(Vec<String>),
    /// The mount is gone, but not all data was stored, for the given reason.
    #[error("unmounted, but {0}")]
    NotStored(String),
}

/// Unmounts and waits for the mount's process: up to `answer_within` for it to notice, and up to
/// `store_within` while it stores files. If `lazy` is set, unmounts even if the mount is in use, and does not
/// wait.
///
/// # Errors
/// See [`UmountError`].
pub async fn umount(
    path: &Path,
    lazy: bool,
    answer_within: Duration,
    store_within: Duration,
) -> Result<(), UmountError> {
    let mountpoint = full(path)?;
    let mounted = Mounted::at(&mountpoint)?.filter(Mounted::is_ours).ok_or(UmountError::NotMounted)?;
    let running = Running::all().into_iter().find(|running| running.serves(&mounted));
    match unmount(&mountpoint, lazy).map_err(|error| (error.kind(), error)) {
        // No program can use a mount whose process is dead, so detach it even though it is busy.
        Err((io::ErrorKind::ResourceBusy, _)) if running.is_none() && mounted.is_dead() == Some(true) => {
            unmount(&mountpoint, true)?;
        }
        Err((io::ErrorKind::ResourceBusy, _)) => return Err(UmountError::Busy(users(&mountpoint))),
        unmounted => unmounted.map_err(|(_, error)| error)?,
    }
    let Some(running) = running.filter(|_| !lazy) else { return Ok(()) };
    let late =
        |what: &str| Err(UmountError::NotStored(format!("process {} has not {what} yet", running.pid)));
    match tokio::time::timeout(store_within, running.store_closed()).await {
        Ok(Some(Progress::Lost(reason))) => return Err(UmountError::NotStored(reason)),
        Ok(Some(_)) => {
            tracing::info!(
                process = running.pid,
                "the process keeps running to serve bind mounts of this mount"
            );
            return Ok(());
        }
        Ok(None) => {}
        Err(_) => return late("stored everything"),
    }
    let started = Instant::now();
    loop {
        let patience = match running.progress()? {
            Progress::Stored => return Ok(()),
            Progress::Lost(reason) => return Err(UmountError::NotStored(reason)),
            // The process is hung, or it is version 0.2.0 and the mount also exists in another mount
            // namespace.
            Progress::Mounted => answer_within,
            Progress::Storing => store_within,
        };
        if started.elapsed() > patience {
            return late("exited");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
