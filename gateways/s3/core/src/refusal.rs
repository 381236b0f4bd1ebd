//! Why a request is refused, in the words of S3.

pub type Result<T> = std::result::Result<T, Refusal>;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Refusal {
    /// One of S3's error codes, which also says the status of HTTP.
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
