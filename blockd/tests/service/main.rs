//! Tests of the block service on loopback, with real directories as its disks.

mod backups;
mod batches;
mod disks;
mod fence;
mod registration;
mod rpc;
mod spans;
mod support;
