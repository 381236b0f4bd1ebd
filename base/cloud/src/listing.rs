//! Lists one directory of a bucket, page by page.
//!
//! A key may be any text, but `object_store` rejects a whole page if one key is not a valid path, such as
//! `a//b`. Therefore [`with_any_keys`] hex-encodes the keys of a page before `object_store` parses it.

use data_encoding::HEXLOWER;
use futures_util::future::BoxFuture;
use object_store::client::{HttpError, HttpRequest, HttpResponse};
use object_store::list::PaginatedListOptions;
use object_store::path::Path;

use crate::bucket::etag;
use crate::denial::Permission;
use crate::{Bucket, Result};

/// The XML tags that precede a key in S3 and Azure listings. `MARK` is the prefix of a hex-encoded key.
const TAGS: [&str; 3] = ["Key>", "Prefix>", "Name>"];
const MARK: &str = "%hex%";

/// One page of a directory listing. Objects are sorted by name, within a page and across pages: in UTF-16
/// order in Azure, and in UTF-8 order elsewhere. Names are exactly as the server stores them, and may be
/// empty.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Page {
    pub objects: Vec<Listed>,
    pub directories: Vec<String>,
    /// The token to pass to [`Bucket::list`] for the next page, or `None` if this is the last page.
    pub next: Option<String>,
    /// Whether the server lists nothing below `a/` while an object `a` exists.
    #[doc(hidden)]
    pub objects_hide_directories: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listed {
    pub name: String,
    pub size: u64,
    pub etag: String,
    pub modified: std::time::SystemTime,
}

impl Bucket {
    /// Lists one page of `directory`, which must be empty or end with a `/`. A listing may lag behind recent
    /// writes and deletions.
    pub fn list<'a>(&'a self, directory: &'a str, page: Option<String>) -> BoxFuture<'a, Result<Page>> {
        Box::pin(async move {
            let prefix = self.address.key(directory);
            let options =
                PaginatedListOptions { delimiter: Some("/".into()), page_token: page, ..Default::default() };
            let asked = Some(&prefix[..]).filter(|prefix| !prefix.is_empty());
            let listed = self
                .retrying(|| async { Ok(self.store.list_paginated(asked, options.clone()).await?) })
                .await
                .map_err(|error| self.error_of(Permission::List, error))?;
            let name = |path: &Path| Some(key(path).strip_prefix(&prefix)?.to_owned());
            let objects = listed.result.objects.iter().filter_map(|object| {
                Some(Listed {
                    name: name(&object.location)?,
                    size: object.size,
                    modified: object.last_modified.into(),
                    etag: etag(object.e_tag.as_deref()),
                })
            });
            let directories = listed.result.common_prefixes.iter().filter_map(name);
            let directories = directories.map(|name| name.strip_suffix('/').unwrap_or(&name).to_owned());
            let next = listed.page_token.filter(|token| !token.is_empty());
            let objects_hide_directories = listed.result.extensions.get::<FromMinio>().is_some();
            Ok(Page {
                objects: objects.collect(),
                directories: directories.collect(),
                next,
                objects_hide_directories,
            })
        })
    }
}

pub(crate) fn key(path: &Path) -> String {
    let escaped = path.as_ref().strip_prefix(MARK).and_then(|hex| HEXLOWER.decode(hex.as_bytes()).ok());
    let Some(escaped) = escaped else { return path.to_string() };
    let escaped = String::from_utf8_lossy(&escaped);
    quick_xml::escape::unescape(&escaped).map_or_else(|_| escaped.to_string(), Into::into)
}

fn with_keys_in_hex(xml: &str) -> String {
    let element = |element: &str| match TAGS.iter().find_map(|tag| Some((tag, element.strip_prefix(tag)?))) {
        Some((tag, text)) => format!("{tag}{MARK}{}", HEXLOWER.encode(text.as_bytes())),
        None => element.to_owned(),
    };
    xml.split('<').map(element).collect::<Vec<_>>().join("<")
}

/// Response extension that marks a response as coming from MinIO.
#[derive(Clone)]
struct FromMinio;

/// Returns whether a response comes from MinIO. A proxy may replace the `server` header, but keeps the host
/// id, which MinIO writes as 64 hexadecimal digits.
fn is_from_minio(headers: &http::HeaderMap) -> bool {
    let header = |name: &str| headers.get(name).map_or(&[][..], http::HeaderValue::as_bytes);
    header("server").starts_with(b"MinIO")
        || HEXLOWER.decode(header("x-amz-id-2")).is_ok_and(|id| id.len() == 32)
}

pub(crate) fn is_listing(request: &HttpRequest) -> bool {
    let mut query = request.uri().query().unwrap_or_default().split('&');
    query.any(|pair| pair == "list-type=2" || pair == "comp=list")
}

pub(crate) async fn with_any_keys(listing: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = listing.into_parts();
    if is_from_minio(&head.headers) {
        head.extensions.insert(FromMinio);
    }
    let xml = body.bytes().await?;
    Ok(HttpResponse::from_parts(head, with_keys_in_hex(&String::from_utf8_lossy(&xml)).into()))
}
