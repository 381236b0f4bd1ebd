//! Reads an object: its headers, a range of its bytes, or its attributes.

use std::ops::Range;

use eggs_client::FileReader;
use eggs_s3_core::conditions::lists;
use eggs_s3_core::list::ITEMS_MAX;
use eggs_s3_core::mtime;
use eggs_s3_core::record::{self, HEADERS, Sum};
use eggs_transfer::{download, media_type, range_of};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::header::{CONTENT_RANGE, CONTENT_TYPE, IF_MODIFIED_SINCE, RANGE};
use http_body::Frame;
use http_body_util::StreamBody;
use s3s::dto::*;
use s3s::{S3Error, S3Result, s3_error};

use super::{OperationContext, lifecycle, lock, md5_note, page_size};
use crate::bucket::{Found, Object, seconds};
use crate::error::InS3 as _;
use crate::sums::with_sum;

pub async fn get(call: &mut OperationContext, input: GetObjectInput) -> S3Result<GetObjectOutput> {
    let found = find(call, &input.bucket, &input.key, input.version_id.as_deref(), true).await?;
    let (range, metadata) = describe(call, &input.key, &found.object, input.part_number)?;
    let body = match found.reader.filter(|_| !range.is_empty()) {
        Some(reader) => Some(contents(call, reader, range).await?.into()),
        None => None,
    };
    Ok(GetObjectOutput { body, metadata, ..Default::default() })
}

/// Finds an object. Ignores `If-Modified-Since`, or a range with a date in `If-Range`, if other contents of
/// the key have had the same date.
async fn find(
    call: &mut OperationContext,
    bucket: &str,
    key: &str,
    id: Option<&str>,
    opens: bool,
) -> S3Result<Found> {
    let bucket = call.bucket(bucket).await?;
    let found = call.object(&bucket, key, id, opens).await?;
    if let Some(version) = &found.version {
        lock::describe(call, version.state());
    }
    lifecycle::describe(call, &bucket, key, &found).await;
    // Only the version id `null` can later refer to different contents. Other version ids never do.
    let may_have_changed = id.is_none_or(|id| id == "null");
    let conditions = call.conditions("");
    let cached = conditions.if_modified_since.filter(|_| conditions.if_none_match.is_none());
    let resumed = call.header("if-range").and_then(|date| httpdate::parse_http_date(date).ok()).map(seconds);
    for (date, header) in [(cached, IF_MODIFIED_SINCE), (resumed, RANGE)] {
        if let Some(date) = date.filter(|_| may_have_changed)
            && bucket.is_ambiguous(key, &found, date).await?
        {
            call.headers.remove(header);
        }
    }
    Ok(found)
}

/// Returns a body with a range of a file. The body is aborted if the access key is removed.
async fn contents(call: &OperationContext, reader: FileReader, range: Range<u64>) -> S3Result<s3s::Body> {
    let key = call.key.clone();
    let chunks = download::with_read_ahead(call.budget.clone(), reader, range);
    let chunks = download::begin(chunks).await.s3()?;
    let checked = chunks.enumerate().then(move |(index, chunk)| {
        let key = key.clone();
        async move {
            // The access key was checked at the start of the request, which covers the first chunk.
            if index > 0 {
                key.check().await?;
            }
            chunk.s3()
        }
    });
    let frames = checked.map_ok(|bytes| {
        metrics::counter!("eggs_s3_sent_bytes_total").increment(bytes.len() as u64);
        Frame::data(bytes)
    });
    Ok(s3s::Body::http_body_unsync(StreamBody::new(frames)))
}

pub async fn head(call: &mut OperationContext, input: HeadObjectInput) -> S3Result<HeadObjectOutput> {
    let found = find(call, &input.bucket, &input.key, input.version_id.as_deref(), false).await?;
    let (_, mut metadata) = describe(call, &input.key, &found.object, input.part_number)?;
    md5_note::add(call, &found.object, metadata.get_or_insert_default()).await?;
    Ok(HeadObjectOutput { metadata, ..Default::default() })
}

