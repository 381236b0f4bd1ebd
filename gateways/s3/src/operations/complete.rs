//! Completes a multipart upload by creating its object, which shares the bytes of the parts (S3-6).
//!
//! The object is published before the upload is removed, and records the upload's id. A retry on any gateway
//! can therefore find the result of the first attempt.

use std::collections::BTreeMap;
use std::ops::Range;

use eggs_client::{FileReader, FileWriter, InodeId, PieceLimits, Replace};
use eggs_proto::limits::LENDERS_MAX;
use eggs_s3_core::key::Key;
use eggs_s3_core::record::{Algorithm, Record, Sum, TAGS, is_metadata};
use eggs_s3_core::{mtime, parts};
use s3s::dto::*;
use s3s::{S3Error, S3Result, s3_error};

use super::uploads::{OpenMultipartUpload, no_upload};
use super::{OperationContext, copy, lifecycle, list, lock, room, versioning};
use crate::bucket::{Bucket, Found, Object};
use crate::error::{InS3 as _, if_found};
use crate::sums::{self, Claims, with_sum};

/// Maximum number of files whose bytes one writer shares. More parts are first joined in groups.
const GROUP_MAX: usize = LENDERS_MAX / 2;
/// If more than this must be copied, the response starts immediately and keeps the connection alive. Errors
/// are then reported in its body.
const SILENT_COPY_BYTES_MAX: u64 = 256 << 20;

type Ranges = Vec<(FileReader, Range<u64>)>;

pub async fn complete(
    call: &mut OperationContext,
    input: CompleteMultipartUploadInput,
) -> S3Result<CompleteMultipartUploadOutput> {
    let answer = Box::pin(complete_once(call, &input)).await;
    let Err(error) = answer else { return answer };
    // The client may have sent this request twice, and the other copy may have completed the upload.
    let bucket = call.bucket(&input.bucket).await?;
    let key = Key::parse(&input.key).s3()?;
    let found = bucket.find(&key, false).await.ok().flatten();
    let done = found.filter(|found| found.object.record.upload.as_ref() == Some(&input.upload_id));
    let Some(done) = done else { return Err(error) };
    let upload = OpenMultipartUpload::find(&bucket, &input.key, &input.upload_id).await?;
    repeat(call, &input, upload.as_ref(), &done).await
}

/// Builds the response to a repeated request, whose object is already published. While the upload still
/// exists, the object may lack its object lock.
async fn repeat(
    call: &OperationContext,
    input: &CompleteMultipartUploadInput,
    upload: Option<&OpenMultipartUpload>,
    done: &Found,
) -> S3Result<CompleteMultipartUploadOutput> {
    if let Some((upload, name)) = upload.zip(done.name.as_ref()) {
        let asked = upload.object.record.lock;
        lock::apply(call, asked, &done.directory, name, done.object.metadata.inode).await?;
    }
    let version_id = versioning::id_of_upload(done.id());
    Ok(CompleteMultipartUploadOutput { version_id, ..output(call, input, &done.object.record) })
}

async fn complete_once(
    call: &mut OperationContext,
    input: &CompleteMultipartUploadInput,
) -> S3Result<CompleteMultipartUploadOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let key = Key::parse(&input.key).s3()?;
    let (upload, found) = tokio::try_join!(
        OpenMultipartUpload::find(&bucket, &input.key, &input.upload_id),
        bucket.find(&key, false)
    )?;
    let replaced_bytes = found.as_ref().map_or(0, |found| found.object.metadata.size);
    if let Some(done) = found.filter(|found| found.object.record.upload.as_ref() == Some(&input.upload_id)) {
        let answer = repeat(call, input, upload.as_ref(), &done).await?;
        if let Some(upload) = upload {
            upload.end(&bucket).await?;
        }
        return Ok(answer);
    }
    let upload = upload.ok_or_else(no_upload)?;
    let parts = chosen(
        &upload,
        input.multipart_upload.as_ref().and_then(|list| list.parts.as_deref()).unwrap_or_default(),
    )
    .await?;
    let date = mtime::stated(&upload.object.metadata.xattrs);
    let record = Record { is_dated: date.is_some(), ..describe(call, input, &upload, &parts)? };
    room::check_object(&upload, record.of.0.saturating_sub(replaced_bytes)).await?;
    let ranges = open(call, &parts).await?;
    let answer = output(call, input, &record);
    let place = bucket.place(&key, &call.conditions(""), false).await?;
    let largest = ranges.iter().map(|(reader, _)| reader).max_by_key(|reader| reader.size());
    let borrows = copy::borrows(&place.directory, largest).await?;
    // Release the XML's memory first, because a request that waits for memory while holding some could
    // deadlock.
    call.for_xml.take_if(|_| !borrows);
    let (reserved, span_limit) = copy::reserve(call, &place.directory, borrows, record.of.0).await?;
    let is_quick = borrows || record.of.0 <= SILENT_COPY_BYTES_MAX;
    let is_private = parts.iter().any(|part| part.record.is_private);
    let call = call.clone();
    let key_text = input.key.clone();
    let work = Box::pin(async move {
        let _reserved = reserved;
        let conditions = call.conditions("");
        let mut place = if place.is_complete { place } else { bucket.place(&key, &conditions, true).await? };
        place.is_private = is_private;
        let written = async {
            let ranges = if borrows { grouped(&bucket, &upload, ranges).await? } else { ranges };
            let mut writer = bucket.writer(&place, record.of.0, date).await?;
            writer.limit_spans(span_limit);
            let mut writer = compose(writer, &upload, &ranges).await?;
            if writer.sum().await.s3()? != record.of {
                return Err(s3_error!(InvalidPart, "the contents of the parts do not match their records"));
            }
            let is_given = |name: &[u8]| is_metadata(name) || name == TAGS.as_bytes();
            let given = upload.object.metadata.xattrs.iter().filter(|(name, _)| is_given(name)).cloned();
            writer.add_xattrs(given.chain([record.to_xattr()]).collect());
            Ok(writer)
        };
        let written = written.await;
        let written =
            lock::publish(&call, upload.object.record.lock, (&bucket, &key, &conditions), place, written)
                .await?;
        upload.end(&bucket).await?;
        let expiration = lifecycle::of_written(&bucket, &key_text, &written).await;
        let version_id = versioning::id_of_upload(written.id);
        Ok(CompleteMultipartUploadOutput { version_id, expiration, ..answer })
    });
    if is_quick {
        work.await
    } else {
        Ok(CompleteMultipartUploadOutput { future: Some(work), ..Default::default() })
    }
}

