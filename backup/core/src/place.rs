//! Access to a place, which is the `backup` folder of a disk or bucket.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::{Message as _, pb};

use crate::error::BackupError;
use crate::files::{self, BackupFileName};

/// Maximum number of names in one call to [`Place::delete`].
pub const DELETE_MAX: usize = 256;

/// An error from a request for a backup file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlaceError {
    #[error("there is no such file")]
    Missing,
    /// The file failed the disk's or bucket's own checksum verification.
    #[error("the file is damaged")]
    Corrupt,
    #[error("a file of that name exists with different contents")]
    Exists,
    #[error("{0}")]
    Failed(String),
}

/// Storage for immutable backup files. The files are named as defined by [`BackupFileName`], and are at most
/// [`files::FILE_BYTES_MAX`] bytes long.
pub trait BackupStorage {
    /// Stores a file atomically and durably. Storing the same bytes again succeeds, but an existing file with
    /// different contents is never replaced.
    fn put(&self, name: &str, bytes: Bytes) -> impl Future<Output = Result<(), PlaceError>>;

    fn get(&self, name: &str) -> impl Future<Output = Result<Bytes, PlaceError>>;

    /// Returns the names of all files.
    fn list(&self) -> impl Future<Output = Result<Vec<String>, PlaceError>>;

    /// Removes files durably. A missing file is not an error.
    fn delete(&self, names: &[String]) -> impl Future<Output = Result<(), PlaceError>>;
}

/// The backup files that a disk or bucket contained when it was listed. Files with unrecognized names are
/// omitted.
#[derive(Debug, Clone, Default)]
pub struct PlaceListing {
    names: BTreeMap<BackupFileName, String>,
}

impl PlaceListing {
    /// Lists the backup files in `place`.
    ///
    /// # Errors
    /// Fails if the place does not respond.
    pub async fn read(place: &impl BackupStorage) -> Result<PlaceListing, BackupError> {
        let listed = place.list().await.map_err(|error| BackupError::Place(error.to_string()))?;
        let names = listed.into_iter().filter_map(|text| Some((BackupFileName::parse(&text)?, text)));
        Ok(PlaceListing { names: names.collect() })
    }

    pub fn names(&self) -> impl Iterator<Item = BackupFileName> + '_ {
        self.names.keys().copied()
    }

    /// Returns the numbers of the manifests, oldest first.
    pub fn manifests(&self) -> Vec<u64> {
        let manifests = self.names().filter(|name| matches!(name, BackupFileName::Manifest(_)));
        manifests.map(BackupFileName::number).collect()
    }

    /// Returns the first file that `manifest` references but that is missing from the listing.
    pub fn first_missing_file(&self, manifest: &pb::BackupManifest) -> Option<BackupFileName> {
        files::runs(manifest).flat_map(BackupFileName::of_run).find(|name| !self.names.contains_key(name))
    }
}

/// Reads and verifies a file, and returns its body.
///
/// # Errors
/// Fails if the file is missing or damaged, or if the place does not respond.
pub async fn read_file(place: &impl BackupStorage, name: BackupFileName) -> Result<Bytes, BackupError> {
    let text = name.to_string();
    let bytes = place.get(&text).await.map_err(|error| BackupError::from_place_error(&text, error))?;
    files::open(name, &bytes)
}

/// Reads and decodes the manifest with the given number.
///
/// # Errors
/// Fails in the same cases as [`read_file`].
pub async fn read_manifest(
    place: &impl BackupStorage,
    number: u64,
) -> Result<pb::BackupManifest, BackupError> {
    let manifest = find_manifest(place, number).await?;
    manifest.ok_or_else(|| BackupError::Damaged(format!("{} is missing", BackupFileName::Manifest(number))))
}

