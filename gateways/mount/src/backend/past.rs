//! `.eggs/at` and `.eggs/snapshots`: the mounted directory at the instant given by a time or a snapshot name.
//!
//! A snapshot belongs to a mount if it was taken of the mounted directory, an ancestor or a descendant. The
//! mounted directory is the one that had the mounted path at the snapshot's instant, or else the one that has
//! it now.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{ClientError, FileReader, Snapshot};
use eggs_mount_core::request::{Page, Past};
use eggs_mount_core::{Errno, View};
use eggs_proto::lineage::Lineage;
use eggs_proto::{InodeId, Time, names, pb};

use crate::backend::errors::MountCallError;
use crate::backend::kept_past::PageKey;
use crate::backend::{MountedCluster, found, is_out_of_reach};
use crate::dispatch::RunningMount;

/// Resolves a name in `.eggs/at`. The name is treated as a time if it parses as one, and otherwise as a
/// snapshot name.
pub(crate) async fn at(cluster: &MountedCluster, name: &[u8]) -> Result<Past, MountCallError> {
    let client = &cluster.client;
    let as_date = |time| (cluster.read_time)(time, client.date()).map(|date| client.instant_at(date));
    let read = |time| as_date(time).or_else(|| (cluster.read_time)(time, client.now()));
    let Some(at) = std::str::from_utf8(name).ok().and_then(read) else {
        return snapshot(cluster, name).await;
    };
    cluster.past.watch_snapshots(&cluster.client);
    if let Some((kept_at, past)) = cluster.past.root(at)
        && !cluster.past.pinned(at, kept_at).is_empty()
    {
        return Ok(past);
    }
    let root = cluster.mounted_at(at).await?;
    let past = Past { at, root: found(cluster.client.at(at).stat_inode(root).await?) };
    cluster.past.keep_root(&past);
    Ok(past)
}

/// Opens a file that had a name at an instant.
pub(super) async fn open(
    mount: &RunningMount,
    at: Time,
    file: InodeId,
) -> Result<FileReader, MountCallError> {
    let cluster = &mount.cluster;
    cluster.past.watch_snapshots(&cluster.client);
    if let Some((kept_at, reader)) = cluster.past.file(at, file)
        && is_in_snapshot(mount, at, file, kept_at).await
    {
        return Ok(reader);
    }
    let reader = cluster.client.at(at).open_inode(file).await?;
    cluster.past.keep_file(at, file, &reader);
    Ok(reader)
}

/// Returns a page of a directory as it was at an instant.
pub(super) async fn page(mount: &RunningMount, key: PageKey) -> Result<Page, MountCallError> {
    let cluster = &mount.cluster;
    cluster.past.watch_snapshots(&cluster.client);
    if let Some((kept_at, page)) = cluster.past.page(&key)
        && is_in_snapshot(mount, key.at, key.directory, kept_at).await
    {
        return Ok(page);
    }
    let page = cluster.page(key.at, key.directory, &key.after, key.plus, super::PAGE).await?;
    cluster.past.keep_page(key, &page);
    Ok(page)
}

/// Returns whether an inode has been in a snapshot that the user can see ever since an answer about it was
/// cached.
async fn is_in_snapshot(mount: &RunningMount, at: Time, inode: InodeId, kept_at: Instant) -> bool {
    let pinned = mount.cluster.past.pinned(at, kept_at);
    if pinned.is_empty() {
        return false;
    }
    let way = mount.names().way_up(View::At(at), inode);
    if way.iter().any(|step| pinned.contains(step)) {
        return true;
    }
    let Some(root) = way.last().copied().filter(|root| root.is_directory()) else { return false };
    let above = Box::pin(directories_above(&mount.cluster, root, at)).await;
    above.iter().any(|directory| pinned.contains(directory))
}

/// Returns the ancestors of `root` at an instant, as far as the user is allowed to find them.
async fn directories_above(cluster: &MountedCluster, root: InodeId, at: Time) -> Vec<InodeId> {
    if let Some(above) = cluster.past.above(at, root) {
        return above;
    }
    let mut finder = SnapshotFinder { cluster, roots: BTreeMap::new(), places: BTreeMap::new() };
    let lineage = finder.lineage(root, InodeId::ROOT, at).await.unwrap_or_else(|_| Lineage::of(root));
    let all = lineage.directories().iter().copied().chain([lineage.end()]);
    let above = all.skip(1).filter(|directory| !directory.is_null()).collect::<Vec<_>>();
    cluster.past.keep_above(at, root, &above);
    above
}

/// Resolves a name in `.eggs/snapshots`.
pub(crate) async fn snapshot(cluster: &MountedCluster, name: &[u8]) -> Result<Past, MountCallError> {
    let mut named = list(cluster, |snapshot| name.starts_with(&plain_name(snapshot))).await?;
    named.remove(name).ok_or(MountCallError::Refused(Errno::NOENT))
}

