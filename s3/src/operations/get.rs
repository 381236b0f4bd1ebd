//! Reads an object: its headers, a range of its bytes, or its attributes.

use std::ops::Range;

use bytes::Bytes;
use eggs_client::FileReader;
use eggs_s3_core::conditions::lists;
use eggs_s3_core::list::ITEMS_MAX;
use eggs_s3_core::record::{self, HEADERS, Sum};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{CONTENT_RANGE, CONTENT_TYPE};
use http_body::Frame;
use http_body_util::StreamBody;
use s3s::dto::{self, *};
use s3s::{Body, S3Error, S3Result, s3_error};

use super::{Call, page_size};
use crate::bucket::{Object, seconds};
use crate::error::InS3 as _;
use crate::sums::with_sum;

/// A range of up to this length is read at once.
const AT_ONCE_BYTES_MAX: u64 = 1 << 20;
/// What a stream holds beyond its read-ahead: a segment that is given out, and one that has just begun.
const SEGMENTS_BYTES: u64 = 16 << 20;

/// The memory that reading so many bytes takes.
pub(super) fn memory(call: &Call, length: u64) -> u64 {
    length.min(call.caller.client.options().read_ahead + SEGMENTS_BYTES)
}

pub async fn get(call: &mut Call, input: GetObjectInput) -> S3Result<GetObjectOutput> {
    let found = call.bucket(&input.bucket).await?.get(&input.key, true).await?;
    let (range, metadata) = describe(call, &found.object, input.range, input.part_number)?;
    let body = match found.reader.filter(|_| !range.is_empty()) {
        Some(reader) => Some(body(call, reader, range).await?.into()),
        None => None,
    };
    Ok(GetObjectOutput { body, metadata, ..Default::default() })
}

pub async fn head(call: &mut Call, input: HeadObjectInput) -> S3Result<HeadObjectOutput> {
    let found = call.bucket(&input.bucket).await?.get(&input.key, false).await?;
    let (_, metadata) = describe(call, &found.object, input.range, input.part_number)?;
    Ok(HeadObjectOutput { metadata, ..Default::default() })
}

/// The first bytes are read before the answer begins, so that most failures have a status. A later one cuts the connection.
async fn body(call: &Call, reader: FileReader, range: Range<u64>) -> S3Result<Body> {
    let length = range.end - range.start;
    let reserved = std::sync::Arc::new(call.budget.reserve(memory(call, length)).await?);
    let (first, rest) = if length <= AT_ONCE_BYTES_MAX {
        (reader.read_part(range.start, length as usize).await.s3()?, None)
    } else {
        let mut rest = reader.stream_part(range);
        (rest.next().await.s3()?.unwrap_or_default(), Some(rest))
    };
    let rest = stream::try_unfold(rest, |mut rest| async {
        let Some(stream) = &mut rest else { return Ok(None) };
        stream.next().await.s3().map(|bytes| bytes.map(|bytes| (bytes, rest)))
    });
    let frames = stream::iter([Ok::<_, S3Error>(first)]).chain(rest).map_ok(move |bytes| {
        metrics::counter!("eggs_s3_sent_bytes_total").increment(bytes.len() as u64);
        Frame::data(Bytes::from_owner(Sent(bytes, reserved.clone())))
    });
    Ok(Body::http_body_unsync(StreamBody::new(frames)))
}

/// Bytes that keep their reservation until the socket has taken them.
struct Sent<T>(Bytes, T);

