//! Settings for creating or joining a cluster, shared by `eggs-shuckle` and `eggs-host`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use eggs_daemon::args::advertised_address;

use crate::Config;

#[derive(Debug, Clone, Args)]
pub struct FoundingArgs {
    /// All shuckles that the cluster starts with, by advertised address, in the same order on every host. The
    /// first one creates the cluster once all others respond, and the others join it. Not needed on later
    /// starts
    #[arg(long, value_name = "HOST:PORT,…", value_parser = advertised_address, value_delimiter = ',')]
    pub peers: Vec<String>,
    /// Number of hosts that keep a copy of all metadata: 1, 3 or 5. Only used when the cluster is created;
    /// `eggsctl shard set-replicas` raises it later [default: 3 with three --peers or more, else 1]
    #[arg(long, value_name = "COUNT", value_parser = replicas)]
    replicas: Option<u32>,
    /// The cluster already exists. If this host has lost its data and knows no other host, it refuses to
    /// start instead of creating a second cluster
    #[arg(long)]
    pub founded: bool,
    /// Move a store's replicas to other hosts after it has been unreachable for this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = Config::REPLACE_AFTER.as_secs(), value_parser = clap::value_parser!(u64).range(10..))]
    replace_after: u64,
}

fn replicas(text: &str) -> Result<u32, String> {
    let known = text.parse().ok().filter(|count| eggs_proto::limits::REPLICAS.contains(count));
    known.ok_or_else(|| "1, 3 or 5 is expected".to_owned())
}

impl FoundingArgs {
    /// Checks that starting would not create a second cluster.
    ///
    /// # Errors
    /// A human-readable message if the registry in `directory` would create a second cluster.
    pub fn check(&self, directory: &Path, host: &str, advertised: &str) -> Result<(), String> {
        let is_alone = self.peers.iter().all(|peer| peer == advertised);
        if self.founded && is_alone && !directory.join("FORMAT").exists() {
            Err(format!(
                "{} is empty, but the cluster already exists: run `eggsctl host replace {host}`, or `eggsctl restore` if no \
                 other host has the metadata",
                directory.display()
            ))
        } else {
            Ok(())
        }
    }

    /// Puts these settings into `config`.
    pub fn apply(&self, config: Config) -> Config {
        // Add the remembered registry addresses. The first host has no peers in its settings, and needs some
        // once its replica has moved to another host.
        let peers = if self.founded {
            eggs_daemon::registry::with_remembered(&self.peers)
        } else {
            self.peers.clone()
        };
        let replicas = self.replicas.unwrap_or_default();
        Config { peers, replicas, replace_after: Duration::from_secs(self.replace_after), ..config }
    }
}
