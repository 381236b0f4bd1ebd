//! The registry's only view of directories: their access areas, their ancestors, their paths, and whether
//! files may be locked in them.
//!
//! Shards store this information. The registry queries them as a client with the cluster secret, and never on
//! the consensus thread.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_client::internal::Internal;
use eggs_client::upkeep::DeletedNames;
use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, ClientError, ClusterSecret};
use eggs_daemon::Secret;
use eggs_proto::limits::{SNAPSHOTS_MAX, WAY_MAX};
use eggs_proto::lineage::Lineage;
use eggs_proto::{InodeId, RegistryError, ServiceError, pb};
use eggs_trees::DirectoryPaths;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// Timeout for one request to a shard. The caller retries.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a listing, which must work while a shard is down. Directories that are still unknown after
/// this time are left out.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
const STATS_AT_ONCE: usize = 64;
/// Maximum number of directories whose access areas are cached. Enough for the directories of all snapshots
/// and all areas.
const REMEMBERED_MAX: usize = 2 * SNAPSHOTS_MAX;

#[derive(Debug)]
pub(crate) struct DirectoryResolver {
    advertised: String,
    secret: Secret,
    client: OnceCell<Client>,
    remembered: Mutex<AreaCache>,
    pub deleted: DeletedNames,
}

/// A cache of the access areas that inodes are in. No inode leaves or enters an area through a move (ADR
/// 0055), so entries stay valid until another tree is marked as an area.
#[derive(Debug, Default)]
struct AreaCache {
    /// The access areas whose trees were completely marked when `areas` was last cleared.
    marked: Vec<u64>,
    areas: BTreeMap<u64, Vec<u64>>,
}

impl DirectoryResolver {
    pub fn new(advertised: &str, secret: Secret) -> DirectoryResolver {
        DirectoryResolver {
            advertised: advertised.to_owned(),
            secret,
            client: OnceCell::new(),
            remembered: Mutex::default(),
            deleted: DeletedNames::default(),
        }
    }

    /// Returns a client that has the cluster secret.
    pub async fn client(&self) -> Result<&Client, pb::Error> {
        let connect = || {
            let secret = ClusterSecret::new(self.secret.to_bytes());
            Client::builder().address(&self.advertised).secret(secret).timeout(TIMEOUT).connect()
        };
        let client = self.client.get_or_try_init(connect).await;
        client.map_err(|error| {
            RegistryError::Busy.with(format_args!("the registry cannot query the shards: {error}"))
        })
    }

    /// Returns the access areas that an inode is in.
    pub async fn areas(&self, inode: InodeId) -> Result<Vec<u64>, pb::Error> {
        let found = Upkeep::new(self.client().await?).attributes_of(inode).await;
        let found = found.map_err(|error| failed(&error))?;
        Ok(found.ok_or_else(|| RegistryError::NotFound.with("the inode"))?.areas)
    }

    /// Returns the access areas of many directories, as far as the shards reply in time. `marked` has the
    /// numbers of all areas whose trees are completely marked.
    pub async fn areas_of_all(&self, wanted: BTreeSet<u64>, marked: Vec<u64>) -> BTreeMap<u64, Vec<u64>> {
        let mut found = BTreeMap::new();
        {
            let mut remembered = self.remembered.lock();
            if remembered.marked != marked || remembered.areas.len() + wanted.len() > REMEMBERED_MAX {
                *remembered = AreaCache { marked: marked.clone(), areas: BTreeMap::new() };
            }
            found.extend(wanted.iter().filter_map(|id| Some((*id, remembered.areas.get(id)?.clone()))));
        }
        let unknown = wanted.into_iter().filter(|id| !found.contains_key(id)).collect::<Vec<_>>();
        let ask = |id: u64| async move { (id, self.areas(InodeId(id)).await) };
        let mut answers = stream::iter(unknown).map(ask).buffer_unordered(STATS_AT_ONCE);
        let deadline = tokio::time::Instant::now() + LIST_TIMEOUT;
        while let Ok(Some((id, areas))) = tokio::time::timeout_at(deadline, answers.next()).await {
            let Ok(areas) = areas else { continue };
            let mut remembered = self.remembered.lock();
            if remembered.marked == marked && remembered.areas.len() < REMEMBERED_MAX {
                remembered.areas.insert(id, areas.clone());
            }
            found.insert(id, areas);
        }
        found
    }

    /// Returns a directory, then its ancestors, then the former ancestors of any of them, up to [`WAY_MAX`]
    /// in total.
    pub async fn way(&self, directory: InodeId) -> Result<Vec<u64>, pb::Error> {
        let upkeep = Upkeep::new(self.client().await?);
        let mut way = Vec::new();
        // The current parent is pushed last, so that the current ancestors come first.
        let mut waiting = vec![directory.0];
        while let Some(next) = waiting.pop().filter(|_| way.len() < WAY_MAX) {
            if next == 0 || way.contains(&next) {
                continue;
            }
            way.push(next);
            if next == InodeId::ROOT.0 {
                continue;
            }
            for place in upkeep.places(&[InodeId(next)]).await.map_err(|error| failed(&error))? {
                waiting.extend(place.was_in.iter().map(|former| former.directory));
                waiting.push(place.owner);
            }
        }
        Ok(way)
    }

    /// Refuses a move that would separate locked object versions from their S3 keys.
    pub async fn check_move(&self, op: &pb::AllowMove) -> Result<(), pb::Error> {
        let Err(error) = Internal(self.client().await?).check_keeps_keys(op).await else { return Ok(()) };
        match &error {
            ClientError::Refused { reason, .. } if error.is_object_locked() => {
                Err(pb::Error { message: reason.clone(), ..RegistryError::Malformed.bare() })
            }
            // Allow the move if an inode is not found, because the move itself will then fail for the same
            // reason.
            _ if error.is_not_found() => Ok(()),
            _ => Err(failed(&error)),
        }
    }

    /// Refuses a directory that is not under the `object-lock` policy. A removed directory has the policies
    /// of its last location.
    pub async fn check_object_lock(&self, directory: InodeId) -> Result<(), pb::Error> {
        let upkeep = Upkeep::new(self.client().await?);
        let mut lineage = Lineage::of(directory);
        while let Some(here) = lineage.missing() {
            let place =
                upkeep.places(&[here]).await.map_err(|error| failed(&error))?.pop().unwrap_or_default();
            lineage.add(place.last_parent());
            if place.retention.and_then(|own| own.kept?.object_lock_ns).is_some() {
                return Ok(());
            }
        }
        let message = "files can be locked only where the `object-lock` policy is on: `eggsctl policy set DIRECTORY object-lock=on`";
        Err(pb::Error { message: message.to_owned(), ..RegistryError::Malformed.bare() })
    }

    /// Returns the current path of a directory, or a description of its inode. This lists every ancestor
    /// directory.
    pub async fn path(&self, directory: InodeId) -> Result<Vec<u8>, pb::Error> {
        let mut paths = DirectoryPaths::new(self.client().await?);
        paths.directory(directory).await.map_err(|error| failed(&error))
    }
}

/// Converts a client error. The details may name things that the user must not see, so they are only logged.
fn failed(error: &ClientError) -> pb::Error {
    tracing::debug!(%error, "cannot look up a directory");
    match error.refusal() {
        Some(_) => RegistryError::NotFound.with("the directory"),
        None => RegistryError::Busy.with("a shard is not responding"),
    }
}
