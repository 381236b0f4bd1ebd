//! The block service on loopback, with real folders as its disks.

mod batches;
mod disks;
mod registration;
mod rpc;
mod support;
