//! Resolves the target of a request. The bucket is named by the host or the path, but operations only ever
//! see a path.

use std::sync::Arc;

use eggs_s3_core::{host, key};
use http::request::Parts;
use http::{HeaderMap, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::host::{S3Host, VirtualHost};
use s3s::path::{self, ParseS3PathError};
use s3s::validation::NameValidation;
use s3s::{S3Result, s3_error};

use crate::error::InS3 as _;
use crate::sums::text;

/// The characters of a key that are escaped in a URL.
pub const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The domains whose subdomains are buckets. The implementations in `s3s` would treat any other host as a
/// bucket too.
#[derive(Debug, Clone)]
pub struct Domains(pub Arc<[String]>);

impl S3Host for Domains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(match host::bucket(&self.0, host).s3()? {
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}

/// A lenient bucket name validator, because mounts create directories whose names S3 would not allow for a
/// new bucket.
pub struct BucketNameValidator;

impl NameValidation for BucketNameValidator {
    fn validate_bucket_name(&self, name: &str) -> bool {
        key::is_bucket(key::bucket(name).0)
    }
}

/// The target of a request, attached to every request as an extension.
#[derive(Debug, Clone)]
pub struct BucketAddress {
    /// Empty if the request names no bucket.
    pub bucket: String,
    pub has_key: bool,
    is_in_host: bool,
    has_tls: bool,
}

impl BucketAddress {
    pub fn of(request: &Parts, domains: &Domains, has_tls: bool) -> S3Result<BucketAddress> {
        let host = text(&request.headers, "host").unwrap_or_default();
        let path = percent_decode_str(request.uri.path()).decode_utf8_lossy();
        let path = path.strip_prefix('/').ok_or_else(|| s3_error!(InvalidURI))?;
        if let Some(bucket) = host::bucket(&domains.0, host).s3()? {
            return Ok(BucketAddress { bucket, has_key: !path.is_empty(), is_in_host: true, has_tls });
        }
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        Ok(BucketAddress { bucket: bucket.to_owned(), has_key: !key.is_empty(), is_in_host: false, has_tls })
    }

    /// Checks the bucket's name and the key's length as they were sent. `s3s` skips these checks in the pass
    /// that verifies the signature.
    pub fn check_path(&self, uri: &Uri) -> S3Result<()> {
        let decoded = percent_decode_str(uri.path()).decode_utf8().map_err(|_| s3_error!(InvalidURI))?;
        let bucket = self.is_in_host.then_some(self.bucket.as_str());
        match path::parse_virtual_hosted_style_with_validation(bucket, &decoded, &BucketNameValidator) {
            Ok(_) => Ok(()),
            Err(ParseS3PathError::InvalidPath) => Err(s3_error!(InvalidURI)),
            Err(ParseS3PathError::InvalidBucketName) => Err(s3_error!(InvalidBucketName)),
            Err(ParseS3PathError::KeyTooLong) => Err(s3_error!(KeyTooLongError)),
        }
    }

    /// Puts a bucket that the host names into the path. The signature must be verified already.
    pub fn move_into_path(&self, uri: &mut Uri) -> S3Result<()> {
        if self.is_in_host {
            let rest = uri.path_and_query().map_or("/", http::uri::PathAndQuery::as_str);
            *uri = Uri::try_from(format!("/{}{rest}", self.bucket)).map_err(|_| s3_error!(InvalidURI))?;
        }
        Ok(())
    }

    /// Returns the path of an object in this bucket, including the bucket name.
    pub fn path_of(&self, key: &str) -> String {
        format!("/{}/{}", utf8_percent_encode(&self.bucket, ESCAPED), utf8_percent_encode(key, ESCAPED))
    }

    /// Returns the URL of an object in this bucket, using the scheme and host by which a request with these
    /// headers reached the gateway.
    pub fn url_of(&self, key: &str, headers: &HeaderMap) -> String {
        let is_encrypted = self.has_tls || text(headers, "x-forwarded-proto") == Some("https");
        let scheme = if is_encrypted { "https" } else { "http" };
        let origin = text(headers, "host").map(|host| format!("{scheme}://{host}")).unwrap_or_default();
        if self.is_in_host {
            format!("{origin}/{}", utf8_percent_encode(key, ESCAPED))
        } else {
            origin + &self.path_of(key)
        }
    }
}
