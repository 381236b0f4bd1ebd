//! Copies of objects and of their ranges. They borrow the bytes of their source wherever the cluster allows
//! it.

use std::ops::Range;
use std::time::SystemTime;

use eggs_client::{Directory, FileReader, PieceLimits};
use eggs_s3_core::key::Key;
use eggs_s3_core::parts;
use eggs_s3_core::record::{self, Algorithm, Record, TAGS};
use eggs_transfer::{Reserved, download};
use s3s::dto::*;
use s3s::{S3Result, s3_error};

use super::uploads::{Upload, no_upload};
use super::{Call, put, room, tags};
use crate::bucket::{Found, seconds};
use crate::error::InS3 as _;
use crate::sums::{self, Claims, Hasher, Sums, with_sum};

/// What a writer reads at once when it copies, with the rest of its cells.
const READ_BYTES: u64 = 16 << 20;

fn source_bucket<'a>(call: &'a Call, named: &'a str) -> &'a str {
    call.source_bucket.as_deref().unwrap_or(named)
}

/// The source, if the conditions about it hold.
async fn source(call: &Call, source: &CopySource) -> S3Result<Found> {
    let CopySource::Bucket { bucket, key, version_id } = source else {
        return Err(s3_error!(NotImplemented, "access points are not supported"));
    };
    if version_id.as_deref().is_some_and(|version| version != "null") {
        return Err(s3_error!(NotImplemented, "versions are not supported"));
    }
    let found = call.bucket(source_bucket(call, bucket)).await?.get(key, true).await?;
    let object = &found.object;
    match call
        .conditions("x-amz-copy-source-")
        .is_modified(&object.record.etag, seconds(object.modified()))
        .s3()?
    {
        true => Ok(found),
        false => Err(s3_error!(PreconditionFailed, "the source has not changed")),
    }
}

pub(super) async fn borrows(directory: &Directory, source: Option<&FileReader>) -> S3Result<bool> {
    let Some(source) = source else { return Ok(false) };
    directory.would_share(source).await.s3()
}

/// Reserves the memory for a file in `directory` that is made of `length` bytes of others. Also returns how
/// long its spans may be.
pub(super) async fn reserve(
    call: &Call,
    directory: &Directory,
    borrows: bool,
    length: u64,
) -> S3Result<(Reserved, u64)> {
    if borrows {
        return Ok((Reserved::default(), u64::MAX));
    }
    call.budget.for_writer(directory, length, length.min(READ_BYTES)).await.s3()
}

/// Reads a range for a checksum that the cluster does not keep.
pub(super) async fn read_sums(
    call: &Call,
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

fn replaces(call: &Call, directive: &str) -> S3Result<bool> {
    match call.header(directive) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(s3_error!(InvalidArgument, "{directive} is COPY or REPLACE")),
    }
}

pub async fn object(call: &mut Call, input: CopyObjectInput) -> S3Result<CopyObjectOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let key = Key::parse(&input.key).s3()?;
    let Found { object, reader, .. } = source(call, &input.copy_source).await?;
    let size = object.metadata.size;
    let conditions = call.conditions("");
    let mut record = Record { upload: None, ..object.record.clone() };
    let kept =
        |is_kept: fn(&[u8]) -> bool| object.xattrs().into_iter().filter(move |(name, _)| is_kept(name));
    let has_new_metadata = replaces(call, "x-amz-metadata-directive")?;
    let mut xattrs = Vec::from_iter(kept(record::is_metadata));
    if has_new_metadata {
        record.headers = Record::with_headers(|name| call.header(name)).s3()?.headers;
        record.version = record::Version::default();
        xattrs = record::user_xattrs(input.metadata.unwrap_or_default()).s3()?;
    }
    match replaces(call, "x-amz-tagging-directive")? {
        true => xattrs.extend(tags::in_header(call)?),
        false => xattrs.extend(kept(|name| name == TAGS.as_bytes())),
    }
    let algorithm = Claims::of(&call.headers)?.algorithm;
    if let Some(algorithm) = algorithm.filter(|algorithm| *algorithm != object.sum().0) {
        record.sum = read_sums(call, reader.as_ref(), 0..size, Some(algorithm)).await?.sum;
        record.part_sums = Vec::new();
    }
    xattrs.push(record.to_xattr());

    let is_itself = matches!(&input.copy_source, CopySource::Bucket { bucket, key, .. } if source_bucket(call, bucket) == input.bucket && **key == input.key);
    if is_itself && !has_new_metadata && algorithm.is_none() {
        return Err(s3_error!(InvalidRequest, "a copy of an object onto itself must change its metadata"));
    } else if is_itself {
        conditions.allow_write(Some(&record.etag)).s3()?;
        bucket.replace_xattrs(&object.metadata, xattrs).await?;
    } else if key.file.is_none() && size == 0 && !conditions.limit_writes() {
        bucket.put_directory(&key.directories, xattrs).await?;
    } else {
        let place = bucket.place(&key, &conditions, true).await?;
        let mut reserved = None;
        let written = async {
            let borrows = borrows(&place.directory, reader.as_ref()).await?;
            // It would be silent for so long that SDKs send it again.
            if !borrows && size > put::BODY_BYTES_MAX {
                return Err(s3_error!(
                    InvalidRequest,
                    "these bytes must be copied, and one request copies at most 5 GiB"
                ));
            }
            let (_, span_limit) = reserved.insert(reserve(call, &place.directory, borrows, size).await?);
            let mut writer = bucket.writer(&place, size).await?;
            writer.limit_spans(*span_limit);
            if let Some(reader) = &reader {
                writer.write_range(reader, 0..size, &mut drop).await.s3()?;
            }
            writer.add_xattrs(xattrs);
            Ok(writer)
        };
        let written = written.await;
        bucket.publish(&key, &conditions, place, written).await?;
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
    Ok(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
}

pub async fn part(call: &mut Call, input: UploadPartCopyInput) -> S3Result<UploadPartCopyOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let name = parts::name(input.part_number).s3()?;
    let (upload, source) = tokio::try_join!(
        Upload::find(&bucket, &input.key, &input.upload_id),
        source(call, &input.copy_source)
    )?;
    let upload = upload.ok_or_else(no_upload)?;
    let Found { object, reader, .. } = source;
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
    // A part does not last, so it may keep a source of any size.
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
    // No byte was read, so its ETag is the MD5 of the source's inode and range.
    let mut origin = Hasher::new(None);
    origin.update(format!("{} {range:?}", object.metadata.inode).as_bytes());
    let source = borrows.then_some((object.metadata.inode.0, range.start));
    let record = Record { of, etag: origin.finish().etag(), sum, source, ..Record::default() };
    put::publish_part(writer, &record).await?;
    let e_tag = Some(ETag::Strong(record.etag));
    let now = Some(SystemTime::now().into());
    let result = with_sum!(record.sum.as_ref(), CopyPartResult { e_tag: e_tag, last_modified: now });
    Ok(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
}
