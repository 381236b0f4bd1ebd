//! The three forms of object listing.

use data_encoding::BASE64URL_NOPAD;
use eggs_client::key_versions::Bookmark;
use eggs_s3_core::key;
use eggs_s3_core::list::order::{Element, VersionListOrder};
use eggs_s3_core::list::{ITEMS_MAX, Item, Query};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::{self, *};
use s3s::{S3Result, s3_error};

use super::{OperationContext, page_size};
use crate::bucket::{ListedVersion, Object, parse_id};

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

pub(super) fn query(
    [prefix, delimiter, after]: [&Option<String>; 3],
    count: Option<i32>,
    encoding: Option<&EncodingType>,
) -> S3Result<Query> {
    if encoding.is_some_and(|encoding| encoding.as_str() != EncodingType::URL) {
        return Err(s3_error!(InvalidArgument, "encoding-type can only be url"));
    }
    let [prefix, delimiter, after] = [prefix, delimiter, after].map(|text| text.clone().unwrap_or_default());
    Ok(Query {
        prefix,
        delimiter,
        after,
        items_max: page_size(count, ITEMS_MAX)?,
        is_encoded: encoding.is_some(),
    })
}

/// Encodes a key, or part of one, for the response to this query.
pub(super) fn shown(query: &Query, text: &str) -> String {
    if query.is_encoded || !key::fits_xml(text) {
        utf8_percent_encode(text, ENCODED).to_string()
    } else {
        text.to_owned()
    }
}

pub(super) fn delimiter(query: &Query) -> Option<String> {
    (!query.delimiter.is_empty()).then(|| shown(query, &query.delimiter))
}

struct ObjectListPage {
    objects: Vec<dto::Object>,
    prefixes: Vec<CommonPrefix>,
    /// The last item of this page, if more items follow.
    next: Option<String>,
}

async fn page(
    call: &OperationContext,
    bucket: &str,
    query: &Query,
    owner: Option<Owner>,
) -> S3Result<ObjectListPage> {
    // The `allow-unordered` parameter and its restriction come from Ceph. The parameter allows any order, so
    // sorted output is fine.
    if !query.delimiter.is_empty() && call.query.iter().any(|(name, _)| name == "allow-unordered") {
        return Err(s3_error!(InvalidArgument, "allow-unordered cannot be used with a delimiter"));
    }
    let _turn = call.turn_to_list().await?;
    let (items, has_more) = call.bucket(bucket).await?.list(query.clone()).await?;
    let next = items.last().filter(|_| has_more).map(|last| last.key().to_owned());
    let mut page = ObjectListPage { objects: Vec::with_capacity(items.len()), prefixes: Vec::new(), next };
    for item in items {
        let key = Some(shown(query, item.key()));
        let Item::Object(_, metadata) = item else {
            page.prefixes.push(CommonPrefix { prefix: key });
            continue;
        };
        let object = Object::new(metadata);
        page.objects.push(dto::Object {
            key,
            last_modified: Some(object.modified().into()),
            size: Some(object.metadata.size.cast_signed()),
            e_tag: Some(ETag::Strong(object.record.etag)),
            owner: owner.clone(),
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            ..Default::default()
        });
    }
    Ok(page)
}

