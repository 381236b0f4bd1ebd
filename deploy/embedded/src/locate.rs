//! Finds the data directory of a cluster on this host, and the secret in it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use eggs_client::ClusterSecret;
use eggs_daemon::secret::SecretError;
use eggs_daemon::{DataDirectory, Secret};
use eggs_proto::{ClusterId, pb};

use crate::survey::for_each_path_concurrently;

/// Maximum number of levels from a disk's folder up to the data directory, allowing for a host folder in
/// between.
const LEVELS_MAX: usize = 4;
/// The name of the file that records the data directory's path on each disk with an explicitly given path.
const NOTE: &str = "data-directory";

/// Returns the data directory of the cluster with this map, or `None` if it is not a single-process cluster
/// on this machine.
pub fn data_of(cluster: ClusterId, map: &pb::ClusterMapReply) -> Option<PathBuf> {
    let mut disks = Vec::from_iter(&map.block_services);
    // Try readable disks first, because accessing a lost disk may hang.
    disks.sort_by_key(|disk| !eggs_proto::flags::readable(disk.flags));
    disks.into_iter().find_map(|disk| data_of_disk(Path::new(&disk.path), cluster))
}

/// Returns the data directory of `cluster`, if the disk at this path belongs to that cluster.
pub(crate) fn data_of_disk(disk: &Path, cluster: ClusterId) -> Option<PathBuf> {
    // Another host may have another cluster at the same path.
    eggs_blockd::offline::peek(disk).filter(|peeked| peeked.owner.cluster == cluster)?;
    let noted = std::fs::read(disk.join(NOTE)).ok().map(|bytes| PathBuf::from(OsString::from_vec(bytes)));
    let above = disk.ancestors().take(LEVELS_MAX).map(Path::to_owned);
    let is_data =
        |path: &PathBuf| DataDirectory::peek(path, "embedded").is_ok_and(|own| own == Some(cluster));
    above.chain(noted).find(is_data)
}

/// Records the location of the data directory on each of these disks. If that fails, the only consequence is
/// that commands need `--data` or `--secret-file`.
pub(crate) fn leave_notes(disks: &[PathBuf], data: &Path) {
    let text = data.as_os_str().as_encoded_bytes().to_vec();
    for_each_path_concurrently(disks, move |disk| {
        let note = disk.join(NOTE);
        if std::fs::read(&note).ok().as_ref() != Some(&text)
            && let Err(error) = std::fs::write(&note, &text)
        {
            tracing::warn!(%error, file = %note.display(), "cannot record the location of the data directory");
        }
    });
}

/// Returns this user's default data directory, so that a cluster is found from any working directory. Falls
/// back to `eggs-data` if the user has no home directory.
pub fn default_data() -> PathBuf {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    match (set("XDG_DATA_HOME").filter(|path| path.is_absolute()), set("HOME")) {
        (Some(data), _) => data.join("eggsfs"),
        (None, Some(home)) => home.join(".local/share/eggsfs"),
        (None, None) => PathBuf::from("eggs-data"),
    }
}

/// Reads a cluster secret, such as `secret` in the data directory, together with the flags that the host
/// stored next to it. A client with the secret has full access.
pub fn load_secret(path: &Path) -> Result<ClusterSecret, SecretError> {
    let secret = Secret::load(path)?;
    Ok(ClusterSecret::new(secret.to_bytes())
        .closed(secret.gate().is_closed())
        .upgraded(secret.trust().is_upgraded())
        .owned_by(secret.owner()))
}
