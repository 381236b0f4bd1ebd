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
pub(crate) enum Code {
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
    pub code: Code,
}

impl Code {
    pub fn with(self, message: impl fmt::Display) -> Error {
        Error { message: message.to_string(), code: self }
    }

    fn of(error: &ClientError) -> Code {
        match (error, error.refusal()) {
            _ if error.is_not_kept() => Code::NotKept,
            (ClientError::Invalid(_), _) => Code::Invalid,
            (_, Some(Refusal::Invalid | Refusal::InvalidName | Refusal::NameTooLong)) => Code::Invalid,
            (_, Some(Refusal::NotFound | Refusal::NotDirectory)) => Code::NotFound,
            (_, Some(Refusal::PermissionDenied)) => Code::Forbidden,
            (_, Some(Refusal::Exists)) => Code::Exists,
            (_, Some(Refusal::NoSpace)) => Code::Quota,
            (_, Some(Refusal::Busy)) => Code::Busy,
            (_, Some(_)) => Code::Refused,
            (_, None) => Code::Unavailable,
        }
    }

    fn status(self) -> StatusCode {
        match self {
            Code::Invalid => StatusCode::BAD_REQUEST,
            Code::LengthRequired => StatusCode::LENGTH_REQUIRED,
            Code::Login => StatusCode::UNAUTHORIZED,
            Code::Forbidden => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::NotKept => StatusCode::GONE,
            Code::Exists | Code::Refused => StatusCode::CONFLICT,
            Code::Quota => StatusCode::INSUFFICIENT_STORAGE,
            Code::Busy => StatusCode::TOO_MANY_REQUESTS,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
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
        Code::of(&error).with(error)
    }
}

impl From<TransferError> for Error {
    fn from(error: TransferError) -> Error {
        match error {
            // Only uploads can be busy, because downloads wait without a deadline of their own.
            TransferError::Busy => Code::Busy.with("too many uploads at a time"),
            TransferError::Cut | TransferError::Silent => Code::Invalid.with(error),
            TransferError::Cluster(error) => error.into(),
        }
    }
}

impl From<eggs_trees::Error> for Error {
    fn from(error: eggs_trees::Error) -> Error {
        let code = match (error.client_error(), error.kind()) {
            (Some(cause), _) => Code::of(cause),
            (None, ErrorKind::Invalid) => Code::Invalid,
            (None, ErrorKind::Unreachable) => Code::Unavailable,
            (None, _) => Code::Refused,
        };
        code.with(error)
    }
}
