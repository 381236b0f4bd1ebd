//! Decides which requests the gateway accepts. `s3s` 0.17 would accept a signature that omits the host
//! (S3-1), and ignore everything that it does not know.
//!
//! A header or parameter that an operation does not support is ignored, as in S3, unless it asks for a
//! guarantee or selects another operation.

use std::collections::BTreeSet;

use crate::refusal::{Result, refuse};

/// Maximum lifetime of a presigned URL, as in S3.
const EXPIRES_S_MAX: u64 = 7 * 24 * 3600;
/// Headers that may be unsigned, because they can only restrict a request or have no effect.
pub const MAY_BE_UNSIGNED: [&str; 2] = ["x-amz-content-sha256", "x-amz-user-agent"];
/// The parameters of a presigned URL, in lower case.
const PRESIGNING: &str = "x-amz-algorithm x-amz-credential x-amz-date x-amz-expires x-amz-signedheaders x-amz-signature x-amz-content-sha256";

/// The checksums of an empty body. The JavaScript SDK signs one into every upload URL, although it has not
/// seen the body.
const EMPTY_SUMS: &str = "x-amz-checksum-crc32=AAAAAA== x-amz-checksum-crc32c=AAAAAA== \
    x-amz-checksum-crc64nvme=AAAAAAAAAAA= x-amz-checksum-sha1=2jmj7l5rSw0yVb/vlWAYkK/YBwk= \
    x-amz-checksum-sha256=47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=";

/// Headers that ask for a guarantee, so that no operation may ignore them. In these header lists, a name that
/// ends in `*` is a prefix, and `name=value` matches only that value.
const GUARANTEE_HEADERS: &str =
    "x-amz-server-side-encryption* x-amz-expected-bucket-owner x-amz-security-token";
/// Headers that a modifying operation may not ignore. Reads are exempt, because caches add conditions to any
/// read, and can always handle a full response.
const WRITE_GUARANTEE_HEADERS: &str = "if-match if-none-match if-unmodified-since content-range x-amz-if-* \
    x-amz-acl x-amz-grant-* x-amz-object-ownership x-amz-object-lock-* x-amz-bucket-* x-amz-mfa \
    x-amz-storage-class x-amz-website-redirect-location x-amz-write-offset-bytes x-amz-rename-source* \
    x-amz-copy-source-* x-amz-source-expected-bucket-owner x-amz-checksum-* x-amz-trailer \
    x-amz-decoded-content-length";
/// Parameters that select an S3 operation or its target.
const SELECTORS: &str = "abac accelerate acl analytics annotation attributes bucket-region cors \
    default-storage-class delete encryption intelligent-tiering inventory legal-hold lifecycle location logging \
    metadataAnnotationTable metadataConfiguration metadataInventoryTable metadataJournalTable metadataTable \
    metrics notification object-lock ownershipControls part partNumber policy policyStatus publicAccessBlock \
    renameObject replication requestPayment restore retention select session tagging torrent uploadId uploads \
    versionId versioning versions website";

/// The query parameters that select a supported operation, but that a SigV2 signature does not cover.
const UNSIGNED_BY_V2: &str = "accelerate attributes encryption legal-hold ownershipControls policyStatus publicAccessBlock replication retention";

/// Checksum headers, which every operation accepts.
const CHECKSUMS: &str = "x-amz-checksum-algorithm x-amz-checksum-type x-amz-checksum-mode x-amz-checksum-crc32 \
    x-amz-checksum-crc32c x-amz-checksum-crc64nvme x-amz-checksum-sha1 x-amz-checksum-sha256";
/// Headers of an `aws-chunked` body. They are not accepted for XML bodies, whose trailer nothing would
/// verify.
const CHUNKS: &str = "x-amz-trailer x-amz-decoded-content-length";
/// Headers that only state what is true of every object and bucket. Programs repeat these in all their
/// requests.
const DEFAULTS: &str = "x-amz-acl=private x-amz-acl=bucket-owner-full-control x-amz-storage-class=STANDARD \
    x-amz-object-lock-legal-hold=OFF x-amz-server-side-encryption-bucket-key-enabled=false \
    x-amz-bucket-object-lock-enabled=false x-amz-bucket-namespace=global x-amz-object-ownership=BucketOwnerEnforced";
