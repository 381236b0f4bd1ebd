//! `lock`: runs a command under a cluster-wide lock.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use eggs_proto::lease::FILE_CLAIMS_MAX;
use eggs_trees::{ClusterPath, times};

use crate::context::{CommandContext, failure_in_directory};
use crate::failure::Outcome;
use crate::{args, locked_command};

/// Run a command while holding a lock on a file, on one host at a time
///
/// This is the same lock that flock(1) takes in a mount. EGGS_FENCE is set to a fencing token, a number that
/// increases with each holder. The exit code is the command's exit code, or 1 if the lock was not free in
/// time or was lost. If the lock cannot be renewed, the command's process group gets TERM after 3/5 of --ttl,
/// and KILL after 4/5. Example: eggsctl lock --wait 0 /jobs/backup.lock -- ./backup.sh
#[derive(Debug, Args)]
pub struct LockArgs {
    /// Share the lock with other commands that use --shared
    #[arg(short, long)]
    shared: bool,
    /// Let N commands run at a time; EGGS_SLOT is set to this command's slot, counted from 0
    #[arg(long, value_name = "N", conflicts_with = "shared", value_parser = clap::value_parser!(u32).range(1..=i64::from(FILE_CLAIMS_MAX)))]
    slots: Option<u32>,
    /// Give up if the lock is not free after this time, as in 0, 30s or 5m [default: --timeout, or no limit]
    #[arg(short, long, value_name = "TIME", value_parser = time_or_zero)]
    wait: Option<Duration>,
    /// How long the lock outlives a holder that has died or is cut off
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = args::lifetime)]
    ttl: Duration,
    /// The file to lock; it is created if it is missing
    #[arg(value_name = "PATH", value_parser = args::path())]
    path: ClusterPath,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn time_or_zero(text: &str) -> Result<Duration, String> {
    let is_zero = text == "0" || times::parse_duration(text).is_ok_and(|time| time.is_zero());
    if is_zero { Ok(Duration::ZERO) } else { times::typed_duration(text) }
}

impl LockArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let mut lock = client.lock(self.path.as_bytes()).attributes(client.own_attributes(0o644));
        lock = lock
            .shared(self.shared)
            .lifetime(self.ttl)
            .wait(self.wait.or(context.global.typed_timeout).unwrap_or(Duration::MAX));
        if let Some(slots) = self.slots {
            lock = lock.slots(slots);
        }
        let guard = match lock.take().await {
            Ok(guard) => guard,
            Err(error) => return Err(failure_in_directory(client, &self.path, error).await),
        };
        locked_command::run(context, &self.path, guard, &self.command).await
    }
}
