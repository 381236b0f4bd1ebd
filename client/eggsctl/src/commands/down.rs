//! `down`: stops the cluster that `up` started.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use eggs_embedded::{Running, StopError};

use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::global::{DEFAULT_DATA, data_directory};

/// Stop the cluster that `eggsctl up` started
///
/// Stops the cluster with the data directory --data, or otherwise the one at --shuckle if it runs on this
/// host. Waits for at most --timeout until the process has exited. The data is kept.
#[derive(Debug, Args)]
pub struct DownArgs {
    #[arg(long, env = "EGGS_DATA", value_name = "DIR", help = format!("The cluster's data directory [default: {}]", DEFAULT_DATA))]
    data: Option<PathBuf>,
}

impl DownArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let data = self.find(context).await?;
        let on_data = |error| match error {
            StopError::Io(error) => CommandFailure::io(data.display(), &error),
            error => CommandFailure::refused(data.display(), error),
        };
        let running = Running::wait_for(&data, context.global.timeout()).await.map_err(on_data)?;
        let started = Instant::now();
        running.stop(context.global.timeout()).await.map_err(on_data)?;
        context.out.line(format_args!(
            "stopped process {} in {:.2} s",
            running.pid,
            started.elapsed().as_secs_f64()
        ))
    }

    /// The data directory of the cluster to stop.
    async fn find(&self, context: &CommandContext) -> Outcome<PathBuf> {
        let data = data_directory(self.data.as_deref())?;
        let typed = self.data.is_some() && self.data != std::env::var_os("EGGS_DATA").map(PathBuf::from);
        let Some(named) = context.global.named().filter(|_| !typed) else { return Ok(data) };
        let other = match Running::find(&data) {
            Ok(Some(running)) => {
                format!(
                    "; process {} runs another cluster in {}: use --data to stop that one",
                    running.pid,
                    data.display()
                )
            }
            _ => String::new(),
        };
        let found = async {
            let client = context.client().await?;
            let map = client.cluster_map().await?;
            Ok(eggs_embedded::data_of(client.cluster_id(), &map))
        };
        match found.await {
            // EGGS_DATA and EGGS_SHUCKLE name two clusters, so one of them is probably left over.
            Ok(Some(found)) if self.data.is_some() && !is_same(&found, &data) => {
                let reason = format!(
                    "this cluster's data is in {}, but EGGS_DATA is set to {}: choose which one to stop with --data",
                    found.display(),
                    data.display()
                );
                Err(CommandFailure::refused(named.join(", "), reason))
            }
            Ok(Some(found)) => Ok(found),
            Ok(None) => {
                let reason = format!("this cluster was not started by your `eggsctl up` on this host{other}");
                Err(CommandFailure::refused(named.join(", "), reason))
            }
            Err(CommandFailure::Unreachable(reason)) => Err(CommandFailure::Unreachable(reason + &other)),
            Err(failure) => Err(failure),
        }
    }
}

fn is_same(one: &Path, other: &Path) -> bool {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    real(one) == real(other)
}
