//! Copies of objects and of their ranges. A copy shares the bytes of its source wherever the cluster allows
//! it.

use std::ops::Range;
use std::time::SystemTime;

use eggs_client::{Directory, FileReader, PieceLimits};
use eggs_s3_core::conditions::Conditions;
use eggs_s3_core::key::Key;
use eggs_s3_core::record::{self, Algorithm, Record, TAGS, Xattrs};
use eggs_s3_core::{mtime, parts};
use eggs_transfer::{Reserved, download};
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Result, s3_error};

use super::uploads::{OpenMultipartUpload, no_upload};
use super::{OperationContext, lifecycle, lock, put, room, tags, versioning};
use crate::bucket::{Bucket, Found, Object, TRIES_MAX, Written, seconds};
use crate::error::InS3 as _;
use crate::sums::{self, Claims, Hasher, Sums, with_sum};

/// The amount that a copying writer reads at a time, including the rest of the affected cells.
const READ_BYTES: u64 = 16 << 20;
/// An object of up to this size is copied in order to change its date, if it cannot share its data. The
/// smallest files never share theirs.
const REDATED_BYTES_MAX: u64 = 256 << 10;

fn source_bucket<'a>(call: &'a OperationContext, named: &'a str) -> &'a str {
    call.source_bucket.as_deref().unwrap_or(named)
}

/// Returns the source and its version id, if the conditions on the source hold.
async fn source(call: &OperationContext, source: &CopySource) -> S3Result<(Found, Option<String>)> {
    let CopySource::Bucket { bucket, key, version_id } = source else {
        return Err(s3_error!(NotImplemented, "access points are not supported"));
    };
    let bucket = call.bucket(source_bucket(call, bucket)).await?;
    let found = match bucket.version(&call.key.callers, key, version_id.as_deref(), true).await {
        Err(error) if *error.code() == S3ErrorCode::MethodNotAllowed => {
            return Err(s3_error!(InvalidRequest, "a delete marker cannot be the source of a copy"));
        }
        found => found?,
    };
    let id = bucket.shown_id(&found);
    let object = &found.object;
    if call
        .conditions("x-amz-copy-source-")
        .is_modified(&object.record.etag, seconds(object.modified()))
        .s3()?
    {
        Ok((found, id))
    } else {
        Err(s3_error!(PreconditionFailed, "the source has not changed"))
    }
}

pub(super) async fn borrows(directory: &Directory, source: Option<&FileReader>) -> S3Result<bool> {
    let Some(source) = source else { return Ok(false) };
    directory.would_share(source).await.s3()
}

/// Reserves the memory for a file in `directory` that is built from `length` bytes of other files. Also
/// returns its maximum span length.
pub(super) async fn reserve(
    call: &OperationContext,
    directory: &Directory,
    borrows: bool,
    length: u64,
) -> S3Result<(Reserved, u64)> {
    if borrows {
        return Ok((Reserved::default(), u64::MAX));
    }
    call.budget.for_writer(directory, length, length.min(READ_BYTES)).await.s3()
}

/// Reads a range to compute a checksum that the cluster does not store.
pub(super) async fn read_sums(
    call: &OperationContext,
    source: Option<&FileReader>,
    range: Range<u64>,
    algorithm: Option<Algorithm>,
) -> S3Result<Sums> {
    let memory = download::memory(range.end - range.start, READ_BYTES / 2, 0);
    let _reserved = call.budget.reserve(memory).await.s3()?;
    let mut hasher = Hasher::new(algorithm);
    if let Some(mut stream) = source.map(|source| source.stream_part(range)) {
        stream.set_read_ahead(READ_BYTES / 2);
        while let Some(bytes) = stream.next().await.s3()? {
            hasher.update(&bytes);
        }
    }
    Ok(hasher.finish())
}

fn replaces(call: &OperationContext, directive: &str) -> S3Result<bool> {
    match call.header(directive) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(s3_error!(InvalidArgument, "{directive} must be COPY or REPLACE")),
    }
}

/// The properties of a copy, apart from its contents.
struct CopyProperties {
    record: Record,
    /// All attributes, including the record.
    xattrs: Xattrs,
    date: Option<SystemTime>,
    /// Whether the copy replaces its own source, and so keeps the permissions that the source has.
    is_in_place: bool,
}

