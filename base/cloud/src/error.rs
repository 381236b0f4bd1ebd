//! Errors of bucket requests, with short messages.
//!
//! Servers echo access keys and signatures in their responses, so a message includes only the response's
//! status, its error code and the name of a permission.

use std::fmt;

use object_store::RetryError;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// There is no such object.
    NotFound,
    /// The object was replaced while it was read.
    Changed,
    InvalidKey,
    /// The server rejected this request.
    Refused,
    /// No request can succeed until an operator fixes the credentials, the endpoint or the bucket.
    Unusable,
    /// The server is unavailable: it did not respond before the timeout, or stayed busy until then.
    Away,
    /// The request was to create a new object, but the object already exists.
    Exists,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    may_concern_one_key: bool,
    /// Whether the server has denied the request, and `message` does not name a permission yet.
    is_denial: bool,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error {
            kind,
            message: message.into(),
            may_concern_one_key: !matches!(kind, ErrorKind::Unusable | ErrorKind::Away),
            is_denial: false,
        }
    }

    pub(crate) fn not_found() -> Error {
        Error::new(ErrorKind::NotFound, "there is no such object")
    }

    /// Builds the error for a 403 response that does not blame the keys. `body` is the response's body.
    fn denial(said: &str, body: &str) -> Error {
        let message = format!("access is denied ({said}): check that the credentials are valid");
        let error = Error { kind: ErrorKind::Unusable, message, may_concern_one_key: true, is_denial: true };
        // Only the server can tell that the missing permission is for the object's encryption key.
        let named = body
            .split_once("not authorized to perform: ")
            .and_then(|(_, rest)| rest.split(|c: char| !c.is_ascii_alphanumeric() && c != ':').next());
        match named.filter(|named| named.starts_with("kms:")) {
            Some(permission) => error.naming(permission),
            None => error,
        }
    }

    pub(crate) fn is_denial(&self) -> bool {
        self.is_denial
    }

    /// Adds the permission that the request needs to a denial. Returns any other error unchanged.
    pub(crate) fn naming(mut self, permission: &str) -> Error {
        if std::mem::take(&mut self.is_denial) {
            self.message = format!("{} and have the permission {permission}", self.message);
        }
        self
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether requests for other keys may still work. A server can deny access to a single object,
    /// or fail to read it.
    #[doc(hidden)]
    pub fn may_concern_one_key(&self) -> bool {
        self.may_concern_one_key
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Error {
        if let Some(of_transport) = causes(&error).find_map(|cause| cause.downcast_ref::<Error>()) {
            return of_transport.clone();
        }
        let answer = causes(&error).find_map(|cause| cause.downcast_ref::<RetryError>());
        // `object_store` reports redirects, and the status of a deletion in Azure, only in the error's text.
        let text = error.to_string();
        let body = answer.and_then(RetryError::body).unwrap_or_default();
        let code = word_after("<Code>", body).unwrap_or_default();
        let status = match error {
            object_store::Error::NotFound { .. } => Some(404),
            object_store::Error::Precondition { .. } => Some(412),
            _ => match answer {
                Some(answer) => answer.status().map(u16::from),
                None => word_after("(code: ", &text).and_then(|status| status.parse().ok()),
            },
        };
        let said = format!("{} {code}", status.map(|status| format!("HTTP {status}")).unwrap_or_default());
        let said = said.trim();
        let (kind, message) = match (status, code) {
            (_, "NoSuchBucket" | "ContainerNotFound") => {
                (ErrorKind::Unusable, "there is no such bucket".to_owned())
            }
            (Some(404), _) => return Error::not_found(),
            (Some(412 | 416), _) => (ErrorKind::Changed, "the object has changed".to_owned()),
            (_, "InvalidObjectState" | "BlobArchived") => {
                (ErrorKind::Refused, "the object is archived".to_owned())
            }
            (_, "ExpiredToken") => (
                ErrorKind::Unusable,
                format!(
                    "access is denied ({said}): the credentials have expired. New keys are picked up from an AWS \
                     credentials file, but not from environment variables"
                ),
            ),
            (Some(403), _) if !WRONG_CREDENTIALS.contains(&code) => return Error::denial(said, body),
            (Some(401 | 403), _) | (_, "AuthorizationHeaderMalformed" | "InvalidToken") => (
                ErrorKind::Unusable,
                format!("access is denied ({said}): check the credentials, the region and the clock"),
            ),
            // S3 can fail after it has sent the status 200.
            (Some(status), _) if is_busy(status) || status == 200 || code == "RequestTimeout" => {
                (ErrorKind::Away, format!("the server is busy or failing ({said})"))
            }
            (Some(_), _) => (ErrorKind::Refused, format!("the server refused the request ({said})")),
            (None, _) if text.contains("redirect without LOCATION") => {
                (ErrorKind::Unusable, "the bucket is in another region: set AWS_REGION".to_owned())
            }
            (None, _) => (
                ErrorKind::Refused,
                format!("the request or its response is not valid: {}", root_cause(&error)),
            ),
        };
        let mut error = Error::new(kind, message);
        error.may_concern_one_key |= matches!(status, Some(500 | 503));
        error
    }
}

/// Error codes that come with status 403 and apply to all keys, because the request could not be
/// authenticated.
const WRONG_CREDENTIALS: [&str; 5] = [
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "RequestTimeTooSkewed",
    "InvalidToken",
    "AuthenticationFailed",
];

/// Returns whether `status` is a temporary failure, so that a retry of the request may succeed.
pub(crate) fn is_busy(status: u16) -> bool {
    matches!(status, 408 | 429 | 500 | 502..)
}

fn word_after<'a>(mark: &str, text: &'a str) -> Option<&'a str> {
    text.rsplit_once(mark)?.1.split(|c: char| !c.is_ascii_alphanumeric()).next()
}

pub(crate) fn causes<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |error| error.source())
}

pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let root = causes(error).last().unwrap_or(error);
    root.to_string().chars().take_while(|c| !c.is_control() && *c != '<').take(200).collect()
}
