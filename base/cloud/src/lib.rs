//! Buckets of S3, Azure and Google Cloud Storage. This is the only crate that sees `object_store` (ADR 0050).
//!
//! Reading order: [`Address`], [`Settings`] (credentials and patience), [`Bucket`] (requests and their retries), `upload`, `listing`,
//! [`Error`]. Below the library are `transport` and `raw`.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod access;
mod address;
mod bucket;
mod description;
mod error;
mod extras;
mod listing;
mod profile;
mod raw;
mod settings;
mod transport;
mod upload;
mod versions;
mod window;

pub use address::{Address, Provider};
pub use bucket::{Bucket, Download, Metadata, Object};
#[doc(hidden)]
pub use description::Description;
pub use error::{Error, ErrorKind, Result};
pub use listing::{Listed, Page};
pub use settings::Settings;
pub use upload::Upload;
#[doc(hidden)]
pub use versions::OldVersions;
