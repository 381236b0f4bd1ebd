//! Why a request to a bucket has failed, in a few words.
//!
//! Servers repeat access keys and signatures in their answers. So a message has only the status and the code of an answer.

use std::fmt;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// There is no such object.
    NotFound,
    /// The object was replaced while it was read.
    Changed,
    InvalidKey,
    /// The server refuses this request.
    Refused,
    /// No request will work until people change something: the credentials, the endpoint or the bucket.
    Unusable,
    /// The server did not answer in time, or was busy all that time.
    Away,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error { kind, message: message.into() }
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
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
        let text = error.to_string();
        let after = |mark: &str| {
            Some(text.split_once(mark)?.1.split(|c: char| !c.is_ascii_alphanumeric()).next()?.to_owned())
        };
        let code = after("<Code>").or_else(|| after("(code: ")).unwrap_or_default();
        let status = match error {
            object_store::Error::NotFound { .. } => Some(404),
            object_store::Error::Precondition { .. } => Some(412),
            _ => after("status code: ").and_then(|status| status.parse::<u16>().ok()),
        };
        let said = format!("{} {code}", status.map(|status| format!("HTTP {status}")).unwrap_or_default());
        let said = said.trim();
        let (kind, message) = match (status, &code[..]) {
            (_, "NoSuchBucket" | "ContainerNotFound") => {
                (ErrorKind::Unusable, "there is no such bucket".to_owned())
            }
            (Some(404), _) => (ErrorKind::NotFound, "there is no such object".to_owned()),
            (Some(412 | 416), _) => (ErrorKind::Changed, "the object has changed".to_owned()),
            (_, "InvalidObjectState" | "BlobArchived") => {
                (ErrorKind::Refused, "the object is archived".to_owned())
            }
            (Some(401 | 403), _) | (_, "AuthorizationHeaderMalformed" | "ExpiredToken" | "InvalidToken") => (
                ErrorKind::Unusable,
                format!("access is denied ({said}): check the credentials, the region and the clock"),
            ),
            (Some(408 | 429 | 500 | 502..), _) | (_, "RequestTimeout") => {
                (ErrorKind::Away, format!("the server is busy or fails ({said})"))
            }
            (Some(_), _) => (ErrorKind::Refused, format!("the server refuses the request ({said})")),
            (None, _) if text.contains("redirect without LOCATION") => {
                (ErrorKind::Unusable, "the bucket is in another region: set AWS_REGION".to_owned())
            }
            (None, "") => (ErrorKind::Away, format!("no answer from the server: {}", root_cause(&error))),
            (None, _) => (ErrorKind::Away, format!("the server fails ({said})")),
        };
        Error { kind, message }
    }
}

fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let root = std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error);
    root.to_string().chars().take_while(|c| !c.is_control() && *c != '<').take(200).collect()
}