/// Returns the properties of a copy. They come from its source, unless the request replaces them.
async fn properties(
    call: &OperationContext,
    object: &Object,
    reader: Option<&FileReader>,
    new_metadata: Option<Metadata>,
    algorithm: Option<Algorithm>,
) -> S3Result<CopyProperties> {
    let mut record = Record { upload: None, ..object.record.clone() };
    let kept =
        |is_kept: fn(&[u8]) -> bool| object.xattrs().into_iter().filter(move |(name, _)| is_kept(name));
    let mut xattrs = kept(record::is_metadata).collect::<Vec<_>>();
    let mut date = object.date();
    if let Some(metadata) = new_metadata {
        record.headers = Record::with_headers(|name| call.header(name)).s3()?.headers;
        record.version = record::RecordFormatVersion::default();
        xattrs = record::user_xattrs(metadata).s3()?;
        date = mtime::stated(&xattrs);
    }
    record.is_dated = date.is_some();
    if replaces(call, "x-amz-tagging-directive")? {
        xattrs.extend(tags::in_header(call)?);
    } else {
        xattrs.extend(kept(|name| name == TAGS.as_bytes()));
    }
    if let Some(algorithm) = algorithm.filter(|algorithm| *algorithm != object.sum().0) {
        record.sum = read_sums(call, reader, 0..object.metadata.size, Some(algorithm)).await?.sum;
        record.part_sums = Vec::new();
    }
    xattrs.push(record.to_xattr());
    Ok(CopyProperties { record, xattrs, date, is_in_place: false })
}

pub async fn object(call: &mut OperationContext, input: CopyObjectInput) -> S3Result<CopyObjectOutput> {
    for _ in 0..TRIES_MAX {
        if let Some(output) = Box::pin(try_object(call, &input)).await? {
            return Ok(output);
        }
    }
    Err(s3_error!(SlowDown, "other clients keep changing this key"))
}

/// Returns `None` if the object is copied onto itself, and has got other contents since it was read.
async fn try_object(call: &OperationContext, input: &CopyObjectInput) -> S3Result<Option<CopyObjectOutput>> {
    let bucket = call.bucket(&input.bucket).await?;
    let key = Key::parse(&input.key).s3()?;
    let (found, copy_source_version_id) = source(call, &input.copy_source).await?;
    let Found { object, reader, directory, name, .. } = found;
    let size = object.metadata.size;
    let mut conditions = call.conditions("");
    let has_new_metadata = replaces(call, "x-amz-metadata-directive")?;
    let new_metadata = has_new_metadata.then(|| input.metadata.clone().unwrap_or_default());
    let algorithm = Claims::of(&call.headers)?.algorithm;
    let mut new = properties(call, &object, reader.as_ref(), new_metadata, algorithm).await?;
    let record = new.record.clone();

    let is_itself = matches!(&input.copy_source, CopySource::Bucket { bucket, key, .. } if source_bucket(call, bucket) == input.bucket && key.trim_start_matches('/') == input.key);
    // Under versioning, a copy onto itself is a new version. That is how programs restore an old one.
    let makes_version = name.is_some() && bucket.versioned(&directory).is_some();
    let restores =
        makes_version && matches!(&input.copy_source, CopySource::Bucket { version_id: Some(_), .. });
    let mut version_id = None;
    let mut expiration = None;
    if is_itself && !has_new_metadata && algorithm.is_none() && !restores {
        return Err(s3_error!(InvalidRequest, "a copy of an object onto itself must change its metadata"));
    }
    if key.file.is_none() {
        lock::refuse_for_directory(call)?;
    }
    new.is_in_place = is_itself && !makes_version;
    if new.is_in_place {
        conditions.allow_write(Some(&record.etag)).s3()?;
    }
    // A change of attributes updates `Last-Modified` and the age for expiry through the modification time. A
    // copy with a date of its own therefore needs a new file. If that would mean copying much data, the date
    // is kept only as metadata.
    let has_date = new.date.is_some() && name.is_some();
    let is_redated = new.is_in_place
        && has_date
        && (size <= REDATED_BYTES_MAX || borrows(&directory, reader.as_ref()).await?);
    if new.is_in_place && !is_redated {
        // This rejects any requested lock, because there is no versioning here.
        lock::asked(call, &directory)?;
        new.xattrs.retain(|(name, _)| name != record::RECORD);
        new.xattrs.push(Record { is_dated: false, ..new.record }.to_xattr());
        bucket.replace_xattrs(&object.metadata, new.xattrs).await?;
    } else if key.file.is_none() && size == 0 && !conditions.limit_writes() {
        bucket.put_directory(&key.directories, new.xattrs).await?;
    } else {
        let is_in_place = new.is_in_place;
        if is_in_place {
            // The old contents must not replace newer ones.
            conditions = Conditions { if_match: Some(&record.etag), ..Conditions::default() };
            let hidden = object.xattrs().into_iter().filter(record::is_hidden_metadata);
            let hidden = hidden.filter(|(name, _)| new.xattrs.iter().all(|(given, _)| given != name));
            new.xattrs.extend(hidden.collect::<Vec<_>>());
        }
        let written = match Box::pin(write(call, (&bucket, &key, &conditions), reader.as_ref(), new)).await {
            Err(error) if is_in_place && *error.code() == S3ErrorCode::PreconditionFailed => return Ok(None),
            written => written?,
        };
        version_id = versioning::id_of_upload(written.id);
        expiration = lifecycle::of_written(&bucket, &input.key, &written).await;
    }
    let sum = record.sum.unwrap_or_else(|| sums::of_file(record.of.1));
    let result = with_sum!(
        Some(&sum),
        CopyObjectResult {
            checksum_type: Some(ChecksumType::from_static(sum.kind())),
            e_tag: Some(object.etag()),
            last_modified: Some(SystemTime::now().into()),
        }
    );
    Ok(Some(CopyObjectOutput {
        copy_object_result: Some(result),
        copy_source_version_id,
        version_id,
        expiration,
        ..Default::default()
    }))
}

