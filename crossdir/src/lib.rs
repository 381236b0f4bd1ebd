//! The crossdir service: the coordinator of operations that touch more than one directory.
//!
//! It is a thin shell around [`eggs_crossdir_core`]. [`handler`] takes requests and logs their intents.
//! [`driving`] is the task that owns the driver while this store leads. [`shards`] sends its steps to the
//! shards. [`service`] is its life in a cluster, based on what all stores of replicas have in common
//! ([`eggs_replica`]). Both the daemon `eggs-crossdir` and the embedded cluster run [`Service`].
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod credit;
mod driving;
mod handler;
mod service;
mod shards;

// For restores, which replay the coordinator without a service.
#[doc(hidden)]
pub use eggs_crossdir_core::CrossdirMachine;
pub use eggs_replica::{Config, StartError, StoreService};
pub use service::Service;