/// Checks the conditions, and sets the response headers. Returns the range to send and the object's metadata.
fn describe(
    call: &mut OperationContext,
    key: &str,
    object: &Object,
    part: Option<i32>,
) -> S3Result<(Range<u64>, Option<Metadata>)> {
    let record = &object.record;
    let modified = httpdate::fmt_http_date(object.modified());
    call.set_header("etag", &format!("\"{}\"", record.etag));
    call.set_header("last-modified", &modified);
    stored_headers(call, key, object)?;
    if !call.conditions("").is_modified(&record.etag, seconds(object.modified())).s3()? {
        let mut error = s3_error!(NotModified);
        error.set_headers(std::mem::take(&mut call.response_headers));
        return Err(error);
    }
    let size = record.of.0;
    let range = call
        .header("range")
        .and_then(|range| range_of(range, size))
        .filter(|_| call.header("if-range").is_none_or(|seen| seen == modified || lists(seen, &record.etag)));
    let mut sum = Some(object.sum());
    let kind = object.sum().kind();
    let range = match (range, part) {
        (Some(_), Some(_)) => {
            return Err(s3_error!(InvalidRequest, "a request may have Range or partNumber, but not both"));
        }
        (Some(range), None) if range.is_empty() => return Err(unsatisfiable(size)),
        (Some(range), None) => {
            sum = None;
            Some(range)
        }
        (None, Some(1)) if record.parts.is_empty() => Some(0..size),
        (None, Some(number)) => {
            let parts = record.part_ranges();
            let index = (number as usize).wrapping_sub(1);
            let range =
                parts.get(index).ok_or_else(|| s3_error!(InvalidPart, "the object has no such part"))?;
            call.set_header("x-amz-mp-parts-count", &parts.len().to_string());
            sum = sum.zip(record.part_sums.get(index)).map(|(sum, value)| Sum(sum.0, value.clone()));
            Some(range.clone())
        }
        (None, None) => None,
    };
    if let Some(range) = range.as_ref().filter(|range| !range.is_empty()) {
        call.set_header("content-range", &format!("bytes {}-{}/{size}", range.start, range.end - 1));
    }
    if let Some(sum) = sum.filter(|_| call.header("x-amz-checksum-mode").is_some()) {
        call.set_header(sum.0.header(), &sum.1);
        call.set_header("x-amz-checksum-type", kind);
    }
    let range = range.unwrap_or(0..size);
    let (mut metadata, missing) = object.dated_metadata();
    // `mc cp -a` reads a date only from its own metadata. Other clients do not get that addition.
    let is_mc =
        call.header("user-agent").is_some_and(|agent| agent.contains(" mc/") || agent.contains(" mcli/"));
    if is_mc && metadata.iter().all(|(name, _)| !mtime::ATTRIBUTES.contains(&name.as_str())) {
        metadata.extend(object.date().map(mtime::for_mc));
    }
    call.set_header("accept-ranges", "bytes");
    call.set_header("content-length", &(range.end - range.start).to_string());
    for (name, count) in [
        ("x-amz-missing-meta", missing),
        ("x-amz-tagging-count", record::tags(&object.metadata.xattrs).len()),
    ] {
        if count > 0 {
            call.set_header(name, &count.to_string());
        }
    }
    Ok((range, Some(metadata.into_iter().collect())))
}

/// Sets the object's stored headers on the response, or their overrides from the `response-*` parameters.
fn stored_headers(call: &mut OperationContext, key: &str, object: &Object) -> S3Result<()> {
    let query = call.query.clone();
    call.set_header("content-type", media_type::of(key.as_bytes(), &object.record));
    for name in HEADERS {
        let asked = query.iter().find(|(parameter, _)| parameter.strip_prefix("response-") == Some(name));
        let stored = object.record.headers.get(name);
        if call.caller.key.secret.is_empty()
            && asked.is_some_and(|(_, value)| may_make_a_page(name, stored.map(String::as_str), value))
        {
            return Err(s3_error!(InvalidRequest, "this response-{name} needs a signed request"));
        }
        if let Some(value) = asked.map(|(_, value)| value).or(stored) {
            call.set_header(name, value);
        }
    }
    Ok(())
}

/// Whether overriding a header could make a browser show an object as a web page. Any link could do that to a
/// public object if such an override needed no signature.
fn may_make_a_page(name: &str, stored: Option<&str>, asked: &str) -> bool {
    let is_download = |disposition: &str| {
        disposition.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("attachment"))
    };
    match name {
        "content-type" => asked != "application/octet-stream",
        "content-encoding" => true,
        "content-disposition" => stored.is_some_and(is_download) && !is_download(asked),
        _ => false,
    }
}

fn unsatisfiable(size: u64) -> S3Error {
    let mut error = s3_error!(InvalidRange, "the range cannot be satisfied: the object is {size} bytes long");
    let headers = [(CONTENT_RANGE, format!("bytes */{size}")), (CONTENT_TYPE, "application/xml".to_owned())];
    error.set_headers(
        headers.into_iter().filter_map(|(name, value)| Some((name, value.parse().ok()?))).collect(),
    );
    error
}

pub async fn attributes(
    call: &mut OperationContext,
    input: GetObjectAttributesInput,
) -> S3Result<GetObjectAttributesOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let object = call.object(&bucket, &input.key, input.version_id.as_deref(), false).await?.object;
    let wants = |name| {
        input.object_attributes.iter().any(|list| list.as_str().split(',').any(|one| one.trim() == name))
    };
    let sum = object.sum();
    let ranges = object.record.part_ranges();
    let after = input.part_number_marker.unwrap_or(0).max(0) as usize;
    let count_max = page_size(input.max_parts, ITEMS_MAX)?;
    let parts = ranges.iter().enumerate().skip(after).take(count_max).map(|(index, range)| {
        let own = object.record.part_sums.get(index).map(|value| Sum(sum.0, value.clone()));
        let number = Some(index as i32 + 1);
        let size = Some((range.end - range.start).cast_signed());
        with_sum!(own.as_ref(), ObjectPart { part_number: number, size: size })
    });
    let parts = parts.collect::<Vec<_>>();
    let parts = GetObjectAttributesParts {
        is_truncated: Some(after + count_max < ranges.len()),
        max_parts: Some(count_max as i32),
        next_part_number_marker: parts.last().and_then(|part| part.part_number),
        part_number_marker: Some(after as i32),
        total_parts_count: Some(ranges.len() as i32),
        parts: Some(parts),
    };
    // This is the only place where S3 omits the number of parts from a checksum.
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
