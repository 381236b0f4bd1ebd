//! Receives the body of an object or a part. A file is published under its name only after the last check of
//! its body (S3-4).

use bytes::Bytes;
use eggs_client::{Directory, FileWriter, InodeId, Replace};
use eggs_s3_core::chunks::SIGNED_BYTES_MAX;
use eggs_s3_core::key::Key;
use eggs_s3_core::record::{self, Record, Sum, Xattrs};
use eggs_s3_core::{mtime, parts};
use eggs_transfer::Reserved;
use futures_util::StreamExt as _;
use s3s::dto::*;
use s3s::{S3Error, S3Result, TrailingHeaders, s3_error};

use super::uploads::{OpenMultipartUpload, no_upload};
use super::{OperationContext, lifecycle, lock, room, tags, versioning};
use crate::error::{InS3 as _, damaged, if_found};
use crate::sums::{Claims, Hasher, Sums};

/// Maximum body size of one request, as in S3.
pub const BODY_BYTES_MAX: u64 = 5 << 30;
/// The size of a batch that is hashed on another thread while the next bytes arrive. MD5 is the slowest step
/// of an upload.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of body chunks in a hashing batch, because each chunk may keep a connection buffer alive.
const BATCH_PIECES_MAX: usize = 32;

/// Returns the metadata and tags that a request gives to a new object.
pub(super) fn given_xattrs(call: &OperationContext, metadata: Option<Metadata>) -> S3Result<Xattrs> {
    let mut xattrs = record::user_xattrs(metadata.unwrap_or_default()).s3()?;
    xattrs.extend(tags::in_header(call)?);
    Ok(xattrs)
}

pub async fn object(call: &mut OperationContext, input: PutObjectInput) -> S3Result<PutObjectOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let key = Key::parse(&input.key).s3()?;
    let claims = Claims::of(&call.headers)?;
    let size = size(call)?;
    let conditions = call.conditions("");
    let mut record = Record::with_headers(|name| call.header(name)).s3()?;
    let mut xattrs = given_xattrs(call, input.metadata)?;
    let mut version_id = None;
    let mut expiration = None;
    if key.file.is_none() && size == 0 {
        lock::refuse_for_directory(call)?;
        if conditions.limit_writes() {
            return Err(s3_error!(
                NotImplemented,
                "a key that ends with a slash cannot be written conditionally"
            ));
        }

        let sums = receive(call, input.body, &claims, None).await?;
        record.etag = sums.etag();
        record.sum = sums.sum;
        xattrs.push(record.to_xattr());

        bucket.put_directory(&key.directories, xattrs).await?;
    } else {
        let mut place = bucket.place(&key, &conditions, false).await?;
        let asked = lock::asked(call, &place.directory)?;
        let (_reserved, span_limit) = reserve(call, &place.directory, size).await?;
        // A file larger than one span starts on the shard of its directory, so create that directory now. For
        // smaller files, the directories are created once the body is verified.
        if !place.is_complete && size > span_limit {
            place = bucket.place(&key, &conditions, true).await?;
        }
        let date = mtime::stated(&xattrs);
        record.is_dated = date.is_some();
        let written = async {
            let mut writer = bucket.writer(&place, size, date).await?;
            writer.limit_spans(span_limit);
            let sums = receive(call, input.body, &claims, Some(&mut writer)).await?;
            record.of = writer.sum().await.s3()?;
            record.etag = sums.etag();
            record.sum = sums.sum;
            xattrs.push(record.to_xattr());
            writer.add_xattrs(xattrs);
            Ok(writer)
        };
        let written = written.await;
        let written = lock::publish(call, asked, (&bucket, &key, &conditions), place, written).await?;
        version_id = versioning::id_of_upload(written.id);
        expiration = lifecycle::of_written(&bucket, &input.key, &written).await;
    }
    if let Some(sum) = &record.sum {
        call.set_header(sum.0.header(), &sum.1);
        call.set_header("x-amz-checksum-type", sum.kind());
    }
    Ok(PutObjectOutput {
        e_tag: Some(ETag::Strong(record.etag)),
        version_id,
        expiration,
        ..Default::default()
    })
}