const WRITE_IF: &str = "if-match if-none-match";
const SOURCE_IF: &str = "x-amz-copy-source-if-*";
const VERSION: &str = "?versionId";
/// The gateway accepts this header where a grant already makes the target publicly readable.
const PUBLIC: &str = "x-amz-acl=public-read";
/// Headers that set the object lock of a new object.
const LOCK: &str = "x-amz-object-lock-mode x-amz-object-lock-retain-until-date x-amz-object-lock-legal-hold";

/// The supported operations. Each has its name, whether it modifies anything, and the headers and
/// `?parameters` that it accepts out of those that may not be ignored.
const OPERATIONS: &[(&str, bool, &[&str])] = &[
    ("GetObject", false, &[VERSION, "?partNumber"]),
    ("PutObject", true, &[WRITE_IF, CHUNKS, LOCK, PUBLIC]),
    ("HeadObject", false, &[VERSION, "?partNumber"]),
    ("DeleteObject", true, &[VERSION, "if-match x-amz-if-match-size x-amz-if-match-last-modified-time"]),
    ("DeleteObjects", true, &["?delete"]),
    ("CopyObject", true, &[WRITE_IF, SOURCE_IF, LOCK, PUBLIC]),
    ("GetObjectAttributes", false, &[VERSION, "?attributes"]),
    ("GetObjectTagging", false, &[VERSION, "?tagging"]),
    ("PutObjectTagging", true, &[VERSION, "?tagging"]),
    ("DeleteObjectTagging", true, &[VERSION, "?tagging"]),
    ("GetObjectAcl", false, &[VERSION, "?acl"]),
    ("PutObjectAcl", true, &[VERSION, "?acl x-amz-acl"]),
    ("GetObjectRetention", false, &[VERSION, "?retention"]),
    ("PutObjectRetention", true, &[VERSION, "?retention"]),
    ("GetObjectLegalHold", false, &[VERSION, "?legal-hold"]),
    ("PutObjectLegalHold", true, &[VERSION, "?legal-hold"]),
    ("ListObjects", false, &[]),
    ("ListObjectsV2", false, &[]),
    ("ListObjectVersions", false, &["?versions"]),
    ("CreateMultipartUpload", true, &[LOCK, PUBLIC, "?uploads"]),
    ("UploadPart", true, &[CHUNKS, "?uploadId ?partNumber"]),
    ("UploadPartCopy", true, &[SOURCE_IF, "?uploadId ?partNumber x-amz-copy-source-range"]),
    ("CompleteMultipartUpload", true, &[WRITE_IF, "?uploadId"]),
    ("AbortMultipartUpload", true, &["?uploadId"]),
    ("ListParts", false, &["?uploadId"]),
    ("ListMultipartUploads", false, &["?uploads"]),
    ("ListBuckets", false, &[]),
    ("CreateBucket", true, &[PUBLIC, "x-amz-bucket-object-lock-enabled=true"]),
    ("HeadBucket", false, &[]),
    ("DeleteBucket", true, &[]),
    ("GetBucketLocation", false, &["?location"]),
    ("GetBucketVersioning", false, &["?versioning"]),
    ("PutBucketVersioning", true, &["?versioning"]),
    ("GetBucketLifecycleConfiguration", false, &["?lifecycle"]),
    ("PutBucketLifecycleConfiguration", true, &["?lifecycle"]),
    ("DeleteBucketLifecycle", true, &["?lifecycle"]),
    ("GetObjectLockConfiguration", false, &["?object-lock"]),
    ("PutObjectLockConfiguration", true, &["?object-lock x-amz-bucket-object-lock-token"]),
    ("GetBucketAcl", false, &["?acl"]),
    ("PutBucketAcl", true, &["?acl x-amz-acl"]),
    ("GetBucketCors", false, &["?cors"]),
    ("PutBucketCors", true, &["?cors"]),
    ("DeleteBucketCors", true, &["?cors"]),
    ("GetBucketTagging", false, &["?tagging"]),
    ("PutBucketTagging", true, &["?tagging"]),
    ("DeleteBucketTagging", true, &["?tagging"]),
    ("GetBucketPolicy", false, &["?policy"]),
    ("PutBucketPolicy", true, &["?policy"]),
    ("DeleteBucketPolicy", true, &["?policy"]),
    ("GetBucketPolicyStatus", false, &["?policyStatus"]),
    ("GetBucketAccelerateConfiguration", false, &["?accelerate"]),
    ("GetBucketEncryption", false, &["?encryption"]),
    ("DeleteBucketEncryption", true, &["?encryption"]),
    ("GetBucketLogging", false, &["?logging"]),
    ("GetBucketNotificationConfiguration", false, &["?notification"]),
    ("PutBucketNotificationConfiguration", true, &["?notification"]),
    ("GetBucketOwnershipControls", false, &["?ownershipControls"]),
    ("GetBucketReplication", false, &["?replication"]),
    ("DeleteBucketReplication", true, &["?replication"]),
    ("GetBucketRequestPayment", false, &["?requestPayment"]),
    ("GetBucketWebsite", false, &["?website"]),
    ("DeleteBucketWebsite", true, &["?website"]),
    ("GetPublicAccessBlock", false, &["?publicAccessBlock"]),
    ("DeletePublicAccessBlock", true, &["?publicAccessBlock"]),
];

