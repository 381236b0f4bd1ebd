//! `umount`: unmounts mounts.

use std::path::PathBuf;

use clap::Args;
use eggs_mount::UmountError;
use eggs_trees::posix_words;

use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};

/// Unmount what `eggsctl mount` has mounted
///
/// Returns when all written data is stored, and fails if some could not be. fusermount3 -u does not wait for
/// that, and umount(8) waits only if it finds this program as /sbin/umount.fuse.eggsfs. Bind mounts, and
/// copies of the mount in other mount namespaces, keep working until they are unmounted, too.
#[derive(Debug, Args)]
pub struct UmountArgs {
    /// Unmount even if programs are using the mount. They may continue for a while, but other programs no
    /// longer find the mount
    #[arg(short, long)]
    lazy: bool,
    /// Act like --lazy if programs are using the mount. Otherwise still wait until everything is stored
    #[arg(short, long)]
    force: bool,
    /// The mountpoints to unmount
    #[arg(value_name = "MOUNTPOINT", required = true)]
    mountpoints: Vec<PathBuf>,
}

impl UmountArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let global = &context.global;
        for path in &self.mountpoints {
            let umount = |lazy| eggs_mount::umount(path, lazy, global.timeout(), global.wait_timeout());
            let unmounted = match umount(self.lazy).await {
                Err(UmountError::Busy(_)) if self.force => umount(true).await,
                unmounted => unmounted,
            };
            let reason = unmounted.map_err(|error| match error {
                UmountError::Io(error) => posix_words(&error),
                UmountError::Busy(_) => format!("{error}; --lazy unmounts it anyway"),
                error => error.to_string(),
            });
            context.out.note(reason.map_err(|reason| CommandFailure::refused(path.display(), reason)))?;
        }
        Ok(())
    }
}
