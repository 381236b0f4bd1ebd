//! The S3 gateway: buckets are directories, and keys are paths (docs/internals/adr/0056). The gateway stores
//! nothing, and caches only access keys.
//!
//! A request passes through `server` (connections, TLS), `handler` (`cors`, `address`, the guard, `signature`
//! or `form`, `rewrite`, the parser of `s3s` with `access`) and one of `operations`, which works on a
//! `bucket` using the client of its `caller`. `eggs_s3_core` makes the decisions that need no cluster.
//!
//! Invariants of this crate:
//!
//! - **S3-1** A request acts only on signed headers, or on fields that a signed policy allows, and only with
//!   the pass of its key (`handler`, `form`, `callers`).
//! - **S3-2** An acknowledged change is durable, and visible through every gateway and mount. Only one of two
//!   conditional writes of a file wins (`bucket`).
//! - **S3-3** A listing contains each key that existed throughout it exactly once, in byte order
//!   (`pages_match_a_sorted_map_model`).
//! - **S3-4** A body that is truncated, or fails a checksum, is never published under a name (`body`,
//!   `sums`).
//! - **S3-5** Memory use is bounded, whatever clients send (`server`, `body`, `eggs_transfer`).
//! - **S3-6** A multipart upload produces one complete object or nothing, and its space is freed after the
//!   object's space is (`operations`).
//! - **S3-7** No request replaces, moves or deletes a link or a special file. A read follows a link only
//!   within its bucket, and with the pass of its key (`bucket`).
//! - **S3-8** An unsigned request reads a snapshot, an old version or a marker only with the pass of
//!   `anonymous-history` (`callers`).
//! - **S3-9** New contents have a different ETag, a later time, and the permissions of the file that they
//!   replace (`bucket`).
//! - **S3-10** A version keeps its key, id, time and bytes until it is dropped or a rule expires it
//!   (`eggs_proto::versions`).
//! - **S3-11** A key shows its newest version at every instant, or a marker if that version cannot be
//!   restored (`bucket`).
//! - **S3-12** Expiry removes only the version that was due (`eggs_janitor_core::expiry`).
//! - **S3-13** No login can remove a locked version before its date (`eggs_shard_core`).
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod access;
mod address;
pub mod args;
mod body;
mod bucket;
mod callers;
mod config;
mod cors;
mod error;
mod exchange;
mod form;
mod full;
mod handler;
mod operations;
mod public;
mod rewrite;
mod root_key;
mod server;
mod signature;
mod sums;

pub use server::{Gateway, Running, StartError, join};