/// Keywords in the names of rejected operations and headers, each with a hint about what to use in EggsFS
/// instead.
const ALTERNATIVES: [(&str, &str); 4] = [
    (
        "acl grant policy publicaccess ownership",
        "permissions are set on directories; use `eggsctl grant USER DIR ROLE`, with the user anonymous for public access",
    ),
    ("encryption", "put the cluster's disks on LUKS, or encrypt in the client"),
    ("replication", "`eggsctl export add` copies a directory to another bucket"),
    (
        "storage-class tiering",
        "a directory's policies determine how its files are stored; see `eggsctl policy`",
    ),
];

/// The head of a request. Names of headers are in lower case, and the query is decoded.
#[derive(Debug, Clone, Copy)]
pub struct Head<'a> {
    pub headers: &'a [(&'a str, &'a str)],
    pub query: &'a [(String, String)],
}

/// How a request is authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signing {
    Anonymous,
    Url,
    Header,
    /// The body uses `aws-chunked` encoding.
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

impl Operation {
    pub fn lists(self) -> bool {
        self.name.starts_with("List")
    }

    /// Whether the operation shows unfinished uploads, which a public-read policy does not allow.
    pub fn shows_uploads(self) -> bool {
        matches!(self.name, "ListMultipartUploads" | "ListParts")
    }

    /// Whether a policy with only `s3:GetObject` allows the operation. Clients ask for the bucket's location
    /// before they read an object.
    pub fn only_gets(self) -> bool {
        matches!(self.name, "GetObject" | "HeadObject" | "GetBucketLocation")
    }
}

/// Whether a POST with this `Content-Type` is an upload by form, or `s3s` could take it for one.
pub fn is_form(content_type: &[u8]) -> bool {
    memchr::memmem::find(&content_type.to_ascii_lowercase(), b"multipart/form-data").is_some()
}

/// Returns the hint that is appended to the error message for this unsupported operation or header.
fn alternative_hint(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    let found = ALTERNATIVES.iter().find(|(words, _)| words.split(' ').any(|word| name.contains(word)));
    found.map(|(_, way)| format!(": {way}")).unwrap_or_default()
}

impl<'a> Head<'a> {
    /// Returns a header's value, and rejects a repeated header, which `s3s` would treat as missing.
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

