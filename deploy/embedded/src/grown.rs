//! `grown.toml`: the state that a single-process cluster saves once other hosts have joined it.
//!
//! The process is then one host among several. It must restart at an address that the other hosts can reach,
//! and find them even if its own registry no longer has a replica. This state cannot be stored in
//! `cluster.toml`, because released versions refuse unknown keys there.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use eggs_proto::address::is_local;
use eggs_proto::pb;
use serde::{Deserialize, Serialize};

use crate::error::{StartError, refused};
use crate::layout::ClusterLayout;

const FILE: &str = "grown.toml";
const TEXT: &str = "# Other hosts have joined this cluster. `eggsctl up` keeps this file current.\n";
/// Interval for polling the list of hosts, which is kept in memory.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of other registries to record. Any one that replies can name the leader.
const OTHERS_MAX: usize = 8;

/// The addresses of a cluster that other hosts have joined, as of its last run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grown {
    pub listen: SocketAddr,
    /// HOST:PORT at which the others reach this host.
    pub advertise: String,
    /// The registries of the other hosts.
    pub(crate) others: Vec<String>,
}

impl Grown {
    /// Reads the file. Returns `None` if the cluster in this directory has no other hosts.
    ///
    /// # Errors
    /// Fails if the file is damaged.
    pub fn read(data: &Path) -> Result<Option<Grown>, StartError> {
        let path = data.join(FILE);
        // Problems with the directory itself are reported when the cluster starts.
        if !path.exists() {
            return Ok(None);
        }
        let bytes = fs::read(&path).map_err(|error| StartError::Io { path: path.clone(), error })?;
        let why = "it is damaged: delete it, and start with the same --listen and --advertise addresses that the other hosts use for this host";
        toml::from_str(&String::from_utf8_lossy(&bytes)).map(Some).map_err(|_| refused(&path, why))
    }

    /// Refuses an address that would cut this host off from the others.
    pub(crate) fn check_reachable(&self, data: &Path, advertised: &str) -> Result<(), StartError> {
        if !is_local(advertised) || self.others.iter().all(|other| is_local(other)) {
            return Ok(());
        }
        let example = if is_local(&self.advertise) {
            "--listen 0.0.0.0:5000 --advertise HOST".to_owned()
        } else {
            format!("--listen {} --advertise {}", self.listen, self.advertise)
        };
        let why = format!(
            "other hosts have joined this cluster, and cannot reach {advertised}: start with {example}"
        );
        Err(refused(data, why))
    }

    /// Keeps the file up to date, and notifies the registry when there are other hosts. Never returns.
    pub(crate) async fn follow(mut self, data: PathBuf, shuckle: &eggs_shuckle::Service) {
        let mut stored = None;
        loop {
            let stores = shuckle.known_stores().await;
            // Ignore an empty list. A registry without a replica knows no hosts until it has reached the
            // other registries.
            if !stores.is_empty() {
                self.others = others(&stores);
            }
            if !self.others.is_empty() {
                shuckle.expect_other_hosts();
            }
            if stored.as_ref() != Some(&self) {
                let grown = self.clone();
                let data = data.clone();
                match tokio::task::spawn_blocking(move || grown.store(&data)).await {
                    Ok(Ok(())) => stored = Some(self.clone()),
                    failed => tracing::debug!(?failed, "the other hosts are not recorded yet"),
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn store(&self, data: &Path) -> io::Result<()> {
        if self.others.is_empty() {
            return remove(data);
        }
        let text = TEXT.to_owned() + &toml::to_string(self).map_err(io::Error::other)?;
        let new = data.join("grown.toml.new");
        let mut file = File::create(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, data.join(FILE))?;
        File::open(data)?.sync_all()
    }
}

pub(crate) fn is_grown(data: &Path) -> bool {
    data.join(FILE).exists()
}

pub(crate) fn remove(data: &Path) -> io::Result<()> {
    match fs::remove_file(data.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Returns the addresses of the other hosts' registries. Hosts that are being drained come last.
fn others(stores: &[pb::StoreInfo]) -> Vec<String> {
    let own = ClusterLayout::name(0);
    let mut others = stores
        .iter()
        .filter(|store| {
            store.kind() == pb::StoreKind::StoreShuckle && store.host != own && !store.address.is_empty()
        })
        .collect::<Vec<_>>();
    others.sort_by_key(|store| (store.draining, store.id));
    others.iter().take(OTHERS_MAX).map(|store| store.address.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_cluster_grown_to_several_hosts_has_stable_format() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let listen = ([0, 0, 0, 0], 5000).into();
        let grown = Grown { listen, advertise: "eggs1:5000".into(), others: vec!["eggs2:5000".into()] };
        grown.store(data).unwrap();
        assert_eq!(
            &fs::read_to_string(data.join(FILE)).unwrap()[TEXT.len()..],
            "listen = \"0.0.0.0:5000\"\nadvertise = \"eggs1:5000\"\nothers = [\"eggs2:5000\"]\n"
        );
        assert_eq!(Grown::read(data).unwrap().as_ref(), Some(&grown));
        fs::write(data.join(FILE), TEXT).unwrap();
        assert!(Grown::read(data).is_err());
        Grown { others: Vec::new(), ..grown }.store(data).unwrap();
        assert_eq!(Grown::read(data).unwrap(), None);
    }
}
