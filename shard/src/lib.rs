//! The shard service: replicas of many of the 256 metadata shards in one process.
//!
//! This crate is a thin shell around [`eggs_shard_core`]. [`handler`] passes a request to the consensus
//! thread and returns the response. [`service`] manages the lifecycle in a cluster, building on the code that
//! all replica stores share ([`eggs_replica`]). Both the `eggs-shard` daemon and the embedded cluster run
//! [`Service`].
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod changes;
mod credit;
mod grpc;
mod handler;
mod leases;
mod load;
mod readers;
mod service;

pub use eggs_replica::{Config, StartError, StoreService};
// Exported for restores, which replay the shards without a service.
#[doc(hidden)]
pub use eggs_shard_core::skipped_blocks;
#[doc(hidden)]
pub use eggs_shard_core::{ShardMachine, inventory};
pub use service::Service;
