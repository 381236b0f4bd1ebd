//! The decision logic of the S3 gateway: which requests it accepts, how keys map to paths, what a listing
//! contains, and whether a condition holds.
//!
//! This crate uses no sockets and no clock, and depends on neither `s3s` nor the client library. The
//! `eggs-s3` crate connects the three.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

pub mod bucket_policy;
pub mod chunks;
pub mod conditions;
pub mod cors;
pub mod form;
pub mod guard;
pub mod host;
pub mod key;
pub mod lifecycle;
pub mod links;
pub mod list;
pub mod lock;
pub mod media_type;
pub mod minio;
pub mod mtime;
pub mod parts;
pub mod permissions;
pub mod record;
mod refusal;
pub mod xml;

pub use refusal::{Refusal, Result};