pub async fn part(call: &mut OperationContext, input: UploadPartInput) -> S3Result<UploadPartOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let name = parts::name(input.part_number).s3()?;
    let mut claims = Claims::of(&call.headers)?;
    let size = size(call)?;
    let upload =
        OpenMultipartUpload::find(&bucket, &input.key, &input.upload_id).await?.ok_or_else(no_upload)?;
    if let Some(Sum(algorithm, _)) = upload.object.record.sum
        && *claims.algorithm.get_or_insert(algorithm) != algorithm
    {
        return Err(s3_error!(InvalidRequest, "the parts of this upload must use {}", algorithm.header()));
    }
    let (_reserved, span_limit) = reserve(call, &upload.directory, size).await?;
    let mut writer = room::begin_part(&bucket, &upload, &name, size).await?;
    writer.limit_spans(span_limit);
    let sums = receive(call, input.body, &claims, Some(&mut writer)).await?;
    let record =
        Record { of: writer.sum().await.s3()?, etag: sums.etag(), sum: sums.sum, ..Record::default() };
    publish_part(writer, &record).await?;
    if let Some(sum) = &record.sum {
        call.set_header(sum.0.header(), &sum.1);
    }
    Ok(UploadPartOutput { e_tag: Some(ETag::Strong(record.etag)), ..Default::default() })
}

pub(super) async fn publish_part(mut writer: FileWriter, record: &Record) -> S3Result<()> {
    writer.add_xattrs(vec![record.to_xattr()]);
    if_found(writer.publish_as(Replace::File, InodeId::NULL).await)?.map(drop).ok_or_else(no_upload)
}

fn payload(call: &OperationContext) -> &str {
    call.header("x-amz-content-sha256").unwrap_or_default()
}

fn size(call: &OperationContext) -> S3Result<u64> {
    let name = if payload(call).starts_with("STREAMING-") {
        "x-amz-decoded-content-length"
    } else {
        "content-length"
    };
    match call.header(name).and_then(|size| size.parse().ok()) {
        Some(size @ ..=BODY_BYTES_MAX) => Ok(size),
        Some(_) => {
            Err(s3_error!(EntityTooLarge, "one request may carry at most 5 GiB; use a multipart upload"))
        }
        None => Err(s3_error!(MissingContentLength, "the header {name} is missing")),
    }
}

/// Reserves the memory for a body of this size, and returns its maximum span length.
async fn reserve(call: &OperationContext, directory: &Directory, size: u64) -> S3Result<(Reserved, u64)> {
    // A signed chunk is buffered in full.
    let chunk = if payload(call).starts_with("STREAMING-AWS4") { size.min(SIGNED_BYTES_MAX) } else { 0 };
    call.budget.for_writer(directory, size, size.min(2 * BATCH_BYTES as u64) + chunk).await.s3()
}

/// Passes the body to the writer, and verifies the size and checksums that the request has declared for it.
async fn receive(
    call: &OperationContext,
    body: Option<StreamingBlob>,
    claims: &Claims,
    mut writer: Option<&mut FileWriter>,
) -> S3Result<Sums> {
    let mut body = body.ok_or_else(|| s3_error!(IncompleteBody))?;
    let mut left = size(call)?;
    let wrong_size = || s3_error!(IncompleteBody, "the length of the body does not match its headers");
    let mut hashing = Hashing::Idle(Box::new(Hasher::new(claims.algorithm)));
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    while let Some(bytes) = body.next().await.transpose().map_err(damaged)? {
        left = left.checked_sub(bytes.len() as u64).ok_or_else(wrong_size)?;
        metrics::counter!("eggs_s3_received_bytes_total").increment(bytes.len() as u64);
        if let Some(writer) = &mut writer {
            writer.write(&bytes).await.s3()?;
        }
        batch_bytes += bytes.len();
        batch.push(bytes);
        if batch_bytes >= BATCH_BYTES || batch.len() >= BATCH_PIECES_MAX {
            call.key.check().await?;
            let hasher = hashing.end().await?;
            let full = std::mem::take(&mut batch);
            hashing = Hashing::Busy(tokio::task::spawn_blocking(move || hash(hasher, &full)));
            batch_bytes = 0;
        }
    }
    if left > 0 && call.form.is_none() {
        return Err(wrong_size());
    }
    call.key.check().await?;
    let sums = hash(hashing.end().await?, &batch).finish();
    claims.check(&sums, call.trailers.as_ref().and_then(TrailingHeaders::take).as_ref()).map(|()| sums)
}

enum Hashing {
    Idle(Box<Hasher>),
    Busy(tokio::task::JoinHandle<Box<Hasher>>),
}

impl Hashing {
    async fn end(self) -> S3Result<Box<Hasher>> {
        match self {
            Hashing::Idle(hasher) => Ok(hasher),
            Hashing::Busy(task) => task.await.map_err(S3Error::internal_error),
        }
    }
}

fn hash(mut hasher: Box<Hasher>, batch: &[Bytes]) -> Box<Hasher> {
    batch.iter().for_each(|bytes| hasher.update(bytes));
    hasher
}
