//! A place: the folder `backup` of a disk or a bucket.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::{Message as _, pb};

use crate::error::BackupError;
use crate::files::{self, Name};

/// The most names in one call of [`Place::delete`].
pub const DELETE_MAX: usize = 256;

/// Why a request for a file has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlaceError {
    #[error("there is no such file")]
    Missing,
    /// The place has checksums of its own, and one is wrong.
    #[error("the file is damaged")]
    Corrupt,
    #[error("a file of that name has other bytes")]
    Exists,
    #[error("{0}")]
    Failed(String),
}

/// Files that never change. Their names are those of [`Name`], and none is longer than [`files::FILE_BYTES_MAX`].
pub trait Place {
    /// Stores a file whole or not at all. It is durable when this returns. A repetition succeeds, but a file with other bytes stays.
    fn put(&self, name: &str, bytes: Bytes) -> impl Future<Output = Result<(), PlaceError>>;

    fn get(&self, name: &str) -> impl Future<Output = Result<Bytes, PlaceError>>;

    /// The names of all files.
    fn list(&self) -> impl Future<Output = Result<Vec<String>, PlaceError>>;

    /// Removes files, durably. A missing one is not an error.
    fn delete(&self, names: &[String]) -> impl Future<Output = Result<(), PlaceError>>;
}

/// The files that a place had at one time. Those with foreign names are left out.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    names: BTreeMap<Name, String>,
}

impl Listing {
    /// # Errors
    /// If the place does not answer.
    pub async fn read(place: &impl Place) -> Result<Listing, BackupError> {
        let listed = place.list().await.map_err(|error| BackupError::Place(error.to_string()))?;
        let names = listed.into_iter().filter_map(|text| Some((Name::parse(&text)?, text)));
        Ok(Listing { names: names.collect() })
    }

    pub fn names(&self) -> impl Iterator<Item = Name> + '_ {
        self.names.keys().copied()
    }

    /// The numbers of the manifests, the oldest first.
    pub fn manifests(&self) -> Vec<u64> {
        let manifests = self.names().filter(|name| matches!(name, Name::Manifest(_)));
        manifests.map(Name::number).collect()
    }

    /// The first file that the manifest names and the place lacks.
    pub fn lacks(&self, manifest: &pb::BackupManifest) -> Option<Name> {
        files::runs(manifest).flat_map(Name::of_run).find(|name| !self.names.contains_key(name))
    }
}

/// Reads a file and checks it. Returns its body.
///
/// # Errors
/// If the file is missing or damaged, or the place does not answer.
pub async fn read_file(place: &impl Place, name: Name) -> Result<Bytes, BackupError> {
    let text = name.to_string();
    let bytes = place.get(&text).await.map_err(|error| BackupError::of_file(&text, error))?;
    files::open(name, &bytes)
}

/// # Errors
/// As [`read_file`].
pub async fn read_manifest(place: &impl Place, number: u64) -> Result<pb::BackupManifest, BackupError> {
    let name = Name::Manifest(number);
    let body = read_file(place, name).await?;
    let manifest = pb::BackupManifest::decode(body).ok().filter(|manifest| manifest.number == number);
    manifest.ok_or_else(|| BackupError::Damaged(format!("{name} is not a manifest")))
}

/// The newest manifest of a place that can be read and has a backup.
///
/// # Errors
/// If the place does not answer, or a newer program has written there.
pub async fn newest(place: &impl Place) -> Result<Option<pb::BackupManifest>, BackupError> {
    for number in Listing::read(place).await?.manifests().into_iter().rev() {
        match read_manifest(place, number).await {
            Ok(manifest) if manifest.cut != 0 => return Ok(Some(manifest)),
            Ok(_) | Err(BackupError::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Reads every file of a manifest. A damaged one is removed, so that the place's writer misses it and begins afresh. That writer may
/// remove files meanwhile.
///
/// # Errors
/// The first damage, or if the place does not answer.
pub async fn scrub(place: &impl Place, manifest: &pb::BackupManifest) -> Result<(), BackupError> {
    let runs: Vec<pb::BackupRun> = files::runs(manifest).copied().collect();
    for run in runs {
        // A run is useless without one of its files. So the files that exist bound the work, whatever number the manifest states.
        for index in 0..run.files {
            if !scrub_file(place, Name::of_part(&run, index)).await? {
                break;
            }
        }
    }
    scrub_file(place, Name::Manifest(manifest.number)).await.map(drop)
}

/// Returns whether the file exists.
async fn scrub_file(place: &impl Place, name: Name) -> Result<bool, BackupError> {
    let text = name.to_string();
    let checked = match place.get(&text).await {
        Ok(bytes) => files::open(name, &bytes),
        Err(PlaceError::Missing) => return Ok(false),
        Err(error) => Err(BackupError::of_file(&text, error)),
    };
    if matches!(checked, Err(BackupError::Damaged(_))) {
        delete(place, vec![name]).await?;
    }
    checked.map(|_| true)
}

/// Removes the backups of a place that is no longer used.
///
/// # Errors
/// If the place does not answer.
pub async fn clear(place: &impl Place) -> Result<(), BackupError> {
    let listing = Listing::read(place).await?;
    delete(place, listing.names().collect()).await
}

/// Returns the length of the file.
pub(crate) async fn write_file(place: &impl Place, name: Name, body: &[u8]) -> Result<u64, BackupError> {
    let text = name.to_string();
    let bytes = files::seal(name, body);
    let length = bytes.len() as u64;
    place.put(&text, bytes).await.map_err(|error| BackupError::of_file(&text, error))?;
    Ok(length)
}

/// Manifests go first, so that none is left without its files.
pub(crate) async fn delete(place: &impl Place, names: Vec<Name>) -> Result<(), BackupError> {
    let (manifests, parts): (Vec<Name>, Vec<Name>) =
        names.into_iter().partition(|name| matches!(name, Name::Manifest(_)));
    for names in [manifests, parts] {
        let texts: Vec<String> = names.iter().map(Name::to_string).collect();
        for batch in texts.chunks(DELETE_MAX) {
            place.delete(batch).await.map_err(|error| BackupError::Place(error.to_string()))?;
        }
    }
    Ok(())
}