    /// Determines how the request is signed, and makes the checks that must pass before `s3s` verifies the
    /// signature.
    pub fn signing(&self) -> Result<Signing> {
        let authorization = self.header("authorization")?;
        // SigV2 leaves most parameters unsigned. `s3s` has one switch for SigV2 in URLs and in headers.
        if authorization.is_some_and(|value| !value.starts_with("AWS4-HMAC-SHA256 ")) {
            refuse!(InvalidRequest, "only AWS4-HMAC-SHA256 is supported; set signature_version = s3v4");
        }
        let payload = self.header("x-amz-content-sha256")?.unwrap_or_default();
        let is_presigned = self.parameter("X-Amz-Signature").or(self.parameter("X-Amz-Credential")).is_some();
        let (signing, signed) = match (authorization, is_presigned) {
            (None, false) if self.is_v2_url() => {
                self.check_v2_url()?;
                (Signing::Url, None)
            }
            _ if self.is_v2_url() => refuse!(InvalidArgument, "a request must have only one signature"),
            (None, false) => (Signing::Anonymous, None),
            (None, true) => (Signing::Url, Some(self.signed_in_url()?)),
            (Some(value), false) if payload.starts_with("STREAMING-") => (
                Signing::Chunks { are_signed: !payload.starts_with("STREAMING-UNSIGNED") },
                Some(signed_in_header(value)?),
            ),
            (Some(value), false) => (Signing::Header, Some(signed_in_header(value)?)),
            (Some(_), true) => refuse!(InvalidArgument, "a request must have only one signature"),
        };
        // Detect a chunked body that is not signed as one, because `s3s` would store its chunk framing as
        // part of the contents.
        let is_chunked = payload.starts_with("STREAMING-")
            || self.header("x-amz-trailer")?.or(self.header("x-amz-decoded-content-length")?).is_some();
        if is_chunked && !matches!(signing, Signing::Chunks { .. }) {
            refuse!(
                NotImplemented,
                "an aws-chunked body needs an Authorization header and a STREAMING-* payload"
            );
        }
        let Some(signed) = signed else { return Ok(signing) };
        // Reject a signed header that is listed twice, because `s3s` would copy its value each time that it
        // is listed.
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

    /// Whether the signature covers this `x-amz-*` header as a header, and not only as a parameter.
    pub fn signs(&self, header: &str) -> bool {
        let signed = match self.header("authorization") {
            Ok(Some(authorization)) => signed_in_header(authorization),
            _ => self.signed_in_url(),
        };
        self.is_v2_url() || signed.is_ok_and(|signed| signed.split(';').any(|name| name == header))
    }

    /// Returns the `Authorization` header with its list of signed headers sorted, or `None` if that would
    /// change nothing. A signature covers the headers in sorted order, but `s3s` uses the order of the list.
    pub fn sorted_authorization(&self) -> Option<String> {
        let authorization = self.header("authorization").ok()??;
        let signed = signed_in_header(authorization).ok().filter(|signed| !signed.split(';').is_sorted())?;
        let mut names = signed.split(';').collect::<Vec<_>>();
        names.sort_unstable();
        let sorted = format!("SignedHeaders={}", names.join(";"));
        Some(authorization.replace(&format!("SignedHeaders={signed}"), &sorted))
    }

    fn is_v2_url(&self) -> bool {
        self.parameter("Signature").is_some()
    }

    /// Checks a SigV2 URL for repeated headers and parameters. SigV2 covers all `x-amz-*` headers, but `s3s`
    /// leaves anything else that is repeated out of the signature.
    fn check_v2_url(&self) -> Result<()> {
        self.header("content-type")?;
        self.header("content-md5")?;
        let mut seen = BTreeSet::new();
        if let Some((name, _)) = self.query.iter().find(|(name, _)| !seen.insert(name)) {
            refuse!(InvalidRequest, "the parameter {name:?} is repeated");
        }
        Ok(())
    }

    /// Rejects a region that `s3s` would not accept, such as s3cmd's `US`. This error code makes clients sign
    /// again for the region in the response.
    pub fn check_region(&self) -> Result<()> {
        let scope = self.header("authorization")?.unwrap_or_default();
        let region = scope.split('/').nth(2).unwrap_or_default();
        if !region.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-')) {
            refuse!(
                AuthorizationHeaderMalformed,
                "a region may contain only lowercase letters, digits and dashes"
            );
        }
        Ok(())
    }

