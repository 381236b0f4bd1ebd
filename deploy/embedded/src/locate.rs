//! Finds the data directory of a cluster on this host, and the secret in it.

use std::path::{Path, PathBuf};

use eggs_client::ClusterSecret;
use eggs_daemon::Secret;
use eggs_daemon::secret::SecretError;
use eggs_proto::{ClusterId, pb};

use crate::manifest::Manifest;

/// From a disk's folder up to the data directory, with hosts of their own in between.
const LEVELS_MAX: usize = 4;

/// The data directory of the cluster that has this map; `None`: it does not run here, or not in one process.
pub fn data_of(cluster: ClusterId, map: &pb::ClusterMapReply) -> Option<PathBuf> {
    map.block_services.iter().map(|service| Path::new(&service.path)).find_map(|disk| {
        // Another host may have another cluster at the same path.
        let identity = eggs_blockd::inspect::identity(disk).ok()?;
        let above = disk.ancestors().take(LEVELS_MAX);
        let is_data = |path: &&Path| matches!(Manifest::read(path), Ok(Some(_)));
        above.filter(|_| identity.cluster == cluster).find(is_data).map(Path::to_owned)
    })
}

/// The data directory of this user, so that a cluster is found from any working directory. Without a home it is `eggs-data`.
pub fn default_data() -> PathBuf {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    match (set("XDG_DATA_HOME").filter(|path| path.is_absolute()), set("HOME")) {
        (Some(data), _) => data.join("eggsfs"),
        (None, Some(home)) => home.join(".local/share/eggsfs"),
        (None, None) => PathBuf::from("eggs-data"),
    }
}

/// Reads the secret of a cluster, such as `secret` in its data directory, with what the host has noted beside it. A client that has it
/// may do everything.
pub fn load_secret(path: &Path) -> Result<ClusterSecret, SecretError> {
    let secret = Secret::load(path)?;
    Ok(ClusterSecret::new(secret.to_bytes())
        .closed(secret.gate().is_closed())
        .upgraded(secret.trust().is_upgraded())
        .owned_by(secret.owner()))
}
