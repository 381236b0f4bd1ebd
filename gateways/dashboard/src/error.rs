//! API errors. Each has an HTTP status, a machine-readable code and a human-readable message.

use std::fmt;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use eggs_client::{ClientError, Refusal};
use eggs_transfer::Error as TransferError;
use eggs_trees::ErrorKind;
use serde::Serialize;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ApiErrorCode {
    Invalid,
    LengthRequired,
    Login,
    Forbidden,
    NotFound,
    NotKept,
    Exists,
    Refused,
    /// A quota is exceeded or the cluster is full. Released scripts expect this code for both, and the
    /// message says which it is.
    Quota,
    Busy,
    Unavailable,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Error {
    #[serde(rename = "error")]
    pub message: String,
    pub code: ApiErrorCode,
}

impl ApiErrorCode {
    pub fn with(self, message: impl fmt::Display) -> Error {
        Error { message: message.to_string(), code: self }
    }

    fn of(error: &ClientError) -> ApiErrorCode {
        match (error, error.refusal()) {
            _ if error.is_not_kept() => ApiErrorCode::NotKept,
            (ClientError::Invalid(_), _) => ApiErrorCode::Invalid,
            (_, Some(Refusal::Invalid | Refusal::InvalidName | Refusal::NameTooLong)) => {
                ApiErrorCode::Invalid
            }
            (_, Some(Refusal::NotFound | Refusal::NotDirectory)) => ApiErrorCode::NotFound,
            (_, Some(Refusal::PermissionDenied)) => ApiErrorCode::Forbidden,
            (_, Some(Refusal::Exists)) => ApiErrorCode::Exists,
            (_, Some(Refusal::NoSpace)) => ApiErrorCode::Quota,
            (_, Some(Refusal::Busy)) => ApiErrorCode::Busy,
            (_, Some(_)) => ApiErrorCode::Refused,
            (_, None) => ApiErrorCode::Unavailable,
        }
    }

    fn status(self) -> StatusCode {
        match self {
            ApiErrorCode::Invalid => StatusCode::BAD_REQUEST,
            ApiErrorCode::LengthRequired => StatusCode::LENGTH_REQUIRED,
            ApiErrorCode::Login => StatusCode::UNAUTHORIZED,
            ApiErrorCode::Forbidden => StatusCode::FORBIDDEN,
            ApiErrorCode::NotFound => StatusCode::NOT_FOUND,
            ApiErrorCode::NotKept => StatusCode::GONE,
            ApiErrorCode::Exists | ApiErrorCode::Refused => StatusCode::CONFLICT,
            ApiErrorCode::Quota => StatusCode::INSUFFICIENT_STORAGE,
            ApiErrorCode::Busy => StatusCode::TOO_MANY_REQUESTS,
            ApiErrorCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        (self.code.status(), Json(self)).into_response()
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        ApiErrorCode::of(&error).with(error)
    }
}

impl From<TransferError> for Error {
    fn from(error: TransferError) -> Error {
        match error {
            // Only uploads can fail as busy, because downloads wait for memory without a deadline of their
            // own.
            TransferError::Busy => ApiErrorCode::Busy.with("too many concurrent uploads"),
            TransferError::Cut | TransferError::Silent => ApiErrorCode::Invalid.with(error),
            TransferError::Cluster(error) => error.into(),
        }
    }
}

impl From<eggs_trees::Error> for Error {
    fn from(error: eggs_trees::Error) -> Error {
        let code = match (error.client_error(), error.kind()) {
            (Some(cause), _) => ApiErrorCode::of(cause),
            (None, ErrorKind::Invalid) => ApiErrorCode::Invalid,
            (None, ErrorKind::Unreachable) => ApiErrorCode::Unavailable,
            (None, _) => ApiErrorCode::Refused,
        };
        code.with(error)
    }
}
