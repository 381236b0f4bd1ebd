//! A whole cluster in one process, for `eggsctl up`, tests and benchmarks.
//!
//! The services are the same as in the separate daemons, with the same state machines, wire protocol (over
//! loopback) and on-disk formats. They share only the process and, on each host, the port.
//!
//! A cluster has one *host* per replica. Each host has its own port (the first host's plus 0, 1, 2, …) and
//! runs all services with its own data. Hosts communicate just as separate machines do.
//!
//! ```text
//! DIR/FORMAT LOCK     the kind of directory, and the process that has it open
//! DIR/cluster.toml    the number of hosts and disks; written once all of them exist
//! DIR/grown.toml      the addresses of this host and the others, once any have joined
//! DIR/eggsctl.pid     the process that runs the cluster, if it has created a `PidFile`
//! DIR/secret          the cluster secret
//!
//! one host:                             several:
//! DIR/shuckle/ shard/ crossdir/         DIR/host-1/shuckle/ shard/ crossdir/     DIR/host-2/ …
//! DIR/disks/00 01 …                     DIR/host-1/disks/00 03 …                 disk n is on host n modulo hosts
//!                                       DIR/host-1/copies/                       copies of the top-level files
//! ```
//!
//! Disks may also be anywhere else ([`More::disks`]). A start first checks for lost metadata (`loss`), then
//! repairs what it can (`repair`), and then decides which disk is where (`plan`, `named`).
//!
//! With one host, each disk is a failure domain. With several, each host is.
//!
//! `eggs-host` ([`HostSettings`]) runs one such host of a cluster whose other hosts are elsewhere.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod cluster;
mod copies;
mod error;
mod grown;
mod host;
mod hosts;
mod last_host;
mod layout;
mod locate;
mod loss;
mod manifest;
mod metadata_only;
mod mishaps;
mod named;
mod one_host;
mod plan;
mod process;
mod readyz;
mod repair;
mod restored;
mod stores;
mod survey;

pub use cluster::{Cluster, Config, More};
pub use eggs_blockd::args::{IndexArgs, bucket, open_buckets};
pub use eggs_janitor::Settings as JanitorSettings;
pub use error::StartError;
pub use grown::Grown;
pub use last_host::{Fates, LastHost, LastHostError};
pub use locate::{data_of, default_data, load_secret};
pub use manifest::DISKS_MAX;
pub use metadata_only::MetadataOnly;
#[doc(hidden)]
pub use mishaps::is_older_than;
pub use named::DiskPath;
pub use one_host::HostSettings;
pub use process::{PidFile, Running, StopError};
#[doc(hidden)]
pub use restored::write_read_only;
pub use restored::write_restored;
