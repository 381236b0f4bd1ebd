//! Which requests the gateway takes. `s3s` 0.14.1 would obey headers that nobody has signed (S3-1), and
//! ignore what it does not know.

use std::collections::BTreeSet;

use crate::refusal::{Result, refuse};

/// How long a presigned URL may last, as in S3.
const EXPIRES_S_MAX: u64 = 7 * 24 * 3600;
/// These can only restrict a request, or mean nothing.
const MAY_BE_UNSIGNED: [&str; 2] = ["x-amz-content-sha256", "x-amz-user-agent"];
/// The parameters of a presigned URL, in lower case.
const PRESIGNING: &str = "x-amz-algorithm x-amz-credential x-amz-date x-amz-expires x-amz-signedheaders x-amz-signature x-amz-content-sha256";

/// Headers that every operation takes. A name that ends in `*` is a prefix, and `=` gives the only value that
/// is supported.
const ANY: &str = "x-amz-content-sha256 x-amz-date x-amz-user-agent x-amz-api-version x-amz-te x-amz-request-payer \
    x-amz-sdk-checksum-algorithm x-amz-checksum-algorithm x-amz-checksum-type x-amz-checksum-mode x-amz-checksum-crc32 \
    x-amz-checksum-crc32c x-amz-checksum-crc64nvme x-amz-checksum-sha1 x-amz-checksum-sha256";
/// Of a body in `aws-chunked`. Nothing would verify the trailer of XML.
const CHUNKS: &str = "x-amz-trailer x-amz-decoded-content-length";
const PRIVATE: &str = "x-amz-acl=private x-amz-acl=bucket-owner-full-control";
const NEW_OBJECT: &str = "x-amz-meta-* x-amz-tagging x-amz-storage-class=STANDARD";
const WRITE_IF: &str = "if-match if-none-match";
const READ: &str = "if-* ?response-* ?partNumber";
const SOURCE: &str = "x-amz-copy-source x-amz-copy-source-if-*";
const LIST: &str = "?prefix ?delimiter ?encoding-type ?allow-unordered x-amz-optional-object-attributes";
/// An object has one version.
const VERSION: &str = "?versionId=null";
/// No object is locked.
const DELETE: &str = "x-amz-bypass-governance-retention";
/// Programs repeat the headers of an object in all requests of its upload. They were checked when it began.
const PART: &str = "?uploadId x-amz-meta-* x-amz-storage-class=STANDARD";

/// The operations, whether they change something, and their headers and `?parameters`.
const OPERATIONS: &[(&str, bool, &[&str])] = &[
    ("GetObject", false, &[READ, VERSION]),
    ("PutObject", true, &[PRIVATE, NEW_OBJECT, WRITE_IF, CHUNKS]),
    ("HeadObject", false, &[READ, VERSION]),
    (
        "DeleteObject",
        true,
        &[DELETE, VERSION, "if-match x-amz-if-match-size x-amz-if-match-last-modified-time"],
    ),
    ("DeleteObjects", true, &[DELETE, "?delete"]),
    (
        "CopyObject",
        true,
        &[PRIVATE, NEW_OBJECT, WRITE_IF, SOURCE, "x-amz-metadata-directive x-amz-tagging-directive"],
    ),
    (
        "GetObjectAttributes",
        false,
        &[VERSION, "?attributes x-amz-object-attributes x-amz-max-parts x-amz-part-number-marker"],
    ),
    ("GetObjectTagging", false, &[VERSION, "?tagging"]),
    ("PutObjectTagging", true, &[VERSION, "?tagging"]),
    ("DeleteObjectTagging", true, &[VERSION, "?tagging"]),
    ("ListObjects", false, &[LIST, "?marker ?max-keys"]),
    ("ListObjectsV2", false, &[LIST, "?list-type ?continuation-token ?start-after ?max-keys ?fetch-owner"]),
    ("ListObjectVersions", false, &[LIST, "?versions ?key-marker ?version-id-marker ?max-keys"]),
    ("CreateMultipartUpload", true, &[PRIVATE, NEW_OBJECT, "?uploads"]),
    ("UploadPart", true, &[PRIVATE, PART, CHUNKS, "?partNumber"]),
    ("UploadPartCopy", true, &[PRIVATE, PART, SOURCE, "?partNumber x-amz-copy-source-range"]),
    ("CompleteMultipartUpload", true, &[PRIVATE, PART, WRITE_IF, "x-amz-mp-object-size"]),
    ("AbortMultipartUpload", true, &["?uploadId"]),
    ("ListParts", false, &["?uploadId ?max-parts ?part-number-marker ?encoding-type"]),
    ("ListMultipartUploads", false, &[LIST, "?uploads ?key-marker ?upload-id-marker ?max-uploads"]),
    ("ListBuckets", false, &["?prefix ?max-buckets ?continuation-token"]),
    (
        "CreateBucket",
        true,
        &[PRIVATE, "x-amz-bucket-object-lock-enabled=false x-amz-object-ownership=BucketOwnerEnforced"],
    ),
    ("HeadBucket", false, &[]),
    ("DeleteBucket", true, &[]),
    ("GetBucketLocation", false, &["?location"]),
    ("GetBucketVersioning", false, &["?versioning"]),
    ("GetBucketTagging", false, &["?tagging"]),
    ("PutBucketTagging", true, &["?tagging"]),
    ("DeleteBucketTagging", true, &["?tagging"]),
];

