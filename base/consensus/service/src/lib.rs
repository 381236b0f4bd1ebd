//! The life of a store of replicas: what all daemons with replicated data have in common.
//!
//! `start` opens a data directory and the consensus in it, and decides what to do about a damaged log.
//! [`Store`] adds the cluster: it joins through shuckle, registers by heartbeat, follows the cluster map,
//! reports its health and stops in order. [`Quorum`] explains why a group makes no progress. [`Shell`] is what
//! their handlers have in common, and its [`Relay`] passes requests on to the leader. [`StoreArgs`] is the daemon
//! around a [`StoreService`]. This crate does not know what the groups do.
//!
//! Invariants of this crate:
//! - **RE-1** A store whose log is damaged takes part in nothing any more. What it held is put aside and
//!   another store takes its place, but only once every group in which it was a voter has a live majority
//!   without it. Otherwise the daemon does not start and changes nothing (`start`).
//! - **RE-2** No replica speaks to another before the directory is claimed for the cluster
//!   ([`Store::join`]).
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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