/// Lists the `wanted` snapshots that belong to the mount, by name. If snapshots of different instants have
/// the same name, each is called `NAME@INSTANT`, and the plain name refers to the mounted directory's own
/// snapshot.
pub(crate) async fn list(
    cluster: &MountedCluster,
    wanted: impl Fn(&Snapshot) -> bool,
) -> Result<BTreeMap<Bytes, Past>, MountCallError> {
    let mut finder = SnapshotFinder { cluster, roots: BTreeMap::new(), places: BTreeMap::new() };
    let mut by_name: BTreeMap<Bytes, BTreeMap<Time, Past>> = BTreeMap::new();
    let mut named = BTreeMap::new();
    for snapshot in cluster.client.snapshots().await? {
        if wanted(&snapshot)
            && let Some(past) = finder.past(&snapshot).await?
        {
            if finder.root(Time::ZERO).await? == Some(snapshot.directory) {
                named.insert(plain_name(&snapshot), past.clone());
            }
            by_name.entry(plain_name(&snapshot)).or_default().insert(snapshot.instant, past);
        }
    }
    for (name, instants) in by_name {
        let is_unique = instants.len() == 1;
        for (at, past) in instants {
            let name = if is_unique {
                name.clone()
            } else {
                [&name[..], format!("@{}", at.0).as_bytes()].concat().into()
            };
            named.entry(name).or_insert(past);
        }
    }
    named.retain(|name, _| names::validate(name).is_ok());
    Ok(named)
}

/// Returns the name of a snapshot, or its instant if the name is not a valid file name.
fn plain_name(snapshot: &Snapshot) -> Bytes {
    match names::validate(snapshot.name.as_bytes()) {
        Ok(()) => snapshot.name.clone().into(),
        Err(_) => snapshot.instant.0.to_string().into(),
    }
}

/// Determines which snapshots belong to the mount. Results are cached, because many snapshots share instants
/// and directories.
struct SnapshotFinder<'a> {
    cluster: &'a MountedCluster,
    roots: BTreeMap<Time, Option<InodeId>>,
    places: BTreeMap<InodeId, pb::DirectoryPlaces>,
}

impl SnapshotFinder<'_> {
    /// Returns the mounted directory as of a snapshot, if the snapshot overlaps the mounted tree.
    async fn past(&mut self, snapshot: &Snapshot) -> Result<Option<Past>, ClientError> {
        let at = snapshot.instant;
        let directory = snapshot.directory;
        for when in [at, Time::ZERO] {
            let Some(root) = self.root(when).await? else { continue };
            let is_related = root == InodeId::ROOT
                || self.is_within(root, directory, at).await?
                || self.is_within(directory, root, at).await?;
            if is_related
                && let Some(root) = if_there(self.cluster.client.at(at).stat_inode(root).await)?
                && root.created_at <= at
            {
                return Ok(Some(Past { at, root: found(root) }));
            }
        }
        Ok(None)
    }

    /// Returns the directory that had the mounted path at an instant. An unset instant means now.
    async fn root(&mut self, at: Time) -> Result<Option<InodeId>, ClientError> {
        if let Some(root) = self.roots.get(&at) {
            return Ok(*root);
        }
        let root = if_there(self.cluster.mounted_at(at).await)?;
        Ok(*self.roots.entry(at).or_insert(root))
    }

    /// Whether `directory` was `other`, or below it, at an instant.
    async fn is_within(&mut self, directory: InodeId, other: InodeId, at: Time) -> Result<bool, ClientError> {
        Ok(self.lineage(directory, other, at).await?.is_within(other) == Some(true))
    }

    async fn lineage(&mut self, directory: InodeId, top: InodeId, at: Time) -> Result<Lineage, ClientError> {
        let mut lineage = Lineage::of(directory);
        while let Some(here) = lineage.missing_below(top) {
            lineage.add(self.parent(here, at).await?);
        }
        Ok(lineage)
    }

    /// Returns the parent of `directory` at an instant.
    async fn parent(&mut self, directory: InodeId, at: Time) -> Result<InodeId, ClientError> {
        let places = match self.places.remove(&directory) {
            Some(places) => places,
            None => {
                let found = if_there(Upkeep::new(&self.cluster.client).places(&[directory]).await)?;
                found.unwrap_or_default().pop().unwrap_or_default()
            }
        };
        let parent = places.parent_at(at);
        self.places.insert(directory, places);
        Ok(parent)
    }
}

/// Maps an error to `None` if the object did not exist, is no longer kept, or is outside the user's grants.
fn if_there<T>(answer: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match answer {
        Err(error) if is_out_of_reach(&error) || error.is_not_kept() => Ok(None),
        answer => answer.map(Some),
    }
}
