//! The block service on loopback, with real folders as its disks.

mod backups;
mod batches;
mod disks;
mod fence;
mod registration;
mod rpc;
mod support;
