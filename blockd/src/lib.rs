//! The block service daemon: every disk of a host behind one port.
//!
//! Reading order: `eggs_blockd_core` (layouts, decisions and the invariants BL-1 …), [`store`] (the segments
//! of one disk), [`disk`] (a disk with its limits and its state: present, lost or not made yet), `opening`
//! (all disks at a start), [`service`] (the requests, as plain functions of messages), `transfer` (a block
//! between network and disk), `bucket` (a bucket in the place of a disk), `batch` (several blocks in one
//! request), `spans` (blocks that the host computes from a span), `backups` (the folder `backup`), `rpc` (gRPC around them), [`inspect`] and [`offline`] (a disk
//! without its daemon), `registration` (the reports to shuckle), [`args`] and `main.rs`.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

pub mod args;
mod backups;
mod batch;
mod bucket;
mod counters;
pub mod disk;
pub mod inspect;
pub mod limits;
mod listing;
pub mod offline;
mod opening;
mod registration;
mod rpc;
pub mod service;
mod spans;
pub mod store;
mod telemetry;
mod tickets;
mod transfer;

pub use disk::{DiskConfig, Vacant};
pub use eggs_blockd_core::DiskOwner;
pub use opening::{known_cluster, refuse_other_cluster};
pub use service::{Config, Service};
pub use store::OpenError;
