//! Lists one directory of a bucket, page by page.
//!
//! A key may be any text, but `object_store` refuses a whole page for one key that is not a path, such as `a//b`. So [`AnyKeys`] writes
//! the keys of a page in hexadecimal before the library reads it.

use data_encoding::HEXLOWER;
use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::list::PaginatedListOptions;
use object_store::path::Path;

use crate::bucket::etag;
use crate::{Bucket, Result};

/// What S3 and Azure have before a key, and what stands before one in hexadecimal.
const TAGS: [&str; 3] = ["Key>", "Prefix>", "Name>"];
const MARK: &str = "%hex%";

/// Objects are in the order of their names, within a page and from one to the next. Names are as the server has them, and may be empty.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Page {
    pub objects: Vec<Listed>,
    pub directories: Vec<String>,
    /// For [`Bucket::list`]. `None`: this is the last page.
    pub next: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listed {
    pub name: String,
    pub size: u64,
    pub etag: String,
}

impl Bucket {
    /// `directory` is empty, or ends with a `/`. A listing may lag behind what was stored and deleted.
    pub fn list<'a>(&'a self, directory: &'a str, page: Option<String>) -> BoxFuture<'a, Result<Page>> {
        Box::pin(async move {
            let prefix = self.address.key(directory);
            let options =
                PaginatedListOptions { delimiter: Some("/".into()), page_token: page, ..Default::default() };
            let asked = Some(&prefix[..]).filter(|prefix| !prefix.is_empty());
            let listed = self
                .retrying(|| async { Ok(self.store.list_paginated(asked, options.clone()).await?) })
                .await?;
            let name = |path: &Path| Some(key(path).strip_prefix(&prefix)?.to_owned());
            let objects = listed.result.objects.iter().filter_map(|object| {
                Some(Listed {
                    name: name(&object.location)?,
                    size: object.size,
                    etag: etag(object.e_tag.as_deref()),
                })
            });
            let directories = listed.result.common_prefixes.iter().filter_map(name);
            let directories = directories.map(|name| name.strip_suffix('/').unwrap_or(&name).to_owned());
            let next = listed.page_token.filter(|token| !token.is_empty());
            Ok(Page { objects: objects.collect(), directories: directories.collect(), next })
        })
    }
}

fn key(path: &Path) -> String {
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

#[derive(Debug)]
pub(crate) struct AnyKeys;

#[derive(Debug)]
struct Rewriting(HttpClient);

impl HttpConnector for AnyKeys {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Rewriting(ReqwestConnector::default().connect(options)?)))
    }
}

#[async_trait::async_trait]
impl HttpService for Rewriting {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut query = request.uri().query().unwrap_or_default().split('&');
        let is_listing = query.any(|pair| pair == "list-type=2" || pair == "comp=list");
        let response = self.0.execute(request).await?;
        if !is_listing || !response.status().is_success() {
            return Ok(response);
        }
        let (parts, body) = response.into_parts();
        Ok(HttpResponse::from_parts(
            parts,
            with_keys_in_hex(&String::from_utf8_lossy(&body.bytes().await?)).into(),
        ))
    }
}
