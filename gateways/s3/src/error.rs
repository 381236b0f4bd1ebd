//! Converts errors from the cluster and the core into S3 errors.

use eggs_client::{ClientError, Refusal};
use eggs_s3_core::key;
use eggs_transfer::Error as TransferError;
use http::StatusCode;
use s3s::stream::aws_chunked_stream::AwsChunkedStreamError;
use s3s::stream::upload_stream::UploadStreamError;
use s3s::{HttpError, S3Error, S3ErrorCode, StdError, s3_error};

pub const QUOTA_EXCEEDED: &str = "QuotaExceeded";

/// An error with a code that `s3s` may not know. Control characters in the message are replaced, because
/// `s3s` refuses to write them into XML.
pub fn with_code(code: &str, mut message: String) -> S3Error {
    if !key::fits_xml(&message) {
        message = message.replace(char::is_control, "\u{fffd}");
    }
    let code = S3ErrorCode::from_bytes(code.as_bytes()).unwrap_or(S3ErrorCode::InternalError);
    let status = code.status_code().unwrap_or(StatusCode::BAD_REQUEST);
    let mut error = S3Error::with_message(code, message);
    error.set_status_code(status);
    error
}

/// Converts the failure of `s3s` to write an error response. That happens if the error's message quotes a
/// control character from the request.
pub fn unwritable(_: HttpError) -> S3Error {
    s3_error!(InvalidArgument, "the request has an invalid value with a control character")
}

pub fn refused(refusal: eggs_s3_core::Refusal) -> S3Error {
    with_code(refusal.code, refusal.message)
}

/// Whether the error only says that another client has changed a name since it was looked up.
pub fn is_race(error: &ClientError) -> bool {
    use Refusal::{Changed, Exists, IsDirectory, NotDirectory, NotFound};
    matches!(error.refusal(), Some(NotFound | Exists | Changed | IsDirectory | NotDirectory))
}

/// Returns whether a name was changed. Losing a race to another client is not an error.
pub fn unless_race(changed: eggs_client::Result<()>) -> Result<bool, S3Error> {
    match changed {
        Err(error) if is_race(&error) => Ok(false),
        changed => changed.map(|()| true).s3(),
    }
}

/// Converts a client error into an S3 error. Paths and addresses go to the log, not to clients. SDKs retry a
/// request after status 500 or 503.
pub fn failed(error: ClientError) -> S3Error {
    let ClientError::Refused { kind, reason, .. } = &error else {
        tracing::warn!(%error, "a request has failed");
        return if error.is_unreachable() {
            with_code("ServiceUnavailable", "the cluster is not responding".to_owned())
        } else {
            with_code("InternalError", "see the gateway's log for the cause".to_owned())
        };
    };
    if error.is_full() {
        // S3 has no error code for a full cluster. SDKs do not retry a request after this status.
        let mut full = with_code("InsufficientStorage", crate::full::MESSAGE.to_owned());
        full.set_status_code(StatusCode::INSUFFICIENT_STORAGE);
        return full;
    }
    let code = match kind {
        Refusal::PermissionDenied => "AccessDenied",
        Refusal::NameTooLong | Refusal::TooDeep => "KeyTooLongError",
        Refusal::InvalidName | Refusal::Invalid => "InvalidArgument",
        Refusal::TooLarge => "EntityTooLarge",
        Refusal::NoSpace if error.is_over_quota() => QUOTA_EXCEEDED,
        _ if error.is_not_kept() => "InvalidObjectState",
        _ if is_race(&error) => "SlowDown",
        Refusal::Busy | Refusal::NotEmpty => "SlowDown",
        _ => {
            tracing::warn!(%error, "a request has failed");
            "InternalError"
        }
    };
    with_code(code, reason.clone())
}

/// Converts a body error into an S3 error.
pub fn damaged(error: StdError) -> S3Error {
    if let Some(UploadStreamError::Sha256Mismatch) = error.downcast_ref() {
        with_code("XAmzContentSHA256Mismatch", "the body does not match its x-amz-content-sha256".to_owned())
    } else if let Some(AwsChunkedStreamError::SignatureMismatch) = error.downcast_ref() {
        s3_error!(SignatureDoesNotMatch, "a chunk has a wrong signature")
    } else {
        s3_error!(IncompleteBody, "the body is truncated, or not valid aws-chunked encoding")
    }
}

/// Provides conversions for `?` that cannot be `From` implementations, because all the types belong to other
/// crates.
pub trait InS3<T> {
    fn s3(self) -> Result<T, S3Error>;
}

impl<T> InS3<T> for eggs_client::Result<T> {
    fn s3(self) -> Result<T, S3Error> {
        self.map_err(failed)
    }
}

impl<T> InS3<T> for eggs_s3_core::Result<T> {
    fn s3(self) -> Result<T, S3Error> {
        self.map_err(refused)
    }
}

impl<T> InS3<T> for eggs_transfer::Result<T> {
    fn s3(self) -> Result<T, S3Error> {
        self.map_err(|error| match error {
            TransferError::Busy => s3_error!(SlowDown, "the gateway has no memory for more transfers"),
            TransferError::Cut => s3_error!(IncompleteBody, "the body was truncated"),
            TransferError::Silent => s3_error!(RequestTimeout),
            TransferError::Cluster(error) => failed(error),
        })
    }
}

/// Maps a missing name or inode to `None`.
pub fn if_found<T>(result: eggs_client::Result<T>) -> Result<Option<T>, S3Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some).s3(),
    }
}
