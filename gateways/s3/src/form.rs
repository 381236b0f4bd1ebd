//! Converts an upload by HTML form into a `PutObject`, and its response into the one that a browser expects.
//!
//! The file is streamed as it arrives, so a form takes no more memory than any other upload (S3-5).

use std::ops::RangeInclusive;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use eggs_s3_core::form::{
    FIELDS_BYTES_MAX, FieldReader, FormFileReader, FormSignatureVersion, Policy, PostForm, Signature, Success,
};
use eggs_s3_core::{key, xml};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use http_body::Frame;
use percent_encoding::utf8_percent_encode;
use ring::hmac;
use s3s::auth::S3Auth as _;
use s3s::dto::Tagging;
use s3s::xml::{Deserialize as _, Deserializer};
use s3s::{Body, S3Error, S3Result, StdError, s3_error};

use crate::address::{BucketAddress, ESCAPED};
use crate::body::Outcome;
use crate::callers::Callers;
use crate::error::{InS3 as _, damaged, with_code};
use crate::operations::{BODY_BYTES_MAX, Query};
use crate::signature::Signer;
use crate::sums::text;

/// A request extension that marks a `PutObject` whose `Content-Length` is only an upper bound on the file
/// size.
#[derive(Debug, Clone, Copy)]
pub struct FromForm;

/// The parts of a form that are needed to build the response.
pub struct Receipt {
    form: PostForm,
    bucket: String,
    key: String,
    url: String,
}

/// Reads a form up to its file, checks the form, and turns `request` into the equivalent `PutObject`. Returns
/// the file as a body, which records any read failure in `outcome`.
pub async fn begin(
    request: &mut Parts,
    mut body: Body,
    address: &BucketAddress,
    callers: &Callers,
    outcome: Outcome,
) -> S3Result<(Body, Receipt)> {
    if address.has_key || address.bucket.is_empty() {
        return Err(s3_error!(MethodNotAllowed, "a form must be sent to the URL of a bucket"));
    }
    let (mut form, reader, left) = read_fields(&request.headers, &mut body).await?;
    form.set_bucket(&address.bucket).s3()?;
    let key = form.key().s3()?.to_owned();
    let (signer, sizes) = authorize(&form, callers).await?;
    // The rest of the body is the file, and a few fields at most.
    if left > sizes.end().saturating_add(FIELDS_BYTES_MAX as u64) {
        return Err(too_large(&sizes));
    }
    let url = address.url_of(&key, &request.headers);
    request.method = Method::PUT;
    request.uri = Uri::try_from(address.path_of(&key)).map_err(|_| s3_error!(KeyTooLongError))?;
    // Replace the request's own headers and parameters, because the form's policy covers none of them (S3-1).
    request.headers = headers(&form)?;
    request.headers.insert(CONTENT_LENGTH, left.min(*sizes.end()).into());
    request.extensions.insert(Query::from([]));
    request.extensions.insert(signer);
    request.extensions.insert(FromForm);
    let file = FormFileBody { body, reader, sizes, size: 0, has_begun: false, outcome };
    Ok((Body::http_body_unsync(file), Receipt { form, bucket: address.bucket.clone(), key, url }))
}

/// Reads the fields before the file, and also returns the number of body bytes from the start of the file
/// onwards.
async fn read_fields(headers: &HeaderMap, body: &mut Body) -> S3Result<(PostForm, FormFileReader, u64)> {
    let length = text(headers, "content-length").and_then(|length| length.parse::<u64>().ok());
    let mut left = length.ok_or_else(|| s3_error!(MissingContentLength, "a form needs Content-Length"))?;
    let mut reader = FieldReader::new(text(headers, "content-type").unwrap_or_default()).s3()?;
    while let Some(bytes) = body.try_next().await.map_err(damaged)? {
        left = left.saturating_sub(bytes.len() as u64);
        if let Some((form, file)) = reader.take(&bytes).s3()? {
            let left = left + file.held_bytes() as u64;
            return Ok((form, file, left));
        }
    }
    Err(s3_error!(MalformedPOSTRequest, "the form ends before its file"))
}

/// Returns the identity that the form acts as, and the allowed sizes of its file.
async fn authorize(form: &PostForm, callers: &Callers) -> S3Result<(Signer, RangeInclusive<u64>)> {
    let Some(signature) = form.signature().s3()? else {
        return Ok((Signer::anonymous(), 0..=BODY_BYTES_MAX));
    };
    let secret = callers.get_secret_key(signature.key_id).await?;
    if !is_valid_signature(&signature, secret.expose()) {
        return Err(s3_error!(SignatureDoesNotMatch, "the signature does not match the form's policy"));
    }
    // Remove whitespace, because some signers insert line breaks into the base64.
    let encoded = signature.policy.split_ascii_whitespace().collect::<String>();
    let json = BASE64.decode(encoded.as_bytes());
    let json = json.map_err(|_| s3_error!(InvalidPolicyDocument, "the policy is not base64"))?;
    let policy = Policy::parse(&json).s3()?;
    policy.check(form, SystemTime::now()).s3()?;
    let (least, most) = policy.sizes.into_inner();
    Ok((callers.signer(signature.key_id, &secret).await?, least..=most.min(BODY_BYTES_MAX)))
}