impl<T> AsRef<[u8]> for Sent<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Checks the conditions, and sets the headers of the answer. Returns the range that it has, and the object's metadata.
fn describe(
    call: &mut Call,
    object: &Object,
    range: Option<dto::Range>,
    part: Option<i32>,
) -> S3Result<(Range<u64>, Option<Metadata>)> {
    let (record, modified) = (&object.record, httpdate::fmt_http_date(object.modified()));
    call.answer("etag", &format!("\"{}\"", record.etag));
    call.answer("last-modified", &modified);
    stored_headers(call, object)?;
    if !call.conditions("").is_modified(&record.etag, seconds(object.modified())).s3()? {
        let mut error = s3_error!(NotModified);
        error.set_headers(std::mem::take(&mut call.answer));
        return Err(error);
    }
    let range = range
        .filter(|_| call.header("if-range").is_none_or(|seen| seen == modified || lists(seen, &record.etag)));
    let (size, mut sum) = (record.of.0, Some(object.sum()));
    let kind = object.sum().kind();
    let range = match (range, part) {
        (Some(_), Some(_)) => {
            return Err(s3_error!(InvalidRequest, "a request has either Range or partNumber"));
        }
        (Some(range), None) => {
            let range = range
                .check(size)
                .ok()
                .filter(|range| !range.is_empty())
                .ok_or_else(|| unsatisfiable(size))?;
            sum = None;
            Some(range)
        }
        (None, Some(1)) if record.parts.is_empty() => Some(0..size),
        (None, Some(number)) => {
            let (parts, index) = (record.part_ranges(), (number as usize).wrapping_sub(1));
            let range =
                parts.get(index).ok_or_else(|| s3_error!(InvalidPart, "the object has no such part"))?;
            call.answer("x-amz-mp-parts-count", &parts.len().to_string());
            sum = sum.zip(record.part_sums.get(index)).map(|(sum, value)| Sum(sum.0, value.clone()));
            Some(range.clone())
        }
        (None, None) => None,
    };
    if let Some(range) = range.as_ref().filter(|range| !range.is_empty()) {
        call.answer("content-range", &format!("bytes {}-{}/{size}", range.start, range.end - 1));
    }
    if let Some(sum) = sum.filter(|_| call.header("x-amz-checksum-mode").is_some()) {
        call.answer(sum.0.header(), &sum.1);
        call.answer("x-amz-checksum-type", kind);
    }
    let (range, (metadata, missing)) = (range.unwrap_or(0..size), record::metadata(&object.metadata.xattrs));
    call.answer("accept-ranges", "bytes");
    call.answer("content-length", &(range.end - range.start).to_string());
    for (name, count) in [
        ("x-amz-missing-meta", missing),
        ("x-amz-tagging-count", record::tags(&object.metadata.xattrs).len()),
    ] {
        if count > 0 {
            call.answer(name, &count.to_string());
        }
    }
    Ok((range, Some(metadata.into_iter().collect())))
}

/// Answers the headers that the object keeps, or those that the parameters `response-*` put in their place.
fn stored_headers(call: &mut Call, object: &Object) -> S3Result<()> {
    let query = call.query.clone();
    call.answer("content-type", "application/octet-stream");
    for name in HEADERS {
        let asked = query.iter().find(|(parameter, _)| parameter.strip_prefix("response-") == Some(name));
        // Otherwise a link could make any public object a web page.
        if asked.is_some() && call.caller.key.secret.is_empty() {
            return Err(s3_error!(InvalidRequest, "response-{name} needs a signed request"));
        }
        if let Some(value) = asked.map(|(_, value)| value).or_else(|| object.record.headers.get(name)) {
            call.answer(name, value);
        }
    }
    Ok(())
}

fn unsatisfiable(size: u64) -> S3Error {
    let mut error = s3_error!(InvalidRange, "the object has {size} bytes");
    let headers = [(CONTENT_RANGE, format!("bytes */{size}")), (CONTENT_TYPE, "application/xml".to_owned())];
    error.set_headers(
        headers.into_iter().filter_map(|(name, value)| Some((name, value.parse().ok()?))).collect(),
    );
    error
}

pub async fn attributes(
    call: &mut Call,
    input: GetObjectAttributesInput,
) -> S3Result<GetObjectAttributesOutput> {
    let object = call.bucket(&input.bucket).await?.get(&input.key, false).await?.object;
    let wants = |name| {
        input.object_attributes.iter().any(|list| list.as_str().split(',').any(|one| one.trim() == name))
    };
    let (sum, ranges) = (object.sum(), object.record.part_ranges());
    let (after, count_max) =
        (input.part_number_marker.unwrap_or(0).max(0) as usize, page_size(input.max_parts, ITEMS_MAX)?);
    let parts = ranges.iter().enumerate().skip(after).take(count_max).map(|(index, range)| {
        let own = object.record.part_sums.get(index).map(|value| Sum(sum.0, value.clone()));
        let (number, size) = (Some(index as i32 + 1), Some((range.end - range.start).cast_signed()));
        with_sum!(own.as_ref(), ObjectPart { part_number: number, size: size })
    });
    let parts = Vec::from_iter(parts);
    let parts = GetObjectAttributesParts {
        is_truncated: Some(after + count_max < ranges.len()),
        max_parts: Some(count_max as i32),
        next_part_number_marker: parts.last().and_then(|part| part.part_number),
        part_number_marker: Some(after as i32),
        total_parts_count: Some(ranges.len() as i32),
        parts: Some(parts),
    };
    // Here alone, S3 leaves the number of parts out of a checksum.
    let bare = Sum(sum.0, sum.1.split('-').next().unwrap_or_default().to_owned());
    let checksum =
        with_sum!(Some(&bare), Checksum { checksum_type: Some(ChecksumType::from_static(sum.kind())) });
    Ok(GetObjectAttributesOutput {
        checksum: wants("Checksum").then_some(checksum),
        e_tag: wants("ETag").then(|| object.etag()),
        last_modified: Some(object.modified().into()),
        object_parts: (wants("ObjectParts") && !ranges.is_empty()).then_some(parts),
        object_size: wants("ObjectSize").then_some(object.metadata.size.cast_signed()),
        storage_class: wants("StorageClass").then(|| StorageClass::from_static(StorageClass::STANDARD)),
        ..Default::default()
    })
}
