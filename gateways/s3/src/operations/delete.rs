//! Deletes objects, with one write for all the objects in a directory. Deleted objects stay in history for as
//! long as the `keep` policy says. Under versioning, a key gets a delete marker, or loses the version that
//! the request names.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_client::InodeId;
use eggs_client::key_versions::VersionId;
use eggs_s3_core::conditions::lists;
use eggs_s3_core::key::{self, Key};
use eggs_s3_core::list::ITEMS_MAX;
use futures_util::{StreamExt as _, stream};
use s3s::dto::{self, *};
use s3s::{S3Error, S3Result, s3_error};

use super::{OperationContext, list};
use crate::bucket::{
    Bucket, DeletionOutcome, Found, Object, Prune, TRIES_MAX, VersionLookup, parse_id, second_name,
};
use crate::callers::Callers;
use crate::error::{unless_race, with_code};

/// Maximum number of directories or keys in which one request deletes concurrently.
const IN_FLIGHT: usize = 16;

/// Results, each with the position of its object in the request.
type Numbered = Vec<(usize, S3Result<DeletionOutcome>)>;

/// A file that can be deleted in one write with others of its directory.
struct Batched {
    number: usize,
    name: Bytes,
    /// The version id, either unset or `null`. Without versioning, both refer to the object.
    id: Option<VersionId>,
}

pub async fn one(call: &mut OperationContext, input: DeleteObjectInput) -> S3Result<DeleteObjectOutput> {
    input.version_id.as_deref().map(parse_id).transpose()?;
    let object = ObjectIdentifier {
        e_tag: call.conditions("").if_match.map(|etags| ETag::Strong(etags.to_owned())),
        key: input.key,
        last_modified_time: input.if_match_last_modified_time,
        size: input.if_match_size,
        version_id: input.version_id,
    };
    let bucket = call.bucket(&input.bucket).await?;
    let deleted = all(&call.key.callers, &bucket, &[object]).await.pop();
    let (id, delete_marker) = match deleted.map_or(Ok(DeletionOutcome::Plain), |(_, deleted)| deleted)? {
        DeletionOutcome::Plain => (None, None),
        DeletionOutcome::Version(id) => (Some(id), None),
        DeletionOutcome::Marker(id) => (Some(id), Some(true)),
    };
    Ok(DeleteObjectOutput { delete_marker, version_id: id.map(|id| id.to_string()), ..Default::default() })
}

pub async fn many(call: &mut OperationContext, input: DeleteObjectsInput) -> S3Result<DeleteObjectsOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let objects = &input.delete.objects;
    if objects.len() > ITEMS_MAX {
        return Err(s3_error!(MalformedXML, "a request may delete at most {ITEMS_MAX} keys"));
    }
    bucket.top().await?;
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for (number, result) in all(&call.key.callers, &bucket, objects).await {
        let key = Some(list::shown(&Default::default(), &objects[number].key));
        let version_id = objects[number].version_id.as_deref().map(|id| list::shown(&Default::default(), id));
        match result {
            Ok(_) if input.delete.quiet == Some(true) => {}
            Ok(DeletionOutcome::Marker(id)) => deleted.push(DeletedObject {
                key,
                version_id,
                delete_marker: Some(true),
                delete_marker_version_id: Some(id.to_string()),
            }),
            Ok(_) => deleted.push(DeletedObject { key, version_id, ..Default::default() }),
            Err(error) => {
                let code = Some(error.code().as_str().to_owned());
                let message = error.message().map(str::to_owned);
                errors.push(dto::Error { code, key, message, version_id });
            }
        }
    }
    Ok(DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
}

