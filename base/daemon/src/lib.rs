//! Code shared by all daemons: configuration, logging, the data directory, the server port and shutdown.
//!
//! This crate is independent of what any service does. A daemon's `main` is short: [`run`] parses the
//! settings and sets up logging, signals and the runtime. The daemon then opens its service, binds the port,
//! serves until it should stop, and stops the service.
//!
//! Invariants of this crate:
//!
//! - **DA-1** A directory that does not belong to this service (another kind, another cluster, a newer
//!   format, or unrelated files) is rejected before anything in it is changed ([`directory`]).
//! - **DA-2** Two processes never have the same data directory open ([`directory`]).
//! - **DA-3** Bytes that arrive on the port can harm only the connection that carried them ([`server`]).
//!   Sizes, counts and wait times are bounded for every connection, and so are the total resources held by
//!   unauthenticated clients and slow readers.
//! - **DA-4** A panic ends the daemon: it is logged, and the process aborts ([`logging`]).
//! - **DA-5** The cluster secret never appears in logs, errors or debug output ([`secret`]).
//! - **DA-6** A store id is used either with all the data that the store wrote, or never again. A store that
//!   was emptied or moved aside therefore comes back under a new id ([`directory`]).
//! - **DA-7** In a closed cluster, a port passes unauthenticated gRPC requests only to the registry, which
//!   checks them itself ([`server`]).
//! - **DA-8** A web page cannot make gRPC calls, even in an open cluster, and cookies never authenticate a
//!   gRPC call ([`server`]).
//! - **DA-9** systemd's watchdog is fed if and only if the runtime and every consensus thread make progress
//!   ([`watchdog`]).
//! - **DA-10** A new data directory is created only on a file system of 1 GiB or more. An existing directory
//!   opens on a file system of any size ([`directory`]).
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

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
/// The return type of async functions that other crates await. An unboxed future would be compiled again in
/// each of those crates.
pub use futures_util::future::BoxFuture;
/// The global allocator of the EggsFS programs. sled allocates pages and messages of many sizes, for which
/// glibc's allocator is slow (ADR 0010). Each program installs the allocator itself, so that a program that
/// embeds a cluster can choose its own.
pub use mimalloc::MiMalloc as Allocator;
#[doc(hidden)]
pub use reach::is_foreign_address;
pub use run::run;
pub use secret::Secret;
pub use tokio_util::sync::CancellationToken;

/// The version of this build, for messages.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
