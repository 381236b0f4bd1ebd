//! The S3 gateway: buckets are directories, and keys are paths (docs/internals/adr/0056). It stores and
//! caches nothing, except access keys.
//!
//! A request passes `server` (connections, TLS), `handler` (`cors`, `address`, the guard, `signature` or
//! `form`, `rewrite`, the parser of `s3s` with `access`) and one of `operations`, which works on a `bucket`
//! with a client of its `caller`. `eggs_s3_core` decides what needs no cluster.
//!
//! Invariants of this crate:
//!
//! - **S3-1** A request acts only on signed headers, or on fields that a signed policy allows, and only with
//!   the pass of its key (`handler`, `form`, `callers`).
//! - **S3-2** What was answered is durable, and every gateway and mount shows it. Of two conditional writes
//!   of a file, one wins (`bucket`).
//! - **S3-3** A list has each key that was there throughout once, in the order of bytes
//!   (`pages_are_those_of_a_sorted_map`).
//! - **S3-4** A body that is cut, or fails a checksum, gets no name (`body`, `sums`).
//! - **S3-5** Memory is bounded, whatever clients send (`server`, `body`, `eggs_transfer`).
//! - **S3-6** A multipart upload gives one whole object or none, and its space returns after that of the
//!   object (`operations`).
//! - **S3-7** No request replaces, moves or deletes a link or a special file (`bucket`).
//! - **S3-8** An unsigned request reads a snapshot, an old version or a marker only with the pass of
//!   `anonymous-history` (`callers`).
//! - **S3-9** Other contents have another ETag and a later time, and the permissions of the file that they
//!   replace (`bucket`).
//! - **S3-10** A version keeps its key, id, time and bytes until it is dropped or a rule ends it
//!   (`eggs_proto::versions`).
//! - **S3-11** A key shows its newest version at every instant, or a marker if that version cannot come back
//!   (`bucket`).
//! - **S3-12** Expiry removes only the version that was due (`eggs_janitor_core::expiry`).
//! - **S3-13** No login ends a locked version before its date (`eggs_shard_core`).
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod access;
mod address;
pub mod args;
mod body;
mod bucket;
mod callers;
mod cors;
mod error;
mod exchange;
mod form;
mod handler;
mod operations;
mod public;
mod rewrite;
mod root_key;
mod server;
mod signature;
mod sums;

pub use server::{Gateway, Running, StartError, join};
