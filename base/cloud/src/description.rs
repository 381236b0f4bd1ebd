//! The attributes that an object has in addition to its contents: headers, metadata, tags and a checksum.
//!
//! `object_store` supports only some of them, and rejects a response whose headers are not ASCII. The
//! transport therefore removes these headers from each response before `object_store` reads it.

use std::collections::BTreeMap;

use bytes::Bytes;
use data_encoding::{BASE64, HEXUPPER_PERMISSIVE};
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use http::header::EXPIRES;
use http::{HeaderMap, HeaderValue};
use object_store::client::{HttpRequest, HttpResponse};
use object_store::{Attribute, GetOptions, GetResult, PutOptions};

use crate::bucket::object;
use crate::raw::RequestAmendment;
use crate::{Bucket, ErrorKind, Metadata, Object, Provider, Result};

/// The object headers that `object_store` can send.
const HEADERS: [(&str, Attribute); 5] = [
    ("cache-control", Attribute::CacheControl),
    ("content-disposition", Attribute::ContentDisposition),
    ("content-encoding", Attribute::ContentEncoding),
    ("content-language", Attribute::ContentLanguage),
    ("content-type", Attribute::ContentType),
];
const TAG_HEADERS: [&str; 2] = ["x-amz-tagging", "x-ms-tags"];
const METADATA_PREFIXES: [&str; 2] = ["x-amz-meta-", "x-ms-meta-"];

/// The headers, metadata and tags to store with a new object. Header names are in lower case.
#[doc(hidden)]
#[derive(Debug, Clone, Default)]
pub struct Description {
    pub headers: BTreeMap<String, String>,
    pub metadata: Metadata,
    /// The object's tags. If the server rejects them, the object is stored without them. The same applies to
    /// headers that are not ASCII.
    pub tags: BTreeMap<String, String>,
}

/// A request extension with the headers that `object_store` cannot send: `Expires`, and values that are not
/// ASCII.
#[derive(Clone)]
struct ExtraHeaders(HeaderMap);

/// A response extension that holds the object attributes which [`extract_description`] extracted from the
/// headers.
#[derive(Clone, Default)]
pub(crate) struct ObjectDescription {
    pub headers: BTreeMap<String, String>,
    pub metadata: Metadata,
    pub has_tags: bool,
}

impl Description {
    /// Returns whether the metadata is within the provider's size limit. The header prefix of each name is
    /// included, because some servers count it.
    pub fn fits(&self, provider: Provider) -> bool {
        let bytes =
            |(name, value): (&String, &String)| METADATA_PREFIXES[0].len() + name.len() + encode(value).len();
        self.metadata.iter().map(bytes).sum::<usize>()
            <= if provider == Provider::S3 { 2 << 10 } else { 8 << 10 }
    }

    pub(crate) fn of_metadata(metadata: &Metadata) -> Description {
        Description { metadata: metadata.clone(), ..Description::default() }
    }

    pub(crate) fn options(&self) -> PutOptions {
        let mut headers = Vec::new();
        let mut extra = HeaderMap::new();
        for (name, attribute) in HEADERS {
            let Some(value) = self.headers.get(name) else { continue };
            if value.is_ascii() {
                headers.push((attribute, value.clone()));
            } else if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
                extra.insert(name, value);
            }
        }
        let metadata = self
            .metadata
            .iter()
            .map(|(name, value)| (Attribute::Metadata(name.clone().into()), encode(value)));
        let attributes = headers.into_iter().chain(metadata).collect();
        let mut options = PutOptions { attributes, ..Default::default() };
        for (key, value) in &self.tags {
            options.tags.push(key, value);
        }
        if let Some(expires) = self.headers.get(EXPIRES.as_str()).and_then(|text| text.parse().ok()) {
            extra.insert(EXPIRES, expires);
        }
        options.extensions.insert(ExtraHeaders(extra));
        options
    }
}

/// Adds the request's [`ExtraHeaders`]. The request's signature does not need to cover them.
pub(crate) fn add_extra_headers(request: &mut HttpRequest) {
    if let Some(ExtraHeaders(headers)) = request.extensions_mut().remove() {
        request.headers_mut().extend(headers);
    }
}

/// Returns the request's headers that some servers reject: tags, and headers whose values are not ASCII.
pub(crate) fn optional_headers(request: &HttpRequest) -> Vec<http::HeaderName> {
    let optional = request
        .headers()
        .iter()
        .filter(|(name, value)| TAG_HEADERS.contains(&name.as_str()) || !value.as_bytes().is_ascii());
    optional.map(|(name, _)| name.clone()).collect()
}

/// Moves the headers that describe an object into a [`ObjectDescription`].
pub(crate) fn extract_description(response: &mut HttpResponse) {
    let mut described = ObjectDescription::default();
    for header in response.headers().keys().cloned().collect::<Vec<_>>() {
        let name = header.as_str();
        let mut take = || response.headers_mut().remove(&header).as_ref().map(text).unwrap_or_default();
        if let Some(name) = METADATA_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)) {
            let value = take();
            described.metadata.insert(name.to_owned(), decode(&value).unwrap_or(value));
        } else if header == EXPIRES
            || name.starts_with("x-amz-checksum-")
            || name.starts_with("x-amz-server-side-encryption")
            || HEADERS.iter().any(|(known, _)| *known == name)
        {
            described.headers.insert(name.to_owned(), take());
        } else if matches!(name, "x-amz-tagging-count" | "x-ms-tag-count") {
            described.has_tags = take() != "0";
        }
    }
    response.extensions_mut().insert(described);
}

