//! `down`: stops what `up` started.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;

use crate::context::{Context, failure};
use crate::failure::{Failure, Outcome, posix_words};
use crate::place::{self, Running};

const LOOKED_EVERY: Duration = Duration::from_millis(20);

/// Stop the cluster that `eggsctl up` started
///
/// Stops the cluster with the data directory --data, else the one at --shuckle if it runs on this host. Waits until the
/// process has ended, for at most --timeout. The data stays.
#[derive(Debug, Args)]
pub struct Down {
    #[arg(long, env = "EGGS_DATA", value_name = "DIR", help = format!("The cluster's data directory [default: {}]", place::DEFAULT_DATA))]
    data: Option<PathBuf>,
}

impl Down {
    pub async fn run(self, context: &Context) -> Outcome {
        let data = self.find(context).await?;
        let on_data = |error: std::io::Error| Failure::refused(data.display(), posix_words(&error));
        if !data.try_exists().map_err(on_data)? {
            return Err(Failure::refused(data.display(), "no cluster is running here: no such directory"));
        }
        let began = Instant::now();
        let running = loop {
            if let Some(running) = Running::find(&data).map_err(on_data)? {
                break running;
            }
            let Some(pid) = Running::unnamed(&data).map_err(on_data)? else {
                return Err(Failure::refused(data.display(), "no cluster is running here"));
            };
            // A cluster that starts gets its pid file soon. One that stops, or was killed, lets go of the directory.
            if began.elapsed() > context.global.timeout() {
                let reason = format!(
                    "process {pid} has it open, but is still starting or stopping, or is not `eggsctl up`"
                );
                return Err(Failure::refused(data.display(), reason));
            }
            tokio::time::sleep(LOOKED_EVERY).await;
        };
        let started = Instant::now();
        running.terminate().map_err(on_data)?;
        while !running.is_gone().map_err(on_data)? {
            if started.elapsed() > context.global.timeout() {
                return Err(Failure::refused(
                    data.display(),
                    format!(
                        "process {pid} was asked to stop and has not after {:.1} s; wait for it, or kill -9 {pid}",
                        started.elapsed().as_secs_f64(),
                        pid = running.pid
                    ),
                ));
            }
            tokio::time::sleep(LOOKED_EVERY).await;
        }
        wait_for_exit(running.pid).await;
        let mut out = context.out();
        out.line(format_args!(
            "stopped process {} in {:.2} s",
            running.pid,
            started.elapsed().as_secs_f64()
        ))?;
        out.finish()
    }
}

impl Down {
    /// The data directory of the cluster to stop.
    async fn find(&self, context: &Context) -> Outcome<PathBuf> {
        let data =
            place::data(self.data.as_deref()).map_err(|error| Failure::io("data directory", &error))?;
        let typed = self.data.is_some() && self.data != std::env::var_os("EGGS_DATA").map(PathBuf::from);
        let Some(named) = context.global.named().filter(|_| !typed) else { return Ok(data) };
        let other = match Running::find(&data) {
            Ok(Some(running)) => {
                format!("; process {} runs another one in {}: --data stops that", running.pid, data.display())
            }
            _ => String::new(),
        };
        let found = async {
            let client = context.client().await?;
            let map = client.cluster_map().await.map_err(|error| failure("", error))?;
            Ok(eggs_embedded::data_of(client.cluster_id(), &map))
        };
        match found.await {
            // EGGS_DATA and EGGS_SHUCKLE name two clusters, so one of them is probably left over.
            Ok(Some(found)) if self.data.is_some() && !is_same(&found, &data) => {
                let reason = format!(
                    "this cluster has its data in {}, and EGGS_DATA names {}: say with --data which one to stop",
                    found.display(),
                    data.display()
                );
                Err(Failure::refused(named.join(", "), reason))
            }
            Ok(Some(found)) => Ok(found),
            Ok(None) => {
                let reason =
                    format!("`eggsctl up` of this user has not started this cluster on this host{other}");
                Err(Failure::refused(named.join(", "), reason))
            }
            Err(Failure::Unreachable(reason)) => Err(Failure::Unreachable(reason + &other)),
            Err(failure) => Err(failure),
        }
    }
}

fn is_same(one: &Path, other: &Path) -> bool {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    real(one) == real(other)
}

/// The lock is released a moment before the process is gone. A zombie, which its parent has not asked about yet, counts
/// as gone.
async fn wait_for_exit(pid: i32) {
    for _ in 0..50 {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let state = stat.rsplit(')').next().and_then(|rest| rest.trim_start().chars().next());
        if matches!(state, None | Some('Z' | 'X')) {
            return;
        }
        tokio::time::sleep(LOOKED_EVERY).await;
    }
}
