//! Recognizes the empty object `a` with which blobfuse and Hadoop mark the directory `a`.

use eggs_cloud::{Listed, Object, Provider};
use eggs_proto::{InodeId, InodeType};
use futures_util::future::try_join_all;

use super::BucketSyncJob;
use super::attributes::FOLDER;
use super::from_object::ObjectAttributes;
use super::merge::{MergeItem, MergeSide, Pair};
use crate::Result;

/// Returns whether an object's metadata marks it as a directory.
pub(super) async fn is_marked(job: &BucketSyncJob, key: &str, listed: &Listed) -> Result<bool> {
    if listed.size > 0 || job.bucket.address().provider() != Provider::Azure {
        return Ok(false);
    }
    let found = head(job, key).await?;
    let mark = found.as_ref().and_then(|found| found.metadata.get(FOLDER));
    Ok(mark.is_some_and(|mark| mark.eq_ignore_ascii_case("true")))
}

/// Removes the objects that only mark directories from an import's `pairs` of objects and files, and records
/// them as directories in `objects`.
pub(super) async fn take(
    job: &BucketSyncJob,
    directory: &str,
    objects: &mut MergeSide,
    pairs: &mut [Pair],
) -> Result {
    let found = try_join_all(pairs.iter().map(|pair| is_folder(job, directory, objects, pair))).await?;
    for ((name, object, _), is_folder) in pairs.iter_mut().zip(found) {
        if is_folder {
            *object = None;
            objects.directories.insert(name.clone(), InodeId::NULL);
            objects.folder_blobs.insert(name.clone());
        }
    }
    Ok(())
}

async fn is_folder(
    job: &BucketSyncJob,
    directory: &str,
    objects: &MergeSide,
    (name, object, file): &Pair,
) -> Result<bool> {
    let Some(MergeItem::Object(listed)) = object else { return Ok(false) };
    let key = format!("{directory}{}", listed.name);
    let is_folder = if listed.size == 0 && objects.directories.contains_key(name) {
        // An empty object beside a directory is a marker unless it has a CRC, because EggsFS stores such an
        // empty file like any other file.
        let is_file = |object| ObjectAttributes::of(object, &key, InodeType::File).crc.is_some();
        head(job, &key).await.map(|found| !found.is_some_and(is_file))
    } else if file.is_none() {
        is_marked(job, &key, listed).await
    } else {
        Ok(false)
    };
    // Ignore an error that concerns only this key. It occurs again when the key is fetched as a file, and is
    // reported then.
    is_folder.or_else(|error| if error.is_final() { Err(error) } else { Ok(false) })
}

async fn head(job: &BucketSyncJob, key: &str) -> Result<Option<Object>> {
    let _room = job.reserve_memory(0).await;
    job.bucket.head(key).await.map_err(|error| job.read_failure(key, &error))
}