/// Like [`read_manifest`], but returns `None` if the manifest is missing.
pub(crate) async fn find_manifest(
    place: &impl BackupStorage,
    number: u64,
) -> Result<Option<pb::BackupManifest>, BackupError> {
    let name = BackupFileName::Manifest(number);
    let text = name.to_string();
    let bytes = match place.get(&text).await {
        Err(PlaceError::Missing) => return Ok(None),
        read => read.map_err(|error| BackupError::from_place_error(&text, error))?,
    };
    let body = files::open(name, &bytes)?;
    let manifest = pb::BackupManifest::decode(body).ok().filter(|manifest| manifest.number == number);
    manifest.map(Some).ok_or_else(|| BackupError::Damaged(format!("{name} is not a manifest")))
}

/// Returns the newest readable manifest in `place` that contains a backup.
///
/// # Errors
/// Fails if the place does not respond, or if a newer version has written to it.
pub async fn newest(place: &impl BackupStorage) -> Result<Option<pb::BackupManifest>, BackupError> {
    for number in PlaceListing::read(place).await?.manifests().into_iter().rev() {
        match read_manifest(place, number).await {
            Ok(manifest) if manifest.cut != 0 => return Ok(Some(manifest)),
            Ok(_) | Err(BackupError::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Reads and verifies every file of a manifest. A damaged file is removed, so that the backup writer notices
/// that the file is missing and starts a new backup from scratch. The writer may remove files concurrently.
///
/// # Errors
/// Fails at the first damaged file, or if the disk or bucket does not respond.
pub async fn scrub(place: &impl BackupStorage, manifest: &pb::BackupManifest) -> Result<(), BackupError> {
    let runs: Vec<pb::BackupRun> = files::runs(manifest).copied().collect();
    for run in runs {
        // Stop at the first missing file, since the record sequence (run) is useless without it. This also
        // limits the work to the files that exist, whatever file count the manifest states.
        for index in 0..run.files {
            if !scrub_file(place, BackupFileName::of_part(&run, index)).await? {
                break;
            }
        }
    }
    scrub_file(place, BackupFileName::Manifest(manifest.number)).await.map(drop)
}

/// Verifies one file, and deletes it if it is damaged. Returns whether the file exists.
async fn scrub_file(place: &impl BackupStorage, name: BackupFileName) -> Result<bool, BackupError> {
    let text = name.to_string();
    let checked = match place.get(&text).await {
        Ok(bytes) => files::open(name, &bytes),
        Err(PlaceError::Missing) => return Ok(false),
        Err(error) => Err(BackupError::from_place_error(&text, error)),
    };
    if matches!(checked, Err(BackupError::Damaged(_))) {
        delete(place, vec![name]).await?;
    }
    checked.map(|_| true)
}

/// Removes all backups from a disk or bucket that is no longer used for backups.
///
/// # Errors
/// Fails if the disk or bucket does not respond.
pub async fn clear(place: &impl BackupStorage) -> Result<(), BackupError> {
    let listing = PlaceListing::read(place).await?;
    delete(place, listing.names().collect()).await
}

/// Adds the header and checksum to `body` and stores the file. Returns the length of the file.
pub(crate) async fn write_file(
    place: &impl BackupStorage,
    name: BackupFileName,
    body: &[u8],
) -> Result<u64, BackupError> {
    let text = name.to_string();
    let bytes = files::seal(name, body);
    let length = bytes.len() as u64;
    place.put(&text, bytes).await.map_err(|error| BackupError::from_place_error(&text, error))?;
    Ok(length)
}

/// Deletes the named files. Manifests are deleted first, so that no manifest is left without its files.
pub(crate) async fn delete(
    place: &impl BackupStorage,
    names: Vec<BackupFileName>,
) -> Result<(), BackupError> {
    let (manifests, parts): (Vec<BackupFileName>, Vec<BackupFileName>) =
        names.into_iter().partition(|name| matches!(name, BackupFileName::Manifest(_)));
    for names in [manifests, parts] {
        let texts: Vec<String> = names.iter().map(BackupFileName::to_string).collect();
        for batch in texts.chunks(DELETE_MAX) {
            place.delete(batch).await.map_err(|error| BackupError::Place(error.to_string()))?;
        }
    }
    Ok(())
}
