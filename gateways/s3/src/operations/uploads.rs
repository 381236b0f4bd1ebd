//! A multipart upload is a directory in `.eggs-uploads`. Its attributes are the future object's attributes,
//! and its files are the parts.
//!
//! Files can share data only within an access area (a tree with grants), and a user with limited rights can
//! write only there. `.eggs-uploads` is therefore in the bucket's directory, or at the top of the key's
//! access area if that is further down. A gateway has no rights of its own, so expired uploads are removed
//! when a caller starts or lists other uploads in the same directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_client::{Directory, ListOptions, MoreAttributes, Reached, Refusal};
use eggs_s3_core::key::{self, Key, UPLOADS};
use eggs_s3_core::list::ITEMS_MAX;
use eggs_s3_core::parts::{self, UploadId};
use eggs_s3_core::record::{Algorithm, Record, Sum};
use s3s::dto::*;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use super::{OperationContext, list, page_size, put};
use crate::bucket::{Bucket, Object, TRIES_MAX};
use crate::error::{InS3 as _, if_found};
use crate::sums::{Claims, with_sum};

/// Maximum number of expired uploads that one request removes.
const EXPIRED_PER_REQUEST_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct OpenMultipartUpload {
    pub directory: Directory,
    pub object: Object,
    /// The path of `.eggs-uploads`.
    path: Vec<Bytes>,
    id: String,
}

pub(super) fn no_upload() -> S3Error {
    s3_error!(
        NoSuchUpload,
        "the upload does not exist: it was completed or aborted, or is older than seven days"
    )
}

fn path_of(directories: &[Bytes]) -> Vec<Bytes> {
    [directories, &[UPLOADS.into()]].concat()
}

impl OpenMultipartUpload {
    pub async fn find(bucket: &Bucket, key: &str, id: &str) -> S3Result<Option<OpenMultipartUpload>> {
        let parsed = UploadId::parse(id).filter(|id| !id.has_ended(bucket.caller.client.now().0));
        let path = parsed
            .zip(Key::parse(key).ok())
            .and_then(|(id, key)| key.directories.get(..id.depth.into()).map(path_of));
        let Some(path) = path else { return bucket.reach(&[], false).await.map(|_| None) };
        let found = bucket.directory(&[&path[..], &[id.to_owned().into()]].concat()).await?;
        let Some(Reached { directory, metadata: Some(metadata), .. }) = found else { return Ok(None) };
        let upload =
            OpenMultipartUpload { directory, object: Object::new(metadata), path, id: id.to_owned() };
        Ok(Some(upload).filter(|upload| upload.object.record.key.as_deref() == Some(key)))
    }

    /// Returns up to `count` parts with numbers above `after`.
    pub async fn parts(&self, after: i32, count: usize) -> S3Result<BTreeMap<i32, Object>> {
        let after = parts::name(after.min(parts::NUMBER_MAX)).unwrap_or_default().into();
        let mut listing = self.directory.list(ListOptions {
            after,
            attributes: true,
            page: count as u32,
            ..Default::default()
        });
        let mut found = BTreeMap::new();
        while found.len() < count
            && let Some(entry) = if_found(listing.next().await)?.ok_or_else(no_upload)?
        {
            found.extend(parts::number(&entry.name).zip(entry.metadata.map(Object::new)));
        }
        Ok(found)
    }

    pub async fn end(&self, bucket: &Bucket) -> S3Result<()> {
        let Some(uploads) = bucket.directory(&self.path).await? else { return Ok(()) };
        end(&uploads.directory, &self.directory, self.id.as_bytes()).await
    }
}

