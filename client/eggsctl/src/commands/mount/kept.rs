//! `mount --foreground --keep-mounted`: the command guards the mountpoint, and supervises a process that
//! never unmounts it.

use std::path::Path;

use eggs_daemon::CancellationToken;
use eggs_mount::HeldConnection;

use super::{MountArgs, MountProcessRole, exit_outcome};
use crate::context::CommandContext;
use crate::failure::Outcome;

impl MountArgs {
    pub(super) async fn keep(&self, context: &CommandContext, stop: &CancellationToken) -> Outcome {
        // Guard the mountpoint before connecting, because the cluster may be down for a long time.
        eggs_mount::guard(&self.mountpoint).map_err(|error| self.unfit(error))?;
        let at = self.instant(context).await?;
        let child = |program: &Path| self.command(program, context, MountProcessRole::Kept, at.as_deref());
        let program = std::env::current_exe().map_err(|error| self.refused(&error))?;
        let held = HeldConnection::default();
        let status = eggs_mount::keep_mounted(child, program, self.grace, &held, stop).await;
        exit_outcome(status.map_err(|error| self.refused(&error))?.code())
    }
}