fn is_valid_signature(signature: &Signature<'_>, secret: &str) -> bool {
    let (key, encoding) = match signature.version {
        FormSignatureVersion::V2 => {
            (hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes()), BASE64)
        }
        FormSignatureVersion::V4 { scope } => {
            let first = hmac::Key::new(hmac::HMAC_SHA256, format!("AWS4{secret}").as_bytes());
            let derive = |key: hmac::Key, word: &str| {
                hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, word.as_bytes()).as_ref())
            };
            (scope.split('/').fold(first, derive), HEXLOWER_PERMISSIVE)
        }
    };
    let claimed = encoding.decode(signature.value.as_bytes());
    claimed.is_ok_and(|claimed| hmac::verify(&key, signature.policy.as_bytes(), &claimed).is_ok())
}

fn headers(form: &PostForm) -> S3Result<HeaderMap> {
    let tags = form.field("tagging").filter(|tags| !tags.is_empty()).map(tags_as_header).transpose()?;
    let mut given = form.headers().s3()?;
    given.extend(tags.as_deref().map(|tags| ("x-amz-tagging", tags)));
    let mut headers = HeaderMap::new();
    for (field, value) in given {
        let (Ok(name), Ok(value)) = (HeaderName::try_from(field), HeaderValue::from_bytes(value.as_bytes()))
        else {
            return Err(with_code(
                "InvalidArgument",
                format!("the field {field:?} cannot be used as a header"),
            ));
        };
        headers.insert(name, value);
    }
    Ok(headers)
}

fn tags_as_header(field: &str) -> S3Result<String> {
    let plain = xml::plain(field.as_bytes()).s3()?;
    let tagging = Tagging::deserialize(&mut Deserializer::new(plain.as_bytes()));
    let tagging = tagging.map_err(|_| s3_error!(MalformedXML, "the field tagging is not valid"))?;
    let tags = tagging.tag_set.into_iter();
    let pairs = tags.map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()));
    Ok(form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish())
}

fn too_large(sizes: &RangeInclusive<u64>) -> S3Error {
    with_code("EntityTooLarge", format!("the file of this form may have at most {} bytes", sizes.end()))
}

/// The file of a form, as a body. The body ends without an error only if the form is complete and the file's
/// size is allowed (S3-4).
struct FormFileBody {
    body: Body,
    reader: FormFileReader,
    sizes: RangeInclusive<u64>,
    size: u64,
    /// Whether the bytes that came with the fields have been passed on.
    has_begun: bool,
    outcome: Outcome,
}

impl FormFileBody {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<S3Result<Option<Bytes>>> {
        loop {
            let next = if std::mem::replace(&mut self.has_begun, true) {
                ready!(self.body.poll_next_unpin(cx)).transpose().map_err(damaged)?
            } else {
                Some(Bytes::new())
            };
            let Some(next) = next else { return Poll::Ready(self.end().map(|()| None)) };
            let bytes = self.reader.take(&next).s3()?;
            self.size += bytes.len() as u64;
            if self.size > *self.sizes.end() {
                return Poll::Ready(Err(too_large(&self.sizes)));
            }
            if !bytes.is_empty() {
                return Poll::Ready(Ok(Some(bytes)));
            }
        }
    }

    fn end(&self) -> S3Result<()> {
        self.reader.end().s3()?;
        let least = *self.sizes.start();
        if self.size < least {
            return Err(with_code(
                "EntityTooSmall",
                format!("the file of this form must have at least {least} bytes"),
            ));
        }
        Ok(())
    }
}

impl http_body::Body for FormFileBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let error = match ready!(self.poll_bytes(cx)) {
            Ok(bytes) => return Poll::Ready(bytes.map(|bytes| Ok(Frame::data(bytes)))),
            Err(error) => error,
        };
        // Keep an earlier connection failure, because it explains the error better.
        let mut outcome = self.outcome.lock();
        if !matches!(*outcome, Some(Err(_))) {
            *outcome = Some(Err(error));
        }
        Poll::Ready(Some(Err("reading the form failed".into())))
    }
}

impl Receipt {
    /// Converts the `PutObject` response into the form's response. Errors are left unchanged.
    pub fn answer(&self, mut response: Response<Body>) -> Response<Body> {
        if !response.status().is_success() {
            return response;
        }
        let etag = text(response.headers(), "etag").unwrap_or_default().to_owned();
        let (status, location) = match self.form.success() {
            Success::Redirect(url) => (StatusCode::SEE_OTHER, self.redirect(url, &etag)),
            Success::Empty(status) => (StatusCode::from_u16(status).unwrap_or_default(), self.url.clone()),
            Success::Created => {
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
                *response.body_mut() = self.xml(&etag).into();
                (StatusCode::CREATED, self.url.clone())
            }
        };
        *response.status_mut() = status;
        if let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) {
            response.headers_mut().insert(LOCATION, location);
        }
        response
    }

    /// Returns the redirect URL, with parameters that identify the object.
    fn redirect(&self, url: &str, etag: &str) -> String {
        let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
        let separator = if url.contains('?') { '&' } else { '?' };
        let pairs = [("bucket", self.bucket.as_str()), ("key", self.key.as_str()), ("etag", etag)];
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        format!("{url}{separator}{query}{fragment}")
    }

    fn xml(&self, etag: &str) -> String {
        let key = if key::fits_xml(&self.key) {
            self.key.clone()
        } else {
            utf8_percent_encode(&self.key, ESCAPED).to_string()
        };
        let element = |(name, value): (&str, &str)| {
            let value = value.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            format!("<{name}>{value}</{name}>")
        };
        let values = [
            ("Location", self.url.as_str()),
            ("Bucket", self.bucket.as_str()),
            ("Key", &key),
            ("ETag", etag),
        ];
        let elements = values.map(element).concat();
        format!(r#"<?xml version="1.0" encoding="UTF-8"?><PostResponse>{elements}</PostResponse>"#)
    }
}
