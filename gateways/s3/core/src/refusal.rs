//! The reason why a request is refused, as an S3 error.

pub type Result<T> = std::result::Result<T, Refusal>;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Refusal {
    /// An S3 error code, which also determines the HTTP status.
    pub code: &'static str,
    pub message: String,
}

/// Returns a [`Refusal`] with this code and message.
macro_rules! refuse {
    ($code:ident, $($message:tt)+) => {
        return Err($crate::Refusal { code: stringify!($code), message: format!($($message)+) })
    };
}
pub(crate) use refuse;