    fn signed_in_url(&self) -> Result<&'a str> {
        let expires = self.parameter("X-Amz-Expires").and_then(|seconds| seconds.parse::<u64>().ok());
        match (self.parameter("X-Amz-SignedHeaders"), self.parameter("X-Amz-Signature"), expires) {
            (Some(signed), Some(_), Some(..=EXPIRES_S_MAX)) => Ok(signed),
            _ => refuse!(
                AuthorizationQueryParametersError,
                "a presigned URL needs all its parameters, and may be valid for at most {EXPIRES_S_MAX} seconds"
            ),
        }
    }

    /// Returns the headers that a presigned URL carries as parameters.
    pub fn headers_in_url(&self) -> impl Iterator<Item = (String, &'a str)> {
        let all = self.query.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.as_str()));
        // Detect whether the SDK added the checksum by itself. Without `x-amz-sdk-checksum-algorithm`, a
        // checksum other than the SDK's default was chosen by the signer.
        let is_sum_of_sdk = self.parameter("x-amz-sdk-checksum-algorithm").is_some()
            || self.query.iter().any(|(name, _)| name.eq_ignore_ascii_case("x-amz-checksum-crc32"));
        all.filter(|(name, value)| name.starts_with("x-amz-") && !lists(PRESIGNING, name, value))
            .filter(move |(name, value)| !(is_sum_of_sdk && lists(EMPTY_SUMS, name, value)))
    }

    /// Checks that the gateway supports an operation and every guarantee that the request asks for.
    pub fn operation(&self, name: &str) -> Result<Operation> {
        let Some(&(name, changes, takes)) = OPERATIONS.iter().find(|(known, ..)| *known == name) else {
            refuse!(NotImplemented, "{name} is not supported{}", alternative_hint(name));
        };
        // `s3s` takes MinIO's request for a stream of events, as in `mc watch`, for a listing.
        if name == "ListObjects" && self.parameter("events").is_some() {
            refuse!(NotImplemented, "ListenBucketNotification is not supported");
        }
        let operation = Operation { name, changes };
        // SigV2 leaves these parameters unsigned, so a URL for listing one prefix could list the whole
        // bucket, and a URL for an upload could lock the object.
        let is_unsigned = |(parameter, value): &(String, String)| lists(UNSIGNED_BY_V2, parameter, value);
        if self.is_v2_url() && (operation.lists() || self.query.iter().any(is_unsigned)) {
            refuse!(
                InvalidRequest,
                "SigV2 does not sign the parameters of {name}; set signature_version = s3v4"
            );
        }
        let is_taken = |what: &str, value: &str| {
            [CHECKSUMS, DEFAULTS].iter().chain(takes).any(|list| lists(list, what, value))
        };
        for (header, value) in self.headers {
            let is_promise = lists(GUARANTEE_HEADERS, header, value)
                || changes && lists(WRITE_GUARANTEE_HEADERS, header, value);
            if is_promise && value.is_empty() && !header.starts_with("x-amz-") {
                refuse!(InvalidArgument, "the header {header} is empty");
            }
            if is_promise && !value.is_empty() && !is_taken(header, value) {
                refuse!(
                    NotImplemented,
                    "{name} does not support the header {header}, or not this value of it{}",
                    alternative_hint(header)
                );
            }
        }
        for (parameter, value) in self.query {
            // Treat an unknown parameter without a value as a new operation: S3 keeps gaining operations, and
            // `DELETE /bucket?new` must not delete the bucket. Names that start with `x-` are exempt, because
            // S3 leaves them to clients.
            let may_be_new = changes && value.is_empty() && !parameter.to_ascii_lowercase().starts_with("x-");
            let selects = may_be_new || lists(SELECTORS, parameter, value);
            if selects && !is_taken(&format!("?{parameter}"), value) {
                refuse!(
                    NotImplemented,
                    "{name} does not support the parameter {parameter:?}, or not this value of it"
                );
            }
        }
        Ok(operation)
    }
}

