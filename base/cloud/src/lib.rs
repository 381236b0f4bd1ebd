//! Access to buckets in S3, Azure and Google Cloud Storage. This is the only crate that uses `object_store`
//! (ADR 0050).
//!
//! Reading order: [`Address`], [`Settings`] (credentials and timeouts), [`Bucket`] (requests and their
//! retries), `upload`, `listing`, [`Error`]. The modules `transport` and `raw` are the layer below
//! `object_store`.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod access;
mod address;
mod bucket;
mod denial;
mod description;
mod error;
mod extras;
mod key_file;
mod listing;
mod profile;
mod raw;
mod s3_options;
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
