//! Rewrites a verified request for the `s3s` parser, which rejects or misreads some requests that S3 accepts.

use eggs_s3_core::{key, xml};
use eggs_transfer::{HttpTransferBudget, Reserved};
use futures_util::TryStreamExt as _;
use http::header::{self, HeaderName};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Uri};
use s3s::{Body, S3Result, s3_error};

use crate::address::BucketAddress;
use crate::error::{InS3 as _, damaged};
use crate::operations::Query;
use crate::sums::text;

const COPY_SOURCE: &str = "x-amz-copy-source";
/// Maximum size of an XML body, enough for a list of 10,000 parts or 1,000 keys.
const XML_BYTES_MAX: u64 = 4 << 20;
/// XML takes at most this many times its length while it is rewritten and parsed.
const XML_GROWTH: u64 = 16;

/// Parameters that mean that the body of a PUT on a key is XML.
const XML_OF_OBJECTS: [&str; 4] = ["acl", "legal-hold", "retention", "tagging"];

/// Headers that an object stores verbatim, including `Expires: 0` and a file name in UTF-8.
const KEPT_AS_TEXT: [HeaderName; 3] = [header::CACHE_CONTROL, header::CONTENT_DISPOSITION, header::EXPIRES];
/// Read headers that are hidden from the parser, because RFC 9110 allows lists in them, and a read must
/// ignore a date or range that it cannot use.
const READ_HEADERS: [HeaderName; 5] = [
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
    header::RANGE,
];
/// Query parameters that are hidden from the parser. The signatures are already verified, and operations read
/// `response-expires` from the [`Query`].
const HIDDEN_PARAMETERS: [&str; 3] = ["Signature", "X-Amz-Signature", "response-expires"];

/// The parts of a request that are passed to the operation but hidden from the parser.
#[derive(Debug, Clone, Default)]
pub struct HiddenRequestParts {
    pub headers: HeaderMap,
    /// The real source bucket of a copy, if its name was replaced in the `x-amz-copy-source` header.
    pub source_bucket: Option<Box<str>>,
}

/// Moves what the parser must not see into the extension [`HiddenRequestParts`].
pub fn head(request: &mut Parts) -> S3Result<()> {
    let mut hidden = HiddenRequestParts::default();
    let is_read = matches!(request.method, Method::GET | Method::HEAD);
    for name in KEPT_AS_TEXT.into_iter().chain(READ_HEADERS.into_iter().filter(|_| is_read)) {
        if let Some(value) = take_joined(&mut request.headers, &name) {
            hidden.headers.insert(name, value);
        }
    }
    if request.method == Method::PUT && request.headers.contains_key(COPY_SOURCE) {
        // The parser rejects a list of ETags. Leave a substitute, so that the guard still sees the condition.
        for name in [header::IF_MATCH, header::IF_NONE_MATCH] {
            if request.headers.get_all(&name).iter().all(|value| !value.is_empty())
                && let Some(value) = request.headers.get(&name).cloned()
            {
                request.headers.insert(&name, HeaderValue::from_static("*"));
                hidden.headers.insert(name, value);
            }
        }
    }
    if let Some((bucket, stand_in)) = odd_source(&request.headers) {
        request.headers.insert(COPY_SOURCE, stand_in);
        hidden.source_bucket = Some(bucket);
    }
    request.extensions.insert(hidden);
    trim_key(&mut request.uri)?;
    hide_parameters(&mut request.uri)
}

/// Drops the leading slashes of the key, so that all operations see one spelling of it.
fn trim_key(uri: &mut Uri) -> S3Result<()> {
    let Some(path) = key::without_leading_slashes(uri.path()) else { return Ok(()) };
    let query = uri.query().unwrap_or_default();
    *uri = Uri::try_from(format!("{path}?{query}")).map_err(|_| s3_error!(InvalidURI))?;
    Ok(())
}

/// Removes a header, and returns its values joined into one list.
fn take_joined(headers: &mut HeaderMap, name: &HeaderName) -> Option<HeaderValue> {
    let lines = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect::<Vec<_>>();
    let joined = lines.join(&b',');
    headers.remove(name)?;
    HeaderValue::try_from(joined).ok()
}

/// Returns the bucket of a copy's source if `s3s` would reject its name, with a substitute header that `s3s`
/// accepts.
fn odd_source(headers: &HeaderMap) -> Option<(Box<str>, HeaderValue)> {
    let source = text(headers, COPY_SOURCE)?.replace("%2F", "/");
    let (bucket, rest) = source.strip_prefix('/').unwrap_or(&source).split_once('/')?;
    if !key::is_bucket(key::bucket(bucket).0) || s3s::path::check_bucket_name(bucket) {
        return None;
    }
    Some((bucket.into(), HeaderValue::from_bytes(format!("source/{rest}").as_bytes()).ok()?))
}

fn hide_parameters(uri: &mut Uri) -> S3Result<()> {
    let Some(query) = uri.query() else { return Ok(()) };
    // The parser rejects a `response-*` override that is not ASCII, such as a file name in UTF-8.
    let is_hidden = |name: &str, value: &str| {
        HIDDEN_PARAMETERS.contains(&name) || name.starts_with("response-") && !value.is_ascii()
    };
    let is_shown =
        |pair: &&str| form_urlencoded::parse(pair.as_bytes()).all(|(name, value)| !is_hidden(&name, &value));
    let shown = query.split('&').filter(is_shown).collect::<Vec<_>>().join("&");
    *uri = Uri::try_from(format!("{}?{shown}", uri.path())).map_err(|_| s3_error!(InvalidURI))?;
    Ok(())
}

/// Whether the body of a request is XML, if it has one. No read-only operation has an XML body.
pub fn has_xml(request: &Parts, query: &Query) -> bool {
    let has_key = request.extensions.get::<BucketAddress>().is_some_and(|address| address.has_key);
    match request.method {
        Method::POST => true,
        Method::PUT => !has_key || query.iter().any(|(name, _)| XML_OF_OBJECTS.contains(&&**name)),
        _ => false,
    }
}

/// Reads an XML body. Returns it in plain form, with the memory reserved for parsing it.
pub async fn xml(
    headers: &HeaderMap,
    mut body: Body,
    budget: &HttpTransferBudget,
) -> S3Result<(Body, Reserved)> {
    let length_max = if headers.contains_key(header::TRANSFER_ENCODING) {
        XML_BYTES_MAX
    } else {
        text(headers, "content-length").and_then(|length| length.parse().ok()).unwrap_or(0)
    };
    let length_max = length_max.min(XML_BYTES_MAX);
    let reserved = budget.reserve(length_max * XML_GROWTH).await.s3()?;
    let mut sent = Vec::new();
    while let Some(bytes) = body.try_next().await.map_err(damaged)? {
        if (sent.len() + bytes.len()) as u64 > length_max {
            return Err(s3_error!(
                MaxMessageLengthExceeded,
                "an XML body may have at most {XML_BYTES_MAX} bytes"
            ));
        }
        sent.extend_from_slice(&bytes);
    }
    Ok((xml::plain(&sent).s3()?.into(), reserved))
}