pub async fn first_form(call: &mut OperationContext, input: ListObjectsInput) -> S3Result<ListObjectsOutput> {
    let query = query(
        [&input.prefix, &input.delimiter, &input.marker],
        input.max_keys,
        input.encoding_type.as_ref(),
    )?;
    let page = page(call, &input.bucket, &query, call.owner()).await?;
    Ok(ListObjectsOutput {
        name: Some(input.bucket),
        // SDKs do not URL-decode this field.
        prefix: Some(shown(&Query::default(), &query.prefix)),
        marker: Some(shown(&query, &query.after)),
        max_keys: Some(query.items_max as i32),
        is_truncated: Some(page.next.is_some()),
        next_marker: page.next.map(|next| shown(&query, &next)),
        contents: Some(page.objects),
        common_prefixes: Some(page.prefixes),
        delimiter: delimiter(&query),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

pub async fn second_form(
    call: &mut OperationContext,
    input: ListObjectsV2Input,
) -> S3Result<ListObjectsV2Output> {
    let mut query = query(
        [&input.prefix, &input.delimiter, &input.start_after],
        input.max_keys,
        input.encoding_type.as_ref(),
    )?;
    if let Some(token) = input.continuation_token.as_ref().filter(|token| !token.is_empty()) {
        let after = BASE64URL_NOPAD.decode(token.as_bytes()).ok().and_then(|key| String::from_utf8(key).ok());
        query.after = after.ok_or_else(|| {
            s3_error!(InvalidArgument, "the continuation token was not issued by this gateway")
        })?;
    }
    let page =
        page(call, &input.bucket, &query, call.owner().filter(|_| input.fetch_owner == Some(true))).await?;
    Ok(ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: Some(shown(&query, &query.prefix)),
        start_after: input.start_after.map(|after| shown(&query, &after)),
        max_keys: Some(query.items_max as i32),
        key_count: Some((page.objects.len() + page.prefixes.len()) as i32),
        continuation_token: input.continuation_token,
        is_truncated: Some(page.next.is_some()),
        next_continuation_token: page.next.map(|next| BASE64URL_NOPAD.encode(next.as_bytes())),
        contents: Some(page.objects),
        common_prefixes: Some(page.prefixes),
        delimiter: delimiter(&query),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

pub async fn versions(
    call: &mut OperationContext,
    input: ListObjectVersionsInput,
) -> S3Result<ListObjectVersionsOutput> {
    let query = query(
        [&input.prefix, &input.delimiter, &input.key_marker],
        input.max_keys,
        input.encoding_type.as_ref(),
    )?;
    let marker = input.version_id_marker.unwrap_or_default();
    check_version_marker(&query, &marker)?;
    let turn = call.turn_to_list().await?;
    let bucket = call.bucket(&input.bucket).await?;
    let (items, next) = bucket.list_versions(&call.key.callers, query.clone(), &marker).await?;
    drop(turn);
    let mut output = ListObjectVersionsOutput {
        name: Some(input.bucket),
        prefix: Some(shown(&query, &query.prefix)),
        key_marker: Some(shown(&query, &query.after)),
        version_id_marker: Some(marker),
        max_keys: Some(query.items_max as i32),
        is_truncated: Some(next.is_some()),
        next_key_marker: next.as_ref().map(|next| shown(&query, &next.key)),
        next_version_id_marker: next.map(|next| next.version),
        delimiter: delimiter(&query),
        encoding_type: input.encoding_type,
        ..Default::default()
    };
    let mut order = VersionListOrder::default();
    for item in items {
        let key = Some(shown(&query, item.key()));
        match item {
            Item::Object(_, version) => order.push(add_version(&mut output, key, version, call.owner())),
            Item::Prefix(_) => {
                output.common_prefixes.get_or_insert_default().push(CommonPrefix { prefix: key });
            }
        }
    }
    if output.delete_markers.is_some() {
        call.response_extensions.insert(order);
    }
    Ok(output)
}

/// Checks that the marker is a version id or a marker from an earlier page.
fn check_version_marker(query: &Query, marker: &str) -> S3Result<()> {
    if marker.is_empty() {
        return Ok(());
    }
    if query.after.is_empty() {
        return Err(s3_error!(InvalidArgument, "a version-id-marker needs a key-marker"));
    }
    if Bookmark::parse(marker).is_none() {
        parse_id(marker)?;
    }
    Ok(())
}

fn add_version(
    output: &mut ListObjectVersionsOutput,
    key: Option<String>,
    version: ListedVersion,
    owner: Option<Owner>,
) -> Element {
    let version_id = Some(version.id.to_string());
    let is_latest = Some(version.is_latest);
    let last_modified = Some(version.modified.into());
    let Some(object) = version.object else {
        let marker = DeleteMarkerEntry { key, version_id, is_latest, last_modified, owner };
        output.delete_markers.get_or_insert_default().push(marker);
        return Element::Marker;
    };
    output.versions.get_or_insert_default().push(ObjectVersion {
        key,
        version_id,
        is_latest,
        last_modified,
        owner,
        size: Some(object.metadata.size.cast_signed()),
        e_tag: Some(ETag::Strong(object.record.etag)),
        storage_class: Some(ObjectVersionStorageClass::from_static(ObjectVersionStorageClass::STANDARD)),
        ..Default::default()
    });
    Element::Version
}
