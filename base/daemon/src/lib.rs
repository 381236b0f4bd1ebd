//! What the shells of all daemons have in common: configuration, logs, the data directory, the port, shutdown.
//!
//! Nothing here knows what a service does. A daemon's `main` is short: [`run`] parses the settings and sets up logs,
//! signals and the runtime. The daemon then opens its service, binds the port, serves until it should stop, and stops
//! the service.
//!
//! Invariants of this crate:
//!
//! - **DA-1** A directory that does not belong to this service (another kind, cluster or newer format, or other files)
//!   is refused before anything in it is changed ([`directory`]).
//! - **DA-2** Two processes never have one data directory open ([`directory`]).
//! - **DA-3** Whatever bytes arrive on the port, they can harm only the connection that brought them ([`server`]):
//!   sizes, counts and waits of every connection are bounded, and so is what strangers and slow readers hold together.
//! - **DA-4** A panic ends the daemon: it is logged, and the process aborts ([`logging`]).
//! - **DA-5** The cluster secret never appears in logs, errors or debug output ([`secret`]).
//! - **DA-6** The id of a store is used with everything that the store wrote, or never again. So a store that was
//!   emptied or put aside comes back under another id ([`directory`]).
//! - **DA-7** In a closed cluster, a port passes on no gRPC request of a stranger, except to the registry, which checks them itself
//!   ([`server`]).
//! - **DA-8** A web page can make no gRPC call, also in an open cluster, and no cookie counts for one ([`server`]).
//! - **DA-9** systemd's watchdog is fed while the runtime and every consensus thread make progress, and only then ([`watchdog`]).
//! - **DA-10** A new data directory is made only on a file system of 1 GiB or more. One that exists opens on any ([`directory`]).
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

pub mod args;
pub mod audit;
pub mod channel;
pub mod clock;
pub mod config;
pub mod descriptors;
pub mod device;
pub mod directory;
pub mod gate;
pub mod logging;
pub mod memory;
pub mod meter;
pub mod metrics;
pub mod peer_user;
mod reach;
pub mod registry;
mod run;
pub mod secret;
pub mod server;
pub mod signal;
pub mod systemd;
pub mod watchdog;

pub use directory::DataDirectory;
/// For functions that other crates await: an unboxed future would be compiled again in each of them.
pub use futures_util::future::BoxFuture;
/// The global allocator of our programs: sled allocates pages and messages of many sizes, for which that of glibc is slow (ADR 0010).
/// Each program installs it, so that a program that embeds a cluster can choose its own.
pub use mimalloc::MiMalloc as Allocator;
#[doc(hidden)]
pub use reach::is_foreign_address;
pub use run::run;
pub use secret::Secret;
pub use tokio_util::sync::CancellationToken;

/// The version of this build, for messages.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