/// The head of a request. Names of headers are in lower case, and the query is decoded.
#[derive(Debug, Clone, Copy)]
pub struct Head<'a> {
    pub headers: &'a [(&'a str, &'a str)],
    pub query: &'a [(String, String)],
}

/// How a request says who sends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signing {
    Anonymous,
    Url,
    Header,
    /// Its body is in `aws-chunked`.
    Chunks {
        are_signed: bool,
    },
}

/// An operation that the gateway supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    pub name: &'static str,
    pub changes: bool,
}

impl<'a> Head<'a> {
    /// `s3s` takes a header that is there twice for a missing one.
    fn header(&self, name: &str) -> Result<Option<&'a str>> {
        let mut values = self.headers.iter().filter(|(known, _)| *known == name).map(|(_, value)| *value);
        match (values.next(), values.next()) {
            (first, None) => Ok(first),
            _ => refuse!(InvalidRequest, "the header {name} is repeated"),
        }
    }

    fn parameter(&self, name: &str) -> Option<&'a str> {
        self.query.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Checks what must hold before `s3s` verifies the signature.
    pub fn signing(&self, is_post: bool) -> Result<Signing> {
        let is_form = |(name, value): &(&str, &str)| {
            *name == "content-type" && value.to_ascii_lowercase().contains("multipart/form-data")
        };
        if is_post && self.headers.iter().any(is_form) {
            refuse!(NotImplemented, "uploads by HTML form are not supported; use a presigned URL");
        }
        let authorization = self.header("authorization")?;
        if self.parameter("Signature").is_some()
            || authorization.is_some_and(|value| !value.starts_with("AWS4-HMAC-SHA256 "))
        {
            refuse!(InvalidRequest, "only AWS4-HMAC-SHA256 is supported; set signature_version = s3v4");
        }
        let payload = self.header("x-amz-content-sha256")?.unwrap_or_default();
        let is_presigned = self.parameter("X-Amz-Signature").or(self.parameter("X-Amz-Credential")).is_some();
        let (signing, signed) = match (authorization, is_presigned) {
            (None, false) => (Signing::Anonymous, None),
            (None, true) => (Signing::Url, Some(self.signed_in_url()?)),
            (Some(value), false) if payload.starts_with("STREAMING-") => (
                Signing::Chunks { are_signed: !payload.starts_with("STREAMING-UNSIGNED") },
                Some(signed_in_header(value)?),
            ),
            (Some(value), false) => (Signing::Header, Some(signed_in_header(value)?)),
            (Some(_), true) => refuse!(InvalidArgument, "a request has only one signature"),
        };
        // `s3s` would store the frames of such a body as its contents.
        let is_chunked = payload.starts_with("STREAMING-")
            || self.header("x-amz-trailer")?.or(self.header("x-amz-decoded-content-length")?).is_some();
        if is_chunked && !matches!(signing, Signing::Chunks { .. }) {
            refuse!(
                NotImplemented,
                "a body in aws-chunked needs the header Authorization, and a payload STREAMING-*"
            );
        }
        let Some(signed) = signed else { return Ok(signing) };
        // `s3s` would copy the value of a header each time that it is listed.
        let mut listed = BTreeSet::new();
        if !signed.split(';').all(|name| listed.insert(name)) {
            refuse!(InvalidRequest, "a signed header is listed twice");
        }
        let names = self.headers.iter().map(|(name, _)| *name);

        let mut needed = names
            .filter(|name| name.starts_with("x-amz-") && !MAY_BE_UNSIGNED.contains(name))
            .chain(["host"]);
        if let Some(name) = needed.find(|name| !listed.contains(name)) {
            refuse!(AccessDenied, "the header {name} is not signed");
        }
        Ok(signing)
    }

    fn signed_in_url(&self) -> Result<&'a str> {
        let expires = self.parameter("X-Amz-Expires").and_then(|seconds| seconds.parse::<u64>().ok());
        match (self.parameter("X-Amz-SignedHeaders"), self.parameter("X-Amz-Signature"), expires) {
            (Some(signed), Some(_), Some(..=EXPIRES_S_MAX)) => Ok(signed),
            _ => refuse!(
                AuthorizationQueryParametersError,
                "a presigned URL needs all its parameters, and lasts at most {EXPIRES_S_MAX} seconds"
            ),
        }
    }

    /// The headers that a presigned URL carries as parameters.
    pub fn headers_in_url(&self) -> impl Iterator<Item = (String, &'a str)> {
        let all = self.query.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.as_str()));
        // The SDK for JavaScript signs the checksum of no bytes into every URL for an upload.
        all.filter(|(name, value)| {
            name.starts_with("x-amz-")
                && !lists(PRESIGNING, name, value)
                && (&name[..], *value) != ("x-amz-checksum-crc32", "AAAAAA==")
        })
    }

    /// Checks that the gateway supports an operation, and everything that the request asks of it.
    pub fn operation(&self, name: &str) -> Result<Operation> {
        let Some(&(name, changes, takes)) = OPERATIONS.iter().find(|(known, ..)| *known == name) else {
            refuse!(NotImplemented, "{name} is not supported");
        };
        let is_taken = |what: &str, value: &str| {
            value.is_empty() && !what.starts_with('?')
                || [ANY].iter().chain(takes).any(|list| lists(list, what, value))
        };
        for (header, value) in self.headers {
            // `s3s` would panic when it decodes this word.
            if header.starts_with("x-amz-meta-") && value.split_whitespace().any(|word| word == "=?=") {
                refuse!(InvalidArgument, "the header {header} is not valid by RFC 2047");
            }
            // Caches add conditions to any read, and may always get the whole answer.
            let limits_change = changes && (header.starts_with("if-") || *header == "content-range");
            if limits_change && value.is_empty() {
                refuse!(InvalidArgument, "the header {header} is empty");
            }
            if (header.starts_with("x-amz-") || limits_change) && !is_taken(header, value) {
                refuse!(
                    NotImplemented,
                    "{name} does not support the header {header}, or not this value of it"
                );
            }
        }
        // S3 leaves parameters that begin with `x-` to its clients.
        for (parameter, value) in
            self.query.iter().filter(|(name, _)| !name.starts_with("x-") && !name.starts_with("X-"))
        {
            if !is_taken(&format!("?{parameter}"), value) {
                refuse!(
                    NotImplemented,
                    "{name} does not support the parameter {parameter:?}, or not this value of it"
                );
            }
        }
        Ok(Operation { name, changes })
    }
}

