//! The shard service: replicas of many of the 256 metadata shards in one process.
//!
//! It is a thin shell around [`eggs_shard_core`]. [`handler`] takes a request to the consensus thread and returns the
//! answer. [`service`] is its life in a cluster, based on what all stores of replicas have in common
//! ([`eggs_replica`]). Both the daemon `eggs-shard` and the embedded cluster run [`Service`].

mod changes;
mod config;
mod grpc;
mod handler;
mod service;

pub use config::Config;
pub use eggs_replica::StartError;
pub use service::Service;
