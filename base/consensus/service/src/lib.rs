//! The lifecycle of a store of replicas, shared by all daemons that have replicated data.
//!
//! `start` opens a data directory and its consensus state, and decides what to do about a damaged log.
//! [`Store`] connects the store to the cluster: it joins through shuckle, registers by heartbeat, follows the
//! cluster map, reports its health and shuts down cleanly. [`Quorum`] explains why a group makes no progress.
//! [`Shell`] holds the code that the services' request handlers share, and its [`Relay`] forwards requests to
//! the leader. [`StoreArgs`] runs a [`StoreService`] as a daemon. This crate is independent of what the
//! groups do.
//!
//! Invariants of this crate:
//! - **RE-1** A store whose log is damaged never takes part in consensus again. Its data is moved aside and a
//!   new store replaces it, but only once every group in which it was a voter has a live majority without it.
//!   Otherwise the daemon does not start and changes nothing (`start`).
//! - **RE-2** No replica communicates with another before the data directory is claimed for the cluster
//!   ([`Store::join`]).
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod load;
mod others;
mod program;
mod quorum;
mod quotas;
mod relay;
mod shards;
mod shell;
mod start;
mod store;

pub use load::Loads;
pub use program::{StoreArgs, StoreService};
pub use quorum::Quorum;
pub use quotas::{Quotas, WriteIds};
pub use relay::{Call, Relay};
pub use shards::ShardClient;
pub use shell::{Measured, Shell, ShellOptions, Unanswered};
pub use start::{StartError, StoreOptions, start};
pub use store::{Config, Joined, Reported, Settings, Store};