/// Decodes a header value as UTF-8, or as Latin-1 if it is not valid UTF-8.
fn text(value: &HeaderValue) -> String {
    let bytes = value.as_bytes();
    std::str::from_utf8(bytes).map_or_else(|_| bytes.iter().copied().map(char::from).collect(), str::to_owned)
}

/// Encodes a metadata value for a header. A value that would not pass through a header unchanged becomes an
/// RFC 2047 encoded word, as in S3.
fn encode(value: &str) -> String {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic());
    if value.is_empty() || value.split(' ').all(is_word) && !value.contains("=?") {
        value.to_owned()
    } else {
        format!("=?UTF-8?B?{}?=", BASE64.encode(value.as_bytes()))
    }
}

/// Decodes a value that consists of RFC 2047 encoded words. Returns `None` for any other value.
fn decode(value: &str) -> Option<String> {
    let mut bytes = Vec::new();
    for word in value.split(' ') {
        let (form, encoded) = word.strip_suffix("?=")?.split_at_checked("=?UTF-8?B?".len())?;
        match &form.to_ascii_uppercase()[..] {
            "=?UTF-8?B?" => bytes.extend(BASE64.decode(encoded.as_bytes()).ok()?),
            "=?UTF-8?Q?" => {
                for (number, piece) in encoded.replace('_', " ").split('=').enumerate() {
                    let (digits, plain) = piece.split_at_checked(if number == 0 { 0 } else { 2 })?;
                    bytes.extend(HEXUPPER_PERMISSIVE.decode(digits.as_bytes()).ok()?);
                    bytes.extend(plain.bytes());
                }
            }
            _ => return None,
        }
    }
    String::from_utf8(bytes).ok()
}

fn tags_in(xml: &str) -> BTreeMap<String, String> {
    let element = |tag: &str, start: &str| {
        let (escaped, _) = tag.split_once(start)?.1.split_once('<')?;
        Some(quick_xml::escape::unescape(escaped).ok()?.into_owned())
    };
    let tag = |tag| Some((element(tag, "<Key>")?, element(tag, "<Value>").unwrap_or_default()));
    xml.split("</Tag>").filter_map(tag).collect()
}

impl Bucket {
    #[doc(hidden)]
    pub fn tags<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<BTreeMap<String, String>>> {
        Box::pin(async move {
            let query = if self.address.provider == Provider::Azure { "comp=tags" } else { "tagging=" };
            Ok(tags_in(&String::from_utf8_lossy(&self.get_with_query(Some(path), query, &[]).await?)))
        })
    }

    /// Returns an object's attributes like [`Bucket::head`], but includes the checksum in the headers.
    #[doc(hidden)]
    pub fn describe<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Option<Object>>> {
        Box::pin(async move {
            match self.get_with_checksum(path, GetOptions { head: true, ..Default::default() }).await? {
                Some(found) => Ok(Some(object(&found))),
                None => self.head(path).await,
            }
        })
    }

    /// Reads the start of an object like [`Bucket::read`], but includes the checksum in the headers. The
    /// response to a range request has no checksum, so an object whose `listed_size` exceeds `length` needs a
    /// second request.
    #[doc(hidden)]
    pub fn read_start<'a>(
        &'a self,
        path: &'a str,
        listed_size: u64,
        length: u64,
    ) -> BoxFuture<'a, Result<(Object, Vec<Bytes>)>> {
        Box::pin(async move {
            let is_long = listed_size > length;
            let found =
                self.get_with_checksum(path, GetOptions { head: is_long, ..Default::default() }).await?;
            let Some(found) = found.filter(|found| found.meta.size == listed_size) else {
                return self.read(path, 0, length).await;
            };
            let described = object(&found);
            if !is_long && let Ok(pieces) = found.into_stream().try_collect().await {
                return Ok((described, pieces));
            }
            let (object, pieces) = self.read(path, 0, length).await?;
            Ok((if object.etag == described.etag { described } else { object }, pieces))
        })
    }

    /// Requests an object together with its checksum. Returns `None` if the server does not support checksums
    /// or rejects the request. The caller then falls back to a plain request, which reveals any real error.
    async fn get_with_checksum(&self, path: &str, mut options: GetOptions) -> Result<Option<GetResult>> {
        if self.address.provider != Provider::S3 {
            return Ok(None);
        }
        options.extensions.insert(RequestAmendment {
            headers: vec![("x-amz-checksum-mode", "ENABLED")],
            ..Default::default()
        });
        let path = self.address.path(path)?;
        match self.retrying(|| async { Ok(self.store.get_opts(&path, options.clone()).await?) }).await {
            Err(error) if error.kind() == ErrorKind::Away => Err(error),
            found => Ok(found.ok()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_values_round_trip_through_headers() {
        for value in ["", "a b", " a", "a  b", "é\r\n", "=?UTF-8?B?YQ==?="] {
            let sent = encode(value);
            assert_eq!(HeaderValue::from_str(&sent).unwrap().to_str().unwrap().trim(), sent);
            assert_eq!(decode(&sent).unwrap_or(sent), value);
        }
        assert_eq!(decode("=?utf-8?q?r=C3=A9_?= =?UTF-8?B?YQ==?=").unwrap(), "ré a");
        assert_eq!(decode("=?UTF-8?Q?=é?="), None);
    }
}
