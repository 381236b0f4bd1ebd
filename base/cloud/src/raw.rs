//! Requests that `object_store` cannot make: those for keys that it does not accept as paths, such as `dir/`
//! and `Icon\r`, and those with a custom query.
//!
//! `object_store` builds a request that it supports, and provides retries and error handling. The transport
//! then rewrites the request into the intended one and signs it again.

use std::sync::Weak;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, ETAG, LAST_MODIFIED};
use http::{HeaderValue, Method};
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::azure::{AzureAuthorizer, AzureCredential};
use object_store::client::{HttpError, HttpRequest, HttpResponse};
use object_store::path::Path;
use object_store::{CredentialProvider, GetOptions};

use crate::{Bucket, Result};

/// Prefix of a path that consists of a whole hex-encoded key. No bucket can have such a name, and the prefix
/// needs no escaping in URLs.
const MARK: &str = "~hex~";

/// Request extension that tells the transport how to modify the request.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestAmendment {
    pub method: Option<Method>,
    pub query: Option<String>,
    pub headers: Vec<(&'static str, &'static str)>,
}

impl RequestAmendment {
    pub fn asks_for_object(&self) -> bool {
        self.method.is_none() && self.query.is_none()
    }
}

/// Converts any key to an `object_store` path. The empty key stands for the bucket itself.
pub(crate) fn path_of(key: &str) -> Path {
    let is_plain = |path: &Path| path.as_ref() == key && !key.is_empty() && !key.contains(MARK);
    let in_hex = || Path::parse(format!("{MARK}{}", HEXLOWER.encode(key.as_bytes())));
    Path::parse(key).ok().filter(is_plain).unwrap_or_else(|| in_hex().expect("digits are a valid path"))
}

pub(crate) fn is_in_hex(path: &Path) -> bool {
    path.as_ref().starts_with(MARK)
}

/// Reverses [`path_of`] in the path of a URL. Returns `None` if the path already contains the real key.
fn with_real_key(url_path: &str) -> Option<String> {
    let (bucket, last) = url_path.rsplit_once('/')?;
    let key = HEXLOWER.decode(last.strip_prefix(MARK)?.as_bytes()).ok()?;
    let encoded = key.iter().map(|&byte| {
        if byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    });
    let separator = if key.is_empty() && !bucket.is_empty() { "" } else { "/" };
    Some(format!("{bucket}{separator}{}", encoded.collect::<String>()))
}

/// Rewrites the request with its real key and any requested amendment. Returns true if the request has
/// changed and must be signed again.
pub(crate) fn amend(request: &mut HttpRequest) -> http::Result<bool> {
    let path = with_real_key(request.uri().path());
    let amend = request.extensions().get::<RequestAmendment>().cloned();
    if path.is_none() && amend.is_none() {
        return Ok(false);
    }
    let amend = amend.unwrap_or_default();
    let mut target = path.unwrap_or_else(|| request.uri().path().to_owned());
    let queries = amend.query.as_deref().into_iter().chain(request.uri().query());
    for (separator, query) in ["?", "&"].into_iter().zip(queries.filter(|query| !query.is_empty())) {
        target.extend([separator, query]);
    }
    *request.uri_mut() = http::uri::Builder::from(request.uri().clone()).path_and_query(target).build()?;
    if let Some(method) = amend.method {
        *request.method_mut() = method;
    }
    for (name, value) in amend.headers {
        request.headers_mut().insert(name, value.parse()?);
    }
    Ok(true)
}

/// Makes an arbitrary response look like an object download, by adding the headers that `object_store`
/// requires.
pub(crate) async fn as_object(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = response.into_parts();
    let body = body.bytes().await?;
    head.headers.insert(CONTENT_LENGTH, body.len().into());
    head.headers.insert(ETAG, HeaderValue::from_static("none"));
    head.headers.insert(LAST_MODIFIED, HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT"));
    Ok(HttpResponse::from_parts(head, body.into()))
}

/// A reference to a credential provider. It is weak to avoid a cycle: a provider that fetches its credentials
/// over HTTP owns a transport itself.
type Credentials<T> = Weak<dyn CredentialProvider<Credential = T>>;

#[derive(Debug)]
pub(crate) enum CloudRequestSigner {
    S3 { credentials: Credentials<AwsCredential>, region: String },
    Azure { credentials: Credentials<AzureCredential>, account: String },
}

impl CloudRequestSigner {
    /// Replaces the signature of a request, if it has one.
    pub async fn sign_again(&self, request: &mut HttpRequest) -> object_store::Result<()> {
        if request.headers_mut().remove(AUTHORIZATION).is_none() {
            return Ok(());
        }
        match self {
            CloudRequestSigner::S3 { credentials, region } => {
                let Some(credentials) = credentials.upgrade() else { return Ok(()) };
                let credential = credentials.get_credential().await?;
                // The request may have been signed with earlier keys that had a token.
                request.headers_mut().remove("x-amz-security-token");
                let digest = request.headers().get("x-amz-content-sha256");
                let digest = digest.and_then(|hex| HEXLOWER.decode(hex.as_bytes()).ok());
                AwsAuthorizer::new(&credential, "s3", region)
                    .with_sign_payload(digest.is_some())
                    .try_authorize(request, digest.as_deref())
            }
            CloudRequestSigner::Azure { credentials, account } => {
                let Some(credentials) = credentials.upgrade() else { return Ok(()) };
                let credential = credentials.get_credential().await?;
                AzureAuthorizer::new(&credential, account).try_authorize(request)
            }
        }
    }
}

impl Bucket {
    /// Sends a GET request with an already encoded query, and returns the response body. If `path` is `None`,
    /// the request goes to the bucket itself.
    pub(crate) async fn get_with_query(
        &self,
        path: Option<&str>,
        query: &str,
        headers: &[(&'static str, &'static str)],
    ) -> Result<Bytes> {
        let path = path.map_or_else(|| Ok(path_of("")), |path| self.address.path(path))?;
        let amend =
            RequestAmendment { method: None, query: Some(query.to_owned()), headers: headers.to_vec() };
        self.send_amended(&path, amend).await
    }

    pub(crate) async fn send_amended(&self, path: &Path, amend: RequestAmendment) -> Result<Bytes> {
        let mut options = GetOptions::default();
        options.extensions.insert(amend);
        self.retrying(|| async { Ok(self.store.get_opts(path, options.clone()).await?.bytes().await?) }).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_key_is_encoded_correctly_in_the_url() {
        for (key, url) in [
            ("a/b", None),
            ("", Some("/bucket")),
            ("a b/", Some("/bucket/a%20b/")),
            ("é/Icon\r", Some("/bucket/%C3%A9/Icon%0D")),
            ("a/~hex~61", Some("/bucket/a/~hex~61")),
        ] {
            assert_eq!(with_real_key(&format!("/bucket/{}", path_of(key))).as_deref(), url);
        }
    }
}
