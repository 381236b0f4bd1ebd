//! The crossdir service: the coordinator of operations that touch more than one directory.
//!
//! The service is a thin I/O layer around [`eggs_crossdir_core`]. [`handler`] accepts requests and logs their
//! intents. [`driving`] is the task that owns the transaction driver while this daemon is the leader.
//! [`shards`] sends the driver's steps to the shards. [`service`] manages the lifecycle in a cluster, built
//! on the code that all replicated metadata daemons share ([`eggs_replica`]). Both the `eggs-crossdir` daemon
//! and the embedded cluster run [`Service`].
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod credit;
mod driving;
mod handler;
mod service;
mod shards;

// Exported for restores, which replay the coordinator's log without a service.
#[doc(hidden)]
pub use eggs_crossdir_core::CrossdirMachine;
pub use eggs_replica::{Config, StartError, StoreService};
pub use service::Service;