/// Removes an upload's parts and then its directory. Parts whose data an object shares remain stored, without
/// names.
async fn end(uploads: &Directory, upload: &Directory, name: &[u8]) -> S3Result<()> {
    for _ in 0..TRIES_MAX {
        let mut listing = upload.list(ListOptions::default());
        while let Some(page) = if_found(listing.next_page().await)?.flatten() {
            let unlinked = upload.unlink_many(page.into_iter().map(|entry| entry.name).collect()).await;
            unlinked.into_iter().try_for_each(|unlinked| if_found(unlinked).map(drop))?;
        }
        match uploads.rmdir(name).await {
            Err(error) if error.refusal() == Some(Refusal::NotEmpty) => {}
            removed => return if_found(removed).map(drop),
        }
    }
    Err(s3_error!(SlowDown, "the upload cannot be removed while parts are still being uploaded"))
}

/// Removes multipart uploads, oldest first, until `should_end` returns false for one.
pub(super) async fn end_while(
    uploads: &Directory,
    mut should_end: impl FnMut(&[u8]) -> bool + Send,
) -> S3Result<()> {
    let mut listing =
        uploads.list(ListOptions { page: EXPIRED_PER_REQUEST_MAX as u32, ..Default::default() });
    while let Some(entry) = listing.next().await.s3()?.filter(|entry| should_end(&entry.name)) {
        if let Some(upload) = if_found(uploads.directory(&entry.name).await)? {
            end(uploads, &upload, &entry.name).await?;
        }
    }
    Ok(())
}

/// Removes a few expired uploads. If this fails, a later request tries again.
async fn end_old(call: &OperationContext, uploads: &Directory) {
    let now = call.caller.client.now().0;
    let mut turns = 0..EXPIRED_PER_REQUEST_MAX;
    let is_old =
        |name: &[u8]| UploadId::parse(&String::from_utf8_lossy(name)).is_some_and(|id| id.has_ended(now));
    if call.caller.key.may_write() {
        let _ = end_while(uploads, |name| is_old(name) && turns.next().is_some()).await;
    }
}

/// Returns the checksum algorithm that a multipart upload requests. The value field contains the checksum
/// type (`FULL_OBJECT` or `COMPOSITE`).
fn wanted_sum(call: &OperationContext) -> S3Result<Option<Sum>> {
    let Some(algorithm) = Claims::of(&call.headers)?.algorithm else { return Ok(None) };
    let kind = match (call.header("x-amz-checksum-type"), algorithm) {
        (None | Some("FULL_OBJECT"), Algorithm::Crc64nvme)
        | (Some("FULL_OBJECT"), Algorithm::Crc32 | Algorithm::Crc32c) => "FULL_OBJECT",
        (None | Some("COMPOSITE"), _) if algorithm != Algorithm::Crc64nvme => "COMPOSITE",
        _ => {
            return Err(s3_error!(
                InvalidRequest,
                "this x-amz-checksum-type cannot be used with {}",
                algorithm.name()
            ));
        }
    };
    Ok(Some(Sum(algorithm, kind.to_owned())))
}

fn described(sum: Option<&Sum>) -> (Option<ChecksumAlgorithm>, Option<ChecksumType>) {
    sum.map(|Sum(algorithm, kind)| (algorithm.name().into(), kind.clone().into())).unzip()
}

/// Returns the topmost directory on the path to a key that is in the same access areas as the last directory
/// on that path.
async fn home(bucket: &Bucket, key: &Key) -> S3Result<Reached> {
    let mut last = bucket.reach(&key.directories, false).await?;
    if !last.inode.is_directory() {
        last = bucket.reach(&key.directories[..last.depth], false).await?;
    }
    for depth in 0..last.depth {
        let reached = bucket.reach(&key.directories[..depth], false).await?;
        if reached.areas == last.areas {
            return Ok(reached);
        }
    }
    Ok(last)
}

