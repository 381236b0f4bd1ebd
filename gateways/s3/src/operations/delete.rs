//! Deletes objects, with one write for all those of a directory. They stay in the past for as long as the
//! policy `keep` says.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_s3_core::conditions::lists;
use eggs_s3_core::key::{self, Key};
use eggs_s3_core::list::ITEMS_MAX;
use futures_util::{StreamExt as _, stream};
use s3s::dto::{self, *};
use s3s::{S3Error, S3Result, s3_error};

use super::{Call, list};
use crate::bucket::{Bucket, Found, Object, Prune, TRIES_MAX, second_name};
use crate::error::unless_race;

/// Directories in which one request deletes at the same time.
const IN_FLIGHT: usize = 16;

pub async fn one(call: &mut Call, input: DeleteObjectInput) -> S3Result<DeleteObjectOutput> {
    let object = ObjectIdentifier {
        e_tag: call.conditions("").if_match.map(|etags| ETag::Strong(etags.to_owned())),
        key: input.key,
        last_modified_time: input.if_match_last_modified_time,
        size: input.if_match_size,
        version_id: None,
    };
    delete(&call.bucket(&input.bucket).await?, &object).await.map(|()| Default::default())
}

pub async fn many(call: &mut Call, input: DeleteObjectsInput) -> S3Result<DeleteObjectsOutput> {
    let bucket = &call.bucket(&input.bucket).await?;
    let objects = &input.delete.objects;
    if objects.len() > ITEMS_MAX {
        return Err(s3_error!(MalformedXML, "a request deletes at most {ITEMS_MAX} keys"));
    }
    bucket.reach(&[], false).await?;
    let mut directories = BTreeMap::<_, (Vec<usize>, Vec<Bytes>)>::new();
    let mut others = Vec::new();
    for (number, object) in objects.iter().enumerate() {
        match Key::parse(&object.key) {
            Ok(Key { directories: path, file: Some(name) }) if is_plain(object) => {
                let (numbers, names) = directories.entry(path).or_default();
                numbers.push(number);
                names.push(name);
            }
            _ => others.push(number),
        }
    }
    let together = directories.into_iter().map(|(path, (numbers, names))| async move {
        match files(bucket, &path, &names).await {
            Ok(results) => Vec::from_iter(numbers.into_iter().zip(results)),
            Err(error) => numbers.into_iter().map(|number| (number, Err(same(&error)))).collect(),
        }
    });
    let mut results = stream::iter(Vec::from_iter(together)).buffer_unordered(IN_FLIGHT).concat().await;
    let alone =
        others.into_iter().map(|number| async move { (number, delete(bucket, &objects[number]).await) });
    results.extend(stream::iter(Vec::from_iter(alone)).buffer_unordered(IN_FLIGHT).collect::<Vec<_>>().await);
    results.sort_by_key(|(number, _)| *number);
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for (number, result) in results {
        let key = Some(list::shown(&Default::default(), &objects[number].key));
        let version_id = objects[number].version_id.clone();
        match result {
            Ok(()) if input.delete.quiet == Some(true) => {}
            Ok(()) => deleted.push(DeletedObject { key, version_id, ..Default::default() }),
            Err(error) => {
                let code = Some(error.code().as_str().to_owned());
                let message = error.message().map(str::to_owned);
                errors.push(dto::Error { code, key, message, version_id });
            }
        }
    }
    Ok(DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
}

fn same(error: &S3Error) -> S3Error {
    S3Error::with_message(error.code().clone(), error.message().unwrap_or_default().to_owned())
}

fn has_other_version(object: &ObjectIdentifier) -> bool {
    object.version_id.as_deref().is_some_and(|version| !matches!(version, "" | "null"))
}

fn is_plain(object: &ObjectIdentifier) -> bool {
    object.e_tag.is_none()
        && object.size.is_none()
        && object.last_modified_time.is_none()
        && !has_other_version(object)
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

/// It is no error if the key does not exist.
async fn delete(bucket: &Bucket, meant: &ObjectIdentifier) -> S3Result<()> {
    if has_other_version(meant) {
        return Err(s3_error!(NoSuchVersion, "an object has only the version null"));
    }
    let Ok(key) = Key::parse(&meant.key) else { return bucket.reach(&[], false).await.map(drop) };
    match &key.file {
        Some(name) if is_plain(meant) => {
            return files(bucket, &key.directories, std::slice::from_ref(name))
                .await?
                .pop()
                .unwrap_or(Ok(()));
        }
        None if is_plain(meant) => return bucket.delete_directory(&key.directories).await,
        _ => {}
    }
    for _ in 0..TRIES_MAX {
        let Some(Found { object, directory, name, .. }) = bucket.find(&key, false).await? else {
            return Ok(());
        };
        if !is_meant(meant, &object) {
            return Err(s3_error!(PreconditionFailed, "the object has changed"));
        }
        let Some(name) = name else { return bucket.delete_directory(&key.directories).await };
        // An older object under the second name would show again.
        if Some(&name) == key.file.as_ref() {
            second_name::settle(&directory, &name).await?;
        }
        if unless_race(directory.unlink_expected(name, object.metadata.inode).await)? {
            bucket.prune_from(&directory, &key.directories, Prune::Emptied).await;
            return Ok(());
        }
    }
    Err(s3_error!(SlowDown, "other clients keep changing this key"))
}

/// Removes both names of each of these objects.
async fn files(bucket: &Bucket, path: &[Bytes], names: &[Bytes]) -> S3Result<Vec<S3Result<()>>> {
    let Some(reached) = bucket.directory(path).await? else {
        return Ok(names.iter().map(|_| Ok(())).collect());
    };
    // Where there is no second name, the first stands for it.
    let both =
        names.iter().flat_map(|name| [key::beside(name).unwrap_or_else(|| name.clone()), name.clone()]);
    let unlinked = reached.directory.unlink_published(both.collect()).await;
    let which = if unlinked.iter().any(Result::is_ok) { Prune::Emptied } else { Prune::Implied };
    bucket.prune_from(&reached.directory, path, which).await;
    let mut unlinked = unlinked.into_iter().map(unless_race);
    Ok(std::iter::from_fn(|| Some(unlinked.next()?.and(unlinked.next()?).map(drop))).collect())
}