/// Deletes in batches what it can, and then the rest key by key. The results are in the order of the objects.
async fn all(callers: &Callers, bucket: &Bucket, objects: &[ObjectIdentifier]) -> Numbered {
    let mut directories = BTreeMap::<_, Vec<Batched>>::new();
    for (number, object) in objects.iter().enumerate().filter(|(_, object)| !has_conditions(object)) {
        if let Ok(Key { directories: path, file: Some(name) }) = Key::parse(&object.key)
            && let Ok(id @ (None | Some(VersionId::Null))) = id_of(object)
        {
            directories.entry(path).or_default().push(Batched { number, name, id });
        }
    }
    let together = directories.into_iter().map(|(path, batch)| async move {
        match files(bucket, &path, &batch).await {
            Ok(results) => results,
            Err(error) => batch.iter().map(|file| (file.number, Err(clone_error(&error)))).collect(),
        }
    });
    let together = stream::iter(together.collect::<Vec<_>>()).buffer_unordered(IN_FLIGHT).concat().await;
    let mut results = BTreeMap::from_iter(together);

    let mut keys = BTreeMap::<_, Vec<usize>>::new();
    for number in (0..objects.len()).filter(|number| !results.contains_key(number)) {
        keys.entry(objects[number].key.clone()).or_default().push(number);
    }
    let alone = keys.into_values().map(|numbers| of_one_key(callers, bucket, objects, numbers));
    results.extend(stream::iter(alone.collect::<Vec<_>>()).buffer_unordered(IN_FLIGHT).concat().await);
    results.into_iter().collect()
}

/// Deletes the requested versions of one key. Programs name versions in listing order, newest first, so they
/// are deleted in reverse to keep each from briefly becoming the current object. An implied delete marker is
/// deleted first, because its id disappears with the version below it.
async fn of_one_key(
    callers: &Callers,
    bucket: &Bucket,
    objects: &[ObjectIdentifier],
    mut numbers: Vec<usize>,
) -> Numbered {
    numbers.reverse();
    numbers.sort_by_key(|&number| !matches!(id_of(&objects[number]), Ok(None | Some(VersionId::Implied(_)))));
    let mut results = Vec::new();
    for number in numbers {
        results.push((number, Box::pin(delete(callers, bucket, &objects[number])).await));
    }
    results
}

fn clone_error(error: &S3Error) -> S3Error {
    with_code(error.code().as_str(), error.message().unwrap_or_default().to_owned())
}

fn no_such_version() -> S3Error {
    s3_error!(NoSuchVersion, "the key has no version with this id")
}

fn id_of(object: &ObjectIdentifier) -> S3Result<Option<VersionId>> {
    let text = object.version_id.as_deref().filter(|text| !text.is_empty());
    text.map(|text| VersionId::parse(text).ok_or_else(no_such_version)).transpose()
}

fn has_conditions(object: &ObjectIdentifier) -> bool {
    object.e_tag.is_some() || object.size.is_some() || object.last_modified_time.is_some()
}

/// Checks the conditions of a deletion. A marker has no ETag and no size, so it meets only the condition `*`.
fn check_conditions(meant: &ObjectIdentifier, version: &VersionLookup) -> S3Result<()> {
    let holds = match version {
        VersionLookup::Object(found) => is_meant(meant, &found.object),
        VersionLookup::Marker(_) => {
            meant.e_tag.as_ref().is_none_or(|etags| etags.value() == "*")
                && meant.size.is_none()
                && meant.last_modified_time.is_none()
        }
        VersionLookup::Missing => true,
    };
    if holds { Ok(()) } else { Err(s3_error!(PreconditionFailed, "the object has changed")) }
}

fn is_meant(meant: &ObjectIdentifier, object: &Object) -> bool {
    let second = |time: &Timestamp| {
        let mut text = Vec::new();
        time.format(TimestampFormat::HttpDate, &mut text).ok().map(|()| text)
    };
    meant.e_tag.as_ref().is_none_or(|etags| lists(etags.value(), &object.record.etag))
        && meant.size.is_none_or(|size| size == object.metadata.size.cast_signed())
        && meant
            .last_modified_time
            .as_ref()
            .is_none_or(|time| second(time) == second(&object.modified().into()))
}