/// Publishes a new file with all bytes of `source`.
async fn write(
    call: &OperationContext,
    (bucket, key, conditions): (&Bucket, &Key, &Conditions<'_>),
    source: Option<&FileReader>,
    new: CopyProperties,
) -> S3Result<Written> {
    let size = source.map_or(0, FileReader::size);
    let mut place = bucket.place(key, conditions, true).await?;
    place.is_private =
        !new.is_in_place && source.is_some_and(|source| bucket.would_widen(&place, source.metadata()));
    let mut asked = None;
    let mut reserved = None;
    let written = async {
        asked = lock::asked(call, &place.directory)?;
        let borrows = borrows(&place.directory, source).await?;
        // Refuse a large copy that cannot share data. It would take so long without a response that SDKs
        // would resend the request.
        if !borrows && size > put::BODY_BYTES_MAX {
            return Err(s3_error!(
                InvalidRequest,
                "the source's data cannot be shared and must be copied, but one request can copy at most 5 GiB"
            ));
        }
        let (_, span_limit) = reserved.insert(reserve(call, &place.directory, borrows, size).await?);
        let mut writer = bucket.writer(&place, size, new.date).await?;
        writer.limit_spans(*span_limit);
        if let Some(source) = source {
            writer.write_range(source, 0..size, &mut drop).await.s3()?;
        }
        writer.add_xattrs(new.xattrs);
        Ok(writer)
    };
    let written = written.await;
    lock::publish(call, asked, (bucket, key, conditions), place, written).await
}

pub async fn part(call: &mut OperationContext, input: UploadPartCopyInput) -> S3Result<UploadPartCopyOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let name = parts::name(input.part_number).s3()?;
    let (upload, source) = tokio::try_join!(
        OpenMultipartUpload::find(&bucket, &input.key, &input.upload_id),
        source(call, &input.copy_source)
    )?;
    let upload = upload.ok_or_else(no_upload)?;
    let (Found { object, reader, .. }, copy_source_version_id) = source;
    let range = parts::copied_range(input.copy_source_range.as_deref(), object.metadata.size).s3()?;
    let algorithm = upload.object.record.sum.as_ref().map(|sum| sum.0);
    let mut sum = match algorithm.filter(|algorithm| *algorithm != Algorithm::Crc32) {
        Some(algorithm) => read_sums(call, reader.as_ref(), range.clone(), Some(algorithm)).await?.sum,
        None => None,
    };
    let borrows = borrows(&upload.directory, reader.as_ref()).await?;
    let (_reserved, span_limit) = reserve(call, &upload.directory, borrows, range.end - range.start).await?;
    let mut writer = room::begin_part(&bucket, &upload, &name, range.end - range.start).await?;
    writer.limit_spans(span_limit);
    // A part is short-lived, so it may share the data of a source of any size, even though that keeps the
    // source from being collected.
    writer.borrow_within(PieceLimits {
        keeps_factor: u64::MAX,
        keeps_slack_bytes: u64::MAX,
        ..PieceLimits::default()
    });
    if let Some(reader) = &reader {
        writer.write_range(reader, range.clone(), &mut drop).await.s3()?;
    }
    let of = writer.sum().await.s3()?;
    sum = sum.or(algorithm.map(|_| sums::of_file(of.1)));
    // No bytes were read, so the part's ETag is the MD5 of the source's inode and range.
    let mut origin = Hasher::new(None);
    origin.update(format!("{} {range:?}", object.metadata.inode).as_bytes());
    let source = borrows.then_some((object.metadata.inode.0, range.start));
    let key = Key::parse(&input.key).s3()?;
    let place = Box::pin(bucket.place(&key, &Conditions::default(), false)).await?;
    let is_private = bucket.would_widen(&place, &object.metadata);
    let record = Record { of, etag: origin.finish().etag(), sum, source, is_private, ..Record::default() };
    put::publish_part(writer, &record).await?;
    let e_tag = Some(ETag::Strong(record.etag));
    let now = Some(SystemTime::now().into());
    let result = with_sum!(record.sum.as_ref(), CopyPartResult { e_tag: e_tag, last_modified: now });
    Ok(UploadPartCopyOutput { copy_part_result: Some(result), copy_source_version_id, ..Default::default() })
}
