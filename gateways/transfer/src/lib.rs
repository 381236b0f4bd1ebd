//! Moves a file over HTTP, for `cache serve`, the dashboard and the S3 gateway.
//!
//! [`Selection`] decides which bytes a request gets, and [`download`] reads them. [`RequestBody`] tells a
//! whole body from a cut one, and [`upload()`] stores it. A [`HttpTransferBudget`] bounds the memory of both directions.
//! [`media_type`] gives a file its `Content-Type`.
//! Each gateway keeps its own port, authentication and error responses.
//!
//! This crate is internal.

mod attachment;
mod body;
mod budget;
pub mod download;
mod range;
mod upload;

pub use attachment::attachment_type;
pub use body::{IdleTimer, RequestBody, SILENCE_MAX};
pub use budget::{HttpTransferBudget, Reserved};
pub use eggs_s3_core::media_type;
pub use range::{Selection, Unsatisfiable, range_of};
pub use upload::upload;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a transfer failed. Each gateway maps this to its own status and text.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No memory became available in time. A retry can help.
    #[error("too many concurrent transfers")]
    Busy,
    /// The body of the request is incomplete.
    #[error("the upload was interrupted, and nothing was stored")]
    Cut,
    /// The client sent nothing for [`SILENCE_MAX`].
    #[error("the upload was interrupted, and nothing was stored")]
    Silent,
    #[error(transparent)]
    Cluster(#[from] eggs_client::ClientError),
}