fn signed_in_header(authorization: &str) -> Result<&str> {
    let mut lists = authorization.split("SignedHeaders=").skip(1);
    match (lists.next().and_then(|list| list.split(',').next()), lists.next()) {
        (Some(signed), None) => Ok(signed),
        _ => {
            refuse!(
                AuthorizationHeaderMalformed,
                "the Authorization header needs exactly one list of signed headers"
            )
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
        let query = query
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect::<Vec<_>>();
        ask(Head { headers, query: &query }).map_err(|refusal| refusal.code)
    }

    /// S3-1.
    #[test]
    fn unsigned_headers_and_invalid_signing_are_rejected() {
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
            (&[], "AWSAccessKeyId=k&Signature=s", Ok(Signing::Url)),
            (&[], "Signature=s&tagging=&tagging=", Err("InvalidRequest")),
            (&[("content-type", "a"), ("content-type", "a")], "Signature=s", Err("InvalidRequest")),
            (&[chunked], "Signature=s", Err("NotImplemented")),
            (&[SIGNED], "Signature=s", Err("InvalidArgument")),
            (&[], &format!("{URL}&Signature=s"), Err("InvalidArgument")),
        ] {
            assert_eq!(with(headers, query, |head| head.signing()), expected, "{headers:?} {query}");
        }
    }

    #[test]
    fn rejection_suggests_the_eggsfs_alternative() {
        for (operation, header, way) in [
            ("PutPublicAccessBlock", "host", "eggsctl grant"),
            ("PutObject", "x-amz-grant-read", "eggsctl grant"),
            ("PutBucketEncryption", "host", "LUKS"),
            ("PutObject", "x-amz-server-side-encryption", "LUKS"),
        ] {
            let refusal = Head { headers: &[(header, "a")], query: &[] }.operation(operation).unwrap_err();
            assert!(refusal.message.contains(way), "{refusal}");
        }
    }

    #[test]
    fn unsupported_guarantees_are_rejected_and_other_extras_ignored() {
        for (operation, header, query, is_taken) in [
            ("PutObject", ("x-amz-acl", "private"), "x-id=PutObject", true),
            ("PutObject", ("x-amz-acl", "public-read-write"), "", false),
            ("PutObjectAcl", ("x-amz-acl", "private"), "acl=", true),
            ("PutObjectRetention", ("host", "a"), "retention=", true),
            ("PutObjectRetention", ("host", "a"), "retention=&Signature=s", false),
            ("PutObject", ("x-amz-server-side-encryption", "AES256"), "", false),
            ("PutObject", ("if-unmodified-since", "today"), "", false),
            ("PutObject", ("x-amz-meta-a", "1"), "renameObject=", false),
            ("GetObject", ("if-match", "a"), "versionId=null&response-content-type=a", true),
            ("GetObject", ("range", "a"), "versionId=7", true),
            ("PutObject", ("host", "a"), "versionId=7", false),
            ("DeleteBucket", ("host", "a"), "metadataConfiguration=", false),
            ("DeleteBucket", ("host", "a"), "ofTomorrow=", false),
            ("DeleteObject", ("if-modified-since", "0"), "v=3", true),
            ("GetObject", ("x-amz-acl", "public-read"), "v=3&1234=", true),
            ("ListObjectsV2", ("x-amz-unknown", "a"), "metadata=true", true),
            ("ListObjects", ("host", "a"), "events=s3:ObjectCreated:*", false),
            ("ListObjectsV2", ("host", "a"), "Signature=s", false),
            ("CreateMultipartUpload", ("x-amz-metadata-directive", "REPLACE"), "uploads=", true),
            ("CopyObject", ("x-amz-copy-source-range", "bytes=0-1"), "", false),
            ("PutBucketWebsite", ("host", "a"), "", false),
        ] {
            assert_eq!(
                with(&[header], query, |head| head.operation(operation)).is_ok(),
                is_taken,
                "{operation} {header:?} {query}"
            );
        }
    }
}
