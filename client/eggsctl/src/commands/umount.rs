//! `umount`: ends mounts.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use eggs_mount::{Mounted, Progress, Running};

use crate::context::Context;
use crate::failure::{Failure, Operands, Outcome, posix_words};

const LOOKED_EVERY: Duration = Duration::from_millis(20);

/// End mounts of `eggsctl mount`
///
/// Returns when all that programs have written is stored, and fails if something could not be. fusermount3 -u does not wait for that, and
/// umount(8) only where it finds this program as /sbin/umount.fuse.eggsfs. Bind mounts, and copies of the mount in other mount namespaces,
/// go on working until they are unmounted, too.
#[derive(Debug, Args)]
pub struct Umount {
    /// Also if programs use it. They may continue for a while, and other programs no longer find the mount
    #[arg(short, long)]
    lazy: bool,
    /// Where something is mounted
    #[arg(value_name = "MOUNTPOINT", required = true)]
    mountpoints: Vec<PathBuf>,
}

impl Umount {
    pub async fn run(self, context: &Context) -> Outcome {
        let mut operands = Operands::new(context.command);
        for mountpoint in &self.mountpoints {
            operands.note(self.unmount(mountpoint, context).await)?;
        }
        operands.finish()
    }

    async fn unmount(&self, typed: &Path, context: &Context) -> Outcome {
        let refused = |error: io::Error| Failure::refused(typed.display(), posix_words(&error));
        let mountpoint = eggs_mount::full(typed).map_err(refused)?;
        let Some(mounted) = Mounted::at(&mountpoint).map_err(refused)?.filter(Mounted::is_ours) else {
            return Err(Failure::refused(typed.display(), "no directory of a cluster is mounted there"));
        };
        let running = Running::all().into_iter().find(|running| running.serves(&mounted));
        let is_busy = |error: &io::Error| error.kind() == io::ErrorKind::ResourceBusy;
        // Nobody can use one whose process is dead.
        let is_dead = || running.is_none() && mounted.is_of_this_user() && eggs_mount::is_dead(&mountpoint);
        match eggs_mount::unmount(&mountpoint, self.lazy) {
            Err(error) if is_busy(&error) && is_dead() => {
                eggs_mount::unmount(&mountpoint, true).map_err(refused)?;
            }
            Err(error) if is_busy(&error) => {
                return Err(Failure::refused(typed.display(), busy(&mountpoint)));
            }
            unmounted => unmounted.map_err(refused)?,
        }
        let Some(running) = running.filter(|_| !self.lazy) else { return Ok(()) };
        let reason = match tokio::time::timeout(context.global.wait_timeout(), running.store_closed()).await {
            Ok(Some(Progress::Lost(reason))) => Some(reason),
            Ok(Some(_)) => {
                tracing::info!(process = running.pid, "the process goes on for copies of the mount");
                None
            }
            Ok(None) => stored(&running, context).await.map_err(refused)?,
            Err(_) => Some(format!("process {} has not stored everything yet", running.pid)),
        };
        let Some(reason) = reason.map(|reason| format!("unmounted, but {reason}")) else { return Ok(()) };
        Err(Failure::refused(typed.display(), reason))
    }
}

/// Waits for the end of a mount process. Returns why not all is stored.
async fn stored(running: &Running, context: &Context) -> io::Result<Option<String>> {
    let started = Instant::now();
    loop {
        let patience = match running.progress()? {
            Progress::Stored => return Ok(None),
            Progress::Lost(reason) => return Ok(Some(reason)),
            // It hangs, or it is of version 0.2.0 and another mount namespace has the mount, too.
            Progress::Mounted => context.global.timeout(),
            Progress::Storing => context.global.wait_timeout(),
        };
        if started.elapsed() > patience {
            return Ok(Some(format!("process {} has not ended yet", running.pid)));
        }
        tokio::time::sleep(LOOKED_EVERY).await;
    }
}

fn busy(mountpoint: &Path) -> String {
    let users = eggs_mount::users(mountpoint);
    let by = if users.is_empty() { "programs".to_owned() } else { users.join(", ") };
    format!("in use by {by}; with --lazy they may go on for a while")
}
