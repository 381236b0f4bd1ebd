//! Determines why deleted entries must be retained: because of snapshots, or the policies of the current and
//! former locations of directories. The garbage collector follows the same rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use eggs_client_core::retention::{Places, Rule, Said};
use eggs_client_core::snapshot_paths::Ways;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::error::{ClientError, Result};
use crate::upkeep::Upkeep;

/// The snapshot list as read at one time, plus a cache of the current and former parents of directories that
/// were fetched since.
#[derive(Debug, Default)]
pub struct Keepers {
    snapshots: Arc<SnapshotPaths>,
    read_at: Time,
    is_partial: bool,
    purge_fence: Time,
    has_object_locks: bool,
    places: Mutex<Places>,
    /// The error that prevented finding the path to a snapshot. The shards are not asked again until the
    /// snapshot list is reread, because each attempt may take the whole timeout.
    failed: OnceLock<ClientError>,
}

/// A list of snapshots, and the paths through which they are reached. These paths are historical, so they
/// stay valid as long as the list is unchanged.
#[derive(Debug, Default)]
struct SnapshotPaths {
    pins: Vec<pb::Pin>,
    ways: OnceCell<Ways>,
    /// The components of the paths under which the snapshots were created, indexed by name.
    names: OnceLock<BTreeMap<Vec<u8>, Vec<PathName>>>,
}

/// A name in the path of a snapshot.
#[derive(Debug)]
struct PathName {
    pin: usize,
    /// The offset at which the name ends in the path.
    end: usize,
    /// The inode that had the name at the instant of the snapshot.
    target: OnceCell<Option<InodeId>>,
}

impl Keepers {
    pub(crate) fn new(pins: pb::ListPinsReply) -> Keepers {
        Keepers::default().renewed(pins)
    }

    /// Creates the `Keepers` for a newer copy of the snapshot list. If the snapshots are unchanged, the
    /// cached paths to them are reused.
    pub(crate) fn renewed(
        &self,
        pb::ListPinsReply { pins, read_at, is_partial, purge_fence, objects_locked_until }: pb::ListPinsReply,
    ) -> Keepers {
        let snapshots = if self.pins() == pins {
            self.snapshots.clone()
        } else {
            Arc::new(SnapshotPaths { pins, ..SnapshotPaths::default() })
        };
        Keepers {
            snapshots,
            read_at: Time(read_at),
            is_partial,
            purge_fence: Time(purge_fence),
            has_object_locks: objects_locked_until != 0,
            ..Keepers::default()
        }
    }

    /// Returns all pins (snapshots), sorted by directory and name.
    pub fn pins(&self) -> &[pb::Pin] {
        &self.snapshots.pins
    }

    /// Returns when the snapshots were read.
    pub fn read_at(&self) -> Time {
        self.read_at
    }

    /// Returns the time up to which deleted entries are safe to purge (the purge fence). A snapshot of "now"
    /// that is missing from this list cannot contain entries that were deleted up to this time (GC-14).
    pub(crate) fn purge_fence(&self) -> Time {
        self.purge_fence
    }

    /// Returns whether any file in the cluster may have an object lock with an expiry date.
    pub(crate) fn has_object_locks(&self) -> bool {
        self.has_object_locks
    }

    /// Returns whether there may be snapshots that this user cannot see.
    pub(crate) fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Returns the snapshot instants to send with a removal, so that they stay readable.
    pub(crate) fn removal(&self) -> Option<pb::Removal> {
        // Many snapshots have the same instant.
        let instants: BTreeSet<u64> = self.pins().iter().map(|pin| pin.instant).collect();
        let pinned: Vec<u64> = instants.into_iter().collect();
        (!pinned.is_empty()).then(|| pb::Removal { pinned, ..pb::Removal::default() })
    }

    /// Returns the retention rule for the deleted entries of a directory. `grace_ns` is how long every entry
    /// is retained after its deletion.
    pub async fn rule(&self, upkeep: &Upkeep, directory: InodeId, grace_ns: u64) -> Result<Rule> {
        self.with_places(upkeep, directory, |places| places.rule(directory, self.pins(), grace_ns)).await
    }

    /// Returns whether a deleted entry is a former name of a directory with its own versioning. S3 uses these
    /// entries to find the predecessors of a bucket.
    pub async fn leads_to_versions(&self, upkeep: &Upkeep, entry: &pb::Entry) -> Result<bool> {
        let target = InodeId(entry.target);
        if !target.is_directory() || !entry.at_key().has_left {
            return Ok(false);
        }
        let places = upkeep.places(&[target]).await?;
        if !places.iter().filter_map(|place| place.retention.as_ref()).any(|own| own.versioning.is_some()) {
            return Ok(false);
        }
        Ok(self.rule(upkeep, target, 0).await?.noncurrent.keeps_until(entry) > self.read_at())
    }

    /// See [`Places::expire_values`].
    pub async fn expire_values(&self, upkeep: &Upkeep, directory: InodeId) -> Result<Vec<Said>> {
        self.with_places(upkeep, directory, |places| places.expire_values(directory)).await
    }

