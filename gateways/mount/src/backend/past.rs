//! `.eggs/at` and `.eggs/snapshots`: the mounted directory at the instant that a time or the name of a snapshot means.
//!
//! A snapshot belongs to a mount if it is of the mounted directory, of one above it or of one below it. The mounted directory is the
//! one that had the mounted path at the snapshot's instant, or else the one that has it now.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{ClientError, FileReader, Snapshot};
use eggs_mount_core::Errno;
use eggs_mount_core::request::{Page, Past};
use eggs_proto::{InodeId, Time, names, pb};

use crate::backend::errors::Failure;
use crate::backend::kept_past::PageKey;
use crate::backend::{Cluster, found};

/// What a name in `.eggs/at` leads to. A name that can be read as a time is one.
pub(crate) async fn at(cluster: &Cluster, name: &[u8]) -> Result<Past, Failure> {
    let read = |time| (cluster.read_time)(time, cluster.client.now());
    let Some(at) = std::str::from_utf8(name).ok().and_then(read) else {
        return snapshot(cluster, name).await;
    };
    if let Some(past) = cluster.past.root(at) {
        return Ok(past);
    }
    let root = cluster.mounted_at(at).await?;
    let past = Past { at, root: found(cluster.client.at(at).stat_inode(root).await?) };
    cluster.past.keep_root(&past);
    Ok(past)
}

/// Opens a file that had a name at an instant.
pub(super) async fn open(cluster: &Cluster, at: Time, file: InodeId) -> Result<FileReader, Failure> {
    if let Some(reader) = cluster.past.file(at, file) {
        return Ok(reader);
    }
    let reader = cluster.client.at(at).open_inode(file).await?;
    cluster.past.keep_file(at, file, &reader);
    Ok(reader)
}

/// A page of a directory as it was.
pub(super) async fn page(cluster: &Cluster, key: PageKey) -> Result<Page, Failure> {
    if let Some(page) = cluster.past.page(&key) {
        return Ok(page);
    }
    let page = cluster.page(key.at, key.directory, &key.after, key.plus).await?;
    cluster.past.keep_page(key, &page);
    Ok(page)
}

/// What a name in `.eggs/snapshots` leads to.
pub(crate) async fn snapshot(cluster: &Cluster, name: &[u8]) -> Result<Past, Failure> {
    let mut named = list(cluster, |snapshot| name.starts_with(&plain_name(snapshot))).await?;
    named.remove(name).ok_or(Failure::Refused(Errno::NOENT))
}

/// The names of those `wanted` snapshots that belong to the mount. If snapshots of different instants have the same name, each is
/// called `NAME@INSTANT`, and the plain name is that of the mounted directory's own.
pub(crate) async fn list(
    cluster: &Cluster,
    wanted: impl Fn(&Snapshot) -> bool,
) -> Result<BTreeMap<Bytes, Past>, Failure> {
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

/// The name of a snapshot, or its instant if no file can have that name.
fn plain_name(snapshot: &Snapshot) -> Bytes {
    match names::validate(snapshot.name.as_bytes()) {
        Ok(()) => snapshot.name.clone().into(),
        Err(_) => snapshot.instant.0.to_string().into(),
    }
}

/// Finds out which snapshots belong to the mount. Many of them have the same instants and directories.
struct SnapshotFinder<'a> {
    cluster: &'a Cluster,
    roots: BTreeMap<Time, Option<InodeId>>,
    places: BTreeMap<InodeId, pb::DirectoryPlaces>,
}

impl SnapshotFinder<'_> {
    /// The mounted directory in a snapshot, if the two have something in common.
    async fn past(&mut self, snapshot: &Snapshot) -> Result<Option<Past>, ClientError> {
        let (at, directory) = (snapshot.instant, snapshot.directory);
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

    /// The directory that had the mounted path at an instant; unset is now.
    async fn root(&mut self, at: Time) -> Result<Option<InodeId>, ClientError> {
        if let Some(root) = self.roots.get(&at) {
            return Ok(*root);
        }
        let root = if_there(self.cluster.mounted_at(at).await)?;
        Ok(*self.roots.entry(at).or_insert(root))
    }

    /// Whether `directory` was `other`, or below it, at an instant.
    async fn is_within(
        &mut self,
        mut directory: InodeId,
        other: InodeId,
        at: Time,
    ) -> Result<bool, ClientError> {
        let mut seen = BTreeSet::new();
        while directory != other && !directory.is_null() && seen.insert(directory) {
            let places = match self.places.remove(&directory) {
                Some(places) => places,
                None => {
                    Upkeep::new(&self.cluster.client).places(&[directory]).await?.pop().unwrap_or_default()
                }
            };
            let left = places.was_in.iter().find(|former| former.until > at.0);
            let parent = InodeId(left.map_or(places.owner, |former| former.directory));
            self.places.insert(std::mem::replace(&mut directory, parent), places);
        }
        Ok(directory == other)
    }
}

/// `None`: it did not exist, or is not kept.
fn if_there<T>(answer: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match answer {
        Err(error) if crate::backend::leads_nowhere(&error) || error.is_not_kept() => Ok(None),
        answer => answer.map(Some),
    }
}
