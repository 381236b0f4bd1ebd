//! Optional settings that some S3 providers and bucket policies require: virtual-hosted addresses, and the
//! headers that select the encryption and the storage class of new objects.

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Method};
use object_store::client::HttpRequest;

use crate::Result;
use crate::settings::{Environment, unusable};

const ADDRESSING_STYLE: &str = "AWS_S3_ADDRESSING_STYLE";
const ENCRYPTION: &str = "AWS_SERVER_SIDE_ENCRYPTION";
const KMS_KEY: &str = "AWS_SSE_KMS_KEY_ID";
const STORAGE_CLASS: &str = "AWS_S3_STORAGE_CLASS";
/// The storage classes whose objects must be restored before they can be read.
const ARCHIVES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

#[derive(Debug, Clone, Default)]
pub(crate) struct S3Options {
    /// Whether the bucket's name is part of the host name, instead of the path.
    pub is_virtual_hosted: bool,
    upload_headers: HeaderMap,
}

impl S3Options {
    pub fn read(environment: Environment<'_>) -> Result<S3Options> {
        let get = |name: &str| environment(name).filter(|value| !value.is_empty());
        let is_virtual_hosted = match get(ADDRESSING_STYLE).as_deref() {
            None | Some("path" | "auto") => false,
            Some("virtual") => true,
            Some(_) => return Err(unusable(format!("{ADDRESSING_STYLE} must be path or virtual"))),
        };
        if get(KMS_KEY).is_some() && !get(ENCRYPTION).is_some_and(|kind| kind.starts_with("aws:kms")) {
            return Err(unusable(format!("{KMS_KEY} needs {ENCRYPTION}=aws:kms")));
        }
        if let Some(class) = get(STORAGE_CLASS).filter(|class| ARCHIVES.contains(&class.as_str())) {
            return Err(unusable(format!(
                "{STORAGE_CLASS} cannot be {class}, because such objects cannot be read without a restore"
            )));
        }
        let mut upload_headers = HeaderMap::new();
        for (variable, header) in [
            (ENCRYPTION, "x-amz-server-side-encryption"),
            (KMS_KEY, "x-amz-server-side-encryption-aws-kms-key-id"),
            (STORAGE_CLASS, "x-amz-storage-class"),
        ] {
            // `sse-c` is not a header value. With `--cloud-identity`, `object_store` handles it itself.
            let Some(value) = get(variable).filter(|value| value != "sse-c") else { continue };
            let value = HeaderValue::from_str(&crate::access::word(variable, value)?);
            upload_headers.insert(header, value.map_err(|_| unusable(format!("{variable} is not valid")))?);
        }
        Ok(S3Options { is_virtual_hosted, upload_headers })
    }

    /// Adds the configured headers to a signed request that creates an object. Returns true if the request
    /// has changed and must be signed again.
    pub fn add_upload_headers(&self, request: &mut HttpRequest) -> bool {
        let creates_object = match request.uri().query().unwrap_or_default() {
            "" => request.method() == Method::PUT,
            "uploads" | "uploads=" => request.method() == Method::POST,
            _ => false,
        };
        let is_signed = request.headers().contains_key(AUTHORIZATION);
        let needs_headers = creates_object && is_signed && !self.upload_headers.is_empty();
        if needs_headers {
            request.headers_mut().extend(self.upload_headers.clone());
        }
        needs_headers
    }
}

/// Returns `endpoint` with the bucket's name in front of its host name.
pub(crate) fn virtual_endpoint(endpoint: &str, bucket: &str) -> Result<String> {
    let has_host_name = reqwest::Url::parse(endpoint).is_ok_and(|url| url.domain().is_some());
    if !has_host_name {
        return Err(unusable(format!("{ADDRESSING_STYLE}=virtual needs an endpoint with a host name")));
    }
    Ok(endpoint.trim_end_matches('/').replacen("://", &format!("://{bucket}."), 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_becomes_part_of_the_host_name() {
        assert_eq!(virtual_endpoint("https://s3.test:9000/", "b").unwrap(), "https://b.s3.test:9000");
        assert!(virtual_endpoint("http://127.0.0.1:9000", "b").is_err());
    }

    #[test]
    fn unusable_values_are_rejected_by_name() {
        for (variable, value) in
            [(ADDRESSING_STYLE, "host"), (KMS_KEY, "key"), (STORAGE_CLASS, "GLACIER"), (ENCRYPTION, "a b")]
        {
            let error = S3Options::read(&|name| (name == variable).then(|| value.to_owned())).unwrap_err();
            assert!(error.to_string().contains(variable), "{error}");
        }
    }
}