    /// Fetches all current and former ancestors of a directory, and then calls `look` with them.
    pub(crate) async fn with_places<T>(
        &self,
        upkeep: &Upkeep,
        directory: InodeId,
        look: impl FnOnce(&Places) -> T,
    ) -> Result<T> {
        loop {
            let missing = {
                let places = self.places.lock();
                let missing = places.missing(directory);
                if missing.is_empty() {
                    return Ok(look(&places));
                }
                missing
            };
            let answer = upkeep.places(&missing).await?;
            self.places.lock().learn(&missing, answer);
        }
    }

    /// Returns the paths from the root to all snapshots. The first call fetches them from the shards.
    pub fn ways<'a>(&'a self, upkeep: &'a Upkeep) -> BoxFuture<'a, Result<&'a Ways>> {
        Box::pin(self.once(&self.snapshots.ways, async move {
            let mut ways = Ways::new(self.pins());
            loop {
                let missing = ways.missing();
                if missing.is_empty() {
                    return Ok(ways);
                }
                ways.learn(&upkeep.places(&missing).await?);
            }
        }))
    }

    /// Fills `cell` with the result of `ask`, unless an earlier request has failed.
    async fn once<'a, T>(
        &self,
        cell: &'a OnceCell<T>,
        ask: impl Future<Output = Result<T>>,
    ) -> Result<&'a T> {
        cell.get_or_try_init(|| async {
            match self.failed.get() {
                Some(error) => Err(error.clone()),
                None => ask.await.map_err(|error| self.failed.get_or_init(|| error).clone()),
            }
        })
        .await
    }

    /// Returns the snapshot whose path leads through a deleted entry (GC-9).
    pub fn pin_behind<'a>(
        &'a self,
        upkeep: &'a Upkeep,
        entry: &'a pb::Entry,
    ) -> BoxFuture<'a, Result<Option<&'a pb::Pin>>> {
        Box::pin(async move {
            let target = InodeId(entry.target);
            if !target.is_directory() && !target.is_symlink() {
                return Ok(None);
            }
            if let Some(pin) = self.ways(upkeep).await?.pin(entry) {
                return Ok(Some(pin));
            }
            // If the path under which a snapshot was created leads through a symbolic link, it is an
            // additional route to the snapshot.
            let names = self.snapshots.names.get_or_init(|| path_names(self.pins()));
            for name in names.get(&entry.name[..]).into_iter().flatten() {
                let pin = &self.pins()[name.pin];
                let resolve = async {
                    match upkeep.client.at(Time(pin.instant)).resolve(&pin.path[..name.end]).await {
                        Err(error) if error.refusal().is_some() => Ok(None),
                        resolved => resolved.map(Some),
                    }
                };
                if (entry.created_at..entry.died_at).contains(&pin.instant)
                    && *self.once(&name.target, resolve).await? == Some(target)
                {
                    return Ok(Some(pin));
                }
            }
            Ok(None)
        })
    }

    /// Returns the snapshot that contains a deleted entry, or whose path leads through that entry.
    pub(super) async fn pin_of(
        &self,
        upkeep: &Upkeep,
        directory: InodeId,
        entry: &pb::Entry,
    ) -> Result<Option<pb::Pin>> {
        if self.pins().is_empty() {
            return Ok(None);
        }
        match self.rule(upkeep, directory, 0).await?.pin(Time(entry.created_at), Time(entry.died_at)) {
            Some(pin) => Ok(Some(pin.clone())),
            None => Ok(self.pin_behind(upkeep, entry).await?.cloned()),
        }
    }
}

fn path_names(pins: &[pb::Pin]) -> BTreeMap<Vec<u8>, Vec<PathName>> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for (pin, pb::Pin { path, .. }) in pins.iter().enumerate() {
        let mut end = 0;
        for name in path.strip_prefix('/').into_iter().flat_map(|path| path.split('/')) {
            end += 1 + name.len();
            names.entry(name.into()).or_default().push(PathName { pin, end, target: OnceCell::new() });
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(path: &str) -> pb::ListPinsReply {
        pb::ListPinsReply {
            pins: vec![pb::Pin { path: path.to_owned(), ..pb::Pin::default() }],
            read_at: 1,
            ..pb::ListPinsReply::default()
        }
    }

    #[tokio::test]
    async fn ancestor_paths_are_cached_until_snapshots_change_and_errors_until_the_next_refresh() {
        let has_ways = async |keepers: &Keepers, answers: bool| {
            let answer = answers.then(Ways::default).ok_or(ClientError::protocol("no answer"));
            keepers.once(&keepers.snapshots.ways, async { answer }).await.is_ok()
        };
        let first = Keepers::new(reading("/a"));
        assert!(!has_ways(&first, false).await && !has_ways(&first, true).await);
        let second = first.renewed(reading("/a"));
        assert!(has_ways(&second, true).await);
        assert!(has_ways(&second.renewed(reading("/a")), false).await);
        assert!(!has_ways(&second.renewed(reading("/b")), false).await);
    }
}
