//! Persists the addresses of the cluster's registries across restarts, in the file that
//! `EGGS_REGISTRIES_FILE` names.
//!
//! A host's settings list only the hosts that existed when it joined. Without this file, the services on the
//! first host could not start while that host's own registry is down. Only the systemd units set the
//! variable, because a copy of a data directory must not find the original's hosts.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use eggs_proto::{GroupId, pb};
use parking_lot::Mutex;

use crate::args::advertised_address;

const VARIABLE: &str = "EGGS_REGISTRIES_FILE";
/// Maximum number of stored addresses: the registry's at most five replicas, plus some hosts to which they
/// may move.
const ADDRESSES_MAX: usize = 8;
/// How often a program that does not watch the cluster map fetches it.
const ASK_INTERVAL: Duration = Duration::from_secs(60);

/// The addresses that this process last tried to write.
static WRITTEN: Mutex<Vec<String>> = Mutex::new(Vec::new());

fn file() -> Option<PathBuf> {
    std::env::var_os(VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Returns the configured addresses, followed by the other registry addresses that services on this host have
/// seen.
pub fn with_remembered(given: &[String]) -> Vec<String> {
    file().map_or_else(|| given.to_vec(), |path| with_file(given, &path))
}

fn with_file(given: &[String], path: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let remembered = text.lines().take(ADDRESSES_MAX).filter_map(|line| advertised_address(line).ok());
    given.iter().cloned().chain(remembered.filter(|address| !given.contains(address))).collect()
}

/// Keeps the file of remembered registry addresses up to date while `work` runs. Used by gateways and caches,
/// whose systemd units cannot write the addresses to their login file.
pub async fn remembering<T, E, F>(map: impl Fn() -> F, work: impl Future<Output = T>) -> T
where
    F: Future<Output = Result<pb::ClusterMapReply, E>>,
{
    let asking = async {
        while file().is_some() {
            if let Ok(map) = map().await {
                remember(&map);
            }
            tokio::time::sleep(ASK_INTERVAL).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        done = work => done,
        never = asking => never,
    }
}

pub(super) fn remember(map: &pb::ClusterMapReply) {
    let Some(path) = file() else { return };
    let addresses = registries(map);
    let mut written = WRITTEN.lock();
    if addresses.is_empty() || *written == addresses {
        return;
    }
    if let Err(error) = write(&path, &addresses) {
        tracing::warn!(file = %path.display(), %error, "cannot save the registry addresses");
    }
    *written = addresses;
}

/// Returns the registry addresses in `map`, voters first. Hosts that were drained and have stopped are
/// omitted.
fn registries(map: &pb::ClusterMapReply) -> Vec<String> {
    let place = map.groups.iter().find(|place| place.group == u32::from(GroupId::SHUCKLE.0));
    let is_voter = |store: &pb::StoreInfo| place.is_some_and(|place| place.voters.contains(&store.id));
    let mut stores = map
        .stores
        .iter()
        .filter(|store| {
            let is_gone = store.draining && !store.alive && !is_voter(store);
            store.kind() == pb::StoreKind::StoreShuckle && !store.address.is_empty() && !is_gone
        })
        .collect::<Vec<_>>();
    stores.sort_by_key(|store| (!is_voter(store), store.id));
    stores.iter().take(ADDRESSES_MAX).map(|store| store.address.clone()).collect()
}

/// Replaces the file of remembered registry addresses. All services on the host write it, each through its
/// own temporary file. The file is not synced, because this thread must not block. After a power cut in the
/// next few seconds, the configured addresses are still available.
fn write(path: &Path, addresses: &[String]) -> io::Result<()> {
    let text = addresses.join("\n") + "\n";
    if std::fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    let temporary = path.with_extension(std::process::id().to_string());
    let written = std::fs::write(&temporary, text).and_then(|()| std::fs::rename(&temporary, path));
    if written.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_registries_come_after_the_given_ones() {
        let store = |id: u64, kind: pb::StoreKind, draining| pb::StoreInfo {
            id,
            kind: kind as i32,
            address: format!("h{id}:5000"),
            draining,
            ..Default::default()
        };
        let mut stores =
            (1..=4).map(|id| store(id, pb::StoreKind::StoreShuckle, id == 4)).collect::<Vec<_>>();
        stores.push(store(5, pb::StoreKind::StoreShard, false));
        let place =
            pb::GroupPlace { group: GroupId::SHUCKLE.0.into(), voters: vec![3], ..Default::default() };
        let map = pb::ClusterMapReply { stores, groups: vec![place], ..Default::default() };

        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("registries");
        let given = ["h1:5000".to_owned()];
        assert_eq!(with_file(&given, &path), given);
        write(&path, &registries(&map)).unwrap();
        assert_eq!(with_file(&given, &path), ["h1:5000", "h3:5000", "h2:5000"]);
        std::fs::write(&path, "\0\0\n\nh2:5000\n").unwrap();
        assert_eq!(with_file(&given, &path), ["h1:5000", "h2:5000"]);
    }
}