pub async fn create(
    call: &mut OperationContext,
    input: CreateMultipartUploadInput,
) -> S3Result<CreateMultipartUploadOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let key = Key::parse(&input.key).s3()?;
    if key.file.is_none() {
        return Err(s3_error!(
            InvalidArgument,
            "a key that ends with a slash is a directory, and has no contents"
        ));
    }
    let headers = Record::with_headers(|name| call.header(name)).s3()?;
    let lock = super::lock::asked_for(call, &bucket, &key).await?;
    let record = Record {
        etag: "0".to_owned(),
        key: Some(input.key.clone()),
        sum: wanted_sum(call)?,
        lock,
        ..headers
    };
    let mut xattrs = put::given_xattrs(call, input.metadata)?;
    xattrs.push(record.to_xattr());
    let Reached { directory: home, depth, .. } = home(&bucket, &key).await?;
    let uploads = bucket.make_uploads(&home).await?;
    let id =
        UploadId { began_ns: call.caller.client.now().0, random: eggs_wire::entropy(), depth: depth as u16 }
            .to_string();
    let new =
        bucket.make(&uploads, id.as_bytes()).more_attributes(MoreAttributes { xattrs, ..Default::default() });
    tokio::join!(new.scratch().directory(), end_old(call, &uploads)).0.s3()?;
    let (checksum_algorithm, checksum_type) = described(record.sum.as_ref());
    Ok(CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(list::shown(&Default::default(), &input.key)),
        upload_id: Some(id),
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    })
}

pub async fn abort(
    call: &mut OperationContext,
    input: AbortMultipartUploadInput,
) -> S3Result<AbortMultipartUploadOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let upload =
        OpenMultipartUpload::find(&bucket, &input.key, &input.upload_id).await?.ok_or_else(no_upload)?;
    upload.end(&bucket).await.map(|()| Default::default())
}

fn initiator(call: &OperationContext) -> Option<Initiator> {
    call.owner().map(|Owner { display_name, id }| Initiator { display_name, id })
}

pub async fn list_parts(call: &mut OperationContext, input: ListPartsInput) -> S3Result<ListPartsOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let count_max = page_size(input.max_parts, ITEMS_MAX)?;
    let upload =
        OpenMultipartUpload::find(&bucket, &input.key, &input.upload_id).await?.ok_or_else(no_upload)?;
    let found = upload.parts(input.part_number_marker.unwrap_or(0), count_max + 1).await?;
    let parts = found
        .iter()
        .take(count_max)
        .map(|(&number, part)| {
            with_sum!(
                part.record.sum.as_ref(),
                Part {
                    part_number: Some(number),
                    e_tag: Some(part.etag()),
                    size: Some(part.metadata.size.cast_signed()),
                    last_modified: Some(part.modified().into()),
                }
            )
        })
        .collect::<Vec<_>>();
    let (checksum_algorithm, checksum_type) = described(upload.object.record.sum.as_ref());
    Ok(ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(list::shown(&Default::default(), &input.key)),
        upload_id: Some(input.upload_id),
        part_number_marker: Some(input.part_number_marker.unwrap_or(0)),
        next_part_number_marker: parts.last().and_then(|part| part.part_number),
        max_parts: Some(count_max as i32),
        is_truncated: Some(found.len() > count_max),
        parts: Some(parts),
        initiator: initiator(call),
        owner: call.owner(),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    })
}

/// Returns the readable `.eggs-uploads` directories on the path to a prefix and below it.
async fn homes(bucket: &Bucket, prefix: &str) -> S3Result<Vec<Directory>> {
    let (directories, begin) = key::split(prefix).unwrap_or_default();
    let mut found = Vec::new();
    let Reached { depth: last, inode, .. } = bucket.reach(&directories, false).await?;
    for depth in 0..=last {
        let readable = async {
            let Some(uploads) = bucket.directory(&path_of(&directories[..depth])).await? else {
                return Ok(None);
            };
            S3Result::<_>::Ok((!bucket.is_empty(&uploads.directory).await?).then_some(uploads.directory))
        };
        match readable.await {
            Err(error) if depth < last && *error.code() == S3ErrorCode::AccessDenied => {}
            uploads => found.extend(uploads?),
        }
    }
    let client = &bucket.caller.client;
    if last == directories.len() && !bucket.is_past() && client.reads_all_of(inode).await.s3()? {
        for uploads in Box::pin(bucket.first_directories(inode, begin)).await?.uploads {
            found.push(client.directory_inode(uploads).await.s3()?);
        }
    }
    Ok(found)
}