/// Deletes one object or version. A missing key is not an error.
async fn delete(callers: &Callers, bucket: &Bucket, meant: &ObjectIdentifier) -> S3Result<DeletionOutcome> {
    let id = id_of(meant)?;
    let Ok(key) = Key::parse(&meant.key) else { return bucket.top().await.map(|_| DeletionOutcome::Plain) };
    if let Some(id) = id {
        let nearest = bucket.reach(&key.directories, false).await?.directory;
        if key.file.is_some() && bucket.versioned(&nearest).is_some() {
            return Box::pin(by_id(callers, bucket, &key, id, meant)).await;
        }
        if id != VersionId::Null {
            return Err(no_such_version());
        }
    }
    if key.file.is_none() && !has_conditions(meant) {
        return bucket.delete_directory(&key.directories).await.map(|()| DeletionOutcome::Plain);
    }
    for _ in 0..TRIES_MAX {
        let newest = bucket.look_up(callers, &key, None, false).await?;
        check_conditions(meant, &newest)?;
        let VersionLookup::Object(found) = newest else { return Ok(DeletionOutcome::Plain) };
        if let Some(deleted) = unless_changed(bucket, &key, &found).await? {
            return Ok(deleted);
        }
    }
    Err(s3_error!(SlowDown, "other clients keep changing this key"))
}

async fn by_id(
    callers: &Callers,
    bucket: &Bucket,
    key: &Key,
    id: VersionId,
    meant: &ObjectIdentifier,
) -> S3Result<DeletionOutcome> {
    if !has_conditions(meant) {
        return bucket.delete_version(callers, key, id, None).await;
    }
    let version = bucket.look_up(callers, key, Some(id), false).await?;
    check_conditions(meant, &version)?;
    let checked = match version {
        VersionLookup::Object(found) => found.version,
        VersionLookup::Marker(marker) => Some(*marker),
        VersionLookup::Missing => None,
    };
    let Some(checked) = checked else { return Ok(DeletionOutcome::Version(id)) };
    bucket.delete_version(callers, key, id, Some(InodeId(checked.entry.target))).await
}

/// Deletes an object. Returns `None` if the key has had a different object since it was found.
async fn unless_changed(bucket: &Bucket, key: &Key, found: &Found) -> S3Result<Option<DeletionOutcome>> {
    let Found { object, directory, name, current, .. } = found;
    let Some(name) = name else {
        return bucket.delete_directory(&key.directories).await.map(|()| Some(DeletionOutcome::Plain));
    };
    // First resolve any older object under the key's alternative file name, which would otherwise reappear
    // after the deletion.
    if Some(name) == key.file.as_ref() {
        second_name::settle(directory, name).await?;
    }
    if let Some(version) =
        current.as_ref().or(found.version.as_ref()).filter(|_| bucket.versioned(directory).is_some())
    {
        return bucket.delete_current_with_marker(key, directory, version).await;
    }
    if !unless_race(directory.unlink_expected(name, object.metadata.inode).await)? {
        return Ok(None);
    }
    bucket.prune_from(directory, &key.directories, Prune::Emptied).await;
    Ok(Some(DeletionOutcome::Plain))
}

/// Removes both possible file names of each of these objects. Under versioning, adds delete markers instead,
/// and skips the objects that have a version id.
async fn files(bucket: &Bucket, path: &[Bytes], batch: &[Batched]) -> S3Result<Numbered> {
    let reached = bucket.reach(path, false).await?;
    if bucket.versioned(&reached.directory).is_some() {
        let (numbers, names): (Vec<_>, Vec<_>) = batch
            .iter()
            .filter(|file| file.id.is_none())
            .map(|file| (file.number, file.name.clone()))
            .unzip();
        let marked = Box::pin(bucket.delete_with_markers(path, reached, &names)).await?;
        return Ok(numbers.into_iter().zip(marked).collect());
    }
    if reached.depth < path.len() {
        return Ok(batch.iter().map(|file| (file.number, Ok(DeletionOutcome::Plain))).collect());
    }
    // If the key is too long to have an alternative file name, use its plain name twice.
    let both = batch
        .iter()
        .flat_map(|Batched { name, .. }| [key::beside(name).unwrap_or_else(|| name.clone()), name.clone()]);
    let both = both.collect::<Vec<_>>();
    let unlinked = reached.directory.unlink_published(both).await;
    let which = if unlinked.iter().any(Result::is_ok) { Prune::Emptied } else { Prune::Implied };
    bucket.prune_from(&reached.directory, path, which).await;
    let mut unlinked = unlinked.into_iter().map(unless_race);
    let results =
        std::iter::from_fn(|| Some(unlinked.next()?.and(unlinked.next()?).map(|_| DeletionOutcome::Plain)));
    Ok(batch.iter().map(|file| file.number).zip(results).collect())
}