fn output(
    call: &OperationContext,
    input: &CompleteMultipartUploadInput,
    record: &Record,
) -> CompleteMultipartUploadOutput {
    let key = list::shown(&Default::default(), &input.key);
    with_sum!(
        record.sum.as_ref(),
        CompleteMultipartUploadOutput {
            bucket: Some(input.bucket.clone()),
            location: Some(call.address.url_of(&input.key, &call.headers)),
            key: Some(key),
            e_tag: Some(ETag::Strong(record.etag.clone())),
            checksum_type: record.sum.as_ref().map(|sum| ChecksumType::from_static(sum.kind())),
        }
    )
}

fn invalid(number: i32) -> S3Error {
    s3_error!(InvalidPart, "part {number} does not exist, or has a different ETag or checksum")
}

/// Returns the parts that the request lists.
async fn chosen(upload: &OpenMultipartUpload, listed: &[CompletedPart]) -> S3Result<Vec<Object>> {
    if listed.iter().any(has_unsupported_sum) {
        return Err(s3_error!(MalformedXML, "a part has a checksum whose algorithm is not supported"));
    }
    let numbers = listed.iter().map(|part| part.part_number.unwrap_or(0)).collect::<Vec<_>>();
    parts::check_order(&numbers).s3()?;
    let mut stored = upload.parts(0, parts::NUMBER_MAX as usize).await?;
    let choose = |(listed, number): (&CompletedPart, i32)| {
        let part = stored.remove(&number).ok_or_else(|| invalid(number))?;
        let values = [
            &listed.checksum_crc32,
            &listed.checksum_crc32c,
            &listed.checksum_crc64nvme,
            &listed.checksum_sha1,
            &listed.checksum_sha256,
        ];
        let has_sum = |(algorithm, value): (Algorithm, &Option<String>)| {
            value
                .as_ref()
                .is_none_or(|value| value.is_empty() || Some(value) == value_of(&part, algorithm).as_ref())
        };
        let is_it = listed.e_tag.as_ref().is_some_and(|etag| etag.value() == part.record.etag)
            && Algorithm::ALL.into_iter().zip(values).all(has_sum);
        is_it.then_some(part).ok_or_else(|| invalid(number))
    };
    listed.iter().zip(numbers).map(choose).collect()
}

/// Whether a part is listed with a checksum that `s3s` parses, but that the gateway cannot verify.
fn has_unsupported_sum(part: &CompletedPart) -> bool {
    let values = [
        &part.checksum_md5,
        &part.checksum_sha512,
        &part.checksum_xxhash3,
        &part.checksum_xxhash64,
        &part.checksum_xxhash128,
    ];
    values.into_iter().any(Option::is_some)
}

fn value_of(part: &Object, algorithm: Algorithm) -> Option<String> {
    [part.sum(), sums::of_file(part.record.of.1)].into_iter().find(|sum| sum.0 == algorithm).map(|sum| sum.1)
}

