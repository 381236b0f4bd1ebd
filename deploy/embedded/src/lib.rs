//! A whole cluster in one process: for `eggsctl up`, tests and benches.
//!
//! The same services as the separate daemons, with the same state machines, wire protocol (over loopback) and
//! formats on disk; only the process, and on each host the port, is shared.
//!
//! With replicas there are as many *hosts*: each has a port of its own (the first one's plus 0, 1, 2, …) and
//! runs all services, with data of its own. What is between them is what is between machines.
//!
//! ```text
//! DIR/FORMAT LOCK     what it is, and who has it open
//! DIR/cluster.toml    how many hosts and disks it has; written once all of it exists
//! DIR/grown.toml      its address and those of other hosts, once such have joined
//! DIR/eggsctl.pid     the process that runs it, if that has made a `PidFile`
//! DIR/secret          the cluster secret
//!
//! one host:                             several:
//! DIR/shuckle/ shard/ crossdir/         DIR/host-1/shuckle/ shard/ crossdir/     DIR/host-2/ …
//! DIR/disks/00 01 …                     DIR/host-1/disks/00 03 …                 disk n is on host n modulo hosts
//!                                       DIR/host-1/copies/                       of the files at the top
//! ```
//!
//! Disks may also be anywhere else ([`More::disks`]). A start first looks for lost metadata (`loss`), then
//! mends what it can (`mend`), and then decides which disk is where (`plan`, `named`).
//!
//! A disk is a failure domain where there is one host; else the host is.
//!
//! `eggs-host` ([`HostSettings`]) runs one such host of a cluster whose others are elsewhere.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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
mod mend;
mod metadata_only;
mod mishaps;
mod named;
mod one_host;
mod plan;
mod process;
mod readyz;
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