fn signed_in_header(authorization: &str) -> Result<&str> {
    let mut lists = authorization.split("SignedHeaders=").skip(1);
    match (lists.next().and_then(|list| list.split(',').next()), lists.next()) {
        (Some(signed), None) => Ok(signed),
        _ => {
            refuse!(AuthorizationHeaderMalformed, "the header Authorization needs one list of signed headers")
        }
    }
}

fn lists(list: &str, name: &str, value: &str) -> bool {
    list.split_ascii_whitespace().any(|rule| match (rule.strip_suffix('*'), rule.split_once('=')) {
        (Some(prefix), _) => name.starts_with(prefix),
        (_, Some((known, only))) => name == known && value.eq_ignore_ascii_case(only),
        _ => name == rule,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str =
        "X-Amz-Credential=k&X-Amz-Signature=s&X-Amz-SignedHeaders=host;x-amz-acl&X-Amz-Expires=604800";
    const SIGNED: (&str, &str) =
        ("authorization", "AWS4-HMAC-SHA256 Credential=k, SignedHeaders=host;x-amz-date, Signature=s");

    fn with<T>(
        headers: &[(&str, &str)],
        query: &str,
        ask: impl Fn(Head<'_>) -> Result<T>,
    ) -> std::result::Result<T, &'static str> {
        let query = Vec::from_iter(
            query
                .split('&')
                .filter_map(|pair| pair.split_once('='))
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
        ask(Head { headers, query: &query }).map_err(|refusal| refusal.code)
    }

    /// S3-1.
    #[test]
    fn only_signed_headers_count() {
        let smuggled = (
            "authorization",
            "AWS4-HMAC-SHA256 Credential=k,SignedHeaders=host;x-amz-acl,/x, SignedHeaders=host, Signature=s",
        );
        let chunked = ("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER");
        for (headers, query, expected) in [
            (&[("x-amz-acl", "private")][..], URL, Ok(Signing::Url)),
            (&[("x-amz-copy-source", "a/b")], URL, Err("AccessDenied")),
            (&[], &URL.replace("604800", "604801"), Err("AuthorizationQueryParametersError")),
            (&[], &URL.replace("host;", ""), Err("AccessDenied")),
            (&[SIGNED, ("x-amz-date", "now")], "", Ok(Signing::Header)),
            (&[SIGNED, ("x-amz-meta-a", "1")], "", Err("AccessDenied")),
            (&[SIGNED, chunked], "", Ok(Signing::Chunks { are_signed: false })),
            (&[chunked], "", Err("NotImplemented")),
            (&[SIGNED, SIGNED], "", Err("InvalidRequest")),
            (&[SIGNED], URL, Err("InvalidArgument")),
            (&[smuggled, ("x-amz-acl", "private")], "", Err("AuthorizationHeaderMalformed")),
            (&[("authorization", "AWS k:s")], "", Err("InvalidRequest")),
            (&[], "AWSAccessKeyId=k&Signature=s", Err("InvalidRequest")),
            (&[("content-type", "Multipart/Form-Data; boundary=x")], "", Err("NotImplemented")),
        ] {
            assert_eq!(with(headers, query, |head| head.signing(true)), expected, "{headers:?} {query}");
        }
    }

    #[test]
    fn what_is_not_supported_is_refused() {
        for (operation, header, query, is_taken) in [
            ("PutObject", ("x-amz-acl", "private"), "x-id=PutObject", true),
            ("PutObject", ("x-amz-acl", "public-read"), "", false),
            ("PutObject", ("x-amz-server-side-encryption", "AES256"), "", false),
            ("PutObject", ("if-unmodified-since", "today"), "", false),
            ("PutObject", ("x-amz-meta-a", "1"), "renameObject=", false),
            ("GetObject", ("if-match", "a"), "versionId=null&response-content-type=a", true),
            ("GetObject", ("range", "a"), "versionId=7", false),
            ("DeleteBucket", ("host", "a"), "metadataConfiguration=", false),
            ("PutBucketPolicy", ("host", "a"), "", false),
        ] {
            assert_eq!(
                with(&[header], query, |head| head.operation(operation)).is_ok(),
                is_taken,
                "{operation} {header:?} {query}"
            );
        }
    }
}
