//! Shared protocol definitions: ids, time, limits, errors and messages.
//!
//! This crate is pure: it uses no clock, sockets or storage. The `rpc` feature adds the services' gRPC stubs
//! to [`pb`]. The core crates never enable that feature.
//!
//! Apart from the messages, everything added to this crate after 0.3.0 is internal, unless `client/api.txt`
//! lists it.

pub mod access;
pub mod acl;
pub mod address;
pub mod backups;
pub mod balance;
#[doc(hidden)]
pub mod calendar;
#[cfg(feature = "rpc")]
#[doc(hidden)]
pub mod codec;
mod counted_paths;
pub mod credit;
mod disk_scrub;
pub mod errors;
pub mod flags;
pub mod ids;
#[doc(hidden)]
pub mod leader_epochs;
pub mod lease;
pub mod level;
pub mod limits;
#[doc(hidden)]
pub mod lineage;
pub mod locked;
mod log_requests;
pub mod mac;
pub mod map_changes;
mod message;
pub mod names;
mod operations;
pub mod pass;
pub mod permission;
pub mod policy;
pub mod properties;
pub mod retention;
pub mod room;
pub mod settings;
#[doc(hidden)]
pub mod shapes;
pub mod special_file;
pub mod spread;
pub mod text;
pub mod ticket;
pub mod tiers;
pub mod time;
pub mod totals;
pub mod traffic;
pub mod versions;
pub mod xattr_alias;
pub mod xattrs;

/// The messages of `proto/eggs/v1/*.proto`. `cargo xtask proto` generates their code.
#[allow(missing_debug_implementations, clippy::all, clippy::pedantic, rust_2018_idioms)]
pub mod pb {
    include!("generated/eggs.v1.rs");
}

pub use errors::{BlockError, CrossdirError, RegistryError, Retry, ServiceError, ShardError};
pub use ids::{
    BlockId, BlockServiceId, ClusterId, Cookie, GroupId, InodeId, InodeType, SessionId, ShardId, StoreId,
    TransactionId,
};
pub use message::Message;
pub use special_file::{Device, SpecialFile};
pub use time::{Date, Time};