/// Builds the object's record, and checks the size and checksum that the request claims.
fn describe(
    call: &OperationContext,
    input: &CompleteMultipartUploadInput,
    upload: &OpenMultipartUpload,
    parts: &[Object],
) -> S3Result<Record> {
    let sizes = parts.iter().map(|part| part.metadata.size).collect::<Vec<_>>();
    parts::check_sizes(&sizes).s3()?;
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| {
        crc.combine(&crc32fast::Hasher::new_with_initial_len(part.record.of.1, part.record.of.0));
    });
    let mut record = Record {
        of: (sizes.iter().fold(0, |all, size| size.saturating_add(all)), crc.finalize()),
        etag: sums::etag_of_parts(&parts.iter().map(|part| part.record.etag.as_str()).collect::<Vec<_>>()),
        headers: upload.object.record.headers.clone(),
        upload: Some(input.upload_id.clone()),
        version: upload.object.record.version,
        ..Record::default()
    };
    if input.mpu_object_size.is_some_and(|size| size != record.of.0.cast_signed()) {
        return Err(s3_error!(
            InvalidRequest,
            "the specified object size does not match the parts, which total {} bytes",
            record.of.0
        ));
    }
    let claims = Claims::of(&call.headers)?;
    let mut values = Vec::new();
    let claimed = claims.algorithm.zip(claims.value);
    let wanted = upload
        .object
        .record
        .sum
        .clone()
        .or_else(|| claimed.as_ref().map(|(algorithm, _)| Sum(*algorithm, "FULL_OBJECT".to_owned())));
    if let Some(Sum(algorithm, kind)) = wanted {
        let lacking = || {
            s3_error!(
                InvalidRequest,
                "the requested {} cannot be computed from the parts",
                algorithm.header()
            )
        };
        values =
            parts.iter().map(|part| value_of(part, algorithm)).collect::<Option<_>>().ok_or_else(lacking)?;
        let sum = if kind == "COMPOSITE" {
            sums::composite(algorithm, &values)
        } else {
            sums::whole(algorithm, &values, &sizes)
        };
        let sum = sum.ok_or_else(lacking)?;
        // The claimed checksum may omit the suffix with the number of parts.
        let is_same = |(algorithm, value): (Algorithm, String)| {
            algorithm == sum.0 && (value == sum.1 || sum.1.split('-').next() == Some(&value))
        };
        if !claimed.is_none_or(is_same)
            || input.checksum_type.as_ref().is_some_and(|asked| asked.as_str() != kind)
        {
            return Err(s3_error!(BadDigest, "the specified checksum does not match the assembled object"));
        }
        record.sum = Some(sum);
    }
    record.set_parts(&sizes, values);
    Ok(record)
}

/// Opens the files that hold the parts' bytes. A copied part is replaced by its source, so that a copy in
/// many parts becomes one shared range (piece) again.
async fn open(call: &OperationContext, parts: &[Object]) -> S3Result<Ranges> {
    let mut readers = BTreeMap::new();
    let sources = parts.iter().filter_map(|part| part.record.source).map(|(file, _)| InodeId(file));
    open_all(call, sources.filter(|source| source.is_file()).collect(), &mut readers).await?;
    let ranges = parts.iter().map(|part| {
        let (file, start) = part
            .record
            .source
            .filter(|(file, _)| readers.contains_key(file))
            .unwrap_or((part.metadata.inode.0, 0));
        (file, start..start.saturating_add(part.metadata.size))
    });
    let ranges = parts::joined(ranges.collect());
    let rest = ranges.iter().filter(|(file, _)| !readers.contains_key(file)).map(|(file, _)| InodeId(*file));
    open_all(call, rest.collect(), &mut readers).await?;
    ranges
        .into_iter()
        .map(|(file, range)| Ok((readers.get(&file).cloned().ok_or_else(no_upload)?, range)))
        .collect()
}

/// Opens files into `readers`, skipping files that are gone or that the caller may not read.
async fn open_all(
    call: &OperationContext,
    mut files: Vec<InodeId>,
    readers: &mut BTreeMap<u64, FileReader>,
) -> S3Result<()> {
    files.sort_unstable();
    files.dedup();
    for opened in call.caller.client.open_many(&files).await {
        match opened {
            Ok(reader) => drop(readers.insert(reader.inode().0, reader)),
            Err(error) if error.refusal().is_some() => {}
            Err(error) => return Err(error).s3(),
        }
    }
    Ok(())
}

async fn compose(
    mut writer: FileWriter,
    upload: &OpenMultipartUpload,
    ranges: &[(FileReader, Range<u64>)],
) -> S3Result<FileWriter> {
    writer.joins_files_in(&upload.directory);
    // Always share the parts' data instead of copying it, because parts are large enough to be read in place.
    writer.borrow_within(PieceLimits { copy_bytes_max: 0, ..PieceLimits::default() });
    for (reader, range) in ranges {
        writer.write_range(reader, range.clone(), &mut drop).await.s3()?;
    }
    Ok(writer)
}

/// Joins many ranges into a few files, which are removed with the upload.
async fn grouped(bucket: &Bucket, upload: &OpenMultipartUpload, ranges: Ranges) -> S3Result<Ranges> {
    if ranges.len() <= GROUP_MAX {
        return Ok(ranges);
    }
    let mut groups = Vec::new();
    for (number, group) in ranges.chunks(GROUP_MAX).enumerate() {
        let name = format!("group-{number}");
        let mut writer =
            compose(bucket.make_part(&upload.directory, &name).writer().await.s3()?, upload, group).await?;
        let published =
            if_found(writer.publish_as(Replace::File, InodeId::NULL).await)?.ok_or_else(no_upload)?;
        groups.push((writer.reader(&published).await.s3()?, 0..published.size));
    }
    Ok(groups)
}
