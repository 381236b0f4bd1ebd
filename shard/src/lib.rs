//! The shard service: replicas of many of the 256 metadata shards in one process.
//!
//! It is a thin shell around [`eggs_shard_core`]. [`handler`] takes a request to the consensus thread and
//! returns the answer. [`service`] is its life in a cluster, based on what all stores of replicas have in
//! common ([`eggs_replica`]). Both the daemon `eggs-shard` and the embedded cluster run [`Service`].
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod changes;
mod credit;
mod grpc;
mod handler;
mod leases;
mod load;
mod readers;
mod service;

pub use eggs_replica::{Config, StartError, StoreService};
// For restores, which replay the shards without a service.
#[doc(hidden)]
pub use eggs_shard_core::skipped_blocks;
#[doc(hidden)]
pub use eggs_shard_core::{ShardMachine, inventory};
pub use service::Service;