pub async fn list(
    call: &mut OperationContext,
    input: ListMultipartUploadsInput,
) -> S3Result<ListMultipartUploadsOutput> {
    let query = list::query(
        [&input.prefix, &input.delimiter, &input.key_marker],
        input.max_uploads,
        input.encoding_type.as_ref(),
    )?;
    let after_id = input.upload_id_marker.clone().filter(|id| !id.is_empty());
    let is_after = |key: &str, id: &str| {
        key > query.after.as_str()
            || (key == query.after && after_id.as_deref().is_some_and(|after| id > after))
    };
    // The uploads found, by object key and upload id. A common prefix has no id.
    let mut found = BTreeMap::new();
    let now = call.caller.client.now().0;
    // Keys are stored without leading slashes. As in MinIO, the listing adds the prefix's slashes again,
    // because clients look for the key as they have spelled it.
    let prefix = query.prefix.trim_start_matches('/');
    let slashes = &query.prefix[..query.prefix.len() - prefix.len()];
    for uploads in homes(&call.bucket(&input.bucket).await?, prefix).await? {
        end_old(call, &uploads).await;
        let mut listing = uploads.list(ListOptions { attributes: true, ..Default::default() });
        while let Some(entry) = listing.next().await.s3()? {
            let id = entry.name_lossy().into_owned();
            let Some(upload) = entry
                .metadata
                .map(Object::new)
                .filter(|_| UploadId::parse(&id).is_some_and(|id| !id.has_ended(now)))
            else {
                continue;
            };
            let Some(key) = upload.record.key.as_ref().filter(|key| key.starts_with(prefix)) else {
                continue;
            };
            let key = format!("{slashes}{key}");
            let (key, id) =
                query.rolled_up(&key).map_or((key.clone(), id), |prefix| (prefix.to_owned(), String::new()));
            if is_after(&key, &id) {
                found.insert((key, id), upload);
            }
            if found.len() > query.items_max + 1 {
                found.pop_last();
            }
        }
    }
    let is_truncated = found.len() > query.items_max && found.pop_last().is_some();
    let (next_key_marker, next_upload_id_marker) =
        found.keys().last().map(|(key, id)| (list::shown(&query, key), id.clone())).unzip();
    let (prefixes, uploads): (Vec<_>, Vec<_>) = found.into_iter().partition(|((_, id), _)| id.is_empty());
    let uploads = uploads.into_iter().map(|((key, id), upload)| {
        let (checksum_algorithm, checksum_type) = described(upload.record.sum.as_ref());
        MultipartUpload {
            key: Some(list::shown(&query, &key)),
            upload_id: Some(id),
            initiated: Some(upload.modified().into()),
            initiator: initiator(call),
            owner: call.owner(),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            checksum_algorithm,
            checksum_type,
        }
    });
    let prefixes = prefixes
        .into_iter()
        .map(|((prefix, _), _)| CommonPrefix { prefix: Some(list::shown(&query, &prefix)) });
    Ok(ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: Some(list::shown(&query, &query.prefix)),
        delimiter: list::delimiter(&query),
        key_marker: Some(list::shown(&query, &query.after)),
        upload_id_marker: Some(list::shown(&Default::default(), &after_id.unwrap_or_default())),
        max_uploads: Some(query.items_max as i32),
        is_truncated: Some(is_truncated),
        next_key_marker,
        next_upload_id_marker,
        uploads: Some(uploads.collect()),
        common_prefixes: Some(prefixes.collect()),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}
