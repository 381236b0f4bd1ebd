//! What the S3 gateway decides: which requests it takes, which path a key is, what a list has, and whether a
//! condition holds.
//!
//! It has no sockets and no clock, and knows neither `s3s` nor the client library. The crate `eggs-s3` joins
//! the three.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

pub mod chunks;
pub mod conditions;
pub mod cors;
pub mod form;
pub mod guard;
pub mod host;
pub mod key;
pub mod lifecycle;
pub mod list;
pub mod lock;
pub mod media_type;
pub mod parts;
pub mod permissions;
pub mod record;
mod refusal;
pub mod xml;

pub use refusal::{Refusal, Result};
