//! Sets up a machine with systemd as a host of a cluster, and changes its disks. This implements `eggsctl
//! host init|join|replace` and `disk add|replace`.
//!
//! Each operation first builds a [`Plan`], which changes nothing. [`Setup`] then writes its files, starts the
//! services and waits for the cluster. Every step is idempotent, so an interrupted operation is completed by
//! running it again.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod disk;
mod foreign;
mod host;
mod machine;
mod plan;
mod secret;
mod service;
mod settings;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use disk::{Disk, DiskChange};
pub use host::{Host, Joined};
#[doc(hidden)]
pub use host::{readdress_command, runs_in_one_process};
pub use plan::Plan;
pub use secret::accept;

pub type Result<T = ()> = std::result::Result<T, Error>;

/// A setup error. Each message is one line.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("{0}")]
    Refused(String),
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Cluster(#[from] eggs_client::ClientError),
    #[error(transparent)]
    Wait(#[from] eggs_report::Error),
    #[error("{0}. `journalctl -u 'eggs-*'` may say why; run this command again to continue")]
    NotStarted(String),
}

fn about(path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::Io { path: path.as_ref().to_owned(), error }
}

/// Carries out operations on this machine.
pub struct Setup<'a> {
    timeout: Duration,
    on_progress: Box<dyn FnMut(&str) + Send + 'a>,
}

impl<'a> Setup<'a> {
    /// Creates a `Setup`. `timeout` applies to each wait, but services get at most two minutes to start.
    /// `on_progress` receives a description of what is being waited for.
    pub fn new(timeout: Duration, on_progress: impl FnMut(&str) + Send + 'a) -> Setup<'a> {
        Setup { timeout, on_progress: Box::new(on_progress) }
    }

    fn start_timeout(&self) -> Duration {
        self.timeout.min(Duration::from_secs(120))
    }

    /// Waits until `missing` reports nothing missing from the cluster map, and returns that map.
    async fn until(
        &mut self,
        client: &eggs_client::Client,
        missing: impl Fn(&eggs_proto::pb::ClusterMapReply) -> Option<String> + Send + Sync,
    ) -> Result<eggs_proto::pb::ClusterMapReply> {
        let mut last = String::new();
        let complete = client.wait_for(self.start_timeout(), |map| {
            let Some(what) = missing(map) else { return Some(map.clone()) };
            (self.on_progress)(&what);
            last = what;
            None
        });
        complete.await?.ok_or(Error::NotStarted(last))
    }
}

impl std::fmt::Debug for Setup<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Setup").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
